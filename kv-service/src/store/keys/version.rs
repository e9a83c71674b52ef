//! The in-memory layout of a *version*: a key's value and metadata as written at one revision.

use bytes::Bytes;
use kv_client::command::{KeyMeta, KeyValue};
use smallvec::SmallVec;
use triomphe::ThinArc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

/// A key with its metadata and its value, in one allocation. The current state, the history,
/// snapshots and the replies to clients share this allocation.
///
/// A *tombstone* is the version that a deletion creates. It has only a key and a revision.
#[derive(Clone, Debug)]
pub(in crate::store) struct Version(ThinArc<Header, u8>);

#[derive(Clone, Copy, Debug)]
struct Header {
    /// The revision that created the key, or 0 in a tombstone.
    create_revision: u64,
    mod_revision: u64,
    lease: u64,
    /// [`KeyMeta::version`], little-endian. 48 bits are enough for 100,000 changes of one key per
    /// second for 89 years.
    version: [u8; 6],
    key_bytes: u16,
}

impl Version {
    pub(in crate::store) fn new(KeyValue { meta, key, value }: KeyValue<'_>) -> Self {
        let KeyMeta { create_revision, mod_revision, version, lease } = meta;
        let [version @ .., _, _] = version.to_le_bytes();
        let key_bytes = u16::try_from(key.len()).expect("all formats have 16 bits for the length of a key");
        let header = Header { create_revision, mod_revision, lease, version, key_bytes };
        let mut bytes = SmallVec::<[u8; 2048]>::new();
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(value);
        Self(ThinArc::from_header_and_slice(header, &bytes))
    }

    /// Whether this metadata is valid for a key that exists.
    pub(in crate::store) const fn is_valid_meta(meta: KeyMeta) -> bool {
        meta.create_revision > 0 && meta.version < 1 << 48
    }

    pub(super) fn tombstone(key: &[u8], revision: u64) -> Self {
        let key_bytes = u16::try_from(key.len()).expect("all formats have 16 bits for the length of a key");
        let header =
            Header { create_revision: 0, mod_revision: revision, lease: 0, version: [0; 6], key_bytes };
        Self(ThinArc::from_header_and_slice(header, key))
    }

    pub(in crate::store) fn is_tombstone(&self) -> bool {
        self.header().create_revision == 0
    }

    fn header(&self) -> &Header {
        &self.0.header.header
    }

    pub(in crate::store) fn meta(&self) -> KeyMeta {
        let Header { create_revision, mod_revision, lease, version: [a, b, c, d, e, f], .. } = *self.header();
        let version = u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
        KeyMeta { create_revision, mod_revision, version, lease }
    }

    /// The revision that created this version.
    pub(in crate::store) fn revision(&self) -> u64 {
        self.header().mod_revision
    }

    pub(in crate::store) fn key(&self) -> &[u8] {
        &self.0.slice[..self.header().key_bytes.into()]
    }

    pub(in crate::store) fn value(&self) -> &[u8] {
        &self.0.slice[self.header().key_bytes.into()..]
    }

    /// The length of the key and the value together.
    pub(super) fn bytes(&self) -> u64 {
        self.0.slice.len() as u64
    }

    pub(super) fn ptr_eq(&self, other: &Self) -> bool {
        self.address() == other.address()
    }

    pub(super) fn address(&self) -> usize {
        self.0.heap_ptr().addr()
    }

    /// The allocation's address and size, including the reference count and slice length fields.
    pub(super) fn allocation(&self) -> (usize, usize) {
        (self.address(), 2 * size_of::<usize>() + size_of::<Header>() + self.0.slice.len())
    }

    /// Returns an equal version in a new allocation.
    pub(super) fn duplicate(&self) -> Self {
        Self(ThinArc::from_header_and_slice(*self.header(), &self.0.slice))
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

    pub(in crate::store) fn pair(&self) -> KeyValue<'_> {
        KeyValue { meta: self.meta(), key: self.key(), value: self.value() }
    }

    /// This version's contribution to the state hash: XXH3-128 of the encoded [`KeyValue`]'s fixed-size header, seeded
    /// with XXH3-64 of the key and value.
    pub(super) fn hash(&self) -> u128 {
        let head = self.meta().layout_head(self.key().len(), self.value().len());
        xxh3_128_with_seed(&head, xxh3_64(&self.0.slice))
    }
}
