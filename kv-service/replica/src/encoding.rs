//! Encodes application commands as log entries: the command, then a trailer with its version and deduplication tag.
//!
//! ```text
//! entry   command, see `encodable` | version u32 | MAGIC xor the tag's process id u64 | tag [16], see `node::proposals`
//! ```
//! The third field is one `u64`: `MAGIC` XORed with the random process id in the first 8 bytes of the tag. Integers are
//! little-endian.
//!
//! The trailer marks where the command ends, so a type that reads too many or too few bytes fails to decode. Earlier
//! releases ignore trailing bytes, so this format needs no cluster version bump.
//!
//! Entries written by earlier releases or by `Replica::propose` have no trailer and are treated as version 1. They
//! consist of the command and an optional tag.

use std::sync::atomic::{AtomicU64, Ordering};

use kv_service_node::proposals::TAG_BYTES;
use postcard::{DecodeError, DeserializerError, SerializerError};

use super::digest;
use super::encodable::{Encodable, Loaded, Stored};

/// Magic number that identifies a format 1 trailer.
pub(super) const MAGIC: u64 = u64::from_le_bytes(*b"\xf7kv-app1");

/// The trailer length, including the tag.
pub(super) const TRAILER_BYTES: usize = 12 + TAG_BYTES;

/// The usual reason why postcard fails.
pub(super) const UNSUPPORTED: &str = "postcard does not support serde's attributes flatten, tag, untagged and skip_serializing_if; to use another encoding, implement `Encodable`";

/// Why postcard has failed. Its own errors show only the names of their variants, such as `Pop`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PostcardError {
    #[error("the bytes end before the value does")]
    Truncated,
    #[error("the bytes are not a valid {0}")]
    Invalid(&'static str),
    #[error("bytes are left over after the value")]
    LeftOver,
    #[error("the type needs a self-describing format")]
    NeedsDescription,
    #[error("a sequence or a map does not know its length")]
    UnknownLength,
    #[error("the type rejects the value, for example because it lacks that variant")]
    Rejected,
}

impl<P, F> From<DeserializerError<P, F>> for PostcardError {
    fn from(error: DeserializerError<P, F>) -> Self {
        match error {
            DeserializerError::Decode(DecodeError::Pop(_)) => Self::Truncated,
            DeserializerError::Decode(DecodeError::BadVarint) => Self::Invalid("integer"),
            DeserializerError::Decode(DecodeError::BadBool) => Self::Invalid("bool"),
            DeserializerError::Decode(DecodeError::BadOption) => Self::Invalid("Option"),
            DeserializerError::Decode(DecodeError::BadUtf8) => Self::Invalid("string"),
            DeserializerError::Decode(DecodeError::BadChar) => Self::Invalid("char"),
            DeserializerError::UnsupportedDeserAny
            | DeserializerError::UnsupportedDeserIdent
            | DeserializerError::UnsupportedDeserIgnoredAny => Self::NeedsDescription,
            DeserializerError::TrailingBytes => Self::LeftOver,
            DeserializerError::Custom(_) => Self::Rejected,
            _ => Self::Invalid("value"),
        }
    }
}

impl<P, F> From<SerializerError<P, F>> for PostcardError {
    fn from(error: SerializerError<P, F>) -> Self {
        match error {
            SerializerError::SeqLengthUnknown => Self::UnknownLength,
            _ => Self::Rejected,
        }
    }
}

/// Why a value must not be stored.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unencodable {
    #[error("{0}. {UNSUPPORTED}")]
    Postcard(#[from] PostcardError),
    #[error("{SKIPPED_VARIANT}")]
    OtherVariant,
    /// The error of a type's own encoding.
    #[error("{0}")]
    Custom(String),
}

impl Unencodable {
    /// For stored data, which did decode when it was written.
    pub(super) fn without_advice(self) -> String {
        match self {
            Self::Postcard(error) => error.to_string(),
            other => other.to_string(),
        }
    }
}

pub(super) const SKIPPED_VARIANT: &str = "an enum variant decodes as a different variant: variants that follow a #[serde(skip)] variant have \
     different indexes when serialized and deserialized. Move the skipped variant to the end of the enum";

/// Encodes a value and checks that it decodes again, because an undecodable entry in the log would stop all replicas
/// permanently. The decoded value must have the same enum variants, unless its `Deserialize` implementation has merely
/// normalised it.
pub(super) fn encode<T: Encodable>(value: &T) -> Result<Vec<u8>, Unencodable> {
    let bytes = postcard::to_vec(&Stored::new(value)?).map_err(PostcardError::from)?;
    match take::<T>(&bytes)? {
        (decoded, [])
            if variant_checksum(&decoded) == variant_checksum(value) || is_normal_form(&decoded) =>
        {
            Ok(bytes)
        }
        (_, []) => Err(Unencodable::OtherVariant),
        _ => Err(PostcardError::LeftOver.into()),
    }
}

/// Decodes a value, and returns it with the bytes that follow it.
pub(super) fn take<T: Encodable>(bytes: &[u8]) -> Result<(T, &[u8]), Unencodable> {
    let (loaded, rest) = postcard::take_from_bytes::<Loaded<T>>(bytes).map_err(PostcardError::from)?;
    Ok((loaded.value().map_err(Unencodable::Custom)?, rest))
}

/// Returns `None` for a type with its own encoding, which need not number its variants.
pub(super) fn variant_checksum<T: Encodable>(value: &T) -> Option<u64> {
    T::IS_SERDE.then(|| digest::variant_checksum(&Stored::Serde(value)))?
}

/// Whether another round trip leaves the variants unchanged. Normalisation is idempotent, whereas a `#[serde(skip)]`
/// variant shifts the variants after it on every round trip.
fn is_normal_form<T: Encodable>(value: &T) -> bool {
    let Ok(bytes) = value.encode_bytes() else { return false };
    T::decode_bytes(&bytes).is_ok_and(|again| variant_checksum(&again) == variant_checksum(value))
}

pub(super) fn append_trailer(command: &mut Vec<u8>, version: u32, tag: [u8; TAG_BYTES]) {
    command.extend(version.to_le_bytes());
    command.extend((MAGIC ^ process_id(&tag)).to_le_bytes());
    command.extend(tag);
}

/// The process id in the tag. It is random and unknown to clients, so they cannot forge a trailer inside a command.
fn process_id(tag: &[u8; TAG_BYTES]) -> u64 {
    u64::from_le_bytes(*tag.first_chunk().expect("a tag consists of two u64 values"))
}

#[derive(Clone, Copy, Debug)]
pub(super) struct StoredCommand<'a> {
    pub(super) version: u32,
    bytes: &'a [u8],
    suffix: Suffix,
}

/// What follows the command in an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Suffix {
    /// A trailer of this length follows the command.
    Trailer(usize),
    OptionalTag,
}

impl<'a> StoredCommand<'a> {
    pub(super) fn from_entry(bytes: &'a [u8]) -> Self {
        let parse_trailer = || {
            let (rest, tag) = bytes.split_last_chunk()?;
            let (rest, magic) = rest.split_last_chunk()?;
            let version = u32::from_le_bytes(*rest.last_chunk()?);
            (u64::from_le_bytes(*magic) == MAGIC ^ process_id(tag))
                .then_some((version, Suffix::Trailer(TRAILER_BYTES)))
        };
        let (version, suffix) = parse_trailer().unwrap_or((1, Suffix::OptionalTag));
        Self { version, bytes, suffix }
    }

    pub(super) fn has_trailer(self) -> bool {
        self.suffix != Suffix::OptionalTag
    }

    /// Reinterprets the whole entry as a command, in case a raw `Replica::propose` payload only appears to end in a
    /// trailer.
    pub(super) fn as_raw_command(self) -> Option<Self> {
        self.has_trailer().then_some(Self { version: 1, bytes: self.bytes, suffix: Suffix::Trailer(0) })
    }

    pub(super) fn decode<T: Encodable>(self) -> Result<T, String> {
        let length = if let Suffix::Trailer(bytes) = self.suffix {
            self.bytes.len() - bytes
        } else {
            self.bytes.len()
        };
        let (value, rest) = take(&self.bytes[..length]).map_err(Unencodable::without_advice)?;
        match (self.suffix, rest.len()) {
            (_, 0) | (Suffix::OptionalTag, TAG_BYTES) => {}
            (Suffix::Trailer(_), left) => return Err(format!("{left} of its {length} bytes are left over")),
            (Suffix::OptionalTag, left @ ..TAG_BYTES) => {
                return Err(format!(
                    "decoding reads {} bytes beyond the end of the stored value",
                    TAG_BYTES - left
                ));
            }
            (Suffix::OptionalTag, left) => warn_trailing_bytes(left as u64),
        }
        Ok(value)
    }
}

/// Warns about trailing bytes, which earlier releases accepted. Rate-limited, since every entry may be affected.
pub(super) fn warn_trailing_bytes(bytes: u64) {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed) + 1;
    if count.is_power_of_two() {
        tracing::warn!(
            count,
            "{bytes} unread bytes follow a stored command or state: check whether a field was removed from its type"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAG: [u8; TAG_BYTES] = [7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
    const ENTRY: &[u8] = b"\x05\x06\x02\0\0\0\xf0kv-app1\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0";

    #[test]
    fn format_1_decodes_exactly_and_earlier_releases_read_it() {
        let mut entry = vec![5, 6];
        append_trailer(&mut entry, 2, TAG);
        assert_eq!(entry, ENTRY);
        let stored = StoredCommand::from_entry(ENTRY);
        assert_eq!((stored.version, stored.decode()), (2, Ok((5_u8, 6_u8))));
        assert_eq!(stored.decode::<u8>().unwrap_err(), "1 of its 2 bytes are left over");
        assert!(stored.decode::<[u8; 3]>().is_err());
        assert_eq!(postcard::from_bytes(ENTRY), Ok((5_u8, 6_u8)));
    }

    #[test]
    fn legacy_entry_is_rejected_only_if_decoding_overruns_the_command() {
        let tagged = [&[5, 6][..], &TAG].concat();
        for stored in [StoredCommand::from_entry(&tagged), StoredCommand::from_entry(&[5, 6])] {
            assert_eq!((stored.version, stored.decode()), (1, Ok((5_u8, 6_u8))));
            assert!(stored.decode::<[u8; 3]>().is_err());
        }
        assert_eq!(StoredCommand::from_entry(&tagged).decode(), Ok(5_u8));
    }

    #[test]
    fn a_normalised_variant_is_encoded_and_a_shifted_one_is_not() {
        use serde::{Deserialize, Deserializer, Serialize};

        #[derive(Serialize, Deserialize)]
        enum Span {
            Minutes(u32),
            Seconds(u32),
        }
        fn in_seconds<'de, D: Deserializer<'de>>(from: D) -> Result<Span, D::Error> {
            match Span::deserialize(from)? {
                Span::Minutes(minutes) => Ok(Span::Seconds(60 * minutes)),
                seconds => Ok(seconds),
            }
        }
        #[derive(Serialize, Deserialize)]
        struct Wait(#[serde(deserialize_with = "in_seconds")] Span);
        assert_eq!(encode(&Wait(Span::Minutes(2))), Ok(vec![0, 2]));

        #[derive(Serialize, Deserialize)]
        enum Skipping {
            #[serde(skip)]
            #[expect(dead_code, reason = "only its position matters")]
            Tick,
            Open,
            Lock,
            Close,
        }
        assert_eq!(encode(&Skipping::Open), Err(Unencodable::OtherVariant));
        assert_eq!(encode(&Skipping::Lock), Err(Unencodable::OtherVariant));
    }

    #[test]
    fn a_value_that_cannot_be_decoded_is_not_encoded() {
        assert_eq!(encode(&serde_json::json!({ "a": 1 })), Err(PostcardError::NeedsDescription.into()));
    }
}
