//! Simulates replacing a member by etcd's procedure, while a second node claims the same IDs.

use std::collections::BTreeMap;

use raft_core::types::NodeId;

use super::world::World;

/// The number of the node that is replaced. The rival comes after it, and advertises the same addresses.
pub(super) const REPLACED: usize = 2;

/// What the operator and the simulation know of the replacement.
#[derive(Default)]
pub(super) struct Replacement {
    /// The operator's request to start the node with an empty disk, and whether the rival starts too.
    pub(super) wipe: Option<bool>,
    /// The id under which the node has last run with its current disk.
    pub(super) id: Option<NodeId>,
    /// Whether the cluster has refused the node with its current disk.
    pub(super) is_refused: bool,
    /// The disk with which each id has run.
    pub(super) disks: BTreeMap<NodeId, NodeId>,
}

impl World {
    pub(super) fn wipe_if_requested(&mut self) {
        let replacement = &mut self.ledger.borrow_mut().replacement;
        if let Some(has_rival) = replacement.wipe.take() {
            let number = REPLACED + usize::from(has_rival);
            if self.nodes.len() == number {
                self.nodes.push(self.nodes[REPLACED].rival());
            }
            for node in &mut self.nodes[REPLACED..=number] {
                node.wipe(self.dice.next_u64());
                node.start(&self.network, self.dice.next_u64(), self.now);
            }
        }
        if let Some(node) = self.nodes.get(REPLACED) {
            (replacement.id, replacement.is_refused) = (node.id, node.is_refused);
        }
    }
}
