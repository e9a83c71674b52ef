//! Tracks a data directory's ancestry, to distinguish a member that has moved from a stale clone of its disk. The
//! `clone_detection` module blocks any address where it has detected a clone. The ancestry lets the real member move
//! there later.
//!
//! Each start of a node is a numbered *run*, and consecutive runs at one address form a *line*. When a data directory
//! starts at a new address after a clean shutdown, it has all the writes of its previous run, so the new line
//! *continues* that run. The handshake carries this ancestry.
//!
//! A peer accepts a member at a blocked address only if the member cannot be stale: it must continue either the last
//! run that the peer saw or a later run in that line. In the diagram, `a2` means run 2 of line a.
//!
//! ```text
//! line a   run 1 ── stop ── run 2 ──┬── stop ──► line c: continues a2, the last run that the others know
//!                     │             └──────────► an image of a running node continues nothing
//!                     └────────────────────────► line b: continues a1, but the others have seen a2
//! ```

use std::collections::BTreeMap;

use raft_core::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::transport::handshake::exchange::Incarnation;

// Field order in this file is part of the wire format and the on-disk format.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    line: [u8; 8],
    number: u64,
}

/// The ancestry of a data directory, as sent in the handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Descent {
    pub(super) run: Run,
    /// The last run of the previous line. `continues_parent` says whether the directory has all of that run's writes.
    parent: Run,
    continues_parent: bool,
}

/// The ancestry of this node's data directory, and the last known run of each cloned member. Persist this value across
/// restarts, see [`ExtraOptions::lineage`](crate::ExtraOptions::lineage).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lineage {
    address: String,
    /// The ancestry of this node's data directory.
    own: Descent,
    has_stopped: bool,
    /// The last known run of each member that has a detected clone.
    originals: BTreeMap<NodeId, Run>,
}

impl Lineage {
    /// Records a clean shutdown. Call it on the stored value, after the node has written its last entry and its last vote.
    pub const fn record_stop(&mut self) {
        self.has_stopped = true;
    }

    pub(super) const fn descent(&self) -> Descent {
        self.own
    }

    pub(super) fn start_at(&mut self, address: &str) {
        if self.address != address {
            let run = Run { line: Incarnation::random().0.to_le_bytes(), number: 0 };
            self.own = Descent { run, parent: self.own.run, continues_parent: self.has_stopped };
            address.clone_into(&mut self.address);
        }
        self.own.run.number += 1;
        self.has_stopped = false;
    }

    /// Records that an operator replaced the original directory with this copy. The copy then counts as continuing
    /// every run of the previous line.
    pub(super) const fn replace_parent(&mut self) {
        self.own.parent.number = u64::MAX;
        self.own.continues_parent = true;
    }

    /// Records the member's last known run. `None` clears it, for example if the member sent no ancestry.
    pub(super) fn record_original(&mut self, member: NodeId, run: Option<Run>) {
        match run {
            Some(run) => self.originals.insert(member, run),
            None => self.originals.remove(&member),
        };
    }

    pub(super) fn retain_originals(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.originals.retain(|member, _| is_member(*member));
    }

    /// Whether the directory that `descent` describes has all writes of the last run that this node recorded for
    /// `member`.
    pub(super) fn continues_original(&self, member: NodeId, descent: Option<Descent>) -> bool {
        let Some((original, descent)) = self.originals.get(&member).zip(descent) else { return false };
        let Descent { parent, continues_parent, .. } = descent;
        continues_parent && parent.line == original.line && parent.number >= original.number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: NodeId = NodeId::new(2).unwrap();

    fn started(mut directory: Lineage, address: &str) -> Lineage {
        directory.start_at(address);
        directory
    }

    fn stopped(mut directory: Lineage) -> Lineage {
        directory.record_stop();
        directory
    }

    #[test]
    fn a_copy_continues_the_original_only_if_taken_after_the_last_run_stopped() {
        let old_image = stopped(started(Lineage::default(), "a:1"));
        let original = started(old_image.clone(), "a:1");
        let mut peer = Lineage::default();
        peer.record_original(ID, Some(original.descent().run));
        let continues = |directory: &Lineage| peer.continues_original(ID, Some(directory.descent()));

        let moved = started(stopped(original.clone()), "b:1");
        assert!(continues(&moved) && continues(&started(moved, "b:1")));
        assert!(!continues(&started(old_image, "b:1")));
        assert!(!peer.continues_original(ID, None));

        let mut live_image = started(original, "b:1");
        assert!(!continues(&live_image));
        let detour = started(stopped(live_image.clone()), "c:1");
        assert!(!continues(&detour) && !continues(&started(stopped(detour), "b:1")));
        live_image.replace_parent();
        assert!(continues(&live_image));
    }

    #[test]
    fn the_stored_form_does_not_change() {
        let run = |line: &[u8; 8], number| Run { line: *line, number };
        let lineage = Lineage {
            address: "a:1".to_owned(),
            own: Descent { run: run(b"ownownow", 3), parent: run(b"parentpa", 4), continues_parent: true },
            has_stopped: false,
            originals: [(ID, run(b"original", 5))].into(),
        };
        let stored = postcard::to_vec(&lineage).unwrap();
        assert_eq!(stored, b"\x03a:1ownownow\x03parentpa\x04\x01\x00\x01\x02original\x05");
    }
}
