//! Writes the file that an argument names: standard output for `-`, or else a temporary file that is renamed when it is
//! complete.

use std::fs::{File, Permissions};
use std::io::{self, BufWriter, Stdout, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::{NamedTempFile, TempPath};

/// Owner-only permissions, because the file contains the store's data.
const FILE_MODE: u32 = 0o600;

pub(crate) fn is_stdout(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// An output that is useless unless it is complete.
pub(crate) enum OutputFile {
    Stdout(Stdout),
    File(AtomicFile),
}

impl OutputFile {
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        if is_stdout(path) {
            Ok(Self::Stdout(io::stdout()))
        } else {
            AtomicFile::create(path).map(Self::File)
        }
    }

    pub(crate) fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            // The error loses its kind, because `exit::report` takes a broken pipe for success.
            Self::Stdout(out) => out
                .write_all(bytes)
                .and_then(|()| out.flush())
                .map_err(|error| io::Error::other(format!("cannot write to standard output: {error}"))),
            Self::File(file) => file.write_all(bytes),
        }
    }

    pub(crate) fn finish(self) -> io::Result<()> {
        match self {
            Self::Stdout(_) => Ok(()),
            Self::File(file) => file.finish(),
        }
    }
}

/// A temporary file in the directory of the final path. Dropping this value removes the temporary file.
pub(crate) struct AtomicFile {
    out: BufWriter<NamedTempFile>,
    path: PathBuf,
}

impl AtomicFile {
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        // Only a regular file is accepted, because the rename in `finish` would replace a pipe, a device or a
        // symlink instead of writing to it.
        if path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file()) {
            return Err(io::Error::other("the path exists, but is not a regular file; choose another path"));
        }
        let mode = Permissions::from_mode(FILE_MODE);
        let file = tempfile::Builder::new().permissions(mode).tempfile_in(parent_dir(path))?;
        Ok(Self { out: BufWriter::new(file), path: path.to_owned() })
    }

    /// Makes the contents durable, and returns the temporary path.
    pub(crate) fn sync(&mut self) -> io::Result<&Path> {
        self.out.flush()?;
        let file = self.out.get_ref();
        file.as_file().sync_all()?;
        Ok(file.path())
    }

    /// Makes the file durable and renames it to its final path. Replaces an existing file.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.sync()?;
        let file = self.out.into_inner().map_err(|error| error.into_error())?;
        rename_durably(file.into_temp_path(), &self.path, DirectorySync::Required)
    }
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Whether [`rename_durably`] fails if it cannot fsync the directory, which some file systems do not support.
#[derive(Clone, Copy)]
pub(crate) enum DirectorySync {
    Required,
    /// The renamed file survives a process crash, but perhaps not a power failure.
    BestEffort,
}

/// Gives a temporary file its final path, and fsyncs the directory. The contents must already be durable.
pub(crate) fn rename_durably(temporary: TempPath, path: &Path, sync: DirectorySync) -> io::Result<()> {
    temporary.persist(path)?;
    let synced = File::open(parent_dir(path)).and_then(|directory| directory.sync_all());
    match sync {
        DirectorySync::Required => synced,
        DirectorySync::BestEffort => Ok(()),
    }
}

fn parent_dir(path: &Path) -> &Path {
    match path.parent() {
        Some(directory) if !directory.as_os_str().is_empty() => directory,
        _ => Path::new("."),
    }
}
