//! Stores the identity of a node that has no cluster yet: either an id that `member add` reserved for it, or the *seed*
//! file with which a restored node finds the other restored nodes.
//!
//! Invariant (adopted before running): the `adopted-…` file is durably removed once the log stores the reserved id, and
//! before the node runs. If the log is later lost, both the reserved id and the original random id used to claim it are
//! gone too, so the node cannot rejoin as the same member.

use std::io::{self, ErrorKind};
use std::path::Path;

use raft_core::fs::{File, Fs};
use raft_core::types::NodeId;
use raft_log::LogOptions;

use super::side_files::DynFs;
use super::{ACCESS_ADVICE, DataDirError, DataDirectory, LOG, SmallFile, io_error};

const ADOPTED: &str = SmallFile::Adopted.name();
const SEED: &str = SmallFile::Restored.name();

impl<F: Fs> DataDirectory<F> {
    /// Takes on the reserved `id` by recreating the empty log. A marker file lets startup finish the change after a
    /// crash.
    pub fn adopt(&self, id: NodeId, options: &LogOptions) -> Result<(), DataDirError> {
        self.add_empty_file(&format!("{ADOPTED}{id}"))?;
        self.complete_adoption(options)
    }

    /// Completes a pending [`adopt`](Self::adopt), if any, including one interrupted by a crash.
    pub fn complete_adoption(&self, options: &LogOptions) -> Result<(), DataDirError> {
        // Sync first, because a killed process may have created or removed the marker without an fsync.
        self.sync(&self.path)?;
        let parse_id =
            |name: &String| NodeId::new(u64::from_str_radix(name.strip_prefix(ADOPTED)?, 16).ok()?);
        let Some(id) = self.list(&self.path)?.iter().find_map(parse_id) else { return Ok(()) };
        // Never replace a log that belongs to a cluster, because it may contain votes.
        if DataDirectory::identify(&self.fs, &self.path)?.is_none_or(|(_, cluster_id)| cluster_id.is_none()) {
            let log = self.path.join(LOG);
            self.list(&log)?.iter().try_for_each(|name| self.remove(&log, name))?;
            raft_log::create(&log, self.fs.clone(), &self.fit_to_disk(options), id)?;
        }
        self.remove(&self.path, &format!("{ADOPTED}{id}"))
    }

    /// Durably stores what a restored node needs to find the other restored nodes.
    pub fn write_seed(&self, bytes: &[u8]) -> Result<(), DataDirError> {
        self.remove_seed()?;
        let path = self.path.join(SEED);
        let written = self
            .fs
            .create_new(&path)
            .and_then(|file| file.write_all_at(bytes, 0).and_then(|()| file.sync_data()));
        written.map_err(io_error("write the file", &path, ACCESS_ADVICE))?;
        self.sync(&self.path)
    }

    pub fn read_seed<T>(&self, decode: impl FnOnce(&[u8]) -> Option<T>) -> Result<Option<T>, DataDirError> {
        let path = self.path.join(SEED);
        let read =
            self.fs.read(&path).and_then(|bytes| decode(&bytes).ok_or_else(|| ErrorKind::InvalidData.into()));
        ignore_not_found(read.map(Some)).map_err(io_error(
            "read the file",
            &path,
            "empty the directory, and restore again",
        ))
    }

    pub fn remove_seed(&self) -> Result<(), DataDirError> {
        self.remove(&self.path, SEED)
    }

    pub(super) fn list(&self, dir: &Path) -> Result<Vec<String>, DataDirError> {
        ignore_not_found(self.fs.read_dir(dir)).map_err(io_error("list the directory", dir, ACCESS_ADVICE))
    }

    pub(super) fn remove(&self, dir: &Path, name: &str) -> Result<(), DataDirError> {
        let path = dir.join(name);
        ignore_not_found(self.fs.remove_file(&path)).map_err(io_error(
            "remove the file",
            &path,
            ACCESS_ADVICE,
        ))?;
        self.sync(dir)
    }

    fn sync(&self, dir: &Path) -> Result<(), DataDirError> {
        self.fs.sync_dir(dir).map_err(io_error("sync the directory", dir, ACCESS_ADVICE))
    }
}

pub(super) fn ignore_not_found<T: Default>(result: io::Result<T>) -> io::Result<T> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(T::default()) } else { Err(error) })
}
