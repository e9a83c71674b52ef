//! Stores a value as JSON.

use kv_service_replica::{ApplyError, Encodable};
use serde::Serialize;
use serde::de::DeserializeOwned;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Stored<T>(pub(crate) T);

impl<T: Serialize + DeserializeOwned> Encodable for Stored<T> {
    fn encode_bytes(&self) -> Result<Vec<u8>, ApplyError> {
        Ok(serde_json::to_vec(&self.0)?)
    }

    fn decode_bytes(bytes: &[u8]) -> Result<Self, ApplyError> {
        Ok(Self(serde_json::from_slice(bytes)?))
    }
}
