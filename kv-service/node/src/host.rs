//! Abstracts a node's disk, threads, clock and randomness, so that the whole-node simulation can replace them.

use std::io;
use std::path::Path;

use raft_core::fs::{Fs, StdFs};
use raft_core::node::Clock;
use raft_core::storage::{LogStore, SnapshotStore};
use raft_log::{LogThread, SegmentedLog};
use raft_snapshot::{SnapshotFiles, SnapshotThread};

use crate::data_dir::{DataDirError, DataDirectory};

/// Provides a node's disk, threads, clock and randomness.
pub trait Host {
    type Fs: Fs;
    type Log: LogStore + Send + 'static;
    type Snapshots: SnapshotStore + Send + 'static;

    /// Creates the data directory if it does not exist, and locks it.
    fn lock(&self, dir: &Path) -> Result<DataDirectory<Self::Fs>, DataDirError>;

    /// Runs the log and the snapshot store in the background.
    fn spawn_stores(
        &self,
        log: SegmentedLog<Self::Fs>,
        snapshots: SnapshotFiles<Self::Fs>,
    ) -> io::Result<(Self::Log, Self::Snapshots)>;

    fn clock(&self) -> Clock;

    /// Returns a seed for timeouts and for other random numbers that need not be secret.
    fn seed(&self) -> u64;
}

/// The production host, backed by the operating system.
pub struct Os;

impl Host for Os {
    type Fs = StdFs;
    type Log = LogThread;
    type Snapshots = SnapshotThread<StdFs>;

    fn lock(&self, dir: &Path) -> Result<DataDirectory, DataDirError> {
        DataDirectory::lock(dir)
    }

    fn spawn_stores(
        &self,
        log: SegmentedLog<StdFs>,
        snapshots: SnapshotFiles<StdFs>,
    ) -> io::Result<(LogThread, Self::Snapshots)> {
        Ok((LogThread::spawn(log)?, SnapshotThread::spawn(snapshots)?))
    }

    fn clock(&self) -> Clock {
        Clock::new()
    }

    fn seed(&self) -> u64 {
        rand::random()
    }
}
