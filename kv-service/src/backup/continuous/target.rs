//! The object storage interface of the continuous backup. A *target* is a directory or an S3 bucket.
//!
//! All calls block. A node makes them on blocking threads, so a target that hangs delays nothing else.

mod directory;
#[cfg(feature = "s3")]
mod s3;

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

pub(crate) use crate::config::Location;
use directory::Directory;

/// Writes the contents of an object.
pub(crate) type Contents<'a> = &'a dyn Fn(&mut dyn Write) -> io::Result<()>;

/// An object store whose keys are `/`-separated paths. Implementations must return `NotFound` only for a missing
/// object. They must never return `InvalidData`, which callers take to mean that an object is corrupt.
pub(crate) trait Target: Send + Sync {
    /// Whether the target is known not to exist yet, and so holds no backup. A node creates such a target itself.
    fn is_absent(&self) -> io::Result<bool> {
        Ok(false)
    }

    /// Makes the target ready for a node's uploads.
    fn prepare(&self) -> io::Result<()> {
        Ok(())
    }

    /// Returns the key and size of each object under `directory` whose key sorts after `after`. The directory need not
    /// exist, but the target must.
    fn list(&self, directory: &str, after: &str) -> io::Result<Vec<(String, u64)>>;

    /// Returns the paths of the immediate subdirectories. Production targets override this to avoid listing every object.
    fn directories(&self, directory: &str) -> io::Result<BTreeSet<String>> {
        Ok(self.list(directory, "")?.iter().filter_map(|(key, _)| child_directory(directory, key)).collect())
    }

    /// Fails if the whole target is unavailable. This tells an outage from an error that concerns one object.
    fn check_available(&self) -> io::Result<()> {
        self.directories("").map(drop)
    }

    fn exists(&self, key: &str) -> io::Result<bool>;

    fn open(&self, key: &str) -> io::Result<Box<dyn Read + '_>>;

    /// Stores an object atomically and durably. `min_bytes` is its length if that is known in advance, and 0 otherwise.
    fn create(&self, key: &str, min_bytes: u64, contents: Contents<'_>) -> io::Result<()>;

    /// Like [`create`](Self::create), for contents that compress `uncompressed_bytes` as they are written.
    fn create_compressed(
        &self,
        key: &str,
        _uncompressed_bytes: u64,
        contents: Contents<'_>,
    ) -> io::Result<()> {
        self.create(key, 0, contents)
    }

    /// Removes objects, which need not exist.
    fn remove(&self, keys: &[&str]) -> io::Result<()>;

    /// Reads the clock of the target, in milliseconds since 1970.
    fn now_ms(&self) -> io::Result<Option<u64>>;

    /// Sleeps while the caller waits for new objects. Tests can override this.
    fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }

    /// Removes partial uploads left under a directory by interrupted [`create`](Self::create) calls in other processes.
    fn remove_unfinished(&self, _directory: &str) -> io::Result<()> {
        Ok(())
    }
}

/// The directory directly below `directory` that contains this key.
fn child_directory(directory: &str, key: &str) -> Option<String> {
    let relative = key.strip_prefix(directory)?.trim_start_matches('/');
    Some(key[..key.len() - relative.len() + relative.find('/')?].to_owned())
}

impl Location {
    /// The full path or URL of a directory in the target.
    pub(super) fn full_path(&self, directory: &str) -> String {
        if directory.is_empty() { self.to_string() } else { format!("{self}/{directory}") }
    }

    /// Returns warnings about likely misconfiguration.
    pub(super) fn warnings(&self) -> Vec<String> {
        match self {
            Self::Directory(root) if root.is_relative() => vec![format!(
                "--backup-to {self} refers to the directory {} on this machine: if you meant a bucket, write \
                 s3://{self}",
                std::path::absolute(root).unwrap_or_else(|_| root.clone()).display()
            )],
            #[cfg(feature = "s3")]
            Self::Bucket { .. } => s3::warnings(),
            _ => Vec::new(),
        }
    }

    /// Opens the target without making a request. A node passes `data_dir`, so that a target on the same disk leaves
    /// enough free space for the node's own files. Offline tools pass `None`, and get longer S3 retries because they
    /// have no retry loop of their own.
    pub(crate) fn open(&self, data_dir: Option<&Path>) -> io::Result<Box<dyn Target>> {
        match self {
            Self::Directory(root) => Ok(Box::new(Directory::new(root, data_dir))),
            #[cfg(feature = "s3")]
            Self::Bucket { name, prefix } => Ok(Box::new(s3::Bucket::new(name, prefix, data_dir.is_none())?)),
            #[cfg(not(feature = "s3"))]
            Self::Bucket { .. } => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}
