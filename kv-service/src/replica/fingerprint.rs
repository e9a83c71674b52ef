//! What replicas compare about a state: its digest, and the order of its bytes.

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
    /// A set of bytes can replace a string without a new version. Equal states then differ in this number.
    strings: u64,
    digest: u64,
}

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
        let ordered = if strings > 0 { digest::with_byte_order(state)? } else { digest };
        DEFAULT.set(Some(Self { digest, byte_order: Some(ByteOrder { strings, digest: ordered }) }));
        Some(digest)
    }

    pub(super) fn compute(digester: Digester) -> Option<Self> {
        DEFAULT.set(None);
        let digest = digester()?;
        let default = DEFAULT.take().filter(|default| default.digest == digest);
        Some(default.unwrap_or(Self { digest, byte_order: None }))
    }

    pub(super) fn differs_from(self, other: Self) -> bool {
        self.digest != other.digest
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
    fn the_order_of_bytes_is_compared_only_if_both_sides_see_it() {
        let reversed = default(b"91".to_vec());
        assert!(reversed.differs_only_in_byte_order(default(b"19".to_vec())));
        assert!(!reversed.differs_from(default(b"19".to_vec())));
        assert!(!reversed.differs_only_in_byte_order(default(BTreeSet::from(*b"19"))));
        let own = Fingerprint::compute(Box::new(|| digest::digest_of(&b"19".to_vec()))).unwrap();
        assert!(!reversed.differs_only_in_byte_order(own) && own.byte_order.is_none());
    }
}
