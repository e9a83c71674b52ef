//! Simulates replacing a member by etcd's procedure. Sometimes a *duplicate* node, which advertises the same addresses,
//! competes with the replacement for the new member id.

use std::collections::BTreeMap;

use raft_core::types::NodeId;

use super::world::World;

/// The index of the node being replaced. Its duplicate has index `REPLACED + 1`.
pub(super) const REPLACED: usize = 2;

/// Replacement state shared between the operator and the simulation.
#[derive(Default)]
pub(super) struct Replacement {
    /// A pending request to restart the node with an empty disk. `Some(true)` also starts the duplicate.
    pub(super) wipe: Option<bool>,
    /// The id that the node last used with its current disk.
    pub(super) id: Option<NodeId>,
    /// Whether the cluster refused the node since it was last wiped.
    pub(super) is_refused: bool,
    /// Maps each node id to the disk that it was used with. A disk is identified by the id that its log was created
    /// with.
    pub(super) disks: BTreeMap<NodeId, NodeId>,
}

impl World {
    pub(super) fn wipe_if_requested(&mut self) {
        let replacement = &mut self.ledger.borrow_mut().replacement;
        if let Some(starts_duplicate) = replacement.wipe.take() {
            let number = REPLACED + usize::from(starts_duplicate);
            if self.nodes.len() == number {
                self.nodes.push(self.nodes[REPLACED].duplicate());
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
