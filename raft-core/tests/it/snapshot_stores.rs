//! Tests the conformance suite for snapshot stores. The simulated store passes the suite, and snapshot stores
//! with a deliberate bug fail it.

mod broken;

use std::mem;
use std::sync::{Arc, Mutex};

use broken::{BrokenHarness, Bug};
use raft_core::storage::{Sink, SnapshotEvent, StoreError};
use raft_core::testing::sim_fs::PowerLoss;
use raft_core::testing::sim_snapshots::{SimSnapshots, SnapshotImage};
use raft_core::testing::snapshot_store_suite::{SnapshotHarness, SnapshotRule, check_snapshot_store};
use raft_core::testing::suite::{Crash, SurvivingWrites};

/// Events in the order of their arrival.
type Events = Arc<Mutex<Vec<SnapshotEvent>>>;

/// Runs a [`SimSnapshots`], and keeps its disk when the store is closed or crashes.
#[derive(Default)]
struct SimHarness {
    image: SnapshotImage,
    events: Events,
    fail_next_sync: bool,
}

impl SimHarness {
    fn take_events(&self) -> Vec<SnapshotEvent> {
        mem::take(&mut self.events.lock().unwrap())
    }
}

impl SnapshotHarness for SimHarness {
    type Store = SimSnapshots;

    fn open(&mut self) -> Result<SimSnapshots, StoreError> {
        let events = self.events.clone();
        let sink: Sink<SnapshotEvent> = Arc::new(move |event| events.lock().unwrap().push(event));
        Ok(SimSnapshots::open(self.image.clone(), sink).0)
    }

    fn run(&mut self, store: &mut SimSnapshots) -> Vec<SnapshotEvent> {
        if mem::take(&mut self.fail_next_sync) {
            store.fail_next(Arc::new(std::io::Error::other("injected")));
        }
        store.run();
        self.take_events()
    }

    fn close(&mut self, store: SimSnapshots) {
        self.image = store.crash(false);
    }

    fn crash(
        &mut self,
        mut store: SimSnapshots,
        crash: Crash,
        work: &mut dyn FnMut(&mut SimSnapshots),
    ) -> Option<Vec<SnapshotEvent>> {
        work(&mut store);
        for _ in 0..crash.after {
            store.complete_next();
        }
        self.image = store.crash(pending_job_survives(crash.surviving));
        Some(self.take_events())
    }

    fn fail_next_sync(&mut self, _store: &mut SimSnapshots) -> bool {
        self.fail_next_sync = true;
        true
    }

    fn damage(&mut self, pattern: &[u8]) -> Option<usize> {
        Some(self.image.damage(pattern))
    }
}

/// Whether the oldest unfinished job takes effect before the crash.
fn pending_job_survives(surviving: SurvivingWrites) -> bool {
    match surviving {
        SurvivingWrites::Cache | SurvivingWrites::Medium(PowerLoss::EverythingUnsynced) => true,
        SurvivingWrites::Medium(PowerLoss::Coin(seed) | PowerLoss::Torn(seed)) => seed & 1 == 1,
        SurvivingWrites::Medium(_) => false,
    }
}

#[test]
fn the_simulated_store_passes_the_suite() {
    let passed = check_snapshot_store(SimHarness::default).unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(passed.skipped, []);
}

#[track_caller]
fn assert_rejected(bug: Bug, violated_rule: SnapshotRule) {
    let failure = check_snapshot_store(|| BrokenHarness::new(bug)).unwrap_err();
    assert_eq!(failure.rule, violated_rule, "{failure}");
}

#[test]
fn a_store_that_finishes_without_verifying_is_rejected() {
    assert_rejected(Bug::FinishesUnverified, SnapshotRule::FinishRefused);
}

#[test]
fn a_store_that_takes_chunks_of_any_length_is_rejected() {
    assert_rejected(Bug::TakesAnyChunk, SnapshotRule::ChunkRefused);
}

#[test]
fn a_store_that_claims_chunks_it_does_not_have_is_rejected() {
    assert_rejected(Bug::ClaimsMissingChunks, SnapshotRule::Resumed);
}

#[test]
fn a_store_that_restarts_transfers_is_rejected() {
    assert_rejected(Bug::RestartsTransfers, SnapshotRule::Resumed);
}

#[test]
fn a_store_that_serves_an_unpublished_snapshot_is_rejected() {
    assert_rejected(Bug::ServesUnpublished, SnapshotRule::Ignored);
}

#[test]
fn a_store_that_reports_before_the_file_is_durable_is_rejected() {
    assert_rejected(Bug::ReportsTooEarly, SnapshotRule::DurableFirst);
}

#[test]
fn a_store_that_publishes_half_a_file_in_a_crash_is_rejected() {
    assert_rejected(Bug::PublishesHalf, SnapshotRule::Atomic);
}

#[test]
fn a_store_that_keeps_only_one_snapshot_is_rejected() {
    assert_rejected(Bug::KeepsOne, SnapshotRule::Retention);
}

#[test]
fn a_store_that_drops_the_newest_snapshot_is_rejected() {
    assert_rejected(Bug::DropsNewest, SnapshotRule::Served);
}

#[test]
fn a_store_that_loses_the_old_snapshot_when_a_new_one_fails_is_rejected() {
    assert_rejected(Bug::FailureLosesOld, SnapshotRule::NothingLost);
}

#[test]
fn a_store_that_loads_a_corrupt_snapshot_is_rejected() {
    assert_rejected(Bug::LoadsCorrupt, SnapshotRule::SetAside);
}
