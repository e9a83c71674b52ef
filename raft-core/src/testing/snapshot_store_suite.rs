//! Tests an implementation of [`SnapshotStore`] against each requirement of its contract.
//!
//! To test a store, write a [`SnapshotHarness`] that opens, runs, crashes and corrupts it, then call
//! [`check_snapshot_store`]. The suite crashes the store at every I/O operation, varying which unsynced writes survive.
//! The reopened store must hold either the old or the new snapshots, and must remain usable.

mod crashes;
mod creating;
mod faults;
mod receiving;
mod session;

use super::suite::{Crash, Passed, SuiteFailure};
use crate::storage::{SnapshotEvent, SnapshotStore, StoreError};

/// Runs the store under test on a storage medium, such as a simulated disk. The suite creates a new harness
/// with an empty medium for each check.
///
/// The suite's snapshots are about 10 KiB in size, and each must span several chunks. Configure the store
/// with a chunk size of at most 2 KiB.
pub trait SnapshotHarness {
    /// The snapshot store under test.
    type Store: SnapshotStore;

    /// Opens the store on the medium. The suite closes a store before it opens the next one.
    ///
    /// # Errors
    /// The store refuses to open.
    fn open(&mut self) -> Result<Self::Store, StoreError>;

    /// Runs the store until it is idle. Returns the events since the last call, in order.
    fn run(&mut self, store: &mut Self::Store) -> Vec<SnapshotEvent>;

    /// Closes an idle store.
    fn close(&mut self, store: Self::Store) {
        drop(store);
    }

    /// Calls `work`, and then runs the store like [`run`](Self::run). The process crashes after `crash.after`
    /// operations on the medium, including the operations of `work`. `crash.surviving` determines which
    /// unsynced writes survive.
    ///
    /// Returns the events emitted before the crash. A harness that does not support crashes returns `None`, and the suite
    /// skips the crash checks.
    fn crash(
        &mut self,
        store: Self::Store,
        crash: Crash,
        work: &mut dyn FnMut(&mut Self::Store),
    ) -> Option<Vec<SnapshotEvent>> {
        let _ = (store, crash, work);
        None
    }

    /// Makes the next fsync fail. Returns `false` if the harness does not support this.
    fn fail_next_sync(&mut self, store: &mut Self::Store) -> bool {
        let _ = store;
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
    /// A requirement of the [`SnapshotStore`] contract.
    SnapshotRule {
        Reported: "each `create` or `publish` call produces exactly one Created, Published or Failed event, in call \
             order",
        Served: "`latest`, `source` and `reader` return the newest published snapshot as it was written",
        Canonical: "snapshots at the same log index are byte-identical on every node",
        DurableFirst: "Created and Published are reported only after the file and its name are durable",
        Atomic: "a crash at any moment leaves the old snapshots or the new ones, and all of them are valid",
        Retention: "the two newest snapshots are kept, and an old snapshot is removed only after a newer snapshot is \
             published",
        NothingLost: "an error neither removes a published snapshot nor publishes one",
        SetAside: "a snapshot that fails verification when the store is opened is set aside and never loaded",
        ChunkRefused: "`write_chunk` fails with InvalidData if the chunk length or chunk number is wrong",
        FinishRefused: "`finish` fails with InvalidData if chunks are missing or the digest is wrong",
        Ignored: "a file that was not finished and published never counts as a snapshot",
        Resumed: "a second sink for the same digest resumes the transfer where the first sink stopped",
    }
}

type CheckResult<T = ()> = Result<T, SuiteFailure<SnapshotRule>>;

/// Runs the whole suite. `new_harness` creates a harness with an empty medium.
///
/// # Errors
/// The first violation that the suite finds.
///
/// # Panics
/// If the store uses chunks that are too large for the suite.
pub fn check_snapshot_store<H: SnapshotHarness>(
    mut new_harness: impl FnMut() -> H,
) -> CheckResult<Passed<SnapshotRule>> {
    creating::check(&mut new_harness)?;
    let mut leader = session::Session::open("creating a snapshot to send", new_harness())?;
    leader.create(30)?;
    let snapshot = leader.latest_chunked()?;
    receiving::check(&mut new_harness, &snapshot)?;
    let mut skipped = faults::check(&mut new_harness)?;
    skipped.extend(crashes::check(&mut new_harness, &snapshot)?);
    Ok(Passed { skipped })
}
