//! Streams the application state to and from a snapshot, without buffering the whole encoding in memory.
//!
//! ```text
//! snapshot   header, from version 2 on | state, see `encodable` | length of the state u64 | MAGIC u64
//! header     0xff [20] | MAGIC u64 | version u32
//! ```
//! Integers are little-endian. The header cannot be mistaken for the state, because it is not a valid postcard varint.
//! The snapshot's last two fields are the *trailer*, which lets the reader check that decoding consumed exactly the
//! state's bytes. Earlier releases neither write nor read the trailer.

mod deserializer;

use std::io::{self, BufWriter, Read, Write};

use postcard::ser_flavors::Flavor;
use postcard::{SerializerError, UnexpectedEnd};
use serde::Deserialize;

use super::encodable::{Encodable, Loaded, Stored};
use super::encoding::{MAGIC, PostcardError, Unencodable, warn_trailing_bytes};
use deserializer::{BorrowArena, Source};

const BUFFER_BYTES: usize = 64 << 10;
const HEADER_BYTES: usize = 32;
const TRAILER_BYTES: usize = 16;

fn header(version: u32) -> Vec<u8> {
    [&[0xff; 20][..], &MAGIC.to_le_bytes(), &version.to_le_bytes()].concat()
}

fn trailer(length: u64) -> Vec<u8> {
    [length.to_le_bytes(), MAGIC.to_le_bytes()].concat()
}

pub(super) fn write(state: &impl Encodable, version: u32, out: &mut dyn Write) -> io::Result<()> {
    let unencodable = |reason: Unencodable| io::Error::other(format!("cannot encode the state: {reason}"));
    let state = Stored::new(state).map_err(unencodable)?;
    if version > 1 {
        out.write_all(&header(version))?;
    }
    let sink = Sink { out: BufWriter::with_capacity(BUFFER_BYTES, &mut *out), bytes: 0 };
    let length = postcard::serialize_with_flavor(&state, sink).map_err(|error| match error {
        // The snapshot store needs the original error to detect a full disk.
        SerializerError::PushError(error) | SerializerError::FinalizeError(error) => error,
        error => unencodable(Unencodable::Postcard(error.into())),
    })?;
    out.write_all(&trailer(length))
}

/// Writes the encoded state, and counts its bytes.
struct Sink<W: Write> {
    out: BufWriter<W>,
    bytes: u64,
}

impl<W: Write> Flavor for Sink<W> {
    type Output = u64;
    type PushError = io::Error;
    type FinalizeError = io::Error;

    #[inline]
    fn try_push(&mut self, byte: u8) -> io::Result<()> {
        self.try_extend(&[byte])
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes += bytes.len() as u64;
        self.out.write_all(bytes)
    }

    fn finalize(self) -> io::Result<u64> {
        self.out.into_inner().map_err(|error| error.into_error())?;
        Ok(self.bytes)
    }
}

/// A snapshot whose state is not decoded yet.
pub(super) struct StateReader<'a> {
    pub(super) version: u32,
    reader: &'a mut dyn Read,
    /// Unread data starts at `cursor`. The preceding `TRAILER_BYTES` are retained, so the trailer can be checked at EOF.
    buffer: Vec<u8>,
    cursor: usize,
    /// The offset of `buffer[0]` within the encoded state.
    offset: u64,
    /// The first I/O error from `reader`. Takes precedence over the decoding error that it causes.
    pub(super) error: Option<io::Error>,
}

impl<'a> StateReader<'a> {
    pub(super) fn new(reader: &'a mut dyn Read) -> Self {
        let mut state = Self { version: 1, reader, buffer: Vec::new(), cursor: 0, offset: 0, error: None };
        state.refill();
        let header_version = state
            .buffer
            .get(..HEADER_BYTES)
            .and_then(<[u8]>::last_chunk)
            .map(|last| u32::from_le_bytes(*last));
        if let Some(version) = header_version.filter(|version| state.buffer.starts_with(&header(*version))) {
            state.version = version;
            state.buffer.drain(..HEADER_BYTES);
        }
        state
    }

    /// Reads more data into the buffer. Returns `false` on EOF or error.
    #[cold]
    fn refill(&mut self) -> bool {
        let consumed = self.cursor.saturating_sub(TRAILER_BYTES);
        self.buffer.drain(..consumed);
        (self.cursor, self.offset) = (self.cursor - consumed, self.offset + consumed as u64);
        let read = (&mut self.reader).take(BUFFER_BYTES as u64).read_to_end(&mut self.buffer);
        read.map_err(|error| self.error.get_or_insert(error).kind()).is_ok_and(|bytes| bytes > 0)
    }

    #[inline]
    fn take(&mut self, count: usize) -> Result<&[u8], UnexpectedEnd> {
        while self.buffer.len() - self.cursor < count {
            if !self.refill() {
                return Err(UnexpectedEnd);
            }
        }
        self.cursor += count;
        Ok(&self.buffer[self.cursor - count..self.cursor])
    }

    const fn position(&self) -> u64 {
        self.offset + self.cursor as u64
    }

    /// Decodes the state, and reads to the end of the snapshot.
    pub(super) fn decode<T: Encodable>(&mut self) -> Result<T, String> {
        let arena = BorrowArena::default();
        let value = Loaded::deserialize(&mut Source::new(self, &arena))
            .map_err(|error| PostcardError::from(error).to_string())?
            .value()?;
        let used = self.position();
        self.cursor = self.buffer.len();
        while self.refill() {
            self.cursor = self.buffer.len();
        }
        let length = self.position().saturating_sub(TRAILER_BYTES as u64);
        if self.buffer.ends_with(&trailer(length)) {
            if used < length {
                return Err(format!("{} of its {length} bytes are left over", length - used));
            } else if used > length {
                return Err(format!(
                    "decoding reads {} bytes beyond the end of the stored value",
                    used - length
                ));
            }
        } else if used < self.position() {
            warn_trailing_bytes(self.position() - used);
        }
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserializer;

    use super::*;

    const TRAILER: &[u8] = b"\x02\0\0\0\0\0\0\0\xf7kv-app1";

    fn encode(state: &impl Encodable, version: u32) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(state, version, &mut bytes).expect("the state is plain data");
        bytes
    }

    fn read<T: Encodable>(mut bytes: &[u8]) -> Result<(u32, T), String> {
        let mut state = StateReader::new(&mut bytes);
        state.decode().map(|value| (state.version, value))
    }

    #[test]
    fn a_state_decodes_exactly_and_earlier_releases_read_version_1() {
        let first = [&[5, 6], TRAILER].concat();
        let second = [&[0xff; 20][..], b"\xf7kv-app1\x02\0\0\0", &first].concat();
        assert_eq!(postcard::from_bytes(&first), Ok((5_u8, 6_u8)));
        for (version, bytes) in [(1, first), (2, second)] {
            assert_eq!(encode(&(5_u8, 6_u8), version), bytes);
            assert_eq!(read(&bytes), Ok((version, (5_u8, 6_u8))));
            assert_eq!(read::<u8>(&bytes).unwrap_err(), "1 of its 2 bytes are left over");
            assert_eq!(
                read::<[u8; 3]>(&bytes).unwrap_err(),
                "decoding reads 1 bytes beyond the end of the stored value"
            );
            assert_eq!(
                read::<[u8; 18]>(&bytes).unwrap_err(),
                "decoding reads 16 bytes beyond the end of the stored value"
            );
        }
    }

    #[test]
    fn snapshot_without_trailer_may_have_leftover_bytes() {
        assert_eq!(
            (read(&[5, 6]), read(&[5, 6]), read(&[])),
            (Ok((1, (5_u8, 6_u8))), Ok((1, 5_u8)), Ok((1, ())))
        );
        assert!(read::<[u8; 3]>(&[5, 6]).is_err());
    }

    #[test]
    fn values_and_the_trailer_can_cross_the_end_of_the_buffer() {
        for length in (BUFFER_BYTES - 24..BUFFER_BYTES + 4).chain([5 * BUFFER_BYTES]) {
            let state = ("x".repeat(length), 1.5_f64, 7_u8);
            let bytes = encode(&state, 1);
            assert_eq!(read(&bytes), Ok((1, state)));
            assert!(
                read::<(String, f64)>(&bytes).is_err() && read::<(String, f64, [u8; 9])>(&bytes).is_err()
            );
        }
    }

    #[test]
    fn a_type_can_borrow_its_text_while_it_is_decoded() {
        #[derive(Debug, PartialEq, serde::Serialize)]
        struct Parsed(u32);
        impl<'de> Deserialize<'de> for Parsed {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                <&str>::deserialize(from)?.parse().map(Self).map_err(serde::de::Error::custom)
            }
        }
        let bytes = encode(&(0..200_000).map(|number| number.to_string()).collect::<Vec<_>>(), 1);
        assert!(read(&bytes) == Ok((1, (0..200_000).map(Parsed).collect::<Vec<_>>())));
    }

    #[test]
    fn write_preserves_the_io_error_kind() {
        let error = write(&vec![0_u8; 200_000], 1, &mut &mut [0; 9][..]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WriteZero);
    }
}
