//! Tests an implementation of [`LogStore`] against each requirement of its contract.
//!
//! To test a store, write a [`LogHarness`] that opens, runs, crashes and corrupts it, then call [`check_log_store`]. The
//! suite compares the store's events, read results and recovered data with a model. It crashes the store at every I/O
//! operation, varying which unsynced writes survive. After each crash, the store must reopen and accept new writes.

mod crashes;
mod faults;
mod full;
mod reads;
mod recovery;
pub(super) mod script;
mod session;
mod validate;
mod walk;

use super::suite::{Crash, Passed, SuiteFailure};
use crate::snapshot::SnapshotMeta;
use crate::storage::{LogEvent, LogStore, Recovered, StoreError};

/// Runs the store under test on a storage medium, such as a simulated disk. The suite creates a new harness
/// with an empty medium for each check.
pub trait LogHarness {
    /// The log store under test.
    type Store: LogStore;

    /// Opens the store on the medium. `snapshot` describes the node's newest durable snapshot. The suite closes
    /// a store before it opens the next one.
    ///
    /// # Errors
    /// The store refuses to open.
    fn open(&mut self, snapshot: &SnapshotMeta) -> Result<(Self::Store, Recovered), StoreError>;

    /// Runs the store until it is idle or has failed. Returns the events since the last call, in order.
    fn run(&mut self, store: &mut Self::Store) -> Vec<LogEvent>;

    /// Closes an idle store.
    fn close(&mut self, store: Self::Store) {
        drop(store);
    }

    /// Runs the store like [`run`](Self::run), but the process crashes after `crash.after` operations on the
    /// medium. `crash.surviving` determines which unsynced writes survive.
    ///
    /// Returns the events emitted before the crash. A harness that does not support crashes returns `None`, and the suite
    /// skips the crash checks.
    fn crash(&mut self, store: Self::Store, crash: Crash) -> Option<Vec<LogEvent>> {
        let _ = (store, crash);
        None
    }

    /// Makes the next fsync fail. Returns `false` if the harness does not support this.
    fn fail_next_sync(&mut self, store: &mut Self::Store) -> bool {
        let _ = store;
        false
    }

    /// Sets whether the disk is full. The setting survives crashes and restarts. Returns `false` if the
    /// harness does not support full disks.
    fn set_full(&mut self, is_full: bool) -> bool {
        let _ = is_full;
        false
    }

    /// Flips a bit in every copy of `pattern` on the medium, while no store is open. Returns the number of
    /// copies, or `None` if the harness does not support this.
    fn damage(&mut self, pattern: &[u8]) -> Option<usize> {
        let _ = pattern;
        None
    }
}

rules! {
    /// A requirement of the [`LogStore`] contract.
    LogRule {
        Order: "writes take effect in submission order, and the parts of a write take effect in field order",
        Durable: "a write is reported Durable only when neither it nor an earlier write can be lost",
        Cumulative: "Durable is cumulative and in submission order, and eventually covers every write",
        HardStateFirst: "the hard state is durable before any entry of the write can survive a crash",
        Prefix: "after a crash, the log contains a prefix of the writes that were not durable yet",
        Recovered: "opening the store reports the hard state, base, last entry, term runs, configurations and corrupt \
             entries",
        Poisoned: "a failed write or fsync is reported once, and no later write is reported Durable",
        Reads: "a read is answered once, with the durable entries of its range, contiguous from `from`",
        MaxBytes: "a read stops before the block that would exceed max_bytes, but is never empty",
        Verified: "the payloads that a read returns are verified",
        Damage: "a corrupt entry does not stop the store or prevent reads of other entries",
        Full: "the store reports a full disk; writes wait in order, and votes become durable anyway",
        Fills: "a durable repair (fill) replaces the corrupt entry, survives a restart, and changes no other entry",
        Compacted: "a read before the log's start returns Compacted with the log's first index",
        Compaction: "compaction removes the entries through the given index, and no others",
    }
}

type CheckResult<T = ()> = Result<T, SuiteFailure<LogRule>>;

/// Runs the whole suite. `new_harness` creates a harness with an empty medium.
///
/// # Errors
/// The first violation that the suite finds.
pub fn check_log_store<H: LogHarness>(mut new_harness: impl FnMut() -> H) -> CheckResult<Passed<LogRule>> {
    recovery::check(&mut new_harness)?;
    reads::check(&mut new_harness)?;
    let mut skipped = faults::check(&mut new_harness)?;
    skipped.extend(full::check(&mut new_harness)?);
    let skipped_crash_checks = crashes::check(&mut new_harness)?;
    walk::check(&mut new_harness, skipped_crash_checks.is_empty())?;
    skipped.extend(skipped_crash_checks);
    Ok(Passed { skipped })
}
