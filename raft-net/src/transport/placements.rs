//! Tells the data directory that was caught as a copy from a later one at the same address.
//!
//! A directory draws a random *placement* whenever it starts at another address than before, and states it in each
//! handshake. A caught copy keeps its placement through restarts. When an operator moves the member to that address, the
//! directory arrives with a new placement, which proves that the copy is gone.

use raft_core::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::transport::handshake::exchange::Incarnation;

/// The default belongs to a directory that has never moved, and to the releases that state no placement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Placement([u8; 8]);

/// Which data directories a transport has caught as copies, and where its own has last run. An application stores this
/// value between restarts, see [`ExtraOptions::placements`](crate::ExtraOptions::placements).
// The order of the fields is part of the stored form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Placements {
    address: String,
    own: Placement,
    copies: Vec<CaughtDirectory>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct CaughtDirectory {
    member: NodeId,
    address: String,
    placement: Placement,
}

impl Placements {
    pub(super) const fn own(&self) -> Placement {
        self.own
    }

    pub(super) fn start_at(&mut self, address: &str) {
        if !self.address.is_empty() && self.address != address {
            self.renew();
        }
        address.clone_into(&mut self.address);
    }

    /// Makes the other members judge this directory anew.
    pub(super) fn renew(&mut self) {
        self.own = Placement(Incarnation::random().0.to_le_bytes());
    }

    pub(super) fn record_copy(&mut self, member: NodeId, address: &str, placement: Placement) {
        self.retain_copies(|other, at| other != member || at != address);
        self.copies.push(CaughtDirectory { member, address: address.to_owned(), placement });
    }

    pub(super) fn retain_copies(&mut self, is_refused: impl Fn(NodeId, &str) -> bool) {
        self.copies.retain(|copy| is_refused(copy.member, &copy.address));
    }

    /// Whether `placement` proves that the caught directory has been replaced. Nothing proves it for a copy that an
    /// older release has caught.
    pub(super) fn is_replaced(&self, member: NodeId, address: &str, placement: Placement) -> bool {
        let caught = self.copies.iter().find(|copy| copy.member == member && copy.address == address);
        placement != Placement::default() && caught.is_some_and(|copy| copy.placement != placement)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_gets_a_new_placement_at_each_move_and_at_no_restart() {
        let mut placements = Placements::default();
        let mut start_at = |address| {
            placements.start_at(address);
            placements.own()
        };
        let first = start_at("a:1");
        assert_eq!([first, start_at("a:1")], [Placement::default(); 2]);
        let moved = start_at("b:1");
        assert_ne!(moved, first);
        assert_eq!(start_at("b:1"), moved);
        assert!(![first, moved].contains(&start_at("a:1")));
    }

    #[test]
    fn the_stored_form_does_not_change() {
        let mut placements = Placements::default();
        placements.start_at("a:1");
        placements.record_copy(NodeId::new(2).unwrap(), "b:1", Placement(*b"12345678"));
        let stored = postcard::to_stdvec(&placements).unwrap();
        assert_eq!(stored, b"\x03a:1\0\0\0\0\0\0\0\0\x01\x02\x03b:112345678");
    }
}
