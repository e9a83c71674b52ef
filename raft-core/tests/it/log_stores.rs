//! Tests the conformance suite for log stores. The simulated log store passes the suite, and log stores with
//! a deliberate bug fail it.

mod broken;

use std::mem;
use std::sync::{Arc, Mutex};

use broken::{BrokenHarness, Bug};
use raft_core::Block;
use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::{LogEvent, Recovered, Sink, StoreError};
use raft_core::testing::log_store_suite::{LogHarness, LogRule, check_log_store};
use raft_core::testing::sim_fs::PowerLoss;
use raft_core::testing::sim_log::{LogImage, SimLog, Survivors};
use raft_core::testing::suite::{Crash, SurvivingWrites};
use raft_core::types::LogIndex;

/// Events in the order of their arrival.
type Events = Arc<Mutex<Vec<LogEvent>>>;

/// Runs a [`SimLog`], and keeps its disk when the store is closed or crashes.
#[derive(Default)]
struct SimHarness {
    image: LogImage,
    events: Events,
    fail_next_sync: bool,
    is_full: bool,
}

impl SimHarness {
    fn take_events(&self) -> Vec<LogEvent> {
        mem::take(&mut self.events.lock().unwrap())
    }
}

impl LogHarness for SimHarness {
    type Store = SimLog;

    fn open(&mut self, floor: &SnapshotMeta) -> Result<(SimLog, Recovered), StoreError> {
        self.image.start_after(floor.last);
        let events = self.events.clone();
        let sink: Sink<LogEvent> = Arc::new(move |event| events.lock().unwrap().push(event));
        Ok(SimLog::open(self.image.clone(), sink))
    }

    fn run(&mut self, store: &mut SimLog) -> Vec<LogEvent> {
        if mem::take(&mut self.fail_next_sync) {
            store.fail(Arc::new(std::io::Error::other("injected")));
        }
        store.set_full(self.is_full);
        store.run();
        self.take_events()
    }

    fn close(&mut self, store: SimLog) {
        self.image = store.with_durable(LogImage::clone);
    }

    fn crash(&mut self, store: SimLog, crash: Crash) -> Option<Vec<LogEvent>> {
        for _ in 0..crash.after {
            store.complete_writes(1);
        }
        let pending = store.pending_writes();
        self.image = store.crash(survivors(pending, crash.surviving));
        Some(self.take_events())
    }

    fn fail_next_sync(&mut self, _store: &mut SimLog) -> bool {
        self.fail_next_sync = true;
        true
    }

    fn set_full(&mut self, is_full: bool) -> bool {
        self.is_full = is_full;
        true
    }

    fn damage(&mut self, pattern: &[u8]) -> Option<usize> {
        let entries = self.image.blocks().flat_map(Block::entries);
        let found = entries.filter(|entry| entry.payload == pattern).map(|entry| entry.id.index);
        let found: Vec<LogIndex> = found.collect();
        Some(found.into_iter().filter(|&index| self.image.damage(index)).count())
    }
}

/// Chooses how many of the pending writes survive a crash. The simulated log has no sectors that a crash
/// could tear, so `PowerLoss::Torn` has the same effect as `PowerLoss::Coin`.
fn survivors(pending: usize, surviving: SurvivingWrites) -> Survivors {
    match surviving {
        SurvivingWrites::Medium(PowerLoss::NothingUnsynced) => Survivors::default(),
        SurvivingWrites::Medium(PowerLoss::Coin(seed) | PowerLoss::Torn(seed)) => {
            Survivors::choose(pending, seed)
        }
        _ => Survivors { writes: pending, ..Survivors::default() },
    }
}

#[test]
fn the_simulated_log_passes_the_suite() {
    let passed = check_log_store(SimHarness::default).unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(passed.skipped, []);
}

#[track_caller]
fn assert_rejected(bug: Bug, violated_rule: LogRule) {
    let failure = check_log_store(|| BrokenHarness::new(bug)).unwrap_err();
    assert_eq!(failure.rule, violated_rule, "{failure}");
}

#[test]
fn a_store_that_reports_durable_too_early_is_rejected() {
    assert_rejected(Bug::ReportsTooEarly, LogRule::Durable);
}

#[test]
fn a_store_that_reports_out_of_order_is_rejected() {
    assert_rejected(Bug::ReportsOutOfOrder, LogRule::Cumulative);
}

#[test]
fn a_store_that_never_reports_the_last_write_is_rejected() {
    assert_rejected(Bug::ForgetsToReport, LogRule::Cumulative);
}

#[test]
fn a_store_that_ignores_a_truncation_is_rejected() {
    assert_rejected(Bug::IgnoresTruncation, LogRule::Recovered);
}

#[test]
fn a_store_that_ignores_a_reset_is_rejected() {
    assert_rejected(Bug::IgnoresReset, LogRule::Compacted);
}

#[test]
fn a_store_that_recovers_an_old_vote_is_rejected() {
    assert_rejected(Bug::RecoversOldVote, LogRule::Recovered);
}

#[test]
fn a_store_that_loses_the_last_vote_in_a_crash_is_rejected() {
    assert_rejected(Bug::LosesVoteInCrash, LogRule::Durable);
}

#[test]
fn a_store_that_writes_entries_before_their_vote_is_rejected() {
    assert_rejected(Bug::WritesEntriesBeforeVote, LogRule::HardStateFirst);
}

#[test]
fn a_store_that_keeps_a_write_but_loses_an_earlier_one_is_rejected() {
    assert_rejected(Bug::SkipsAWriteInCrash, LogRule::Prefix);
}

#[test]
fn a_store_that_continues_after_a_failed_sync_is_rejected() {
    assert_rejected(Bug::ContinuesAfterFailure, LogRule::Poisoned);
}

#[test]
fn a_store_that_reads_more_than_the_requested_range_is_rejected() {
    assert_rejected(Bug::ReadsTooMuch, LogRule::Reads);
}

#[test]
fn a_store_that_ignores_the_byte_limit_is_rejected() {
    assert_rejected(Bug::IgnoresMaxBytes, LogRule::MaxBytes);
}

#[test]
fn a_store_that_serves_corrupt_payloads_is_rejected() {
    assert_rejected(Bug::IgnoresChecksums, LogRule::Verified);
}

#[test]
fn a_store_that_compacts_one_entry_too_many_is_rejected() {
    assert_rejected(Bug::CompactsTooMuch, LogRule::Compaction);
}

#[test]
fn a_store_that_keeps_a_log_without_the_end_of_the_newest_snapshot_is_rejected() {
    assert_rejected(Bug::IgnoresSnapshot, LogRule::Recovered);
}

#[test]
fn a_store_that_reports_a_repair_without_doing_it_is_rejected() {
    assert_rejected(Bug::IgnoresRepairs, LogRule::Fills);
}

#[test]
fn a_store_that_does_not_open_after_corruption_is_rejected() {
    assert_rejected(Bug::FailsToOpenIfCorrupt, LogRule::Damage);
}

#[test]
fn a_store_that_forgets_a_repair_on_restart_is_rejected() {
    assert_rejected(Bug::ForgetsRepairs, LogRule::Recovered);
}

#[test]
fn a_store_that_does_not_report_a_full_disk_is_rejected() {
    assert_rejected(Bug::HidesFullDisk, LogRule::Full);
}

#[test]
fn a_store_that_fails_on_a_full_disk_is_rejected() {
    assert_rejected(Bug::FailsOnFullDisk, LogRule::Full);
}

#[test]
fn a_store_that_loses_writes_waiting_for_free_space_is_rejected() {
    assert_rejected(Bug::ForgetsWaitingWrites, LogRule::Cumulative);
}
