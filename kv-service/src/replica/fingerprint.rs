//! The value that replicas compare to detect divergence. A *fingerprint* is the state digest, which ignores order
//! within collections, plus an optional second digest that is sensitive to the order within byte strings.

use std::cell::Cell;

use raft_core::state_machine::Digester;
use serde::{Deserialize, Serialize};

use super::digest;

/// Replicas store and exchange this type, so the order of the fields is fixed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    pub(super) digest: u64,
    /// `None` from an earlier release, and from an application with a digest of its own.
    pub(super) byte_order: Option<ByteOrder>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ByteOrder {
    /// The number of byte strings, plus [`HASHED_AS_TEXT`]. Unequal digests mean nothing unless these numbers are equal,
    /// because a set of bytes can replace a byte string without a new version.
    strings: u64,
    digest: u64,
}

/// Releases up to 0.1.5 hash byte strings in another way. This bit keeps either side from warning about that.
const HASHED_AS_TEXT: u64 = 1 << 63;

/// Continues a warning about states that differ only in the order of bytes.
pub(super) const BYTE_ORDER_ADVICE: &str = "That is harmless if `Serialize` builds those bytes from a HashMap or HashSet. \
    Otherwise, check that `apply` is deterministic and unchanged";

thread_local! {
    /// `Application::state_digest` returns only a number, and an application can replace it. So its default leaves the
    /// rest of its result here.
    static DEFAULT: Cell<Option<Fingerprint>> = const { Cell::new(None) };
}

impl Fingerprint {
    /// Returns the default digest of a state.
    pub(super) fn note(state: &impl Serialize) -> Option<u64> {
        let (digest, strings) = digest::unordered(state)?;
        let byte_order = match strings {
            0 => ByteOrder { strings, digest },
            _ => ByteOrder { strings: strings | HASHED_AS_TEXT, digest: digest::with_byte_order(state)? },
        };
        DEFAULT.set(Some(Self { digest, byte_order: Some(byte_order) }));
        Some(digest)
    }

    pub(super) fn compute(digester: Digester) -> Option<Self> {
        DEFAULT.set(None);
        let digest = digester()?;
        let default = DEFAULT.take().filter(|default| default.digest == digest);
        Some(default.unwrap_or(Self { digest, byte_order: None }))
    }

    /// `String` and `Bytes` have the same encoding, so replacing one with the other is no difference.
    pub(super) fn differs_from(self, other: Self) -> bool {
        let orders = self.byte_order.zip(other.byte_order);
        self.digest != other.digest && orders.is_none_or(|(one, other)| one.digest != other.digest)
    }

    /// Whether that replacement would look like divergence to [`differs_from`](Self::differs_from), because the digest
    /// is custom or comes from an earlier release.
    pub(super) fn is_text_sensitive(self) -> bool {
        self.byte_order.is_none_or(|order| (1..HASHED_AS_TEXT).contains(&order.strings))
    }

    /// Equal states can differ in this way, for example if they serialize a `HashMap` as the bytes of its JSON.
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

    fn default(state: impl Serialize + Send + 'static) -> Fingerprint {
        Fingerprint::compute(Box::new(move || Fingerprint::note(&state))).expect("the state is plain data")
    }

    #[test]
    fn text_equals_only_the_same_bytes() {
        let text = default(("page", b"key".to_vec()));
        assert!(!text.differs_from(default((b"page".to_vec(), b"key".to_vec()))));
        assert!(!text.differs_from(default(("page", "key"))));
        assert!(text.differs_from(default((b"gape".to_vec(), b"key".to_vec()))));
    }

    #[test]
    fn the_byte_order_digest_of_an_earlier_release_causes_no_warning() {
        let current = default(vec![(1, b"19".to_vec())]);
        let byte_order = Some(ByteOrder { strings: 1, digest: 9_088_135_982_433_089_781 });
        let released = Fingerprint { byte_order, ..current };
        assert!(!current.differs_from(released) && !current.differs_only_in_byte_order(released));
        assert!(released.is_text_sensitive() && !current.is_text_sensitive());
    }

    #[test]
    fn the_order_of_bytes_is_compared_only_if_both_sides_see_it() {
        let reversed = default(b"91".to_vec());
        assert!(reversed.differs_only_in_byte_order(default(b"19".to_vec())));
        assert!(!reversed.differs_from(default(b"19".to_vec())));
        assert!(!reversed.differs_only_in_byte_order(default(BTreeSet::from(*b"19"))));
        let own = Fingerprint::compute(Box::new(|| digest::digest_of(&b"19".to_vec()))).unwrap();
        assert!(!reversed.differs_only_in_byte_order(own) && own.byte_order.is_none());
    }
}
