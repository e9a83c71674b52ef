//! The keys of the sorted map.
//!
//! A search in the map compares about twenty keys. Each key behind a pointer causes a cache miss.
//! So the nodes of the map directly contain keys of up to 30 bytes. With a million keys, such short
//! keys make a lookup about twice as fast.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

const INLINE_BYTES: usize = 30;

/// A key that is cheap to clone. Keys are compared by their bytes.
#[derive(Clone)]
pub(in crate::store) enum Key {
    /// The length of a short key, followed by its bytes and zeros.
    Short(u8, [u8; INLINE_BYTES]),
    /// A key of more than [`INLINE_BYTES`] bytes.
    Long(Arc<[u8]>),
}

impl Key {
    pub(in crate::store) fn new(key: &[u8]) -> Self {
        match u8::try_from(key.len()) {
            Ok(length) if key.len() <= INLINE_BYTES => {
                let mut bytes = [0; INLINE_BYTES];
                bytes[..key.len()].copy_from_slice(key);
                Self::Short(length, bytes)
            }
            _ => Self::Long(Arc::from(key)),
        }
    }

    pub(in crate::store) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Short(length, bytes) => &bytes[..usize::from(*length)],
            Self::Long(bytes) => bytes,
        }
    }
}

// The trait `Borrow` requires that a comparison of keys has the same result as a comparison of
// their bytes.

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.as_bytes().escape_ascii())
    }
}
