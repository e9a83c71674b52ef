//! The value that replicas compare to detect divergence. A *fingerprint* has up to two digests. The state digest
//! ignores the order of elements in collections, including byte strings. The optional *byte order* digest also detects
//! reordered bytes within a byte string.

use std::cell::Cell;

use serde::{Deserialize, Serialize};

use super::digest;
use super::encodable::{Encodable, Stored};

/// Field order is part of the file format and the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    pub(super) digest: u64,
    /// `None` if computed by an earlier release, by a custom `state_digest`, or from a state's own encoding.
    pub(super) byte_order: Option<ByteOrder>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ByteOrder {
    /// The number of byte strings, ORed with [`HASHED_AS_TEXT`] unless it is 0. A difference in byte order is reported
    /// only if this field matches, because an application may change a `Vec<u8>` to a `BTreeSet<u8>` without a version
    /// bump.
    strings: u64,
    digest: u64,
}

/// A flag in `ByteOrder::strings`, set if byte strings were hashed like text. Releases up to 0.1.5 hashed them
/// differently and never set it, so their digests are not compared with ours, which would cause a false warning.
const HASHED_AS_TEXT: u64 = 1 << 63;

/// Appended to warnings about states that differ only in byte order.
pub(super) const BYTE_ORDER_ADVICE: &str = "That is harmless if `Serialize` builds those bytes from a HashMap or HashSet. \
    Otherwise, check that `apply` is deterministic and unchanged";

thread_local! {
    /// Passes the full fingerprint from the default `Application::state_digest` to `Fingerprint::compute`, because that
    /// overridable method can return only a `u64`.
    static LAST_FINGERPRINT: Cell<Option<Fingerprint>> = const { Cell::new(None) };
}

impl Fingerprint {
    /// Returns the state's default digest.
    pub(super) fn of_state(state: &impl Encodable) -> Option<u64> {
        match Stored::new(state).ok()? {
            Stored::Bytes(bytes) => Some(digest::of_bytes(&bytes)),
            value => Self::default_digest(&value),
        }
    }

    /// Returns a serde value's digest, and saves the full fingerprint in `LAST_FINGERPRINT`.
    pub(super) fn default_digest(state: &impl Serialize) -> Option<u64> {
        let (digest, strings) = digest::unordered(state)?;
        let byte_order = match strings {
            0 => ByteOrder { strings, digest },
            _ => ByteOrder { strings: strings | HASHED_AS_TEXT, digest: digest::with_byte_order(state)? },
        };
        LAST_FINGERPRINT.set(Some(Self { digest, byte_order: Some(byte_order) }));
        Some(digest)
    }

    pub(super) fn compute(digester: impl FnOnce() -> Option<u64>) -> Option<Self> {
        LAST_FINGERPRINT.set(None);
        let digest = digester()?;
        let stashed = LAST_FINGERPRINT.take().filter(|stashed| stashed.digest == digest);
        Some(stashed.unwrap_or(Self { digest, byte_order: None }))
    }

    /// Whether the states have diverged. Changing a field's type between `String` and `Bytes` does not count, because
    /// the two encode identically. Such a change alters `digest` but not the byte order digest.
    pub(super) fn differs_from(self, other: Self) -> bool {
        let orders = self.byte_order.zip(other.byte_order);
        self.digest != other.digest && orders.is_none_or(|(one, other)| one.digest != other.digest)
    }

    /// Whether [`differs_from`](Self::differs_from) would mistake a type change between `String` and `Bytes` for
    /// divergence. That is the case if the digest is custom or comes from an earlier release.
    pub(super) fn is_text_sensitive(self) -> bool {
        self.byte_order.is_none_or(|order| (1..HASHED_AS_TEXT).contains(&order.strings))
    }

    /// This can be true even for equal states, for example if a `HashMap` is serialized as JSON bytes.
    pub(super) fn differs_only_in_byte_order(self, other: Self) -> bool {
        let orders = self.byte_order.zip(other.byte_order);
        self.digest == other.digest
            && orders.is_some_and(|(one, other)| one.strings == other.strings && one.digest != other.digest)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn fingerprint_of(state: impl Serialize + Send + 'static) -> Fingerprint {
        Fingerprint::compute(Box::new(move || Fingerprint::default_digest(&state)))
            .expect("the state is plain data")
    }

    #[test]
    fn string_matches_only_an_identical_byte_string() {
        let text = fingerprint_of(("page", b"key".to_vec()));
        assert!(!text.differs_from(fingerprint_of((b"page".to_vec(), b"key".to_vec()))));
        assert!(!text.differs_from(fingerprint_of(("page", "key"))));
        assert!(text.differs_from(fingerprint_of((b"gape".to_vec(), b"key".to_vec()))));
    }

    #[test]
    fn the_byte_order_digest_of_an_earlier_release_causes_no_warning() {
        let current = fingerprint_of(vec![(1, b"19".to_vec())]);
        let byte_order = Some(ByteOrder { strings: 1, digest: 9_088_135_982_433_089_781 });
        let legacy = Fingerprint { byte_order, ..current };
        assert!(!current.differs_from(legacy) && !current.differs_only_in_byte_order(legacy));
        assert!(legacy.is_text_sensitive() && !current.is_text_sensitive());
    }

    #[test]
    fn byte_order_is_compared_only_if_both_fingerprints_record_it() {
        let reversed = fingerprint_of(b"91".to_vec());
        assert!(reversed.differs_only_in_byte_order(fingerprint_of(b"19".to_vec())));
        assert!(!reversed.differs_from(fingerprint_of(b"19".to_vec())));
        assert!(!reversed.differs_only_in_byte_order(fingerprint_of(BTreeSet::from(*b"19"))));
        let custom = Fingerprint::compute(Box::new(|| digest::digest_of(&b"19".to_vec()))).unwrap();
        assert!(!reversed.differs_only_in_byte_order(custom) && custom.byte_order.is_none());
    }
}
