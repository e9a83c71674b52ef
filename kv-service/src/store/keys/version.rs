//! One version of a key.

use bytes::Bytes;
use kv_client::command::{KeyMeta, KeyValue};
use smallvec::SmallVec;
use triomphe::ThinArc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

/// The metadata and the value of a key, but not the key itself, in one allocation. The current
/// state, the history, snapshots and the replies to clients share this allocation.
#[derive(Clone, Debug)]
pub(in crate::store) struct Version(ThinArc<KeyMeta, u8>);

impl Version {
    pub(in crate::store) fn new(meta: KeyMeta, value: &[u8]) -> Self {
        Self(ThinArc::from_header_and_slice(meta, value))
    }

    pub(in crate::store) fn meta(&self) -> KeyMeta {
        self.0.header.header
    }

    pub(in crate::store) fn value(&self) -> &[u8] {
        &self.0.slice
    }

    /// Returns the value without copying it. The returned bytes share the memory of this version.
    pub(in crate::store) fn shared_value(&self) -> Bytes {
        struct Value(Version);
        impl AsRef<[u8]> for Value {
            fn as_ref(&self) -> &[u8] {
                self.0.value()
            }
        }
        Bytes::from_owner(Value(self.clone()))
    }

    /// The version together with its key.
    pub(in crate::store) fn with<'a>(&'a self, key: &'a [u8]) -> KeyValue<'a> {
        KeyValue { meta: self.meta(), key, value: self.value() }
    }

    /// The part of the state hash for this version of `key`: the XXH3-128 hash of the value. The
    /// seed of this hash is the XXH3-64 hash of the other parts of the encoded [`KeyValue`].
    pub(in crate::store) fn hash(&self, key: &[u8]) -> u128 {
        let value = self.value();
        let mut head = SmallVec::<[u8; 128]>::from_slice(&self.meta().layout_head(key.len(), value.len()));
        head.extend_from_slice(key);
        xxh3_128_with_seed(value, xxh3_64(&head))
    }
}
