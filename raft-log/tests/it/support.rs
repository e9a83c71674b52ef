//! Opens logs and records their events.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::NodeId;
use raft_core::fs::Fs;
use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::{LogEvent, Sink};
use raft_log::{LogOptions, OpenError, Opened, SegmentedLog, Verify, create, open};

/// The directory of the log under test. Its parent directory exists.
pub(crate) const DIR: &str = "/data/log";

/// Segments of seven pages: a header, two small batches, and the four pages that every segment reserves at its
/// end.
pub(crate) const SMALL: LogOptions = LogOptions {
    segment_bytes: 7 * 4096,
    group_bytes: 64 << 10,
    verify: Verify::Tail,
    idle_mark: NEVER,
    page_cache: false,
};

/// An `idle_mark` timeout that never expires, so that an idle log writes nothing. Only the tests of
/// `idle_mark` set a shorter timeout.
const NEVER: Duration = Duration::MAX;

pub(crate) fn node_id() -> NodeId {
    NodeId::new(0xA11CE).unwrap()
}

/// The recorded events of a log, in order.
#[derive(Clone, Default)]
pub(crate) struct Events(Arc<Mutex<Vec<LogEvent>>>);

impl Events {
    pub(crate) fn take(&self) -> Vec<LogEvent> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

/// An open log, the result of opening it, and its events since then.
pub(crate) struct TestLog<F: Fs> {
    pub(crate) log: SegmentedLog<F>,
    pub(crate) opened: Opened,
    pub(crate) events: Events,
}

impl<F: Fs> TestLog<F> {
    /// Runs the log until it is idle, and returns its events.
    pub(crate) fn run(&mut self) -> Vec<LogEvent> {
        while self.log.step() {}
        self.events.take()
    }
}

pub(crate) fn open_log<F: Fs>(
    fs: &F,
    dir: &Path,
    options: &LogOptions,
    floor: &SnapshotMeta,
) -> Result<TestLog<F>, OpenError> {
    record_events(|sink| open(dir, fs.clone(), options, floor.last, sink))
}

pub(crate) fn record_events<F: Fs>(
    open: impl FnOnce(Sink<LogEvent>) -> Result<(SegmentedLog<F>, Opened), OpenError>,
) -> Result<TestLog<F>, OpenError> {
    let events = Events::default();
    let recorded = events.0.clone();
    let (log, opened) = open(Arc::new(move |event| recorded.lock().unwrap().push(event)))?;
    Ok(TestLog { log, opened, events })
}

/// Like [`open_log`], but creates a log first if there is none.
pub(crate) fn open_or_create<F: Fs>(
    fs: &F,
    dir: &Path,
    options: &LogOptions,
    floor: &SnapshotMeta,
) -> Result<TestLog<F>, OpenError> {
    match open_log(fs, dir, options, floor) {
        Err(OpenError::NotInitialised { .. }) => {
            create(dir, fs.clone(), options, node_id())?;
            open_log(fs, dir, options, floor)
        }
        opened => opened,
    }
}
