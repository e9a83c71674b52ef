//! A backup target in a local or mounted directory. Only the owner can read its files.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use raft_core::driver::SnapshotPolicy;
use raft_core::fs::{Fs, StdFs, folder_above, is_full};
use raft_snapshot::internal::newest_uncompressed_bytes;

use super::{Contents, Target};
use crate::config::time::Time;
use crate::node::atomic_file;
use crate::node::data_dir::SNAPSHOTS;

/// The file in the data directory that records the last target used.
const LAST_TARGET_FILE: &str = "backup-folder";

/// Like [`LAST_TARGET_FILE`], but written only if the target is a mount point.
const MOUNTED_TARGET_FILE: &str = "backup-mount";

/// The suffix of a file that is still being written.
const UNFINISHED_SUFFIX: &str = ".kvd-unfinished";

/// The suffix of this process's unfinished files.
static PROCESS_SUFFIX: LazyLock<String> =
    LazyLock::new(|| format!(".{:08x}{UNFINISHED_SUFFIX}", rand::random::<u32>()));

/// An unfinished file is considered abandoned after this long without changes. Until then, the previous leader may still
/// be writing it.
const ABANDONED_MS: u64 = 60_000;

/// Fsync after this many bytes, so that a WAL on the same disk never waits behind a larger flush.
const MAX_UNSYNCED_BYTES: usize = 8 << 20;

/// Space reserved for the WAL if the target shares a disk with the data directory. Capped at a quarter of the disk.
const LOG_RESERVE_BYTES: u64 = 1 << 30;

/// The depth of the tree: cluster directories, then leader directories.
const MAX_DEPTH: usize = 2;

pub(super) struct Directory {
    root: PathBuf,
    data_dir: Option<PathBuf>,
}

fn is_mount_point(path: &Path) -> io::Result<bool> {
    Ok(fs::metadata(path)?.dev() != fs::metadata(path.join(".."))?.dev())
}

/// The parent directory must exist.
fn create_directory(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|()| folder_above(path).map_or(Ok(()), |parent| StdFs.sync_dir(parent))),
    }
}

/// Maps `NotFound` to `None`, because another node may delete files at any time.
fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl Directory {
    pub(super) fn new(root: &Path, data_dir: Option<&Path>) -> Self {
        Self { root: root.to_owned(), data_dir: data_dir.map(Path::to_owned) }
    }

    fn is_named_in(&self, record: &Path) -> bool {
        fs::read(record).is_ok_and(|known| known == self.root.as_os_str().as_bytes())
    }

    /// Fails if the target has lost its mount. A backup in the bare mount point would be lost with the machine.
    fn check_mount(&self) -> io::Result<()> {
        let Some(data_dir) = &self.data_dir else { return Ok(()) };
        let record = data_dir.join(MOUNTED_TARGET_FILE);
        if self.is_named_in(&record) && !is_mount_point(&self.root)? {
            return Err(io::Error::other(format!(
                "its file system is no longer mounted (if that is intended, remove {})",
                record.display()
            )));
        }
        Ok(())
    }

    fn walk(&self, directory: &str, after: &str, found: &mut Vec<(String, u64)>) -> io::Result<()> {
        for entry in if_present(fs::read_dir(self.root.join(directory)))?.into_iter().flatten() {
            let entry = entry?;
            // Skip `lost+found`, which ordinary users cannot read.
            let Some(name) = entry.file_name().into_string().ok().filter(|name| name != "lost+found") else {
                continue;
            };
            let key = if directory.is_empty() { name } else { format!("{directory}/{name}") };
            if key.as_str() <= after && !after.starts_with(&format!("{key}/")) {
                continue;
            }
            let may_hold_objects = key.matches('/').count() < MAX_DEPTH;
            match if_present(fs::metadata(entry.path())) {
                Ok(Some(metadata)) if metadata.is_file() => found.push((key, metadata.len())),
                Ok(Some(metadata)) if metadata.is_dir() && may_hold_objects => {
                    self.walk(&key, after, found)?
                }
                Ok(_) => {}
                Err(error) if may_hold_objects && !entry.file_type()?.is_file() => return Err(error),
                // One bad file must not fail the whole listing. Whoever reads the object gets its error.
                Err(_) => found.push((key, 0)),
            }
        }
        Ok(())
    }

    /// Rejects an object that would leave too little disk space for the node's WAL or next snapshot.
    fn check_space(&self, bytes: u64) -> io::Result<()> {
        let Some(data) = &self.data_dir else { return Ok(()) };
        if fs::metadata(data)?.dev() != fs::metadata(&self.root)?.dev() {
            return Ok(());
        }
        let snapshots = fs::read_dir(data.join(SNAPSHOTS)).into_iter().flatten().flatten();
        let snapshot = snapshots.filter_map(|file| Some(file.metadata().ok()?.len())).max().unwrap_or(0);
        let uncompressed = newest_uncompressed_bytes(&data.join(SNAPSHOTS), &StdFs).unwrap_or(0);
        let cycle = SnapshotPolicy::log_equivalent(snapshot, uncompressed);
        let disk = rustix::fs::statvfs(data)?;
        let [free, size] = [disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize));
        let reserve = snapshot + 2 * cycle + LOG_RESERVE_BYTES.min(size / 4);
        if free < reserve + bytes {
            let (free, reserve) = (free >> 20, reserve >> 20);
            let text = format!(
                "not enough space for the backup: the target's disk has {free} MiB free, and {reserve} MiB is \
                 reserved for the data directory on the same disk"
            );
            return Err(io::Error::new(ErrorKind::StorageFull, text));
        }
        Ok(())
    }
}

impl Target for Directory {
    /// A missing parent suggests a missing mount, and so does a dangling symlink, so neither counts as absent.
    fn is_absent(&self) -> io::Result<bool> {
        if if_present(fs::symlink_metadata(&self.root))?.is_some() {
            return Ok(false);
        }
        let parent = folder_above(&self.root).unwrap_or(&self.root);
        fs::metadata(parent).map(|_| true).map_err(|error| {
            io::Error::new(error.kind(), format!("its parent directory {}: {error}", parent.display()))
        })
    }

    /// Creates the directory, unless this node has used it before. If a previously used directory is missing, its disk
    /// is probably unmounted, and recreating the directory would hide the problem.
    fn prepare(&self) -> io::Result<()> {
        let Some(data_dir) = &self.data_dir else { return Ok(()) };
        let path = self.root.as_os_str().as_bytes();
        let mount_record = data_dir.join(MOUNTED_TARGET_FILE);
        if is_mount_point(&self.root).unwrap_or(false) && !self.is_named_in(&mount_record) {
            _ = fs::write(mount_record, path);
        }
        let marker = data_dir.join(LAST_TARGET_FILE);
        if self.is_named_in(&marker) {
            return Ok(());
        }
        create_directory(&self.root)
            .map_err(|error| io::Error::new(error.kind(), format!("cannot create the directory: {error}")))?;
        // Ignore errors, so that a full data disk does not stop the backup. The write is retried at the next startup.
        _ = fs::write(marker, path);
        Ok(())
    }

    fn list(&self, directory: &str, after: &str) -> io::Result<Vec<(String, u64)>> {
        self.check_mount()?;
        let mut found = Vec::new();
        self.walk(directory, after, &mut found)?;
        // Fail if the target itself is missing, instead of returning an empty listing.
        fs::read_dir(&self.root).map(|_| found)
    }

    fn directories(&self, directory: &str) -> io::Result<BTreeSet<String>> {
        self.check_mount()?;
        let mut found = BTreeSet::new();
        for entry in if_present(fs::read_dir(self.root.join(directory)))?.into_iter().flatten() {
            let entry = entry?;
            // An entry that cannot be examined may be a directory, so leave the error to whoever lists it.
            let metadata = if_present(fs::metadata(entry.path()));
            if metadata.map_or(true, |metadata| metadata.is_some_and(|metadata| metadata.is_dir())) {
                found.extend(Path::new(directory).join(entry.file_name()).to_str().map(str::to_owned));
            }
        }
        fs::read_dir(&self.root).map(|_| found)
    }

    fn exists(&self, key: &str) -> io::Result<bool> {
        self.check_mount()?;
        self.root.join(key).try_exists()
    }

    fn open(&self, key: &str) -> io::Result<Box<dyn Read + '_>> {
        match File::open(self.root.join(key)) {
            Err(error) if error.kind() == ErrorKind::NotFound && !self.root.is_dir() => {
                Err(io::Error::other(error))
            }
            file => Ok(Box::new(file?)),
        }
    }

    /// Reads the file server's clock by creating a temporary file and checking its modification time.
    fn now_ms(&self) -> io::Result<Option<u64>> {
        let path = self.root.join(format!("clock.{:08x}{UNFINISHED_SUFFIX}", rand::random::<u32>()));
        let created = match File::options().write(true).create_new(true).mode(0o600).open(&path) {
            // Do not fail on a full disk, because retention must still run.
            Err(error) if is_full(&error) => return Ok(None),
            file => file?.metadata().and_then(|metadata| metadata.modified()),
        };
        // Ignore errors: retention already warns if the target refuses deletes.
        _ = fs::remove_file(path);
        Ok(Some(Time::from_system_time(created?).0))
    }

    fn create(&self, key: &str, min_bytes: u64, contents: Contents<'_>) -> io::Result<()> {
        self.check_mount()?;
        self.check_space(min_bytes)?;
        let mut directory = self.root.clone();
        for name in Path::new(key).parent().into_iter().flatten() {
            directory.push(name);
            create_directory(&directory)?;
        }
        let unfinished_key = format!("{key}{}", *PROCESS_SUFFIX);
        let unfinished = self.root.join(&unfinished_key);
        let write = |file: &File| {
            let writer = SyncingWriter { target: self, file: file.try_clone()?, unsynced: 0 };
            let mut out = BufWriter::with_capacity(256 << 10, writer);
            contents(&mut out)?;
            out.into_inner()?;
            Ok(())
        };
        // This removal also takes a directory that the failed upload leaves empty.
        atomic_file::replace(&self.root.join(key), &unfinished, write)
            .inspect_err(|_| _ = self.remove(&[&unfinished_key]))
    }

    fn remove(&self, keys: &[&str]) -> io::Result<()> {
        for path in keys.iter().map(|key| self.root.join(key)) {
            if_present(fs::remove_file(&path))?;
            // Remove the parent directory too, if it is now empty.
            _ = path.parent().map(fs::remove_dir);
        }
        Ok(())
    }

    fn remove_unfinished(&self, directory: &str) -> io::Result<()> {
        let listed = self.list(directory, "")?;
        let keys = listed.iter().map(|(key, _)| key.as_str());
        for key in keys.filter(|key| key.ends_with(UNFINISHED_SUFFIX) && !key.ends_with(&*PROCESS_SUFFIX)) {
            let Some(metadata) = if_present(fs::metadata(self.root.join(key)))? else { continue };
            let changed_ms = Time::from_system_time(metadata.modified()?).0;
            // `now_ms` returns `None` if the disk is full. The space is then needed at once, so delete the file
            // regardless of its age.
            if self.now_ms()?.is_none_or(|now_ms| now_ms.abs_diff(changed_ms) > ABANDONED_MS) {
                self.remove(&[key])?;
            }
        }
        Ok(())
    }
}

struct SyncingWriter<'a> {
    target: &'a Directory,
    file: File,
    unsynced: usize,
}

impl Write for SyncingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced >= MAX_UNSYNCED_BYTES {
            self.flush()?;
        }
        self.target.check_space(bytes.len() as u64)?;
        let written = self.file.write(bytes)?;
        self.unsynced += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.unsynced = 0;
        self.file.sync_data()
    }
}
