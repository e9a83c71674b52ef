//! Reads and atomically replaces *side files*: small checksummed files in the data directory that keep the state of
//! safety checks, such as clone detection, across restarts.
//!
//! ```text
//! file   version u8 = 1 | value (postcard) | CRC-32 of both, u32
//! ```
//! They are not part of the directory's format: older releases ignore them, and a node runs without them. So a file
//! that cannot be read or written causes only a warning.

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::fs::{File, Fs};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::identity::ignore_not_found;
use super::{DataDirectory, SmallFile};

const VERSION: u8 = 1;

/// A handle to the side files of one directory. It does not hold the directory's lock.
#[derive(Clone)]
pub struct SideFiles {
    fs: Arc<dyn DynFs>,
    dir: PathBuf,
}

/// Erases the file system type, so that [`SideFiles`] need not be generic.
pub(super) trait DynFs: Send + Sync {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Replaces a file atomically and durably. `None` removes it.
    fn replace(&self, dir: &Path, name: &str, bytes: Option<&[u8]>) -> io::Result<()>;
}

impl<F: Fs> DynFs for F {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path, false)?;
        let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    fn replace(&self, dir: &Path, name: &str, bytes: Option<&[u8]>) -> io::Result<()> {
        let path = dir.join(name);
        let Some(bytes) = bytes else {
            return ignore_not_found(self.remove_file(&path).and_then(|()| self.sync_dir(dir)));
        };
        let temp_path = dir.join(format!("{name}.tmp"));
        ignore_not_found(self.remove_file(&temp_path))?;
        let file = self.create_new(&temp_path)?;
        file.write_all_at(bytes, 0)?;
        file.sync_data()?;
        self.rename(&temp_path, &path)?;
        self.sync_dir(dir)
    }
}

impl<F: Fs> DataDirectory<F> {
    pub fn side_files(&self) -> SideFiles {
        SideFiles { fs: Arc::new(self.fs.clone()), dir: self.path.clone() }
    }
}

impl SideFiles {
    /// Accesses the side files in `dir` without locking it, for read-only commands.
    pub fn unlocked(dir: &Path) -> Self {
        Self { fs: Arc::new(raft_core::fs::StdFs), dir: dir.to_owned() }
    }

    pub fn path(&self, file: SmallFile) -> PathBuf {
        self.dir.join(file.name())
    }

    pub fn load<T: DeserializeOwned>(&self, file: SmallFile) -> Option<T> {
        self.try_load(file).unwrap_or_else(|error| {
            let path = self.path(file);
            tracing::warn!(%error, "cannot read {}, so the node continues without this file. Remove the file", path.display());
            None
        })
    }

    /// Returns `None` only if the file is missing. A corrupt file fails with `InvalidData`.
    pub fn try_load<T: DeserializeOwned>(&self, file: SmallFile) -> io::Result<Option<T>> {
        match self.fs.read(&self.path(file)) {
            Ok(bytes) => decode(&bytes).map(Some).ok_or_else(|| ErrorKind::InvalidData.into()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Blocks on disk I/O.
    pub fn store(&self, file: SmallFile, value: &impl Serialize) {
        self.replace(file, Some(&encode(value)));
    }

    /// Like [`store`](Self::store), for a file that the node cannot do without.
    pub fn try_store(&self, file: SmallFile, value: &impl Serialize) -> io::Result<()> {
        self.fs.replace(&self.dir, file.name(), Some(&encode(value)))
    }

    /// Blocks on disk I/O.
    pub fn remove(&self, file: SmallFile) {
        self.replace(file, None);
    }

    /// Stores `value`, or removes the file if it is `None`. Runs on a blocking thread.
    pub async fn update(&self, file: SmallFile, value: Option<impl Serialize>) {
        self.warn_on_error(file, self.try_update(file, value).await);
    }

    /// Like [`update`](Self::update), for a file that the node cannot do without.
    pub async fn try_update(&self, file: SmallFile, value: Option<impl Serialize>) -> io::Result<()> {
        let Self { fs, dir } = self.clone();
        let bytes = value.map(|value| encode(&value));
        tokio::task::spawn_blocking(move || fs.replace(&dir, file.name(), bytes.as_deref())).await?
    }

    fn replace(&self, file: SmallFile, bytes: Option<&[u8]>) {
        self.warn_on_error(file, self.fs.replace(&self.dir, file.name(), bytes));
    }

    fn warn_on_error(&self, file: SmallFile, result: io::Result<()>) {
        if let Err(error) = result {
            tracing::warn!(
                %error,
                "cannot update {}, so the file will be out of date after a restart: check the disk",
                self.path(file).display()
            );
        }
    }
}

impl fmt::Debug for SideFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SideFiles").field("dir", &self.dir).finish_non_exhaustive()
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes =
        postcard::serialize_with_flavor(value, vec![VERSION]).expect("serializing to a Vec cannot fail");
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (payload, checksum) = bytes.split_last_chunk()?;
    if crc32fast::hash(payload) != u32::from_le_bytes(*checksum) {
        return None;
    }
    postcard::from_bytes(payload.strip_prefix(&[VERSION])?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_is_stable_and_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let files = DataDirectory::lock(dir.path()).unwrap().side_files();
        assert_eq!(files.load::<u64>(SmallFile::Promise), None);
        files.store(SmallFile::Promise, &5_u64);
        files.store(SmallFile::Promise, &300_u64);
        assert_eq!(files.load(SmallFile::Promise), Some(300_u64));
        let bytes = std::fs::read(files.path(SmallFile::Promise)).unwrap();
        assert_eq!((&bytes[..3], bytes.len()), (&[1, 0xac, 2][..], 7));
        for offset in 0..bytes.len() {
            let mut corrupt = bytes.clone();
            corrupt[offset] ^= 1;
            assert_eq!((decode::<u64>(&corrupt), decode::<u64>(&bytes[..offset])), (None, None));
        }
        files.remove(SmallFile::Promise);
        assert_eq!(files.load::<u64>(SmallFile::Promise), None);
    }
}
