//! The page, which is the unit of all writes in this crate. Segment headers and metadata slots each occupy one page,
//! with a magic number, a version and a checksum:
//!
//! ```text
//! 0 magic 8 bytes | 8 format version u32 | 12 … contents, by page kind … | 4092 CRC-32 u32 of bytes 0..4092
//! ```
//! Magic number, version and checksum have the same offsets in every format version. So an old binary can
//! distinguish a page in a newer format from a corrupt one. The checksum is at the end of the page, so that
//! the check fails if a crash left only some sectors of the page written.

use std::fmt;

use raft_core::fs::{
    WrongChecksum, bytes_at, check_checksum, put_checksum, put_u32, put_u64, u32_at, u64_at,
};

/// Page size in bytes. Every batch is page-aligned, so that no write touches a page that holds durable bytes.
pub(crate) const PAGE: usize = 4096;
/// The format version written by this release, and the newest it can read.
pub(crate) const FORMAT_VERSION: u32 = 1;

const VERSION_OFFSET: usize = 8;
const CRC_OFFSET: usize = PAGE - 4;

/// `bytes` rounded up to whole pages.
pub(crate) const fn page_multiple(bytes: u64) -> u64 {
    bytes.next_multiple_of(PAGE as u64)
}

/// Why a segment header or a metadata slot is invalid. Each of them occupies one page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PageFault {
    /// The page does not start with the expected magic number.
    #[error("page starts with {found} (expected {expected})")]
    Magic {
        /// The first eight bytes of the page.
        found: Magic,
        /// The magic number for the expected page kind.
        expected: Magic,
    },
    /// The page is torn or corrupt.
    #[error("page checksum is {found:#010x} (expected {expected:#010x})")]
    Checksum {
        /// CRC-32 of the bytes in the page.
        found: u32,
        /// CRC-32 stored at the end of the page.
        expected: u32,
    },
    /// The page is intact, but its format version is not supported.
    #[error("page format version is {found} (expected at most {newest})")]
    NewerFormat {
        /// Format version of the page.
        found: u32,
        /// The newest supported format version.
        newest: u32,
    },
    /// The page is intact, but a field has an impossible value.
    #[error("{field} is {found} (expected {expected})")]
    Field {
        /// The name of the field.
        field: &'static str,
        /// The value in the page.
        found: u64,
        /// The value that the field must have.
        expected: u64,
    },
}

/// The first eight bytes of a page, which name its kind.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Magic(pub [u8; 8]);

impl fmt::Display for Magic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_ascii())
    }
}

impl fmt::Debug for Magic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Magic({self})")
    }
}

/// A page with a magic number, a format version and a checksum: a segment header or a metadata slot.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Page([u8; PAGE]);

impl Page {
    /// Creates an empty page of the kind `magic`.
    pub(crate) fn new(magic: Magic) -> Self {
        let mut page = Self([0; PAGE]);
        page.0[..VERSION_OFFSET].copy_from_slice(&magic.0);
        page.put_u32(VERSION_OFFSET, FORMAT_VERSION);
        page
    }

    /// Checks the page's magic number, checksum and format version.
    pub(crate) fn check(bytes: [u8; PAGE], magic: Magic) -> Result<Self, PageFault> {
        let page = Self(bytes);
        let found = Magic(bytes_at(&page.0, 0));
        if found != magic {
            return Err(PageFault::Magic { found, expected: magic });
        }
        if let Err(WrongChecksum { found, expected }) = check_checksum(&page.0, CRC_OFFSET) {
            return Err(PageFault::Checksum { found, expected });
        }
        match page.u32(VERSION_OFFSET) {
            FORMAT_VERSION => Ok(page),
            found => Err(PageFault::NewerFormat { found, newest: FORMAT_VERSION }),
        }
    }

    /// The bytes to write, with the checksum.
    pub(crate) fn finish(mut self) -> [u8; PAGE] {
        put_checksum(&mut self.0, CRC_OFFSET);
        self.0
    }

    pub(crate) fn u32(&self, at: usize) -> u32 {
        u32_at(&self.0, at)
    }

    pub(crate) fn u64(&self, at: usize) -> u64 {
        u64_at(&self.0, at)
    }

    pub(crate) fn u128(&self, at: usize) -> u128 {
        u128::from_le_bytes(bytes_at(&self.0, at))
    }

    pub(crate) fn put_u32(&mut self, at: usize, value: u32) {
        put_u32(&mut self.0, at, value);
    }

    pub(crate) fn put_u64(&mut self, at: usize, value: u64) {
        put_u64(&mut self.0, at, value);
    }

    pub(crate) fn put_u128(&mut self, at: usize, value: u128) {
        self.0[at..at + 16].copy_from_slice(&value.to_le_bytes());
    }
}
