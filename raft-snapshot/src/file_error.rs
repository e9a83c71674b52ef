//! Snapshot file validation errors.

use std::fmt;
use std::io;
use std::path::PathBuf;

use blake3::Hash;
use raft_core::configuration::ConfigurationError;
use raft_core::snapshot::SnapshotMeta;
use thiserror::Error;

/// A snapshot file is unreadable or failed validation.
#[derive(Debug, Error)]
#[error("{}: {flaw}", path.display())]
pub struct FileError {
    /// The snapshot file.
    pub path: PathBuf,
    /// What is wrong with the file.
    #[source]
    pub flaw: Flaw,
}

/// What is wrong with a snapshot file. Offsets are in bytes from the start of the file.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum Flaw {
    /// The operating system cannot read the file.
    #[error("cannot read {length} bytes at offset {offset}: {source}; check the disk")]
    Read {
        /// Offset at which the failed read starts.
        offset: u64,
        /// Number of bytes that the read requested.
        length: u64,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file is shorter than the minimum snapshot size, or than its header specifies.
    #[error("file length is {found} bytes (expected at least {expected}); check the disk")]
    Length {
        /// Length of the file in bytes.
        found: u64,
        /// Minimum expected length in bytes.
        expected: u64,
    },
    /// The file does not start or end like a snapshot file.
    #[error(
        "invalid magic number at offset {offset}: found {:?}, expected {:?}; check the disk",
        found.escape_ascii().to_string(), expected.escape_ascii().to_string()
    )]
    Magic {
        /// Offset at which the magic number should be.
        offset: u64,
        /// The bytes in the file.
        found: [u8; 8],
        /// The magic number that every snapshot file has at this position.
        expected: [u8; 8],
    },
    /// The bytes have changed since they were written.
    #[error(
        "offset {offset}: checksum of {part} is {found:#010x} (expected {expected:#010x}); check the disk"
    )]
    Checksum {
        /// The corrupt part.
        part: Part,
        /// Offset of the corrupt part.
        offset: u64,
        /// CRC-32 of the bytes in the file.
        found: u32,
        /// CRC-32 stored in the file.
        expected: u32,
    },
    /// A value is out of range, or contradicts other parts of the file.
    #[error("offset {offset}: {field} is {found} (expected {expected}); check the disk")]
    Field {
        /// Name of the field that contains the value.
        field: &'static str,
        /// Offset of the value.
        offset: u64,
        /// The value in the file.
        found: u64,
        /// The value that matches the rest of the file, or the nearest allowed value.
        expected: u64,
    },
    /// All CRCs match, but the digest shows that the file differs from the one that this node wrote or the
    /// leader announced.
    #[error(
        "BLAKE3 digest is {} (expected {}); check the disk",
        Hash::from_bytes(*found), Hash::from_bytes(*expected)
    )]
    Digest {
        /// BLAKE3 of the bytes in the file.
        found: [u8; 32],
        /// The expected BLAKE3 hash, for example from the file's trailer or from the leader's snapshot offer.
        expected: [u8; 32],
    },
    /// All CRCs match, but the body is not what this crate compresses.
    #[error(
        "cannot decompress the body: {source}; check the disk and the memory of the node that wrote the file"
    )]
    Compression {
        /// The error of the codec.
        source: io::Error,
    },
    /// The file is intact, but its metadata does not match its file name or the leader's offer.
    #[error(
        "found a snapshot of {} (expected {}); check whether the file was renamed",
        MetaSummary(found),
        MetaSummary(expected)
    )]
    Meta {
        /// Metadata in the file.
        found: Box<SnapshotMeta>,
        /// Metadata according to the file name or the leader's snapshot offer.
        expected: Box<SnapshotMeta>,
    },
    /// The cluster configuration in the file cannot be decoded.
    #[error(
        "cannot decode the configuration at offset {offset}: {source}. If a newer version wrote the file, run \
         that version. Otherwise, report a bug"
    )]
    Configuration {
        /// Offset of the configuration in the file, not counting page checksums.
        offset: u64,
        /// Why the configuration cannot be decoded.
        source: ConfigurationError,
    },
    /// A newer version wrote the file. The file is intact.
    #[error(
        "{field} is {found}, but this binary supports at most {supported}; run the newer version that wrote the \
         file"
    )]
    Unsupported {
        /// Name of the field with the unsupported value.
        field: &'static str,
        /// The value in the file.
        found: u32,
        /// The highest supported value.
        supported: u32,
    },
}

impl Flaw {
    /// Whether the file is corrupt, as opposed to unreadable or written in a newer format.
    pub(crate) const fn is_corruption(&self) -> bool {
        !matches!(self, Self::Read { .. } | Self::Unsupported { .. } | Self::Configuration { .. })
    }

    pub(crate) fn with_path(self, path: impl Into<PathBuf>) -> FileError {
        FileError { path: path.into(), flaw: self }
    }
}

/// A part of a snapshot file that has its own checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Part {
    /// The fields at the start of the file.
    Preamble,
    /// A page, numbered from 0.
    Page(u64),
    /// The fields at the end of the file.
    Trailer,
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Preamble => f.write_str("the preamble"),
            Self::Page(number) => write!(f, "page {number}"),
            Self::Trailer => f.write_str("the trailer"),
        }
    }
}

/// Displays a snapshot's last entry and member count.
struct MetaSummary<'a>(&'a SnapshotMeta);

impl fmt::Display for MetaSummary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let members = self.0.configuration.as_ref().map_or(0, |configuration| configuration.members().len());
        let set_at = self.0.configuration_index;
        write!(f, "entry {} with {members} members as of log index {set_at}", self.0.last)
    }
}

impl From<FileError> for io::Error {
    /// For a failed read, the `io::Error` has the kind of the operating system's error. The kind is
    /// `Unsupported` if a newer version wrote the file, and `InvalidData` in all other cases.
    fn from(error: FileError) -> Self {
        let kind = match &error.flaw {
            Flaw::Read { source, .. } => source.kind(),
            Flaw::Unsupported { .. } => io::ErrorKind::Unsupported,
            _ => io::ErrorKind::InvalidData,
        };
        Self::new(kind, error)
    }
}
