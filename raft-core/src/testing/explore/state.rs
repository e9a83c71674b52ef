//! The model checker's compact cluster state: a few ids that refer to the values interned in `tables`.

pub(super) const NODES: usize = 5;
pub(super) const MESSAGES: usize = 6;

/// Marks an unused element of `State::nodes` or `State::messages`.
const NONE: u32 = u32::MAX;

/// A state of the cluster. Each number is an index into the model's table of nodes, messages or histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct State {
    nodes: [u32; NODES],
    /// The ids of the in-flight messages, sorted and unique. Duplication is modelled by leaving a message in flight after
    /// its first delivery.
    messages: [u32; MESSAGES],
    pub(super) history: u32,
}

impl State {
    pub(super) fn new(nodes: &[u32], history: u32) -> Self {
        let mut state = Self { nodes: [NONE; NODES], messages: [NONE; MESSAGES], history };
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

    pub(super) fn remove_message(&mut self, place: usize) {
        self.messages.copy_within(place + 1.., place);
        self.messages[MESSAGES - 1] = NONE;
    }

    /// Adds a message, unless it is in flight already. Returns `false` if that would exceed `limit`.
    pub(super) fn add_message(&mut self, message: u32, limit: usize) -> bool {
        let in_flight = self.messages();
        let Err(place) = in_flight.binary_search(&message) else { return true };
        let fits = in_flight.len() < limit.min(MESSAGES);
        if fits {
            self.messages.copy_within(place..MESSAGES - 1, place + 1);
            self.messages[place] = message;
        }
        fits
    }
}
