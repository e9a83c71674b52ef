//! Stores that complete each request at once, for the tests of the tokio node.

use std::io::Read;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use raft_core::LogIndex;
use raft_core::snapshot::{ChunkSink, ChunkSource, SnapshotInfo, SnapshotMeta, SnapshotOffer, SnapshotView};
use raft_core::storage::{LogStore, ReadRequest, SnapshotStore, StoreError, Write};
use raft_core::testing::sim_log::SimLog;
use raft_core::testing::sim_snapshots::SimSnapshots;

/// A log that completes each request at once, without a thread. While `stuck` is set, all requests wait.
#[derive(Clone)]
pub(crate) struct ImmediateLog {
    pub(crate) log: SimLog,
    pub(crate) stuck: Arc<AtomicBool>,
}

impl ImmediateLog {
    pub(crate) fn run(&self) {
        if !self.stuck.load(Ordering::Relaxed) {
            self.log.run();
        }
    }
}

impl LogStore for ImmediateLog {
    fn submit(&mut self, write: Write) {
        self.log.submit(write);
        self.run();
    }

    fn read(&mut self, request: ReadRequest) {
        self.log.read(request);
        self.run();
    }

    fn compact(&mut self, through: LogIndex) {
        self.log.compact(through);
    }
}

/// A snapshot store that completes each job at once, without a thread.
#[derive(Clone)]
pub(crate) struct ImmediateSnapshots {
    pub(crate) store: SimSnapshots,
    pub(crate) fatal_error: Arc<OnceLock<StoreError>>,
}

impl SnapshotStore for ImmediateSnapshots {
    fn latest(&self) -> Option<SnapshotInfo> {
        self.store.latest()
    }

    fn create(&mut self, meta: SnapshotMeta, view: Box<dyn SnapshotView>) {
        self.store.create(meta, view);
        self.store.run();
    }

    fn source(&self) -> Option<(SnapshotInfo, Box<dyn ChunkSource>)> {
        self.store.source()
    }

    fn sink(&mut self, offer: &SnapshotOffer) -> Box<dyn ChunkSink> {
        self.store.sink(offer)
    }

    fn publish(&mut self, info: SnapshotInfo) {
        self.store.publish(info);
        self.store.run();
    }

    fn reader(&self) -> Option<(SnapshotMeta, Box<dyn Read + Send>)> {
        self.store.reader()
    }

    fn fatal_error(&self) -> Option<StoreError> {
        self.fatal_error.get().cloned()
    }
}
