//! The condition of a conditional put or delete.

use super::{Comparison, Target};

/// A condition on the current state of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Expect {
    /// The key can have any state.
    #[default]
    Anything,
    /// The key does not exist.
    Absent,
    /// The key has this `mod_revision`.
    ModRevision(u64),
}

impl Expect {
    pub(crate) const fn comparison(self, key: &[u8]) -> Option<Comparison<'_>> {
        match self {
            Self::Anything => None,
            Self::Absent => Some(Comparison::absent(key)),
            Self::ModRevision(revision) => Some(Comparison::equal(key, Target::ModRevision(revision))),
        }
    }
}
