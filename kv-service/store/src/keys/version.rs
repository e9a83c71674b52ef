//! The in-memory layout of a *version*: a key's value and metadata as written at one revision.

use bytes::Bytes;
use kv_client::command::{KeyMeta, KeyValue};
use smallvec::SmallVec;
use triomphe::ThinArc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::Stamp;

/// The bytes of an allocation before the key: the reference count, the slice length and the header.
const FIXED_BYTES: usize = 2 * size_of::<usize>() + size_of::<Header>();

/// A *digest* is the XXH3-64 of a key and its value, which is the slow part of [`Version::hash`].
const DIGEST_BYTES: usize = size_of::<u64>();

/// Fewer bytes than this are hashed about as fast as a digest is read.
const MIN_DIGESTED_BYTES: usize = 256;

/// The flag in the last byte of [`Header::version`] that says that a digest follows the value.
const HAS_DIGEST: u8 = 1 << 7;

/// A key with its metadata and its value, in one allocation. The current state, the history,
/// snapshots and the replies to clients share this allocation.
///
/// A *tombstone* is the version that a deletion creates. It has only a key, a revision and a stamp.
///
/// Most large versions end with their digest, so that replacing or deleting them does not read the value.
///
/// Invariant (free digest): a digest only uses bytes that the allocator's size class would waste, so it never costs memory.
#[derive(Clone, Debug)]
pub(crate) struct Version(ThinArc<Header, u8>);

#[derive(Clone, Debug)]
struct Header {
    /// The revision that created the key, or 0 in a tombstone.
    create_revision: u64,
    mod_revision: u64,
    lease: u64,
    /// [`KeyMeta::version`], little-endian. 47 bits are enough for 100,000 changes of one key per
    /// second for 44 years. The top bit is [`HAS_DIGEST`].
    version: [u8; 6],
    key_bytes: u16,
    stamp: Stamp,
}

impl Version {
    pub(crate) fn new(KeyValue { meta, key, value }: KeyValue<'_>, stamp: Stamp) -> Self {
        let KeyMeta { create_revision, mod_revision, version, lease } = meta;
        let [mut version @ .., _, _] = version.to_le_bytes();
        version[5] &= !HAS_DIGEST;
        let key_bytes = u16::try_from(key.len()).expect("all formats have 16 bits for the length of a key");
        let mut bytes = SmallVec::<u8, 2048>::with_capacity(key.len() + value.len() + DIGEST_BYTES);
        bytes.extend_from_slice_copy(key);
        bytes.extend_from_slice_copy(value);
        let allocated = FIXED_BYTES + bytes.len();
        if bytes.len() >= MIN_DIGESTED_BYTES && allocated + DIGEST_BYTES <= mimalloc::good_size(allocated) {
            let digest = xxh3_64(&bytes);
            bytes.extend_from_slice_copy(&digest.to_le_bytes());
            version[5] |= HAS_DIGEST;
        }
        let header = Header { create_revision, mod_revision, lease, version, key_bytes, stamp };
        Self(ThinArc::from_header_and_slice(header, &bytes))
    }

    /// Whether this metadata is valid for a key that exists.
    pub(crate) const fn is_valid_meta(meta: KeyMeta) -> bool {
        meta.create_revision > 0 && meta.version < 1 << 47
    }

    pub(super) fn tombstone(key: &[u8], revision: u64, stamp: Stamp) -> Self {
        let key_bytes = u16::try_from(key.len()).expect("all formats have 16 bits for the length of a key");
        let header = Header {
            create_revision: 0,
            mod_revision: revision,
            lease: 0,
            version: [0; 6],
            key_bytes,
            stamp,
        };
        Self(ThinArc::from_header_and_slice(header, key))
    }

    pub(crate) fn is_tombstone(&self) -> bool {
        self.header().create_revision == 0
    }

    fn header(&self) -> &Header {
        &self.0.header.header
    }

    pub(crate) fn meta(&self) -> KeyMeta {
        let Header { create_revision, mod_revision, lease, version: [a, b, c, d, e, f], .. } = *self.header();
        let version = u64::from_le_bytes([a, b, c, d, e, f & !HAS_DIGEST, 0, 0]);
        KeyMeta { create_revision, mod_revision, version, lease }
    }

    /// The revision that created this version.
    pub(crate) fn revision(&self) -> u64 {
        self.header().mod_revision
    }

    pub(crate) fn stamp(&self) -> &Stamp {
        &self.header().stamp
    }

    pub(crate) fn key(&self) -> &[u8] {
        &self.0.slice[..self.header().key_bytes.into()]
    }

    pub(crate) fn value(&self) -> &[u8] {
        &self.key_and_value()[self.header().key_bytes.into()..]
    }

    fn key_and_value(&self) -> &[u8] {
        &self.0.slice[..self.0.slice.len() - self.digest().map_or(0, |digest| digest.len())]
    }

    pub(super) fn digest(&self) -> Option<&[u8; DIGEST_BYTES]> {
        self.0.slice.last_chunk().filter(|_| self.header().version[5] & HAS_DIGEST != 0)
    }

    /// The length of the key and the value together.
    pub(super) fn bytes(&self) -> u64 {
        self.key_and_value().len() as u64
    }

    pub(super) fn ptr_eq(&self, other: &Self) -> bool {
        self.address() == other.address()
    }

    pub(super) fn address(&self) -> usize {
        self.0.heap_ptr().addr()
    }

    /// The allocation's address and size, including the reference count and slice length fields.
    pub(super) fn allocation(&self) -> (usize, usize) {
        (self.address(), FIXED_BYTES + self.0.slice.len())
    }

    /// Returns an equal version in a new allocation.
    pub(super) fn duplicate(&self) -> Self {
        Self(ThinArc::from_header_and_slice(self.header().clone(), &self.0.slice))
    }

    /// Returns the value without copying it. The returned bytes share the memory of this version.
    pub(crate) fn shared_value(&self) -> Bytes {
        struct Value(Version);
        impl AsRef<[u8]> for Value {
            fn as_ref(&self) -> &[u8] {
                self.0.value()
            }
        }
        Bytes::from_owner(Value(self.clone()))
    }

    pub(crate) fn pair(&self) -> KeyValue<'_> {
        KeyValue { meta: self.meta(), key: self.key(), value: self.value() }
    }

    /// This version's contribution to the state hash: XXH3-128 of the encoded [`KeyValue`]'s fixed-size header, seeded
    /// with the digest.
    pub(super) fn hash(&self) -> u128 {
        self.digest().map_or_else(|| self.rehash(), |digest| self.hash_with(u64::from_le_bytes(*digest)))
    }

    /// Like [`hash`](Self::hash), but always reads the value.
    pub(super) fn rehash(&self) -> u128 {
        self.hash_with(xxh3_64(self.key_and_value()))
    }

    fn hash_with(&self, digest: u64) -> u128 {
        xxh3_128_with_seed(&self.meta().layout_head(self.key().len(), self.value().len()), digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::{Keys, Lease};

    const META: KeyMeta = KeyMeta { create_revision: 2, mod_revision: 3, version: (1 << 47) - 1, lease: 4 };

    #[test]
    fn a_digest_changes_neither_the_contents_nor_the_hash_nor_the_size_class() {
        let bytes: Vec<_> = (0..=255).cycle().take(1 << 20).collect();
        let mut digests = 0;
        for length in (0..9000).chain((1 << 20) - 70..1 << 20) {
            let pair = KeyValue { meta: META, key: b"key", value: &bytes[..length] };
            let version = Version::new(pair, Stamp::UNKNOWN).duplicate();
            let digest = xxh3_64(&[pair.key, pair.value].concat());
            assert!(version.pair() == pair && version.bytes() == 3 + length as u64);
            assert_eq!(version.hash(), xxh3_128_with_seed(&META.layout_head(3, length), digest));
            assert_eq!(mimalloc::good_size(version.allocation().1), mimalloc::good_size(64 + 3 + length));
            digests += usize::from(version.digest().is_some());
        }
        assert!(digests > 8500, "{digests}");
    }

    /// Changes each value behind its digest. Code that read a value would subtract a hash that was never added.
    fn keys_with_flipped_values() -> Keys {
        let mut keys = Keys::default();
        keys.leases.add(Lease { id: 1, ttl_ms: 1000, granted: 1, deadline: 0, granter: 0 });
        let mut draft = keys.draft();
        (0..100).for_each(|key| _ = keys.put(&mut draft, &[key], Some(&[0; 5000]), Some(1)));
        keys.commit(draft);
        for version in keys.clone().current() {
            let mut bytes = version.0.slice.to_vec();
            bytes[1000] ^= 1;
            keys.live.set(version.key(), |_| {
                Version(ThinArc::from_header_and_slice(version.header().clone(), &bytes))
            });
        }
        keys
    }

    #[test]
    fn replacing_or_deleting_a_large_value_does_not_read_it() {
        let empty = Keys::default().sum();
        let mut revoked = keys_with_flipped_values();
        revoked.revoke_leases(&[1], Stamp::UNKNOWN);
        assert_eq!(revoked.sum(), empty);

        let mut keys = keys_with_flipped_values();
        let mut draft = keys.draft();
        keys.put(&mut draft, &[0], Some(b""), None);
        keys.delete(&mut draft, &[1]);
        keys.commit(draft);
        let mut draft = keys.draft();
        assert_eq!(keys.delete_range(&mut draft, kv_client::command::KeyRange::default()), 99);
        assert_eq!(keys.sum(), empty);
    }

    #[test]
    fn the_hash_at_a_revision_detects_a_corrupt_value() {
        let keys = keys_with_flipped_values();
        assert_ne!(keys.sum_at(keys.revision()), keys.sum());
    }
}
