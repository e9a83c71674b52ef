//! A simulated in-memory file system. Power failures lose unsynced data, and tests can make individual operations fail.
//!
//! The simulation guarantees only what POSIX guarantees:
//!
//! * A write changes only the cache. After a power failure, each sector of 512 bytes that has changed since
//!   the last sync has its new bytes, its old bytes, or some of both. The sectors are independent of each
//!   other and of the length of the file.
//! * A power failure can undo a creation, rename or removal until the parent directory is synced. A renamed
//!   file then has either its old name or its new one. A new file or directory can be missing, even if its
//!   contents were synced.
//! * A failed sync makes nothing durable. The next sync succeeds, but skips the data that the failed sync
//!   should have written.
//!
//! A test first runs the code under test to count its [`operations`](SimFs::operations). It then reruns the code with
//! [`crash_at`](SimFs::crash_at) set to each operation in turn, and checks recovery from each of the
//! [`power_losses`](SimFs::power_losses). Use [`suppress_sync`](SimFs::suppress_sync) to show that every fsync in the
//! code is necessary.
//!
//! The simulation does not model sparse files, `..` in paths, or moving and removing directories. Nor does it model a
//! disk that keeps only the first of two unsynced writes to the same sector. Moving a file to another directory is
//! durable once both directories are synced. A removed file frees its space once the removal is durable, even if the file
//! is still open.

mod disk;
mod faults;
mod file_data;
mod names;
mod power;
#[cfg(test)]
mod tests;

pub use faults::{Crashed, Operation, OperationKind};
pub(super) use file_data::flip_each;
pub use power::PowerLoss;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, ErrorKind};
use std::os::fd::BorrowedFd;
use std::panic::Location;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use self::disk::Disk;
use self::file_data::FileData;
use self::names::{Entry, Inode, absolute};
use super::suite::SurvivingWrites;
use crate::fs::{File, Fs};

/// The source location of a call to [`File::sync_data`] or [`Fs::sync_dir`] in the code under test.
pub type SyncSite = &'static Location<'static>;

/// Maps each fsync call site seen so far to whether it is suppressed.
type SyncSites = Arc<Mutex<BTreeMap<SyncSite, bool>>>;

/// A handle to a simulated disk. Clones share the disk. Simulating a power failure or a killed process
/// returns a new disk with the surviving data, and does not change the old disk.
#[derive(Clone)]
pub struct SimFs {
    disk: Arc<Mutex<Disk>>,
    /// Shared with post-crash copies of the disk, so that a suppressed fsync stays suppressed.
    sites: SyncSites,
}

impl SimFs {
    /// Creates an empty disk with a root directory `/`. `seed` determines the data that survives power failures
    /// and failed writes.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self::from_disk(Disk { seed, ..Disk::default() }, Arc::default())
    }

    fn from_disk(disk: Disk, sites: SyncSites) -> Self {
        Self { disk: Arc::new(Mutex::new(disk)), sites }
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock()
    }

    /// Locks the disk on behalf of the code under test. Fails if the simulated process has crashed.
    fn live_disk(&self) -> io::Result<MutexGuard<'_, Disk>> {
        let disk = self.disk();
        disk.faults.check_alive().map(|()| disk)
    }

    /// The number of operations so far. Reads do not count.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.disk().faults.log.len() as u64
    }

    /// The operations so far. Reads are not included.
    #[must_use]
    pub fn operation_log(&self) -> Vec<Operation> {
        self.disk().faults.log.clone()
    }

    /// Crashes the process just before operation `number` (0-based). That operation and all later calls fail with
    /// [`Crashed`].
    pub fn crash_at(&self, number: u64) {
        let faults = &mut self.disk().faults;
        (faults.crash_at, faults.tears_write) = (Some(number), false);
    }

    /// The same as [`crash_at`](Self::crash_at), but if the operation is a write, some of its bytes reach the
    /// cache before the crash.
    pub fn crash_during(&self, number: u64) {
        let faults = &mut self.disk().faults;
        (faults.crash_at, faults.tears_write) = (Some(number), true);
    }

    /// The simulated crash, if it has happened.
    #[must_use]
    pub fn crashed(&self) -> Option<Crashed> {
        self.disk().faults.crashed
    }

    /// Makes operation `number`, counted from 0, fail with `EIO`. A failing write still writes a prefix of
    /// its bytes. Later operations succeed.
    pub fn fail_at(&self, number: u64) {
        self.disk().faults.fail_at.insert(number);
    }

    /// Like [`fail_at`](Self::fail_at), but fails with a disk-full error.
    pub fn full_at(&self, number: u64) {
        self.disk().faults.full_at.insert(number);
    }

    /// Like [`fail_at`](Self::fail_at), but `number` counts only file and directory fsyncs.
    pub fn fail_sync_at(&self, number: u64) {
        self.disk().faults.fail_sync_at.insert(number);
    }

    /// Limits the total size of all files in bytes. A write that exceeds the limit writes only the bytes that
    /// fit, and then fails. The limit remains after crashes.
    pub fn set_capacity(&self, bytes: Option<usize>) {
        self.disk().faults.capacity = bytes;
    }

    /// Fills the disk. No file can grow until [`set_capacity`](Self::set_capacity) raises the limit.
    pub fn fill_up(&self) {
        let disk = &mut *self.disk();
        disk.faults.capacity = Some(disk.used());
    }

    /// The disk after a power failure. `choice` determines the data that survives. The new disk has no
    /// planned faults and no locks.
    #[must_use]
    pub fn power_loss(&self, choice: PowerLoss) -> Self {
        Self::from_disk(self.disk().after_power_cut(choice), self.sites.clone())
    }

    /// The power failure outcomes that a test should try for the disk's current state. See [`PowerLoss::choices`].
    #[must_use]
    pub fn power_losses(&self) -> Vec<PowerLoss> {
        let disk = self.disk();
        PowerLoss::choices(disk.unsynced(), disk.seed)
    }

    /// The disk after the process has ended without a power failure. All writes survive, but the unsynced
    /// ones are still not durable. The new disk has no planned faults and no locks.
    #[must_use]
    pub fn kill(&self) -> Self {
        Self::from_disk(self.disk().after_kill(), self.sites.clone())
    }

    /// Makes all data durable, as the operating system does after some time. This call does not count as an
    /// operation.
    pub fn settle(&self) {
        let mut disk = self.disk();
        disk.files.values_mut().for_each(FileData::sync);
        disk.names.sync_all();
    }

    /// The `sync_data` and `sync_dir` call sites seen so far, on the original disk from [`new`](Self::new) and on all its
    /// post-crash copies.
    #[must_use]
    pub fn sync_sites(&self) -> Vec<SyncSite> {
        self.sites.lock().keys().copied().collect()
    }

    /// Turns later fsyncs at `site` into no-ops that return `Ok`. The setting survives crashes and power failures.
    pub fn suppress_sync(&self, site: SyncSite) {
        self.sites.lock().insert(site, true);
    }

    /// The bytes of a file. This call does not count as an operation, so no planned fault applies.
    ///
    /// # Errors
    /// There is no such file.
    pub fn contents(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        let disk = self.disk();
        Ok(disk.files[&disk.find_file(path.as_ref())?].cached().to_vec())
    }

    /// Replaces the bytes of an existing file, both on disk and in the page cache.
    ///
    /// # Errors
    /// There is no such file.
    pub fn set_contents(&self, path: impl AsRef<Path>, bytes: Vec<u8>) -> io::Result<()> {
        let mut disk = self.disk();
        let node = disk.find_file(path.as_ref())?;
        disk.files.insert(node, FileData::durable(bytes));
        Ok(())
    }

    /// Flips one bit of a file, both on disk and in the page cache. `bit` is the offset in bits from the start of the
    /// file.
    ///
    /// # Errors
    /// There is no such file ([`ErrorKind::NotFound`]) or bit ([`ErrorKind::UnexpectedEof`]).
    pub fn flip_bit(&self, path: impl AsRef<Path>, bit: usize) -> io::Result<()> {
        let mut bytes = self.contents(&path)?;
        *bytes.get_mut(bit / 8).ok_or(ErrorKind::UnexpectedEof)? ^= 1 << (bit % 8);
        self.set_contents(path, bytes)
    }

    /// Flips a bit in every copy of `pattern` in every file, both on disk and in the page cache. Returns the
    /// number of copies.
    pub fn damage(&self, pattern: &[u8]) -> usize {
        self.disk().files.values_mut().map(|file| file.corrupt(pattern)).sum()
    }

    /// The disk after a [`Crash`](super::suite::Crash) in a conformance suite.
    #[must_use]
    pub fn after_crash(&self, surviving: SurvivingWrites) -> Self {
        match surviving {
            SurvivingWrites::Cache => self.kill(),
            SurvivingWrites::Medium(choice) => self.power_loss(choice),
        }
    }

    /// The contents of every file under a directory, recursively, keyed by relative path.
    ///
    /// # Errors
    /// There is no such directory.
    pub fn image(&self, directory: impl AsRef<Path>) -> io::Result<BTreeMap<String, Vec<u8>>> {
        let disk = self.disk();
        let path = absolute(directory.as_ref())?;
        let bytes = |entry| {
            if let Entry::File(node) = entry { Some(disk.files[&node].cached().to_vec()) } else { None }
        };
        let files = disk.names.descendants(&path)?;
        Ok(files.filter_map(|(path, entry)| Some((path.display().to_string(), bytes(entry)?))).collect())
    }
}

impl fmt::Debug for SimFs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimFs").field("operations", &self.operations()).finish_non_exhaustive()
    }
}

impl Fs for SimFs {
    type File = SimFile;
    type Lock = SimLock;

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.live_disk()?;
        let mut missing: Vec<PathBuf> = Vec::new();
        for directory in absolute(path)?.ancestors() {
            match disk.names.get(directory) {
                Some(Entry::Directory) => break,
                Some(Entry::File(_)) => return Err(ErrorKind::NotADirectory.into()),
                None => missing.push(directory.to_owned()),
            }
        }
        if !missing.is_empty() {
            disk.begin(OperationKind::CreateDir, path)?;
        }
        missing
            .into_iter()
            .rev()
            .for_each(|directory| disk.names.change(Entry::Directory, None, Some(directory)));
        Ok(())
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        let disk = self.live_disk()?;
        let path = absolute(path)?;
        let names = disk.names.descendants(&path)?.filter(|(path, _)| path.components().count() == 1);
        Ok(names.map(|(path, _)| path.display().to_string()).collect())
    }

    fn available(&self, _: &Path) -> io::Result<u64> {
        Ok(self.live_disk()?.available().map_or(u64::MAX, |bytes| bytes as u64))
    }

    fn create_new(&self, path: &Path) -> io::Result<SimFile> {
        let node = self.live_disk()?.create_new(path)?;
        Ok(SimFile { fs: self.clone(), node, path: path.into(), writable: true })
    }

    fn open(&self, path: &Path, writable: bool) -> io::Result<SimFile> {
        let node = self.live_disk()?.find_file(path)?;
        Ok(SimFile { fs: self.clone(), node, path: path.into(), writable })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.live_disk()?;
        let (node, added) = (disk.find_file(from)?, absolute(to)?);
        if disk.names.find(&added)? == Some(Entry::Directory) {
            return Err(ErrorKind::IsADirectory.into());
        }
        disk.begin(OperationKind::Rename, from)?;
        disk.names.change(Entry::File(node), Some(absolute(from)?), Some(added));
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.live_disk()?;
        let node = disk.find_file(path)?;
        disk.begin(OperationKind::RemoveFile, path)?;
        disk.names.change(Entry::File(node), Some(absolute(path)?), None);
        Ok(())
    }

    #[track_caller]
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let suppressed = *self.sites.lock().entry(Location::caller()).or_default();
        let mut disk = self.live_disk()?;
        let directory = absolute(path)?;
        disk.names.find(&directory)?.ok_or(ErrorKind::NotFound)?;
        let outcome = disk.faults.begin(OperationKind::SyncDir, path)?;
        match outcome {
            Err(_) => disk.names.fail_sync(&directory),
            Ok(()) if suppressed => {}
            Ok(()) => disk.names.sync(&directory),
        }
        outcome
    }

    fn salt(&self) -> u32 {
        u32::from_le_bytes(*b"salt")
    }

    fn lock(&self, path: &Path) -> io::Result<SimLock> {
        let mut disk = self.live_disk()?;
        let node = match disk.find_file(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => disk.create_new(path)?,
            found => found?,
        };
        if !disk.locked.insert(node) {
            return Err(ErrorKind::WouldBlock.into());
        }
        Ok(SimLock { fs: self.clone(), node })
    }
}

/// An open file of a [`SimFs`].
#[derive(Debug)]
pub struct SimFile {
    fs: SimFs,
    node: Inode,
    path: Box<Path>,
    writable: bool,
}

impl SimFile {
    fn check_writable(&self) -> io::Result<()> {
        // The errno for writing to a read-only descriptor.
        const EBADF: i32 = 9;
        if self.writable { Ok(()) } else { Err(io::Error::from_raw_os_error(EBADF)) }
    }
}

impl File for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.fs.live_disk()?.files[&self.node].cached().len() as u64)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let disk = self.fs.live_disk()?;
        let bytes = disk.files[&self.node].cached();
        let start = usize::try_from(offset).map_err(|_| ErrorKind::UnexpectedEof)?;
        let range = start..start.saturating_add(buffer.len());
        buffer.copy_from_slice(bytes.get(range).ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.check_writable()?;
        let mut disk = self.fs.disk();
        let offset = usize::try_from(offset).map_err(|_| ErrorKind::FileTooLarge)?;
        let outcome = disk.faults.begin(OperationKind::Write, &self.path)?;
        let written =
            if outcome.is_ok() { bytes.len() } else { disk.faults.partial_write_len(disk.seed, bytes.len()) };
        let max_bytes = disk.max_file_len(self.node).saturating_sub(offset);
        disk.file(self.node).write(&bytes[..written.min(max_bytes)], offset);
        outcome?;
        if bytes.len() > max_bytes { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.check_writable()?;
        let mut disk = self.fs.disk();
        disk.begin(OperationKind::SetLen, &self.path)?;
        let length = usize::try_from(length).map_err(|_| ErrorKind::FileTooLarge)?;
        if length > disk.max_file_len(self.node) {
            return Err(ErrorKind::StorageFull.into());
        }
        disk.file(self.node).set_len(length);
        Ok(())
    }

    #[track_caller]
    fn sync_data(&self) -> io::Result<()> {
        let suppressed = *self.fs.sites.lock().entry(Location::caller()).or_default();
        let mut disk = self.fs.disk();
        let outcome = disk.faults.begin(OperationKind::SyncData, &self.path)?;
        match outcome {
            Err(_) => disk.file(self.node).fail_sync(),
            Ok(()) if suppressed => {}
            Ok(()) => disk.file(self.node).sync(),
        }
        outcome
    }

    fn drop_cache(&self) -> io::Result<()> {
        self.fs.live_disk()?.file(self.node).drop_cache();
        Ok(())
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

/// A lock on a file of a [`SimFs`]. Dropping it releases the lock.
#[derive(Debug)]
pub struct SimLock {
    fs: SimFs,
    node: Inode,
}

impl Drop for SimLock {
    fn drop(&mut self) {
        self.fs.disk().locked.remove(&self.node);
    }
}
