//! Defines snapshots, and the interfaces through which their files move between nodes.
//!
//! A leader offers a snapshot file, and the follower replies with a list of the *chunks* (fixed-size parts)
//! of the file that it already has. The transport then copies the other chunks from a [`ChunkSource`] to a
//! [`ChunkSink`]. The snapshot stores provide the source and the sink, and the follower's store verifies the
//! received file.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::membership::configuration::Configuration;
use crate::types::{EntryId, LogIndex, Term};

/// Snapshot metadata. A snapshot holds the state and configuration as of entry `last`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot includes.
    pub last: EntryId,
    /// The index of the entry that set `configuration`, or 0 if there is none.
    pub configuration_index: LogIndex,
    /// The newest configuration at or before `last`. It is `None` only in [`SnapshotMeta::NONE`].
    pub configuration: Option<Arc<Configuration>>,
}

impl SnapshotMeta {
    /// The placeholder for a node that has no snapshot.
    pub const NONE: Self =
        Self { last: EntryId::ZERO, configuration_index: LogIndex::ZERO, configuration: None };

    /// Whether a correct leader of `term` could have sent this snapshot. The snapshot must not contain
    /// entries of a later term. The snapshot must also have a configuration, whose index is at most the
    /// snapshot's last index. A node that installed an invalid snapshot could not start again.
    pub(crate) fn is_valid(&self, term: Term) -> bool {
        self.last.term <= term && self.configuration.is_some() && self.configuration_index <= self.last.index
    }
}

/// A snapshot transfer id, unique within the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransferId(pub u64);

/// Describes a snapshot file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The last entry and the configuration of the snapshot.
    pub meta: SnapshotMeta,
    /// The length of the file in bytes.
    pub length: u64,
    /// The length of a chunk in bytes, at least 1. The last chunk can be shorter.
    pub chunk_bytes: u32,
    /// The BLAKE3 hash of the whole file, which identifies the file. Snapshots with the same last entry are
    /// identical on all nodes that run the same binary.
    pub digest: [u8; 32],
}

impl SnapshotInfo {
    /// The number of chunks.
    #[must_use]
    pub const fn chunk_count(&self) -> u64 {
        self.length.div_ceil(self.chunk_bytes as u64)
    }

    /// Returns the offset and the length of chunk `number` in bytes. The first chunk has number 0. Returns
    /// `None` if there is no such chunk.
    #[must_use]
    pub fn chunk_range(&self, number: u64) -> Option<(u64, usize)> {
        if number >= self.chunk_count() {
            return None;
        }
        let offset = number * u64::from(self.chunk_bytes);
        let length = u64::from(self.chunk_bytes).min(self.length - offset);
        Some((offset, usize::try_from(length).expect("a chunk is below 4 GiB")))
    }
}

/// A leader's offer to send its newest snapshot. `[Raft Figure 13]`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotOffer {
    /// The leader's term.
    pub term: Term,
    /// The offered file.
    pub info: SnapshotInfo,
}

/// The chunks that a receiver already has. A transfer sends only the missing chunks, so it continues where an
/// earlier transfer stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ChunkSet {
    bits: Vec<u8>,
}

impl ChunkSet {
    /// Whether the set contains chunk `number`.
    #[must_use]
    pub fn contains(&self, number: u64) -> bool {
        let byte = usize::try_from(number / 8).ok().and_then(|at| self.bits.get(at));
        byte.is_some_and(|byte| byte & (1 << (number % 8)) != 0)
    }

    /// Adds chunk `number`.
    ///
    /// # Panics
    /// Panics if `number / 8` does not fit in a `usize`. This cannot happen with the chunk numbers of a
    /// [`SnapshotInfo`].
    pub fn insert(&mut self, number: u64) {
        let at = usize::try_from(number / 8).expect("chunk numbers fit the address space");
        if at >= self.bits.len() {
            self.bits.resize(at + 1, 0);
        }
        self.bits[at] |= 1 << (number % 8);
    }
}

/// Reads the chunks of a snapshot file. The first call of `read_chunk` opens the file. The calls run on a
/// background thread and may wait for the disk.
pub trait ChunkSource: Send {
    /// Returns the bytes of chunk `number`. [`SnapshotInfo::chunk_range`] determines the length of the chunk.
    ///
    /// # Errors
    /// The file is missing or corrupt, or the store has closed it to free disk space. The transfer fails.
    fn read_chunk(&mut self, number: u64) -> io::Result<Bytes>;
}

/// Writes the chunks of a snapshot file, in any order. Its methods run on a background thread and may wait
/// for the disk.
///
/// If the sink is dropped before [`finish`](Self::finish), the store never uses the incomplete file as a
/// snapshot.
pub trait ChunkSink: Send {
    /// Returns the chunks that the store already has. The transport calls this method once, before any other
    /// method of the sink.
    ///
    /// # Errors
    /// The store cannot receive a snapshot, for example because the disk is full. The transport refuses the
    /// offer with this reason.
    fn have(&mut self) -> io::Result<ChunkSet>;

    /// Writes chunk `number`.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if the number or the length is wrong, or a disk error. The
    /// transfer fails.
    fn write_chunk(&mut self, number: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes the file durable and checks its digest. The file keeps a temporary name, so the store does not
    /// use it yet. [`SnapshotStore::publish`](crate::storage::SnapshotStore::publish) then makes the file the
    /// newest snapshot.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if chunks are missing or the digest is different. Disk errors
    /// are returned too.
    fn finish(&mut self) -> io::Result<()>;
}

/// An immutable copy of the state. A background thread writes this copy to a file and then drops the copy.
pub trait SnapshotView: Send {
    /// Writes the state. Equal states must result in the same bytes on every node. For example, do not write
    /// the elements of a hash map in its iteration order.
    ///
    /// # Errors
    /// A write to `out` has failed.
    fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()>;

    /// Like [`write_to`](Self::write_to), but may return a function that checks the written bytes. The store drops this
    /// view before it runs the check, so the view and a decoded copy of the state are never in memory together. If the
    /// check fails, the store must not publish the snapshot.
    ///
    /// # Errors
    /// A write to `out` has failed.
    fn write_unchecked(&self, out: &mut dyn io::Write) -> io::Result<Option<SnapshotCheck>> {
        self.write_to(out).map(|()| None)
    }

    /// Whether the view pins a lot of memory that the live state no longer needs. If so, the snapshot is written at full
    /// disk speed, without waiting for other members.
    fn is_urgent(&self) -> bool {
        false
    }
}

/// Reads the bytes that [`SnapshotView::write_unchecked`] has written, and fails if they cannot be loaded.
pub type SnapshotCheck = Box<dyn FnOnce(&mut dyn io::Read) -> io::Result<()>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_cover_the_file_once_and_the_last_one_holds_the_rest() {
        for (length, chunk_bytes) in [(1, 4), (4, 4), (5, 4), (12, 4), (13, 5)] {
            let info = SnapshotInfo { meta: SnapshotMeta::NONE, length, chunk_bytes, digest: [0; 32] };
            let mut end = 0;
            for number in 0..info.chunk_count() {
                let (offset, bytes) = info.chunk_range(number).unwrap();
                assert_eq!(offset, end);
                end += bytes as u64;
            }
            assert_eq!(end, length);
            assert_eq!(info.chunk_range(info.chunk_count()), None);
        }
    }

    #[test]
    fn a_chunk_set_holds_what_was_inserted() {
        let mut set = ChunkSet::default();
        for number in [0, 9, 64] {
            set.insert(number);
        }
        let held: Vec<_> = (0..100).filter(|&number| set.contains(number)).collect();
        assert_eq!(held, [0, 9, 64]);
    }
}
