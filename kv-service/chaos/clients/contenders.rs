//! The clients that contend for a lock. The holder of the lock writes on the condition that its
//! fencing token is valid.
//!
//! Each contender has its own thread with its own runtime. So blocking that thread suspends the whole
//! contender, as SIGSTOP suspends a process. A suspended holder does not renew its lease, and does not detect
//! that it has lost the lock.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use kv_client::command::{Comparison, Operation, Target, Transaction};
use raft_core::rng::Rng;
use tokio::time::{sleep, timeout};

use super::{GUARDED_KEY, LOCK, REQUEST_TIMEOUT, Recorder, Shared};
use crate::record::{Call, Record};

const TTL: Duration = Duration::from_secs(1);
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const MAX_WRITES: u64 = 8;
/// The longest pause between two writes of a holder, in milliseconds.
pub(super) const MAX_PAUSE_MS: u64 = 100;

/// Takes the lock repeatedly until the run is stopped.
pub(super) fn run(number: usize, mut rng: Rng, shared: &Arc<Shared>) -> Record {
    let mut record = Record::default();
    while !shared.is_stopped() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("the system has threads and files for a runtime");
        let recorder = Recorder::new(number, REQUEST_TIMEOUT, shared);
        record.calls.extend(runtime.block_on(contend(recorder, &mut rng)));
        // Dropping the runtime here ends all tasks of the client, as a crash of its process would.
    }
    record
}

/// Takes the lock several times. The function can return while the contender still holds the lock,
/// which simulates a crash of the holder.
async fn contend(mut recorder: Recorder, rng: &mut Rng) -> Vec<Call> {
    while !recorder.shared.is_stopped() {
        let Ok(Ok(lock)) = timeout(LOCK_TIMEOUT, recorder.client.lock(LOCK, TTL)).await else { continue };
        for _ in 0..=rng.below(MAX_WRITES) {
            fenced_write(&mut recorder, lock.fence()).await;
            if rng.below(8) == 0 {
                // Blocking the thread suspends the holder, and its lease renewals, for up to three TTLs.
                thread::sleep(TTL * rng.below(30) as u32 / 10);
            } else {
                sleep(Duration::from_millis(rng.below(MAX_PAUSE_MS))).await;
            }
        }
        if rng.below(4) == 0 {
            // Leaking the guard simulates a crash: the lease is not revoked, and must expire.
            std::mem::forget(lock);
            return recorder.calls;
        }
        let key = lock.key().to_vec();
        let Target::Lease(lease) = lock.fence().target else { unreachable!("a fence compares the lease") };
        // Errors are ignored, because the lock is also freed when its lease expires.
        _ = lock.release().await;
        fenced_write(&mut recorder, Comparison::equal(&key, Target::Lease(lease))).await;
    }
    recorder.close().await
}

/// Writes on the condition that the caller still holds the lock.
async fn fenced_write(recorder: &mut Recorder, fence: Comparison<'_>) {
    let value = recorder.shared.next_id().to_string();
    let put = Transaction::of(Operation::put(GUARDED_KEY, value.as_bytes()));
    recorder.transact(put.when(fence).or_else(Operation::get(GUARDED_KEY))).await;
}
