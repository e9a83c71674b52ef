//! The gRPC clients that contend for the lock, with the calls `Lock` and `Campaign`.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use kv_client::command::{Comparison, Keys, Operation, Relation, Target, Transaction};
use kv_client::etcd::etcdserverpb::ResponseHeader;
use tokio::time::sleep;

use super::owners::keep_alive;
use super::{Client, endpoints};
use crate::clients::contenders::{MAX_PAUSE_MS, MAX_WRITES};
use crate::clients::{GUARDED_KEY, LOCK, SHORT_TIMEOUT};
use crate::record::{LockHold, Record};
use crate::testkit::etcd_client::choose;

/// The short timeouts leave abandoned lock requests on the nodes.
const LOCK_TIMEOUTS: [Duration; 3] = [SHORT_TIMEOUT, Duration::from_secs(2), Duration::from_secs(10)];

/// Takes the lock repeatedly until the run is stopped.
pub(super) async fn run(mut client: Client) -> Record {
    let (mut leases, mut holds, shared) = (Vec::new(), Vec::new(), Arc::clone(&client.shared));
    let renewal_endpoints = endpoints(&shared);
    while !shared.is_stopped() {
        let Some(mut lease) = client.grant(&mut leases).await else { continue };
        let (id, seed) = (lease.id, client.rng.next_u64());
        let renewing = async {
            keep_alive(&renewal_endpoints, seed, slice::from_mut(&mut lease), &shared).await;
            // The contender continues without its lease, so that it records the outcome of each call.
            std::future::pending().await
        };
        let should_revoke = tokio::select! {
            should_revoke = contend(&mut client, id, &mut holds) => should_revoke,
            never = renewing => never,
        };
        leases.push(client.release(lease, should_revoke).await);
    }
    Record { calls: client.calls, leases, holds, ..Record::default() }
}

/// Takes the lock several times with one lease. Returns `false` to simulate a crash of the holder, whose
/// lease must then expire.
async fn contend(client: &mut Client, lease: u64, holds: &mut Vec<LockHold>) -> bool {
    while let Some(hold) = acquire(client, lease).await {
        holds.push(hold);
        let hold = holds.last_mut().expect("a hold was just added");
        for _ in 0..=client.rng.below(MAX_WRITES) {
            fenced_write(client, lease, hold).await;
            sleep(Duration::from_millis(client.rng.below(MAX_PAUSE_MS))).await;
        }
        if client.rng.below(6) == 0 {
            return false;
        }
        hold.unlock_began = Some(client.shared.now());
        let Some(attempt) = client.attempt_at_any(client.timeout).await else { break };
        // An `Unlock` with an unknown outcome can still delete the key later. So the next turn needs another
        // key, and therefore another lease.
        let Ok(unlocked) = attempt.unlock(hold.key.clone()).await else { break };
        hold.unlock_revision = Some(revision(unlocked.header));
        fenced_write(client, lease, hold).await;
    }
    true
}

/// Waits for the lock. After `Unavailable` or a timeout, repeats the call at another node with the same
/// lease. Returns `None` after any other error, and when the run is stopped.
async fn acquire(client: &mut Client, lease: u64) -> Option<LockHold> {
    let is_campaign = client.rng.below(2) == 0;
    while !client.shared.is_stopped() {
        let Some(node) = choose(&client.endpoints, &mut client.rng).await else { continue };
        let (began, wait) =
            (client.shared.now(), LOCK_TIMEOUTS[client.rng.below(LOCK_TIMEOUTS.len() as u64) as usize]);
        let value = is_campaign.then(|| client.shared.next_id().to_string().into());
        match client.attempt_at(node, wait).lock(LOCK.into(), lease.cast_signed(), value).await {
            Ok(locked) => {
                let (holder, key, won) = (client.number, locked.key, revision(locked.header));
                return Some(LockHold {
                    holder,
                    is_campaign,
                    key,
                    began,
                    acquired_revision: won,
                    unlock_began: None,
                    unlock_revision: None,
                });
            }
            Err(failure) if failure.is_unavailable() => {}
            Err(_) => break,
        }
    }
    None
}

/// Writes on the condition that the key which has won the lock still exists. An abandoned call can create the
/// key again after `Unlock`, so the condition includes the key's create revision.
async fn fenced_write(client: &mut Client, lease: u64, hold: &LockHold) {
    let value = client.shared.next_id().to_string();
    let (keys, target) = (Keys::One(&hold.key), Target::CreateRevision(hold.acquired_revision + 1));
    let put = Transaction::of(Operation::put(GUARDED_KEY, value.as_bytes()))
        .when(Comparison::equal(&hold.key, Target::Lease(lease)))
        .when(Comparison { keys, relation: Relation::Less, target });
    client.transact(put.or_else(Operation::get(GUARDED_KEY))).await;
}

fn revision(header: Option<ResponseHeader>) -> u64 {
    header.unwrap_or_default().revision.cast_unsigned()
}
