//! Fault injection and operation logging for a simulated disk.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use crate::testing::dice::draw_below;

/// The kind of an operation that changes the disk. Reads are not operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum OperationKind {
    /// [`Fs::create_dir_all`](crate::fs::Fs::create_dir_all), when a directory was missing.
    CreateDir,
    /// [`Fs::create_new`](crate::fs::Fs::create_new), and [`Fs::lock`](crate::fs::Fs::lock) of a new file.
    CreateFile,
    /// [`Fs::rename`](crate::fs::Fs::rename).
    Rename,
    /// [`Fs::remove_file`](crate::fs::Fs::remove_file).
    RemoveFile,
    /// [`File::write_all_at`](crate::fs::File::write_all_at).
    Write,
    /// [`File::set_len`](crate::fs::File::set_len).
    SetLen,
    /// [`File::sync_data`](crate::fs::File::sync_data).
    SyncData,
    /// [`Fs::sync_dir`](crate::fs::Fs::sync_dir).
    SyncDir,
}

/// A disk operation performed by the code under test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The kind of the operation.
    pub kind: OperationKind,
    /// The file or directory, with the path that the caller used to open it.
    pub path: PathBuf,
}

/// The error that every call returns once the simulated process has crashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("simulated crash at operation {operation}")]
pub struct Crashed {
    /// The 0-based number of the operation at which the process crashed.
    pub operation: u64,
}

const EIO: i32 = 5;

#[derive(Default)]
pub(super) struct Faults {
    pub(super) crash_at: Option<u64>,
    /// Whether an interrupted write leaves some of its bytes in the cache when the process crashes.
    pub(super) tears_write: bool,
    pub(super) fail_at: BTreeSet<u64>,
    pub(super) full_at: BTreeSet<u64>,
    pub(super) fail_sync_at: BTreeSet<u64>,
    /// The maximum total size of all files in bytes.
    pub(super) capacity: Option<usize>,
    pub(super) crashed: Option<Crashed>,
    pub(super) log: Vec<Operation>,
    pub(super) syncs: u64,
}

impl Faults {
    pub(super) fn check_alive(&self) -> io::Result<()> {
        self.crashed.map_or(Ok(()), |crashed| Err(io::Error::other(crashed)))
    }

    /// Begins an operation. `Err(_)` means that the process has crashed, and the operation has no effect.
    /// `Ok(Err(_))` means that the operation runs but fails, so a write can still store some of its bytes.
    pub(super) fn begin(&mut self, kind: OperationKind, path: &Path) -> io::Result<io::Result<()>> {
        self.check_alive()?;
        let operation = self.log.len() as u64;
        if self.crash_at == Some(operation) {
            self.crashed = Some(Crashed { operation });
            let error = io::Error::other(Crashed { operation });
            let is_torn = self.tears_write && kind == OperationKind::Write;
            return if is_torn { Ok(Err(error)) } else { Err(error) };
        }
        let mut fails = self.fail_at.contains(&operation);
        if matches!(kind, OperationKind::SyncData | OperationKind::SyncDir) {
            fails |= self.fail_sync_at.contains(&self.syncs);
            self.syncs += 1;
        }
        self.log.push(Operation { kind, path: path.to_owned() });
        Ok(if self.full_at.contains(&operation) {
            Err(io::ErrorKind::StorageFull.into())
        } else if fails {
            Err(io::Error::from_raw_os_error(EIO))
        } else {
            Ok(())
        })
    }

    /// How many bytes of a failing write reach the cache. `bytes` is the write's full length.
    pub(super) fn partial_write_len(&self, seed: u64, bytes: usize) -> usize {
        draw_below(seed, 1, self.log.len() as u64, bytes as u64 + 1) as usize
    }
}
