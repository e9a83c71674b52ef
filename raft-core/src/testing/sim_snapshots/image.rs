//! A simulated store's published snapshots, which survive crashes. Unlike real files, they have no header.

use std::io;

use bytes::Bytes;

use crate::snapshot::{SnapshotInfo, SnapshotMeta, SnapshotView};
use crate::testing::sim_fs::flip_each;

/// Deliberately tiny, so that even small snapshots span several chunks.
const CHUNK_BYTES: u32 = 64;

const RETAINED_SNAPSHOTS: usize = 2;

/// A snapshot file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotFile {
    /// The snapshot's metadata.
    pub info: SnapshotInfo,
    /// The bytes of the file.
    pub bytes: Bytes,
}

impl SnapshotFile {
    pub(super) fn create(meta: SnapshotMeta, view: &dyn SnapshotView) -> io::Result<Self> {
        let mut bytes = Vec::new();
        view.write_to(&mut bytes)?;
        let length = bytes.len() as u64;
        let info = SnapshotInfo { meta, length, chunk_bytes: CHUNK_BYTES, digest: digest(&bytes) };
        Ok(Self { info, bytes: bytes.into() })
    }

    /// The bytes, or [`io::ErrorKind::InvalidData`] if they do not match the length and the digest in `info`.
    pub(super) fn verify(&self) -> io::Result<&Bytes> {
        if digest(&self.bytes) == self.info.digest && self.bytes.len() as u64 == self.info.length {
            return Ok(&self.bytes);
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, "the simulated snapshot does not match its digest"))
    }
}

/// Computes a file's digest. A CRC stands in for the usual BLAKE3 hash, because no other store verifies it.
fn digest(bytes: &[u8]) -> [u8; 32] {
    let mut digest = [0; 32];
    digest[..4].copy_from_slice(&crc32fast::hash(bytes).to_le_bytes());
    digest
}

/// The published snapshots, oldest first. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotImage {
    files: Vec<SnapshotFile>,
}

impl SnapshotImage {
    /// The files, oldest first.
    #[must_use]
    pub fn files(&self) -> &[SnapshotFile] {
        &self.files
    }

    /// The newest file.
    #[must_use]
    pub fn latest(&self) -> Option<&SnapshotFile> {
        self.files.last()
    }

    /// Adds a file, and removes the oldest files if there are more than two.
    pub fn publish(&mut self, file: SnapshotFile) {
        self.files.retain(|other| other.info.meta.last != file.info.meta.last);
        self.files.push(file);
        self.files.sort_by_key(|file| file.info.meta.last.index);
        let surplus = self.files.len().saturating_sub(RETAINED_SNAPSHOTS);
        self.files.drain(..surplus);
    }

    /// Removes the newest `count` files.
    pub fn remove_newest(&mut self, count: usize) {
        self.files.truncate(self.files.len().saturating_sub(count));
    }

    /// Removes the files that fail verification and returns their metadata.
    pub(super) fn remove_corrupt(&mut self) -> Vec<SnapshotInfo> {
        let corrupt = self.files.extract_if(.., |file| file.verify().is_err());
        corrupt.map(|file| file.info).collect()
    }

    /// Flips a bit in every copy of `pattern` in every file. Returns the number of copies.
    pub fn damage(&mut self, pattern: &[u8]) -> usize {
        let mut copies = 0;
        for file in &mut self.files {
            let mut bytes = file.bytes.to_vec();
            copies += flip_each(&mut bytes, pattern);
            file.bytes = bytes.into();
        }
        copies
    }
}
