//! The data directory, which holds a node's identity and all its durable state.
//!
//! ```text
//! DIR/  LOCK    held while the node runs
//!       log/    the log, term and vote, node id, cluster id (raft-log)
//!       snap/   snapshots (raft-snapshot)
//!       …       small files, which `small_files` lists
//! ```
//! A node locks the directory first. It then reads the snapshots, opens the log (which must continue from the newest
//! valid snapshot), and opens the snapshots for writing. A directory without a log and without snapshots is new. A new
//! directory gets a new node id, which no other directory ever uses.
//!
//! Invariant (refusal changes nothing): a node repairs a directory only after it has checked the whole directory. A
//! directory that is refused is unchanged, and the error lists all problems.
//!
//! Invariant (one-identity): a node id is created only if there is neither a log nor a snapshot. If
//! there is a snapshot but no log, the node has lost its term and vote, and the directory is refused.
//!
//! If the log starts after the end of the newest valid snapshot, the node has lost a snapshot. Only another
//! member can replace that snapshot, so the directory is refused unless the node has peers.

mod error;
pub mod format;
mod head_start;
mod identity;
pub mod populate;
mod recoveries;
mod side_files;
mod small_files;
#[cfg(test)]
mod tests;

use std::fmt;
use std::fs::{File, TryLockError};
use std::io;
use std::io::ErrorKind::{InvalidInput, PermissionDenied};
use std::os::unix::fs::PermissionsExt;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use raft_core::configuration::Configuration;
use raft_core::fs::{Fs, StdFs};
use raft_core::node::Sinks;
use raft_core::snapshot::{SnapshotMeta, SnapshotView};
use raft_core::storage::{LogEvent, LogStore, Recovered, SnapshotEvent, SnapshotStore, StoreError, Write};
use raft_core::types::{ClusterId, EntryId, NodeId};
use raft_log::internal::Checked;
use raft_log::{LogOptions, RecoveryReport, SegmentedLog};
use raft_snapshot::SnapshotFiles;
use rand::TryRng;
use rand::rngs::SysRng;
use rustix::io::Errno;
use tokio::task::spawn_blocking;

pub use error::DataDirError;
pub use error::is_data_loss;
pub use format::{FORMAT, recorded_formats};
pub use head_start::HeadStart;
pub use recoveries::{FlagMarker, superseded_file};
pub use side_files::SideFiles;
pub use small_files::{SmallFile, Transition};

/// The remedy for a running node that has lost its snapshot.
pub const AWAIT_SNAPSHOT: &str = "the node serves no data until the leader has sent a new snapshot. If there is no other member that can \
     become leader, put back the snapshot file, or restore a backup";

pub const LOCK: &str = "LOCK";
pub const LOG: &str = "log";
pub const SNAPSHOTS: &str = "snap";

const ACCESS_ADVICE: &str =
    "allow this user to read and write the directory, and check that its disk is not full";

const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A locked data directory.
#[derive(Debug)]
pub struct DataDirectory<F: Fs = StdFs> {
    fs: F,
    path: PathBuf,
    lock: Arc<F::Lock>,
    /// The first cluster version whose snapshots are compressed.
    compressed_from: u32,
}

/// Whether a node may have peers that can replace a lost snapshot. The caller must supply this
/// information, because the list of members was in the lost snapshot.
#[derive(Clone, Copy, Debug)]
pub enum Peers {
    /// The node is configured with the address of at least one other node.
    Listed,
    /// The node may be the only member of its cluster.
    Unknown,
}

impl Peers {
    /// Returns `Listed` if the node's list contains any address other than this node's own.
    pub fn from_join_list(join: &[impl ToString], local_address: &str) -> Self {
        if join.iter().any(|address| address.to_string() != local_address) {
            Self::Listed
        } else {
            Self::Unknown
        }
    }
}

/// The contents of the data directory. The threads of the log and of the snapshot store have not started yet.
pub struct Opened<F: Fs = StdFs> {
    pub node_id: NodeId,
    pub recovered: Recovered,
    pub findings: Findings,
    pub newest_snapshot: SnapshotMeta,
    log: SegmentedLog<F>,
    snapshots: SnapshotFiles<F>,
}

/// Problems found and repaired while opening the directory, kept for logging.
pub struct Findings {
    log: RecoveryReport,
    snapshots: raft_snapshot::OpenReport,
    /// Set if a snapshot is lost. This is the last entry that the snapshot covered, just before the start of the log.
    lost_through: Option<EntryId>,
}

impl DataDirectory {
    /// Creates the directory durably if it does not exist, and locks it. A new directory is readable only by its
    /// owner, because the directory holds all values and the key that signs login tokens.
    pub fn lock(path: &Path) -> Result<Self, DataDirError> {
        let is_new = !path.exists();
        let directory = Self::lock_on(StdFs, path)?;
        if is_new && let Err(error) = std::fs::set_permissions(path, PermissionsExt::from_mode(0o700)) {
            tracing::warn!(%error, "cannot restrict the permissions of {}; other users of this machine may be able to read it", path.display());
        }
        Ok(directory)
    }

    /// Whether a running node has locked the directory at `path`. Changes nothing, but briefly takes a shared lock.
    pub fn is_in_use(path: &Path) -> io::Result<bool> {
        is_locked(&path.join(LOCK))
    }

    /// Returns the node and the cluster to which the directory at `path` belongs. Returns `None` if
    /// the directory is new or does not exist. Requires no lock and changes nothing.
    pub fn identify(fs: &impl Fs, path: &Path) -> Result<Option<(NodeId, Option<ClusterId>)>, DataDirError> {
        recorded_formats(fs, path)?;
        let identity = raft_log::identify(&path.join(LOG), fs.clone())?;
        Ok(identity.map(|(node_id, hard_state)| (node_id, hard_state.cluster_id)))
    }
}

/// Opens the file and takes a shared lock on it. Returns `None` if it does not exist.
pub fn lock_shared(path: &Path) -> Result<Option<File>, TryLockError> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(TryLockError::Error(error)),
        Ok(file) => file.try_lock_shared().map(|()| Some(file)),
    }
}

pub fn is_locked(path: &Path) -> io::Result<bool> {
    match lock_shared(path) {
        // Unlock explicitly. Closing is not enough if a newly forked child process still holds a copy of the descriptor.
        Ok(file) => file.map_or(Ok(()), |file| file.unlock()).map(|()| false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

impl<F: Fs> DataDirectory<F> {
    /// Like [`lock`](DataDirectory::lock), on any file system. Refuses a directory written by a newer release.
    pub fn lock_on(fs: F, path: &Path) -> Result<Self, DataDirError> {
        recorded_formats(&fs, path)?;
        make_directory(&fs, path)?;
        let file = path.join(LOCK);
        let lock = fs.lock(&file).or_else(|error| match error.kind() {
            // Retry once, because another process may be briefly holding the lock in `is_in_use`.
            io::ErrorKind::WouldBlock => {
                thread::sleep(LOCK_RETRY_DELAY);
                fs.lock(&file)
            }
            _ => Err(error),
        });
        let lock = lock.map_err(|source| match source.kind() {
            io::ErrorKind::WouldBlock => DataDirError::InUse { path: path.to_owned() },
            _ if source.kind() == io::ErrorKind::Unsupported
                || Errno::from_io_error(&source) == Some(Errno::NOLCK) =>
            {
                io_error("lock the file", &file, "choose a directory on a file system that supports locks")(
                    source,
                )
            }
            _ => io_error("open the lock file", &file, "choose a directory that this user can write")(source),
        })?;
        let compressed_from = format::COMPRESSED_SNAPSHOTS_VERSION;
        Ok(Self { fs, path: path.to_owned(), lock: Arc::new(lock), compressed_from })
    }

    /// Writes only uncompressed snapshots. The length of a compressed one depends on the random secrets and salts in the
    /// state, so a simulation could not be repeated from its seed.
    #[must_use]
    pub fn without_compression(self) -> Self {
        Self { compressed_from: u32::MAX, ..self }
    }

    pub const fn fs(&self) -> &F {
        &self.fs
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Runs slow disk work on a blocking thread, so that the caller's thread keeps answering probes and signals. If the
    /// future is dropped, the directory stays locked until the work ends.
    pub async fn run_blocking<T: Send + 'static>(&self, work: impl FnOnce(&Self) -> T + Send + 'static) -> T {
        let directory = Self {
            fs: self.fs.clone(),
            path: self.path.clone(),
            lock: Arc::clone(&self.lock),
            compressed_from: self.compressed_from,
        };
        match spawn_blocking(move || work(&directory)).await {
            Ok(output) => output,
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            // The runtime is shutting down, and will drop this future.
            Err(_cancelled) => std::future::pending().await,
        }
    }

    /// Durably creates an empty file, unless the file exists.
    fn add_empty_file(&self, name: &str) -> Result<(), DataDirError> {
        let path = self.path.join(name);
        match self.fs.create_new(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => drop(created.map_err(io_error("create the file", &path, ACCESS_ADVICE))?),
        }
        self.fs.sync_dir(&self.path).map_err(io_error("sync the directory", &self.path, ACCESS_ADVICE))
    }

    /// Opens the contents of the directory, and reads the whole log. A new directory gets a node id and an empty log.
    pub fn open(&self, options: &LogOptions, sinks: &Sinks, peers: Peers) -> Result<Opened<F>, DataDirError> {
        self.open_with(options, sinks, peers, None, HeadStart::default())
    }

    /// Like [`open`](Self::open), but on a blocking thread, and reads only what a node with the options `raft` needs.
    pub async fn open_for_start(
        &self,
        options: &LogOptions,
        raft: &raft_core::Options,
        sinks: &Sinks,
        peers: Peers,
        head_start: HeadStart<F>,
    ) -> Result<Opened<F>, DataDirError> {
        let options = *options;
        let raft = raft.clone();
        let sinks = sinks.clone();
        self.run_blocking(move |directory| {
            directory.open_with(&options, &sinks, peers, Some(&raft), head_start)
        })
        .await
    }

    fn open_with(
        &self,
        options: &LogOptions,
        sinks: &Sinks,
        peers: Peers,
        raft: Option<&raft_core::Options>,
        head_start: HeadStart<F>,
    ) -> Result<Opened<F>, DataDirError> {
        let HeadStart { verification, log: mut early_check } = head_start;
        let snapshot_dir = self.path.join(SNAPSHOTS);
        let snapshot_options = raft_snapshot::Options::default();
        let scan =
            SnapshotFiles::look_verified(&snapshot_dir, self.fs.clone(), snapshot_options, verification)?;
        let newest = scan.latest().map_or(SnapshotMeta::NONE, |info| info.meta.clone());
        let log_path = self.path.join(LOG);
        let options = &self.fit_to_disk(options);
        let mut open = |floor| {
            let early = early_check.take().and_then(|early| early.result_for(floor));
            early.unwrap_or_else(|| self.check_log(options, floor, raft))?.open(sinks.log.clone())
        };
        let opened = match open(newest.last) {
            Err(raft_log::OpenError::NotInitialised { .. }) => {
                if newest.last != EntryId::ZERO || !scan.damaged().is_empty() {
                    return Err(self.log_missing(scan));
                }
                self.clear_for(Transition::NewNode)?;
                raft_log::create(&log_path, self.fs.clone(), options, generate_node_id()?)?;
                open(newest.last)
            }
            Err(raft_log::OpenError::EntriesLost { base, .. }) => match peers {
                Peers::Listed => open(base),
                Peers::Unknown => return Err(self.snapshot_lost(base, scan)),
            },
            opened => opened,
        };
        let (log, raft_log::Opened { node_id, recovered, report, .. }) = match opened {
            Ok(opened) => opened,
            Err(source) => {
                let (source, damaged) = (Box::new(source), corrupt_snapshots(scan));
                return Err(DataDirError::Log { source, damaged });
            }
        };
        let lost_through = recovered.starts_after(newest.last).then_some(recovered.base);
        let (mut snapshots, snapshot_report) = scan.repair(sinks.snapshots.clone());
        snapshots.compress_from(self.compressed_from);
        let fs = self.fs.clone();
        log.reserve().count_reusable(move || raft_snapshot::reusable_bytes(&snapshot_dir, &fs));
        let findings = Findings { log: report, snapshots: snapshot_report, lost_through };
        Ok(Opened { node_id, recovered, findings, newest_snapshot: newest, log, snapshots })
    }

    fn check_log(
        &self,
        options: &LogOptions,
        floor: EntryId,
        raft: Option<&raft_core::Options>,
    ) -> Result<Checked<F>, raft_log::OpenError> {
        raft_log::internal::check(&self.path.join(LOG), self.fs.clone(), options, floor, raft)
    }

    fn fit_to_disk(&self, options: &LogOptions) -> LogOptions {
        LogOptions { segment_bytes: options.segment_bytes.min(self.max_segment_bytes()), ..*options }
    }

    /// The maximum length of a log segment on this disk, in bytes. The log needs two segments, and
    /// most of a small disk must remain for the snapshots.
    fn max_segment_bytes(&self) -> u64 {
        const SEGMENTS_PER_DISK: u64 = 8;
        // A size of zero means that the file system has no limit.
        let disk = rustix::fs::statvfs(&self.path).ok().filter(|disk| disk.f_blocks > 0);
        disk.map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize) / SEGMENTS_PER_DISK)
    }

    fn snapshot_lost(&self, base: EntryId, scan: raft_snapshot::Findings<F>) -> DataDirError {
        let whole = scan.latest().map_or(EntryId::ZERO, |info| info.meta.last);
        DataDirError::SnapshotLost { path: self.path.clone(), base, whole, damaged: corrupt_snapshots(scan) }
    }

    fn log_missing(&self, scan: raft_snapshot::Findings<F>) -> DataDirError {
        let whole = scan.latest().map(|info| info.meta.last);
        DataDirError::LogMissing { path: self.path.clone(), whole, damaged: corrupt_snapshots(scan) }
    }
}

fn corrupt_snapshots<F: Fs>(scan: raft_snapshot::Findings<F>) -> Vec<raft_snapshot::FileError> {
    scan.into_damaged().into_iter().map(|damaged| damaged.reason).collect()
}

impl<F: Fs> Opened<F> {
    /// Returns `None` if the node has no cluster yet, or if its bootstrap was interrupted.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.recovered
            .hard_state
            .cluster_id
            .filter(|_| !self.recovered.is_partly_initialized(self.node_id, &self.newest_snapshot))
    }

    /// The newest configuration in the log or the snapshot. It can be outdated if a snapshot is lost.
    pub fn configuration(&self) -> Option<&Configuration> {
        let in_log = self.recovered.configurations.last().map(|(_, configuration)| configuration);
        in_log.or(self.newest_snapshot.configuration.as_deref())
    }

    pub const fn newest_snapshot(&self) -> &SnapshotMeta {
        &self.newest_snapshot
    }

    fn snapshot_bytes(&self) -> u64 {
        self.findings.snapshots.latest.as_ref().map_or(0, |info| info.length)
    }

    /// The uncompressed size of the newest snapshot and of the log after it.
    pub fn replay_bytes(&self) -> u64 {
        self.snapshots.uncompressed_bytes() + self.log.stats().bytes_recovered.get()
    }

    /// Performs one write to the log on this thread, and closes the log and the snapshots. If the write
    /// fails, the callback `Sinks::log` receives the error.
    pub fn write(mut self, write: Write) {
        self.log.submit(write);
        while self.log.step() {}
        self.log.mark();
    }

    /// Writes a snapshot on this thread, and closes the log and the snapshots. If the write fails, the
    /// callback `Sinks::snapshots` receives the error.
    pub fn save(mut self, meta: SnapshotMeta, state: Box<dyn SnapshotView>) {
        self.snapshots.disable_throttling();
        self.snapshots.create(meta, state);
        while self.snapshots.step() {}
    }

    /// Returns the recovered state, the log and the snapshot store. Also reserves disk space for the next snapshot,
    /// because the log may write before `disk_space::run` makes its first reservation.
    pub(crate) fn into_stores(mut self) -> (Recovered, SegmentedLog<F>, SnapshotFiles<F>) {
        let reserve = self.log.reserve();
        reserve.set(self.snapshot_bytes());
        reserve.set_permits(0);
        self.snapshots.abort_old_transfers_when_full();
        (self.recovered, self.log, self.snapshots)
    }
}

impl Findings {
    pub fn trace(&self) {
        for damaged in &self.snapshots.damaged {
            tracing::warn!("ignored a corrupt snapshot: {damaged}");
        }
        for refused in &self.snapshots.refused {
            tracing::warn!("cannot clean up the snapshot directory: {refused}");
        }
        if let Some(torn) = &self.log.torn_tail {
            let (file, pages) = (torn.path.display(), torn.pages);
            tracing::warn!(
                "the log ends after entry {} in {file} at byte {}. The following {pages} pages either hold \
                 writes that were never acknowledged or are corrupt: {}",
                torn.after,
                torn.offset,
                torn.fault
            );
        }
        if self.log.metadata_repaired {
            tracing::warn!(
                "one of the two stored copies of the term and vote was incomplete and has been repaired from the \
                 intact copy"
            );
        }
        if let Some(base) = self.lost_through {
            tracing::error!("the snapshot that covers entry {base} is corrupt or missing: {AWAIT_SNAPSHOT}");
        }
        if let Some(base) = self.log.reset_to {
            tracing::info!(%base, "the log ends before the newest snapshot, so the log was reset to continue after the snapshot");
        }
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} segments, {} batches", self.log.segments, self.log.batches)?;
        if self.log.skipped_segments > 0 {
            write!(f, ", {} older segments skipped", self.log.skipped_segments)?;
        }
        match &self.snapshots.latest {
            Some(info) => write!(f, ", snapshot of entry {}", info.meta.last),
            None => f.write_str(", no snapshot"),
        }
    }
}

/// Creates the directory and its parents, and fsyncs every ancestor. That includes existing ones, because the process
/// that created them may have been killed before its fsync.
fn make_directory<F: Fs>(fs: &F, path: &Path) -> Result<(), DataDirError> {
    const REMEDY: &str = "choose a directory that this user can create or write to";
    fs.create_dir_all(path).map_err(io_error("create the directory", path, REMEDY))?;
    for ancestor in path.ancestors().skip(1) {
        let ancestor = if ancestor.as_os_str().is_empty() { Path::new(".") } else { ancestor };
        match fs.sync_dir(ancestor) {
            // Two errors are harmless. `PermissionDenied` means that this user cannot read the
            // parent directory, so the node has created nothing in it. `InvalidInput` means that the
            // file system is read-only, so it has no changes to sync.
            Err(error) if matches!(error.kind(), PermissionDenied | InvalidInput) => {}
            synced => synced.map_err(io_error("sync the directory", ancestor, REMEDY))?,
        }
    }
    Ok(())
}

/// Creates the callbacks (sinks) for modifying a directory offline. Log and snapshot errors are delivered to the returned
/// receiver.
pub fn error_sinks() -> (Sinks, Receiver<StoreError>) {
    let (log_errors, errors) = channel();
    let snapshot_errors = log_errors.clone();
    let (transport, _receiver) = tokio::sync::mpsc::channel(1);
    let sinks = Sinks {
        // A send fails only after the caller has dropped the receiver, so the result is ignored.
        log: Arc::new(move |event| {
            if let LogEvent::Failed(reason) = event {
                drop(log_errors.send(reason));
            }
        }),
        snapshots: Arc::new(move |event| {
            if let SnapshotEvent::Failed { reason, .. } = event {
                drop(snapshot_errors.send(reason));
            }
        }),
        transport,
    };
    (sinks, errors)
}

fn generate_node_id() -> Result<NodeId, DataDirError> {
    loop {
        if let Some(id) = NodeId::new(SysRng.try_next_u64()?) {
            return Ok(id);
        }
    }
}

/// Creates a random id for a new cluster.
///
/// # Errors
/// The operating system cannot provide random numbers.
pub fn generate_cluster_id() -> Result<ClusterId, DataDirError> {
    let (high, low) = (SysRng.try_next_u64()?, SysRng.try_next_u64()?);
    Ok(ClusterId(u128::from(high) << 64 | u128::from(low)))
}

fn io_error(
    doing: &'static str,
    path: &Path,
    advice: &'static str,
) -> impl FnOnce(io::Error) -> DataDirError {
    move |source| DataDirError::Io { doing, path: path.to_owned(), source, advice }
}
