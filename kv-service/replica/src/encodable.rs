//! [`Encodable`], through which an application chooses how its commands and its state become bytes.
//!
//! Entries, snapshots and records always hold one postcard value. For a serde type, that is the value itself. For any other
//! type, it is a byte string with the type's own encoding, so both kinds share all formats and all code around them.

use std::fmt;
use std::marker::PhantomData;

use raft_core::state_machine::ApplyError;
use serde::de::{DeserializeOwned, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};

use super::encoding::{PostcardError, Unencodable};

/// A command, a state or a database record that can be stored.
///
/// Every type with serde's `Serialize` and `Deserialize` already implements this trait, with [`postcard`]. That encoding
/// stores no field names or types, so it does not support `serde_json::Value`, or serde's attributes `flatten`, `tag`,
/// `untagged` and `skip_serializing_if`.
///
/// For another encoding, implement the trait for a type without serde's traits, such as a prost message or a wrapper:
///
/// ```
/// # mod kv_service { pub use kv_service_replica as replica; }
/// use kv_service::replica::{Application, ApplyError, Encodable};
/// use serde::{Deserialize, Serialize, de::DeserializeOwned};
///
/// #[derive(Clone, Debug, Default, PartialEq)]
/// struct Json<T>(T);
///
/// impl<T: Serialize + DeserializeOwned> Encodable for Json<T> {
///     fn encode_bytes(&self) -> Result<Vec<u8>, ApplyError> {
///         Ok(serde_json::to_vec(&self.0)?)
///     }
///
///     fn decode_bytes(bytes: &[u8]) -> Result<Self, ApplyError> {
///         Ok(Self(serde_json::from_slice(bytes)?))
///     }
/// }
///
/// #[derive(Serialize, Deserialize)]
/// #[serde(tag = "type")]
/// enum Command {
///     Push { job: serde_json::Value },
/// }
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Queue(Vec<serde_json::Value>);
///
/// impl Application for Json<Queue> {
///     type Command = Json<Command>;
///     type Reply = ();
///
///     fn apply(&mut self, Json(Command::Push { job }): Json<Command>) {
///         self.0.0.push(job);
///     }
/// }
/// ```
///
/// Decoding must return exactly the value that was encoded. For floats, serde_json needs its feature `float_roundtrip`.
///
/// The library cannot look inside such a type:
///
/// * It does not notice changed fields or variants, so only a new [version](super::Application::VERSION) protects the
///   replicas with the old binary. It does notice a switch from or to postcard, which needs a new version too.
/// * The default [digest](super::Application::state_digest) hashes the encoded bytes, so equal states must encode equally.
///   Use `BTreeMap` instead of `HashMap`, or override the digest.
/// * A snapshot is not streamed, so the encoded state is in memory while the snapshot is written or loaded.
#[diagnostic::on_unimplemented(
    note = "derive serde's `Serialize` and `Deserialize` to use postcard, or implement `Encodable`"
)]
pub trait Encodable: Sized {
    /// Encodes the value.
    ///
    /// # Errors
    /// An error fails the command or the snapshot. The replica keeps running.
    fn encode_bytes(&self) -> Result<Vec<u8>, ApplyError>;

    /// Decodes exactly the bytes that `encode_bytes` has returned, possibly in another binary.
    ///
    /// # Errors
    /// Each command and snapshot is decoded once before it is stored, and fails there. A later error stops the replica.
    fn decode_bytes(bytes: &[u8]) -> Result<Self, ApplyError>;

    // Only the implementation for serde types overrides the remaining items.

    #[doc(hidden)]
    const IS_SERDE: bool = false;

    #[doc(hidden)]
    fn serialize_stored<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.encode_bytes().map_err(ser::Error::custom)?)
    }

    #[doc(hidden)]
    fn deserialize_stored<'de, D: Deserializer<'de>>(from: D) -> Result<Result<Self, ApplyError>, D::Error> {
        from.deserialize_byte_buf(BytesVisitor(PhantomData))
    }
}

impl<T: Serialize + DeserializeOwned> Encodable for T {
    const IS_SERDE: bool = true;

    fn encode_bytes(&self) -> Result<Vec<u8>, ApplyError> {
        Ok(postcard::to_vec(self).map_err(PostcardError::from)?)
    }

    fn decode_bytes(bytes: &[u8]) -> Result<Self, ApplyError> {
        Ok(postcard::from_bytes_exact(bytes).map_err(PostcardError::from)?)
    }

    fn serialize_stored<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.serialize(serializer)
    }

    fn deserialize_stored<'de, D: Deserializer<'de>>(from: D) -> Result<Result<Self, ApplyError>, D::Error> {
        T::deserialize(from).map(Ok)
    }
}

/// A value as postcard writes it. postcard drops the text of an error, so a type's own encoding runs beforehand.
pub(super) enum Stored<'a, T> {
    Serde(&'a T),
    Bytes(Vec<u8>),
}

impl<'a, T: Encodable> Stored<'a, T> {
    pub(super) fn new(value: &'a T) -> Result<Self, Unencodable> {
        if T::IS_SERDE {
            return Ok(Self::Serde(value));
        }
        value.encode_bytes().map(Self::Bytes).map_err(|error| Unencodable::Custom(error.to_string()))
    }
}

impl<T: Encodable> Serialize for Stored<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Serde(value) => value.serialize_stored(serializer),
            Self::Bytes(bytes) => serializer.serialize_bytes(bytes),
        }
    }
}

/// A value as postcard reads it, or the error of the type's own encoding.
pub(super) struct Loaded<T>(Result<T, ApplyError>);

impl<T> Loaded<T> {
    pub(super) fn value(self) -> Result<T, String> {
        self.0.map_err(|error| error.to_string())
    }
}

impl<'de, T: Encodable> Deserialize<'de> for Loaded<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        T::deserialize_stored(from).map(Self)
    }
}

struct BytesVisitor<T>(PhantomData<T>);

impl<T: Encodable> Visitor<'_> for BytesVisitor<T> {
    type Value = Result<T, ApplyError>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a byte string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Self::Value, E> {
        Ok(T::decode_bytes(bytes))
    }
}
