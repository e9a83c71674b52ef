//! The model checker's compact cluster state: a few ids that refer to the values interned in `tables`.

pub(super) const MAX_NODES: usize = 5;
pub(super) const MAX_MESSAGES: usize = 6;

/// Marks an unused element of `State::nodes` or `State::messages`.
const NONE: u32 = u32::MAX;

/// A state of the cluster. Each number is an index into the model's table of nodes, messages or histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct State {
    nodes: [u32; MAX_NODES],
    /// The ids of the in-flight messages, sorted and unique. Duplication is modelled by leaving a message in flight after
    /// its first delivery.
    messages: [u32; MAX_MESSAGES],
    pub(super) history: u32,
}

impl State {
    pub(super) fn new(nodes: &[u32], history: u32) -> Self {
        let mut state = Self { nodes: [NONE; MAX_NODES], messages: [NONE; MAX_MESSAGES], history };
        state.nodes[..nodes.len()].copy_from_slice(nodes);
        state
    }

    pub(super) fn nodes(&self) -> &[u32] {
        let count = self.nodes.iter().take_while(|node| **node != NONE).count();
        &self.nodes[..count]
    }

    pub(super) fn set_node(&mut self, slot: usize, node: u32) {
        self.nodes[slot] = node;
    }

    pub(super) fn messages(&self) -> &[u32] {
        let count = self.messages.iter().take_while(|message| **message != NONE).count();
        &self.messages[..count]
    }

    pub(super) fn remove_message(&mut self, position: usize) {
        self.messages.copy_within(position + 1.., position);
        self.messages[MAX_MESSAGES - 1] = NONE;
    }

    /// Adds a message, unless it is in flight already. Returns `false` if that would exceed `limit`.
    pub(super) fn add_message(&mut self, message: u32, limit: usize) -> bool {
        let in_flight = self.messages();
        let Err(position) = in_flight.binary_search(&message) else { return true };
        let fits = in_flight.len() < limit.min(MAX_MESSAGES);
        if fits {
            self.messages.copy_within(position..MAX_MESSAGES - 1, position + 1);
            self.messages[position] = message;
        }
        fits
    }
}
