//! Opens the real log and snapshot stores of a simulated node, for the option `--real-log`. The stores use
//! simulated disks and no threads.

use std::path::Path;
use std::sync::Arc;

use raft_core::storage::{LogEvent, LogStore, Sink, SnapshotEvent, SnapshotStore, StoreError};
use raft_core::testing::SimFs;
use raft_core::testing::cluster::{Disks, OpenedStores, Stepped};
use raft_core::{EntryId, NodeId};
use raft_log::{LogOptions, OpenError, SegmentedLog, Verify};
use raft_snapshot::{Options, SnapshotFiles};

const LOG: &str = "/log";
const SNAPSHOTS: &str = "/snapshots";

/// Segments and chunks are small, so that even short runs fill several log segments and snapshot chunks.
const SEGMENT_PAGES: u64 = 10;
const SNAPSHOT_OPTIONS: Options = Options { page_bytes: 128, chunk_bytes: 256, state_version: 1 };

/// Opens the stores of a simulated node, in the same order as a server opens them.
pub(crate) fn open(
    id: NodeId,
    disks: &Disks,
    log_events: Sink<LogEvent>,
    snapshot_events: Sink<SnapshotEvent>,
) -> Result<OpenedStores, StoreError> {
    let looked = SnapshotFiles::look(SNAPSHOTS.as_ref(), disks.snapshots.clone(), SNAPSHOT_OPTIONS);
    let looked = looked.map_err(|error| Arc::new(error) as StoreError)?;
    let newest = looked.latest().map_or(EntryId::ZERO, |info| info.meta.last);
    let options =
        LogOptions { segment_bytes: SEGMENT_PAGES * 4096, verify: Verify::All, ..LogOptions::default() };
    let dir = Path::new(LOG);
    let open = |floor| raft_log::open(dir, disks.log.clone(), &options, floor, log_events.clone());
    let opened = match open(newest) {
        Err(OpenError::NotInitialised { .. }) => {
            raft_log::create(dir, disks.log.clone(), &options, id).and_then(|()| open(newest))
        }
        Err(OpenError::EntriesLost { base, .. }) => open(base),
        opened => opened,
    };
    let (log, found) = opened.map_err(|error| Arc::new(error) as StoreError)?;
    let (snapshots, _) = looked.repair(snapshot_events);
    let (log, snapshots) = (Box::new(Log(log)), Box::new(Snapshots(snapshots)));
    Ok(OpenedStores { log, recovered: found.recovered, snapshots })
}

struct Log(SegmentedLog<SimFs>);

impl Stepped<dyn LogStore> for Log {
    fn store(&mut self) -> &mut (dyn LogStore + 'static) {
        &mut self.0
    }

    fn run(&mut self) {
        while self.0.step() || self.0.prepare() {}
    }

    fn idle(&mut self) {
        self.0.mark();
    }
}

struct Snapshots(SnapshotFiles<SimFs>);

impl Stepped<dyn SnapshotStore> for Snapshots {
    fn store(&mut self) -> &mut (dyn SnapshotStore + 'static) {
        &mut self.0
    }

    fn run(&mut self) {
        while self.0.step() {}
    }
}
