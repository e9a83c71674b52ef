//! Runs raft-core's conformance suite for log stores.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use raft_core::fs::{Fs, StdFs};
use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::{LogEvent, Recovered, StoreError};
use raft_core::testing::SimFs;
use raft_core::testing::log_store_suite::{LogHarness, LogRule, check_log_store};
use raft_core::testing::suite::{Crash, SurvivingWrites};
use raft_log::{LogOptions, SegmentedLog, Verify};

use crate::support::{DIR, Events, SMALL, open_or_create};

fn simulated_disk() -> SimFs {
    let fs = SimFs::new(7);
    fs.create_dir_all(Path::new("/data")).unwrap();
    fs.settle();
    fs
}

/// Runs the log on a simulated disk, which can crash, fail and corrupt data.
struct SimDiskHarness {
    fs: SimFs,
    options: LogOptions,
    events: Events,
}

impl LogHarness for SimDiskHarness {
    type Store = SegmentedLog<SimFs>;

    fn open(&mut self, floor: &SnapshotMeta) -> Result<(Self::Store, Recovered), StoreError> {
        let opening = open_or_create(&self.fs, Path::new(DIR), &self.options, floor).map_err(store_error)?;
        self.events = opening.events;
        Ok((opening.log, opening.opened.recovered))
    }

    fn run(&mut self, store: &mut Self::Store) -> Vec<LogEvent> {
        while store.step() || store.prepare() {}
        self.events.take()
    }

    fn crash(&mut self, mut store: Self::Store, crash: Crash) -> Option<Vec<LogEvent>> {
        self.fs.crash_during(self.fs.operations() + crash.after);
        while store.step() || store.prepare() {}
        let mut events = self.events.take();
        if self.fs.crashed().is_some() {
            // A crashed process cannot report a failure.
            events.retain(|event| !matches!(event, LogEvent::Failed(_)));
        }
        self.fs = match crash.surviving {
            SurvivingWrites::Cache => self.fs.kill(),
            SurvivingWrites::Medium(choice) => self.fs.power_loss(choice),
        };
        Some(events)
    }

    fn fail_next_sync(&mut self, _: &mut Self::Store) -> bool {
        let is_sync = |operation: &raft_core::testing::sim_fs::Operation| {
            use raft_core::testing::sim_fs::OperationKind::{SyncData, SyncDir};
            matches!(operation.kind, SyncData | SyncDir)
        };
        let syncs = self.fs.operation_log().iter().filter(|operation| is_sync(operation)).count();
        self.fs.fail_sync_at(syncs as u64);
        true
    }

    fn set_full(&mut self, is_full: bool) -> bool {
        if is_full {
            self.fs.fill_up();
        } else {
            self.fs.set_capacity(None);
        }
        true
    }

    fn damage(&mut self, pattern: &[u8]) -> Option<usize> {
        let mut copies = 0;
        let Ok(image) = self.fs.image(DIR) else { return Some(0) };
        for (name, mut bytes) in image {
            let offsets: Vec<_> = (0..bytes.len()).filter(|&at| bytes[at..].starts_with(pattern)).collect();
            for &at in &offsets {
                bytes[at + pattern.len() / 2] ^= 1;
            }
            copies += offsets.len();
            self.fs.set_contents(Path::new(DIR).join(name), bytes).unwrap();
        }
        Some(copies)
    }
}

fn store_error(error: raft_log::OpenError) -> StoreError {
    Arc::new(error)
}

fn passes_on_a_simulated_disk(options: LogOptions) {
    let new_harness = || SimDiskHarness { fs: simulated_disk(), options, events: Events::default() };
    let passed = check_log_store(new_harness).unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(passed.skipped, []);
}

#[test]
#[ignore = "slow"]
fn the_log_meets_the_contract_on_a_simulated_disk() {
    passes_on_a_simulated_disk(LogOptions { segment_bytes: 16 * 4096, ..SMALL });
}

#[test]
#[ignore = "slow"]
fn the_log_meets_the_contract_with_small_segments_and_full_verification() {
    passes_on_a_simulated_disk(LogOptions { group_bytes: 1000, verify: Verify::All, ..SMALL });
}

struct RealDiskHarness {
    dir: tempfile::TempDir,
    /// Whether a small file system is mounted on the directory, so that the suite can test a full disk.
    is_tmpfs: bool,
    events: Events,
}

impl Drop for RealDiskHarness {
    fn drop(&mut self) {
        if self.is_tmpfs {
            drop(Command::new("umount").arg("--lazy").arg(self.dir.path()).status());
        }
    }
}

impl RealDiskHarness {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), is_tmpfs: false, events: Events::default() }
    }

    /// Returns `None` if this process has no permission to mount file systems.
    fn on_small_tmpfs() -> Option<Self> {
        let mut harness = Self::new();
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=32m", "tmpfs"])
            .arg(harness.dir.path())
            .output();
        harness.is_tmpfs = mount.is_ok_and(|output| output.status.success());
        harness.is_tmpfs.then_some(harness)
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("log")
    }
}

impl LogHarness for RealDiskHarness {
    type Store = SegmentedLog<StdFs>;

    fn open(&mut self, floor: &SnapshotMeta) -> Result<(Self::Store, Recovered), StoreError> {
        let opening = open_or_create(&StdFs, &self.path(), &SMALL, floor).map_err(store_error)?;
        self.events = opening.events;
        Ok((opening.log, opening.opened.recovered))
    }

    fn run(&mut self, store: &mut Self::Store) -> Vec<LogEvent> {
        while store.step() || store.prepare() {}
        self.events.take()
    }

    fn set_full(&mut self, is_full: bool) -> bool {
        if self.is_tmpfs {
            let written =
                std::fs::write(self.dir.path().join("ballast"), vec![1; usize::from(is_full) * (33 << 20)]);
            assert_eq!(written.is_err(), is_full);
        }
        self.is_tmpfs
    }

    fn damage(&mut self, pattern: &[u8]) -> Option<usize> {
        let mut copies = 0;
        for entry in std::fs::read_dir(self.path()).into_iter().flatten() {
            let path = entry.unwrap().path();
            let mut bytes = std::fs::read(&path).unwrap();
            let offsets: Vec<_> = (0..bytes.len()).filter(|&at| bytes[at..].starts_with(pattern)).collect();
            for &at in &offsets {
                bytes[at + pattern.len() / 2] ^= 1;
            }
            copies += offsets.len();
            std::fs::write(&path, bytes).unwrap();
        }
        Some(copies)
    }
}

#[test]
#[ignore = "slow"]
fn the_log_meets_the_contract_on_a_real_disk() {
    let passed = check_log_store(RealDiskHarness::new).unwrap_or_else(|failure| panic!("{failure}"));
    let skipped =
        [LogRule::Poisoned, LogRule::Full, LogRule::Durable, LogRule::HardStateFirst, LogRule::Prefix];
    assert_eq!(
        passed.skipped, skipped,
        "only the checks that need a crash, a failing or a full disk are skipped"
    );
}

#[test]
#[ignore = "needs root"]
fn the_log_meets_the_contract_on_a_real_file_system_that_fills_up() {
    if RealDiskHarness::on_small_tmpfs().is_none() {
        return eprintln!("SKIPPED: mounting a small file system needs root");
    }
    let passed = check_log_store(|| RealDiskHarness::on_small_tmpfs().unwrap())
        .unwrap_or_else(|failure| panic!("{failure}"));
    assert!(!passed.skipped.contains(&LogRule::Full));
}
