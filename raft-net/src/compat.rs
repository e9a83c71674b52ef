//! Deprecated aliases for the first release's API. docs/library-upgrading.md lists the names that have no alias.

#![expect(non_upper_case_globals, reason = "the constants stand in for variants")]

pub use raft_core::metrics::Counter;

use crate::transport::handshake::Refusal;

impl Refusal {
    #[doc(hidden)]
    #[deprecated(note = "use `Refusal::SameNode`")]
    pub const Oneself: Self = Self::SameNode;
}
