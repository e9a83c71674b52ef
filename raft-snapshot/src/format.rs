//! The fixed parts of a snapshot file: preamble and header at its start, trailer at its end.
//!
//! See the crate documentation for the layouts. The preamble has its own checksum, which is at the same offset in every
//! format version and is checked first. This lets a reader distinguish a newer format from corruption.

use std::sync::Arc;

use raft_core::configuration::Configuration;
use raft_core::fs::{WrongChecksum, bytes_at, check_checksum, put_checksum, put_u64, u32_at, u64_at};
use raft_core::snapshot::SnapshotMeta;
use raft_core::types::{EntryId, LogIndex, Term};

use crate::file_error::{Flaw, Part};
use crate::page::Pages;

pub(crate) const MIN_PAGE_BYTES: u32 = 64;
pub(crate) const MAX_PAGE_BYTES: u32 = 1 << 20;
pub(crate) const PREAMBLE_BYTES: usize = 48;
pub(crate) const TRAILER_BYTES: usize = 60;

const MAGIC: [u8; 8] = *b"RAFTSNAP";
const END_MAGIC: [u8; 8] = *b"SNAPEND\n";
/// Supported feature bits (none yet). A file with an unknown feature bit is rejected.
const FEATURES: u32 = 0;
/// Combined size of the preamble and the header fields that precede the configuration.
const HEADER_FIXED_BYTES: usize = PREAMBLE_BYTES + 8;

/// How the body is stored. The numbers are the format versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Plain = 1,
    Zstd = 2,
}

/// The first bytes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Preamble {
    pub(crate) encoding: Encoding,
    /// Page size in bytes. The last page may be shorter.
    pub(crate) page_bytes: u32,
    /// Length of preamble and header together, in bytes, without page checksums.
    pub(crate) header_bytes: u32,
    /// The last entry that the snapshot covers.
    pub(crate) last: EntryId,
    /// Version of the data format in the body.
    pub(crate) state_version: u32,
}

impl Preamble {
    fn encode(self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&MAGIC);
        for field in [self.encoding as u32, FEATURES, self.page_bytes, self.header_bytes] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        out.extend_from_slice(&self.last.index.0.to_le_bytes());
        out.extend_from_slice(&self.last.term.0.to_le_bytes());
        out.extend_from_slice(&self.state_version.to_le_bytes());
        out.resize(start + PREAMBLE_BYTES, 0);
        put_checksum(&mut out[start..], 44);
    }

    /// Decodes a preamble, and rejects a state version above `max_state_version`.
    pub(crate) fn decode(bytes: &[u8; PREAMBLE_BYTES], max_state_version: u32) -> Result<Self, Flaw> {
        check_magic(bytes, 0, 0, MAGIC)?;
        check_checksum(bytes, 44).map_err(checksum_error(Part::Preamble, 0))?;
        for (field, at, supported) in [
            ("snapshot format version", 8, Encoding::Zstd as u32),
            ("snapshot feature set", 12, FEATURES),
            ("state version", 40, max_state_version),
        ] {
            let found = u32_at(bytes, at);
            if found > supported {
                return Err(Flaw::Unsupported { field, found, supported });
            }
        }
        let version = u32_at(bytes, 8);
        let preamble = Self {
            encoding: if version == Encoding::Zstd as u32 { Encoding::Zstd } else { Encoding::Plain },
            page_bytes: u32_at(bytes, 16),
            header_bytes: u32_at(bytes, 20),
            last: EntryId::new(Term(u64_at(bytes, 32)), LogIndex(u64_at(bytes, 24))),
            state_version: u32_at(bytes, 40),
        };
        check("format version", 8, version.into(), preamble.encoding as u64)?;
        let page_bytes = preamble.page_bytes.clamp(MIN_PAGE_BYTES, MAX_PAGE_BYTES);
        check("page size", 16, preamble.page_bytes.into(), page_bytes.into())?;
        let header_bytes = preamble.header_bytes.max(HEADER_FIXED_BYTES as u32);
        check("header length", 20, preamble.header_bytes.into(), header_bytes.into())?;
        Ok(preamble)
    }
}

/// Encodes a snapshot's preamble and header. The header holds the cluster configuration and its log index.
pub(crate) fn encode_header(
    meta: &SnapshotMeta,
    encoding: Encoding,
    page_bytes: u32,
    state_version: u32,
) -> Vec<u8> {
    let mut configuration = Vec::new();
    if let Some(members) = &meta.configuration {
        members.encode(&mut configuration);
    }
    let header_bytes = u32::try_from(HEADER_FIXED_BYTES + configuration.len())
        .expect("a configuration is one log entry, which is below 4 GiB");
    let mut header = Vec::with_capacity(header_bytes as usize);
    Preamble { encoding, page_bytes, header_bytes, last: meta.last, state_version }.encode(&mut header);
    header.extend_from_slice(&meta.configuration_index.0.to_le_bytes());
    header.extend_from_slice(&configuration);
    header
}

/// Decodes the header of the snapshot that ends at `last`. `bytes` must contain exactly the preamble and header.
pub(crate) fn decode_header(bytes: &[u8], last: EntryId) -> Result<SnapshotMeta, Flaw> {
    let configuration = match &bytes[HEADER_FIXED_BYTES..] {
        [] => None,
        encoded => {
            let decoded = Configuration::decode(encoded);
            let flaw = |source| Flaw::Configuration { offset: HEADER_FIXED_BYTES as u64, source };
            Some(Arc::new(decoded.map_err(flaw)?))
        }
    };
    let configuration_index = LogIndex(u64_at(bytes, PREAMBLE_BYTES));
    Ok(SnapshotMeta { last, configuration_index, configuration })
}

/// The last bytes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Trailer {
    /// Length in bytes of the body, which is the serialised state machine, before any compression.
    pub(crate) body_bytes: u64,
    /// Number of pages.
    pub(crate) pages: u64,
    /// BLAKE3 of all bytes before this trailer.
    pub(crate) digest: [u8; 32],
}

impl Trailer {
    pub(crate) fn encode(self) -> [u8; TRAILER_BYTES] {
        let mut bytes = [0; TRAILER_BYTES];
        put_u64(&mut bytes, 0, self.body_bytes);
        put_u64(&mut bytes, 8, self.pages);
        bytes[16..48].copy_from_slice(&self.digest);
        put_checksum(&mut bytes, 48);
        bytes[52..].copy_from_slice(&END_MAGIC);
        bytes
    }

    /// Decodes the trailer, which follows `pages`.
    pub(crate) fn decode(bytes: &[u8; TRAILER_BYTES], pages: &Pages) -> Result<Self, Flaw> {
        let offset = pages.end();
        check_magic(bytes, 52, offset, END_MAGIC)?;
        check_checksum(bytes, 48).map_err(checksum_error(Part::Trailer, offset))?;
        let trailer =
            Self { body_bytes: u64_at(bytes, 0), pages: u64_at(bytes, 8), digest: bytes_at(bytes, 16) };
        check("page count", offset + 8, trailer.pages, pages.count())?;
        Ok(trailer)
    }
}

/// Checks that `found` equals `expected`. `field` and `offset` identify the value in the error.
pub(crate) const fn check(field: &'static str, offset: u64, found: u64, expected: u64) -> Result<(), Flaw> {
    if found == expected { Ok(()) } else { Err(Flaw::Field { field, offset, found, expected }) }
}

/// Checks the magic number at index `at` of `bytes`. `offset` is the file offset at which `bytes` starts.
fn check_magic(bytes: &[u8], at: usize, offset: u64, expected: [u8; 8]) -> Result<(), Flaw> {
    let found = bytes_at(bytes, at);
    let offset = offset + at as u64;
    if found == expected { Ok(()) } else { Err(Flaw::Magic { offset, found, expected }) }
}

/// Adds the location in the file to a checksum error.
fn checksum_error(part: Part, offset: u64) -> impl FnOnce(WrongChecksum) -> Flaw {
    move |WrongChecksum { found, expected }| Flaw::Checksum { part, offset, found, expected }
}
