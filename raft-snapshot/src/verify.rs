//! Verifies a whole file without using its body.

use std::io;
use std::sync::Arc;

use raft_core::fs::File;

use crate::body::Body;
use crate::extent::Extent;
use crate::file_error::Flaw;
use crate::options::Options;
use crate::scan::{ReadMode, Scan, Verified};

/// How much of a compressed file to verify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Depth {
    /// The pages and the digest. That suffices for a file with the digest of one that its sender has verified.
    Pages,
    /// Also that the body decompresses, to the length and checksum of the original.
    Body,
}

impl<F: File> Verified<F> {
    /// Reads and verifies the whole file, and leaves it in the page cache.
    pub(crate) fn read(file: F, options: &Options) -> Result<Self, Flaw> {
        Self::read_with(file, ReadMode::Buffered, Depth::Body, options, |_, _| Ok(()))
    }

    /// Reads and verifies the whole file. Calls `after_extent` after each part of the body, with the file and the length
    /// of that part. If `after_extent` returns an error, the scan ends.
    pub(crate) fn read_with(
        file: F,
        mode: ReadMode,
        depth: Depth,
        &Options { chunk_bytes, state_version, .. }: &Options,
        mut after_extent: impl FnMut(&F, usize) -> io::Result<()>,
    ) -> Result<Self, Flaw> {
        let file = Arc::new(file);
        let mut body = Body::new(Scan::begin(Arc::clone(&file), mode, state_version)?)?;
        let mut extent = Extent::default();
        loop {
            match depth {
                Depth::Pages => body.scan.read_next(&mut extent)?,
                Depth::Body => body.read_next(&mut extent)?,
            }
            if extent.is_empty() {
                return Ok(body.scan.verified(chunk_bytes));
            }
            after_extent(&file, extent.len()).map_err(|source| Flaw::Read {
                offset: 0,
                length: 0,
                source,
            })?;
        }
    }
}
