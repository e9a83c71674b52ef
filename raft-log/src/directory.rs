//! The directory of a log: its file names, its lock, and file operations whose errors name the path.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use raft_core::fs::{File, Fs, LOCK_FILE, folder_above};

use crate::error::{Action, IoFailure, OpenError};

const METADATA: &str = "meta";
const SEGMENT_SUFFIX: &str = ".seg";
const SPARE: &str = "spare";
/// Suffix of a file that is being created. The file gets its final name when its contents are durable.
/// Opening the log removes all files with this suffix.
const TEMP_SUFFIX: &str = ".tmp";

#[derive(Clone)]
pub(crate) struct Directory<F> {
    pub(crate) fs: F,
    pub(crate) path: PathBuf,
}

/// An open file that does not have its final name yet.
pub(crate) struct TempFile<F: Fs> {
    pub(crate) path: PathBuf,
    pub(crate) file: F::File,
}

impl<F: Fs> TempFile<F> {
    pub(crate) fn len(&self) -> Result<u64, IoFailure> {
        self.file.len().map_err(IoFailure::context(Action::Read, &self.path))
    }

    pub(crate) fn write(&self, bytes: &[u8], offset: u64) -> Result<(), IoFailure> {
        self.file.write_all_at(bytes, offset).map_err(IoFailure::context(Action::Write, &self.path))
    }

    pub(crate) fn write_direct(&self, pages: &[u8], offset: u64) -> Result<(), IoFailure> {
        self.file.write_direct_at(pages, offset).map_err(IoFailure::context(Action::Write, &self.path))
    }

    pub(crate) fn set_len(&self, length: u64) -> Result<(), IoFailure> {
        self.file.set_len(length).map_err(IoFailure::context(Action::Write, &self.path))
    }

    #[track_caller]
    pub(crate) fn sync(&self) -> Result<(), IoFailure> {
        self.file.sync_data().map_err(IoFailure::context(Action::Sync, &self.path))
    }
}

/// The files in the directory.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub(crate) has_metadata: bool,
    /// Sequence numbers of the segments, ascending.
    pub(crate) segments: Vec<u64>,
    pub(crate) temp_files: Vec<PathBuf>,
}

impl<F: Fs> Directory<F> {
    pub(crate) fn new(fs: F, path: &Path) -> Self {
        Self { fs, path: path.to_owned() }
    }

    pub(crate) fn metadata_path(&self) -> PathBuf {
        self.path.join(METADATA)
    }

    pub(crate) fn spare_path(&self) -> PathBuf {
        self.path.join(SPARE)
    }

    pub(crate) fn segment_path(&self, sequence: u64) -> PathBuf {
        self.path.join(format!("{sequence:016x}{SEGMENT_SUFFIX}"))
    }

    /// Lists the files of the log and ignores all others. Returns `None` if the directory does not exist.
    pub(crate) fn list(&self) -> Result<Option<Listing>, IoFailure> {
        let names = match self.fs.read_dir(&self.path) {
            Ok(names) => names,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(IoFailure::context(Action::List, &self.path)(error)),
        };
        let mut listing = Listing::default();
        for name in names {
            if name == METADATA {
                listing.has_metadata = true;
            } else if name.ends_with(TEMP_SUFFIX) {
                listing.temp_files.push(self.path.join(name));
            } else if let Some(sequence) = segment_sequence(&name) {
                listing.segments.push(sequence);
            }
        }
        listing.segments.sort_unstable();
        Ok(Some(listing))
    }

    pub(crate) fn lock(&self) -> Result<F::Lock, OpenError> {
        let path = self.path.join(LOCK_FILE);
        self.fs.lock(&path).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => OpenError::InUse { dir: self.path.clone() },
            _ => IoFailure::context(Action::Lock, &path)(error).into(),
        })
    }

    /// Opens a file for reading and writing. A read-only file therefore causes an error now, not at the first
    /// write.
    pub(crate) fn open(&self, path: &Path) -> Result<F::File, IoFailure> {
        self.fs.open(path, true).map_err(IoFailure::context(Action::Open, path))
    }

    /// The temporary name used while `path` is being created.
    pub(crate) fn temp_path(path: &Path) -> PathBuf {
        let mut name = path.as_os_str().to_owned();
        name.push(TEMP_SUFFIX);
        name.into()
    }

    /// Creates a file. Fails if a file with this name exists.
    pub(crate) fn create(&self, path: PathBuf) -> Result<TempFile<F>, IoFailure> {
        let file = self.fs.create_new(&path).map_err(IoFailure::context(Action::Create, &path))?;
        Ok(TempFile { path, file })
    }

    /// Opens a file, or creates it if it does not exist.
    pub(crate) fn open_or_create(&self, path: PathBuf) -> Result<TempFile<F>, IoFailure> {
        match self.fs.open(&path, true) {
            Ok(file) => Ok(TempFile { path, file }),
            Err(error) if error.kind() == ErrorKind::NotFound => self.create(path),
            Err(error) => Err(IoFailure::context(Action::Open, &path)(error)),
        }
    }

    /// Gives a file its final name. The caller must have synced the contents. The name is durable after the
    /// next [`sync`](Self::sync). If another file already has this name, the renamed file replaces it.
    pub(crate) fn rename(&self, temp_file: TempFile<F>, path: &Path) -> Result<F::File, IoFailure> {
        self.fs.rename(&temp_file.path, path).map_err(IoFailure::context(Action::Rename, &temp_file.path))?;
        Ok(temp_file.file)
    }

    /// The free space for new files in bytes, as the file system reports it.
    pub(crate) fn available(&self) -> Result<u64, IoFailure> {
        self.fs.available(&self.path).map_err(IoFailure::context(Action::Measure, &self.path))
    }

    pub(crate) fn remove(&self, path: &Path) -> Result<(), IoFailure> {
        self.fs.remove_file(path).map_err(IoFailure::context(Action::Remove, path))
    }

    /// Makes the file names in the directory durable.
    #[track_caller]
    pub(crate) fn sync(&self) -> Result<(), IoFailure> {
        self.fs.sync_dir(&self.path).map_err(IoFailure::context(Action::Sync, &self.path))
    }

    /// Makes the name of the directory itself durable.
    #[track_caller]
    pub(crate) fn sync_parent(&self) -> Result<(), IoFailure> {
        let Some(parent) = folder_above(&self.path) else { return Ok(()) };
        self.fs.sync_dir(parent).map_err(IoFailure::context(Action::Sync, parent))
    }
}

/// Parses the sequence number (16 lower-case hex digits) from the name of a segment file.
fn segment_sequence(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(SEGMENT_SUFFIX)?;
    let sequence = u64::from_str_radix(digits, 16).ok()?;
    (format!("{sequence:016x}") == digits).then_some(sequence)
}
