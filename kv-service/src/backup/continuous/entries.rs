//! The format of an object with entries.
//!
//! ```text
//! object  "kvd log" | format u8 | records of the journal | state hash after them [16] | XXH3-128 of all bytes before [16]
//! ```
//! The numbers are little-endian.

use std::io::{self, Read};

use bytes::{Buf, Bytes};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::catalog::Object;
use super::target::Target;
use crate::store::journal::{self, Record, Segment};

const MAGIC: &[u8] = b"kvd log";
const FORMAT: u8 = 1;
const HASH_BYTES: usize = 16;
const FRAME_BYTES: usize = MAGIC.len() + 1 + 2 * HASH_BYTES;

/// The contents of an object.
pub(super) struct Entries {
    /// They follow each other without a gap.
    pub(super) records: Vec<Record>,
    /// The state hash after the last entry.
    pub(super) hash: u128,
}

/// Stores a segment in a chain.
pub(super) fn store(target: &dyn Target, chain: &str, segment: &Segment) -> io::Result<Object> {
    let bytes = (segment.records.len() + FRAME_BYTES) as u64;
    let object = Object::new(chain, segment.first, segment.end, bytes);
    target.create(&object.key, bytes, &|out| {
        let mut checksum = Xxh3::new();
        for part in [MAGIC, &[FORMAT], &segment.records, &segment.hash().to_le_bytes()] {
            checksum.update(part);
            out.write_all(part)?;
        }
        out.write_all(&checksum.digest128().to_le_bytes())
    })?;
    Ok(object)
}

/// Reads and checks an object. The kind of the error is `InvalidData` if the object is damaged.
pub(super) fn load(target: &dyn Target, object: &Object) -> io::Result<Entries> {
    let mut bytes = Vec::new();
    target.open(&object.key)?.read_to_end(&mut bytes)?;
    let damaged = |reason: &str| io::Error::new(io::ErrorKind::InvalidData, reason);
    let mut bytes = Bytes::from(bytes);
    if bytes.len() < FRAME_BYTES {
        return Err(damaged("it is too short"));
    }
    if bytes.split_off(bytes.len() - HASH_BYTES).get_u128_le() != xxh3_128(&bytes) {
        return Err(damaged("its contents do not match its checksum"));
    }
    let (magic, format) = (bytes.split_to(MAGIC.len()), bytes.get_u8());
    if magic != MAGIC || format != FORMAT {
        let text = format!("it has format {format} (expected {FORMAT}): upgrade this program");
        return Err(io::Error::new(io::ErrorKind::Unsupported, text));
    }
    let hash = bytes.split_off(bytes.len() - HASH_BYTES).get_u128_le();
    let records = journal::decode(bytes).map_err(|error| damaged(&error.to_string()))?;
    let follow = |next, Record { block, .. }: &Record| {
        (block.first_index().0 == next).then(|| block.last_index().0 + 1)
    };
    if records.iter().try_fold(object.first, follow) != Some(object.end.index + 1) {
        return Err(damaged("it has other entries than its name states"));
    }
    Ok(Entries { records, hash })
}
