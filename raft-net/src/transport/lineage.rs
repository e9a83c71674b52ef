//! Tells a member that has moved to the address of a caught copy from that copy, and from any other outdated image.
//!
//! A data directory counts its *runs*. It begins a new *line* of runs whenever it starts at another address. If it had
//! shut down cleanly before, it *continues* that last run, and says so in each handshake.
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

// The order of the fields in this file is part of the handshake, and of the stored form.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    line: [u8; 8],
    number: u64,
}

/// What a process states about its data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Descent {
    pub(super) run: Run,
    /// The last run of the previous line, and whether the directory has all that this run has written.
    parent: Run,
    continues_parent: bool,
}

/// Where the data directory of a transport comes from, and the same for members that have copies. An application stores
/// this value between restarts, see [`ExtraOptions::lineage`](crate::ExtraOptions::lineage).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lineage {
    address: String,
    own: Descent,
    has_stopped: bool,
    /// The last known run of each member whose copy was caught.
    originals: BTreeMap<NodeId, Run>,
}

impl Lineage {
    /// Records a clean shutdown. Call it on the stored value, after the node has written its last entry and its last vote.
    pub const fn record_stop(&mut self) {
        self.has_stopped = true;
    }

    pub(super) const fn own(&self) -> Descent {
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

    /// Records that an operator has put this directory in the place of the one from which it was copied.
    pub(super) const fn succeed_parent(&mut self) {
        self.own.parent.number = u64::MAX;
        self.own.continues_parent = true;
    }

    /// `None` forgets the member, which is also right for a process that states no run.
    pub(super) fn record_original(&mut self, member: NodeId, run: Option<Run>) {
        match run {
            Some(run) => self.originals.insert(member, run),
            None => self.originals.remove(&member),
        };
    }

    pub(super) fn retain_originals(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.originals.retain(|member, _| is_member(*member));
    }

    /// Whether a process has all that the member has written, as far as this node knows the member's runs.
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
    fn only_a_directory_from_after_the_last_run_continues_its_original() {
        let old_image = stopped(started(Lineage::default(), "a:1"));
        let original = started(old_image.clone(), "a:1");
        let mut judge = Lineage::default();
        judge.record_original(ID, Some(original.own().run));
        let continues = |directory: &Lineage| judge.continues_original(ID, Some(directory.own()));

        let moved = started(stopped(original.clone()), "b:1");
        assert!(continues(&moved) && continues(&started(moved, "b:1")));
        assert!(!continues(&started(old_image, "b:1")));
        assert!(!judge.continues_original(ID, None));

        let mut live_image = started(original, "b:1");
        assert!(!continues(&live_image));
        let detour = started(stopped(live_image.clone()), "c:1");
        assert!(!continues(&detour) && !continues(&started(stopped(detour), "b:1")));
        live_image.succeed_parent();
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
        let stored = postcard::to_stdvec(&lineage).unwrap();
        assert_eq!(stored, b"\x03a:1ownownow\x03parentpa\x04\x01\x00\x01\x02original\x05");
    }
}
