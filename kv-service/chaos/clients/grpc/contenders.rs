//! The gRPC clients that contend for the lock, with the calls `Lock` and `Campaign`.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use kv_client::command::{Comparison, Keys, Operation, Relation, Target, Transaction};
use kv_client::etcd::etcdserverpb::ResponseHeader;
use tokio::time::sleep;

use super::owners::keep_alive;
use super::{Client, endpoints};
use crate::clients::contenders::{MAX_PAUSE, MAX_WRITES};
use crate::clients::{GUARDED, LOCK, SHORT_PATIENCE};
use crate::record::{Hold, Record};
use crate::testkit::etcd_client::choose;

/// The time limits of the calls that wait for the lock. The short ones leave abandoned calls at the nodes.
const WAITS: [Duration; 3] = [SHORT_PATIENCE, Duration::from_secs(2), Duration::from_secs(10)];

/// Takes the lock repeatedly until the run is stopped.
pub(super) async fn run(mut client: Client) -> Record {
    let (mut leases, mut holds, shared) = (Vec::new(), Vec::new(), Arc::clone(&client.shared));
    let streams = endpoints(&shared);
    while !shared.is_stopped() {
        let Some(mut lease) = client.grant(&mut leases).await else { continue };
        let (id, seed) = (lease.id, client.rng.next_u64());
        let renewing = async {
            keep_alive(&streams, seed, slice::from_mut(&mut lease), &shared).await;
            // The contender continues without its lease, so that it records the outcome of each call.
            std::future::pending().await
        };
        let revokes = tokio::select! {
            revokes = contend(&mut client, id, &mut holds) => revokes,
            never = renewing => never,
        };
        leases.push(client.leave(lease, revokes).await);
    }
    Record { calls: client.calls, leases, holds, ..Record::default() }
}

/// Takes the lock several times with one lease. Returns `false` to simulate a crash of the holder, whose
/// lease must then expire.
async fn contend(client: &mut Client, lease: u64, holds: &mut Vec<Hold>) -> bool {
    while let Some(hold) = acquire(client, lease).await {
        holds.push(hold);
        let hold = holds.last_mut().expect("a hold was just added");
        for _ in 0..=client.rng.below(MAX_WRITES) {
            write(client, lease, hold).await;
            sleep(Duration::from_millis(client.rng.below(MAX_PAUSE))).await;
        }
        if client.rng.below(6) == 0 {
            return false;
        }
        hold.unlocking = Some(client.shared.now());
        let Some(attempt) = client.at_any(client.patience).await else { break };
        // An `Unlock` with an unknown outcome can still delete the key later. So the next turn needs another
        // key, and therefore another lease.
        let Ok(unlocked) = attempt.unlock(hold.key.clone()).await else { break };
        hold.unlocked = Some(revision(unlocked.header));
        write(client, lease, hold).await;
    }
    true
}

/// Waits for the lock. After `Unavailable` or a timeout, repeats the call at another node with the same
/// lease. Returns `None` after any other error, and when the run is stopped.
async fn acquire(client: &mut Client, lease: u64) -> Option<Hold> {
    let is_campaign = client.rng.below(2) == 0;
    while !client.shared.is_stopped() {
        let Some(node) = choose(&client.endpoints, &mut client.rng).await else { continue };
        let (began, wait) = (client.shared.now(), WAITS[client.rng.below(WAITS.len() as u64) as usize]);
        let value = is_campaign.then(|| client.shared.next_id().to_string().into());
        match client.at(node, wait).lock(LOCK.into(), lease.cast_signed(), value).await {
            Ok(locked) => {
                let (holder, key, won) = (client.number, locked.key, revision(locked.header));
                return Some(Hold { holder, is_campaign, key, began, won, unlocking: None, unlocked: None });
            }
            Err(failure) if failure.is_unavailable() => {}
            Err(_) => break,
        }
    }
    None
}

/// Writes on the condition that the key which has won the lock still exists. An abandoned call can create the
/// key again after `Unlock`, so the condition includes the key's create revision.
async fn write(client: &mut Client, lease: u64, hold: &Hold) {
    let value = client.shared.next_id().to_string();
    let (keys, target) = (Keys::One(&hold.key), Target::CreateRevision(hold.won + 1));
    let put = Transaction::of(Operation::put(GUARDED, value.as_bytes()))
        .when(Comparison::equal(&hold.key, Target::Lease(lease)))
        .when(Comparison { keys, relation: Relation::Less, target });
    client.transact(put.or_else(Operation::get(GUARDED))).await;
}

fn revision(header: Option<ResponseHeader>) -> u64 {
    header.unwrap_or_default().revision.cast_unsigned()
}
