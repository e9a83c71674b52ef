//! Records and checks the on-disk format version of a data directory.
//!
//! Each format that has been written to the directory is recorded as an empty marker file, `format-N`. Creating an empty
//! file is atomic and needs no free block on a full disk. The highest number determines which releases can open the
//! directory. A directory with no marker is in format 0 or 1.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use raft_core::fs::Fs;
use raft_core::node::Observation;
use tokio::sync::watch::Receiver;

use super::{DataDirError, DataDirectory, SmallFile, io_error};

/// The format that this release writes. It reads all formats up to this one.
pub const FORMAT: u32 = 3;

/// The format that a node records at startup. It writes nothing newer until the cluster version rises, so the operator
/// can still roll back to the previous release.
pub const FORMAT_AT_START: u32 = 2;

/// The first cluster version whose snapshots are compressed, for `kvd` and for replicas. It needs no marker, because a
/// snapshot file states its own format, and release 0.1.10 refuses this cluster version.
pub const COMPRESSED_SNAPSHOTS_VERSION: u32 = 8;

const PREFIX: &str = SmallFile::Format.name();

/// Returns the formats recorded in the directory at `path`. Requires no lock and changes nothing.
///
/// # Errors
/// [`DataDirError::Newer`] if this release cannot read one of the formats.
pub fn recorded_formats(fs: &impl Fs, path: &Path) -> Result<Vec<u32>, DataDirError> {
    let names = match fs.read_dir(path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Vec::new(),
        names => names.map_err(io_error(
            "list the directory",
            path,
            "choose a directory that this user can read",
        ))?,
    };
    let formats: Vec<u32> = names.iter().filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok()).collect();
    match formats.iter().max() {
        Some(&found) if found > FORMAT => {
            Err(DataDirError::Newer { path: path.to_owned(), found, newest: FORMAT })
        }
        _ => Ok(formats),
    }
}

/// Writes the marker for [`FORMAT`] once the cluster version reaches that number. If the node stops before writing it,
/// the cluster version in the log still keeps older releases from starting.
pub async fn follow_cluster_version(fs: impl Fs, dir: PathBuf, mut observed: Receiver<Observation>) {
    let is_upgraded = |observation: &Observation| {
        observation.configuration.as_ref().is_some_and(|members| members.cluster_version() >= FORMAT)
    };
    if observed.wait_for(is_upgraded).await.is_err() {
        return;
    }
    let write_marker = move || {
        let path = dir.join(format!("{PREFIX}{FORMAT}"));
        if let Err(error) = fs.create_new(&path).and_then(|_| fs.sync_dir(&dir))
            && error.kind() != ErrorKind::AlreadyExists
        {
            tracing::warn!(%error, path = %path.display(), "cannot create the format marker; will retry at the next startup");
        }
    };
    // The task fails only if the runtime stops.
    _ = tokio::task::spawn_blocking(write_marker).await;
}

impl<F: Fs> DataDirectory<F> {
    pub fn formats(&self) -> Result<Vec<u32>, DataDirError> {
        recorded_formats(&self.fs, &self.path)
    }

    /// Durably records that the directory contains data of this format.
    pub fn add_format(&self, format: u32) -> Result<(), DataDirError> {
        self.add_empty_file(&format!("{PREFIX}{format}"))
    }
}
