//! Snapshot store options.

use crate::error::OptionsError;
use crate::format::{MAX_PAGE_BYTES, MIN_PAGE_BYTES};

/// The upper limit for [`Options::chunk_bytes`]. A chunk of this size fits into one message.
pub const MAX_CHUNK_BYTES: u32 = 16 << 20;

/// Snapshot store options. They cannot change while the store is open.
///
/// `page_bytes` and `state_version` must be equal on all members, because they change the bytes of the files.
/// With different values, nodes write different files for the same state. A new leader then cannot resume a
/// transfer that the old leader started. The store can read files with any page size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Page size for new files, including the checksum. 64 bytes to 1 MiB.
    pub page_bytes: u32,
    /// Size of the chunks in which this node sends a snapshot. 1 byte to 16 MiB. Use a multiple of
    /// `page_bytes`. Otherwise the sender reads some pages twice, and a resumed transfer repeats some chunks.
    pub chunk_bytes: u32,
    /// Version of the data format that the state machine writes. Each file contains this version. A node
    /// refuses files with a newer version, so raise this option only after all members support the new
    /// version.
    pub state_version: u32,
}

impl Default for Options {
    /// Pages of 64 KiB, chunks of four pages, and state version 1.
    fn default() -> Self {
        Self { page_bytes: 64 << 10, chunk_bytes: 256 << 10, state_version: 1 }
    }
}

impl Options {
    pub(crate) fn check(&self) -> Result<(), OptionsError> {
        let check_range = |field, found, least, greatest| match (least..=greatest).contains(&found) {
            true => Ok(()),
            false => Err(OptionsError { field, found, least, greatest }),
        };
        check_range("page_bytes", self.page_bytes, MIN_PAGE_BYTES, MAX_PAGE_BYTES)?;
        check_range("chunk_bytes", self.chunk_bytes, 1, MAX_CHUNK_BYTES)
    }
}
