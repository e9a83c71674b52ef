//! Reads the metadata of a stored Kubernetes object, in protobuf or JSON.

use prost::Message;
use serde::Deserialize;
use serde_bytes::ByteBuf;

/// The fields of `ObjectMeta` that an undo needs.
#[derive(Clone, Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Metadata {
    /// The object's UID, which distinguishes it from earlier objects with the same name.
    #[prost(string, tag = "5")]
    pub uid: String,
    /// Counts the changes to the object's `spec`. It is 0 for kinds that have none.
    #[prost(int64, tag = "7")]
    pub generation: i64,
    #[prost(bytes = "vec", optional, tag = "9")]
    #[serde(deserialize_with = "optional_bytes")]
    deletion_timestamp: Option<Vec<u8>>,
    /// The object's owners. The garbage collector deletes the object once all of them are gone.
    #[prost(message, repeated, tag = "13")]
    pub owner_references: Vec<Owner>,
}

/// An `OwnerReference`.
#[derive(Clone, Message, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Owner {
    #[prost(string, tag = "1")]
    pub(super) kind: String,
    /// The owner's name.
    #[prost(string, tag = "3")]
    pub name: String,
    /// The owner's UID.
    #[prost(string, tag = "4")]
    pub uid: String,
}

/// `runtime.Unknown`, which wraps each object in protobuf.
#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "2")]
    object: Option<Object>,
}

#[derive(Message, Deserialize)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
}

impl Metadata {
    /// Parses a stored value. Returns `None` if it is encrypted or is neither protobuf nor JSON.
    #[must_use]
    pub fn of(value: &[u8]) -> Option<Self> {
        let object = match value.strip_prefix(super::PROTOBUF_MAGIC) {
            Some(protobuf) => Envelope::decode(protobuf).ok()?.object?,
            None => serde_json::from_slice(value).ok()?,
        };
        object.metadata
    }

    /// Whether the object's deletion has been requested.
    #[must_use]
    pub const fn is_terminating(&self) -> bool {
        self.deletion_timestamp.is_some()
    }
}

fn optional_bytes<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<u8>>, D::Error> {
    Ok(Option::deserialize(deserializer)?.map(ByteBuf::into_vec))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protobuf_and_json_are_read_and_encrypted_values_are_not() {
        let protobuf = b"k8s\0\x0a\x00\x12\x11\x0a\x0f\x2a\x01u\x4a\x02\x08\x01\x6a\x06\x1a\x01n\x22\x01o";
        let json =
            br#"{"metadata":{"uid":"u","deletionTimestamp":"t","ownerReferences":[{"name":"n","uid":"o"}]}}"#;
        for value in [&protobuf[..], json] {
            let metadata = Metadata::of(value).unwrap();
            let owner = &metadata.owner_references[0];
            assert_eq!([&metadata.uid, &owner.name, &owner.uid], ["u", "n", "o"]);
            assert!(metadata.is_terminating());
            assert!(Metadata::of(&value[..value.len() - 1]).is_none());
        }
        assert!(!Metadata::of(br#"{"metadata":{"deletionTimestamp":null}}"#).unwrap().is_terminating());
        assert!(Metadata::of(b"k8s:enc:aescbc:v1:key:\x01").is_none());
    }
}
