//! Kills the process or cuts the power at every operation of several scenarios, and then checks what the
//! reopened store finds.
//!
//! For each operation, and for each possible state of the disk after it, the following must hold:
//! * Opening succeeds. It accepts no invalid file, and reports no corruption that the scenario has not caused.
//! * If a snapshot was reported as published, or was loaded when the store was opened earlier, the directory
//!   contains that snapshot or a newer one.
//! * If a transfer had finished before the crash, repeating it sends no chunk.
//! * Opening again finds the same snapshot. This rule also holds if the process crashed during the first
//!   opening, or if the power failed right after that opening.
//! * The store can create a new snapshot, which survives a power cut.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use raft_core::fs::{File, Fs};
use raft_core::snapshot::SnapshotInfo;
use raft_core::storage::SnapshotEvent;
use raft_core::testing::SimFs;
use raft_core::testing::sim_fs::{OperationKind, PowerLoss, SyncSite};

use crate::support::*;

/// What the store reported before the crash.
#[derive(Default)]
struct Reported {
    /// Index of the newest snapshot that was reported as published, or loaded when the store was opened.
    index: u64,
    /// A transfer that was reported as finished.
    finished: Option<SnapshotInfo>,
    /// Indexes of the snapshots that were never synced, or that the scenario corrupted on purpose.
    may_be_corrupt: &'static [u64],
}

impl Reported {
    fn record(&mut self, event: &SnapshotEvent) {
        if let SnapshotEvent::Created(info) | SnapshotEvent::Published(info) = event {
            self.index = info.meta.last.index.0;
        }
    }
}

/// A sequence of calls on a store. It ends early if the disk crashes.
struct Scenario {
    name: &'static str,
    /// Prepares the disk. No crash happens here.
    prepare: fn(&SimFs),
    run: fn(&SimFs) -> Reported,
}

const SCENARIOS: [Scenario; 4] = [
    Scenario { name: "ordinary", prepare: |_| {}, run: create_receive_and_publish },
    Scenario { name: "starting to compress", prepare: |_| {}, run: create_plain_then_compressed },
    Scenario { name: "with copied files", prepare: |_| {}, run: copy_files_then_create },
    Scenario { name: "after damage", prepare: corrupt_newest, run: create_after_corruption },
];

/// Creates, receives, publishes and removes snapshots.
fn create_receive_and_publish(fs: &SimFs) -> Reported {
    let mut reported = Reported::default();
    let Ok(mut store) = Store::try_open(DIR, fs.clone(), SMALL) else { return reported };
    for index in [10, 20] {
        reported.record(&store.try_create(index));
    }
    let (info, mut source) = remote_snapshot(30);
    if transfer(&info, &mut *source, &mut *store.sink(&info)).is_ok() {
        reported.finished = Some(info.clone());
    }
    reported.record(&store.publish(&info));
    reported.record(&store.try_create(40));
    reported
}

fn create_plain_then_compressed(fs: &SimFs) -> Reported {
    let mut reported = Reported::default();
    let Ok(mut store) = Store::try_open(DIR, fs.clone(), SMALL) else { return reported };
    reported.record(&store.try_create(10));
    let mut store = store.compressing();
    for index in [20, 30] {
        reported.record(&store.try_create(index));
    }
    reported
}

/// Copies snapshots into the directory without a sync. Once the store has opened with the newest of them, that
/// snapshot must survive any crash.
fn copy_files_then_create(fs: &SimFs) -> Reported {
    let mut reported = Reported { may_be_corrupt: &[10, 20], ..Reported::default() };
    if copy_snapshots(fs).is_ok()
        && let Ok(mut store) = Store::try_open(DIR, fs.clone(), SMALL)
    {
        reported = Reported { index: store.latest_index(), may_be_corrupt: &[10], ..reported };
        reported.record(&store.try_create(30));
    }
    reported
}

fn copy_snapshots(fs: &SimFs) -> io::Result<()> {
    let other_disk = disk();
    let mut store = Store::open(&other_disk);
    fs.create_dir_all(Path::new(DIR))?;
    for index in [10, 20] {
        store.create(index);
        let path = format!("{DIR}/{}", file_name(index));
        fs.create_new(Path::new(&path))?.write_all_at(&other_disk.contents(&path)?, 0)?;
    }
    Ok(())
}

fn corrupt_newest(fs: &SimFs) {
    let mut store = Store::open(fs);
    store.create(10);
    store.create(20);
    fs.flip_bit(format!("{DIR}/{}", file_name(20)), 1000).unwrap();
}

/// Opens the store, which renames the corrupt file and falls back to the older snapshot. Then creates a newer
/// one.
fn create_after_corruption(fs: &SimFs) -> Reported {
    let mut reported = Reported { index: 10, may_be_corrupt: &[20], ..Reported::default() };
    if let Ok(mut store) = Store::try_open(DIR, fs.clone(), SMALL) {
        reported.record(&store.try_create(30));
    }
    reported
}

/// Totals over all crashes that [`explore`] has simulated.
#[derive(Default)]
pub(crate) struct Explored {
    pub(crate) openings: usize,
    pub(crate) newest_found: BTreeSet<u64>,
    pub(crate) sites: BTreeSet<SyncSite>,
}

/// Crashes each scenario at each of its operations and checks the result. Stops at the first violation.
pub(crate) fn explore(omitted_sync: Option<SyncSite>) -> Result<Explored, String> {
    let mut explored = Explored::default();
    for Scenario { name, prepare, run } in SCENARIOS {
        let fresh = || {
            let fs = disk();
            prepare(&fs);
            fs.settle();
            omitted_sync.into_iter().for_each(|site| fs.suppress_sync(site));
            fs
        };
        let dry_run = fresh();
        let prepared = dry_run.operations();
        run(&dry_run);
        let log = dry_run.operation_log();
        for number in prepared..=dry_run.operations() {
            let is_write = log.get(number as usize).is_some_and(|at| at.kind == OperationKind::Write);
            for torn in [false, true].into_iter().filter(|torn| is_write || !torn) {
                let fs = fresh();
                if torn {
                    fs.crash_during(number)
                } else {
                    fs.crash_at(number)
                }
                let reported = run(&fs);
                let point = format!("scenario {name}, operation {number} of {}, cut: {torn}", log.len());
                explored.check_crash(&fs, &reported).map_err(|violation| format!("{point}: {violation}"))?;
            }
        }
        explored.sites.extend(dry_run.sync_sites());
    }
    Ok(explored)
}

impl Explored {
    /// Checks all states of the disk that a crash at this point may leave.
    fn check_crash(&mut self, fs: &SimFs, reported: &Reported) -> Result<(), String> {
        let killed = fs.kill();
        self.check_image(&killed, reported).map_err(|violation| format!("killed: {violation}"))?;
        for choice in fs.power_losses() {
            let image = fs.power_loss(choice);
            self.check_image(&image, reported).map_err(|violation| format!("{choice:?}: {violation}"))?;
        }
        Ok(())
    }

    fn check_image(&mut self, image: &SimFs, reported: &Reported) -> Result<(), String> {
        let first = image.kill();
        let newest = self.open_and_check(&first, reported)?;
        self.newest_found.insert(newest);
        let accepted = Reported { index: newest, finished: None, may_be_corrupt: reported.may_be_corrupt };
        let check_unchanged = |found: u64| match found == newest {
            true => Ok(()),
            false => Err(format!("found {newest}, then {found}")),
        };
        check_unchanged(
            self.open_and_check(&first, &accepted)
                .map_err(|violation| format!("opened again: {violation}"))?,
        )?;
        for choice in [PowerLoss::NothingUnsynced, PowerLoss::Coin(1), PowerLoss::Coin(2)] {
            let after = self.open_and_check(&first.power_loss(choice), &accepted);
            check_unchanged(
                after.map_err(|violation| {
                    format!("opened, then the power failed ({choice:?}): {violation}")
                })?,
            )?;
        }
        for number in 0..first.operations() {
            let crashed = image.kill();
            crashed.crash_at(number);
            drop(Store::try_open(DIR, crashed.clone(), SMALL));
            let next = [crashed.kill(), crashed.power_loss(PowerLoss::Coin(number))];
            for next in next {
                let found = self.open_and_check(&next, reported);
                let found = found.map_err(|found| format!("opening crashed at {number}: {found}"))?;
                // An older snapshot is acceptable here: a power cut may lose an unsynced snapshot that the
                // store never reported.
                if found > newest {
                    return Err(format!("opening crashed at {number}: found {newest}, then {found}"));
                }
            }
        }
        check_can_create(&first, newest)
    }

    /// Opens the store and compares it with what was reported before. Returns the index of the newest
    /// snapshot.
    fn open_and_check(&mut self, image: &SimFs, reported: &Reported) -> Result<u64, String> {
        self.openings += 1;
        let mut store = Store::try_open(DIR, image.clone(), SMALL).map_err(|error| error.to_string())?;
        for damaged in &store.report.damaged {
            if !reported.may_be_corrupt.iter().any(|&index| damaged.reason.path.ends_with(file_name(index))) {
                return Err(format!("damaged: {damaged}"));
            }
        }
        let newest = store.latest_index();
        if newest < reported.index {
            return Err(format!("lost: {} was reported, but {newest} is the newest", reported.index));
        }
        if newest != 0 && store.read().map_err(|error| error.to_string())? != state_at(newest) {
            return Err(format!("snapshot {newest} contains a wrong state"));
        }
        if let Some(info) = &reported.finished
            && newest < info.meta.last.index.0
        {
            let chunks = store.sink(info).have().map_err(|error| error.to_string())?;
            if let Some(missing) = (0..info.chunk_count()).find(|&number| !chunks.contains(number)) {
                return Err(format!("lost: chunk {missing} of a finished transfer"));
            }
        }
        Ok(newest)
    }
}

/// Checks that the store can create a snapshot, and that this snapshot survives a power cut.
fn check_can_create(image: &SimFs, newest: u64) -> Result<(), String> {
    let mut store = Store::try_open(DIR, image.clone(), SMALL).map_err(|error| error.to_string())?;
    let event = store.try_create(newest + 50);
    if !matches!(event, SnapshotEvent::Created(_)) {
        return Err(format!("cannot create a snapshot: {event:?}"));
    }
    drop(store);
    let after = Store::try_open(DIR, image.power_loss(PowerLoss::NothingUnsynced), SMALL);
    let found = after.map_err(|error| error.to_string())?.latest_index();
    if found == newest + 50 {
        Ok(())
    } else {
        Err(format!("lost: {} was created, but {found} is the newest", newest + 50))
    }
}

#[test]
#[ignore = "slow"]
fn after_a_crash_at_any_operation_no_published_snapshot_is_lost_or_damaged() {
    let explored = explore(None).unwrap_or_else(|violation| panic!("{violation}"));
    assert!(explored.newest_found.is_superset(&BTreeSet::from([0, 10, 20, 30, 40])));
    assert!(explored.openings > 10_000, "{}", explored.openings);
}
