//! Messages that wait until a vote is durable. A node sends a vote request or a granted vote only when its
//! current term and vote are durable.
//! `[Raft Figure 2, "Updated on stable storage before responding to RPCs"]`

#[cfg(feature = "testing")]
mod fingerprint;

use crate::raft::message::Message;
use crate::raft::server::Server;
use crate::types::{NodeId, Term, WriteId};

/// The waiting messages, oldest first.
#[derive(Clone, Debug, Default)]
pub(in crate::raft) struct HeldMessages(Vec<HeldMessage>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct HeldMessage {
    /// The write that must be durable before the node sends the message.
    write_id: WriteId,
    /// The node's term when it created the message. The node discards the message if its term changes.
    term: Term,
    to: NodeId,
    message: Message,
}

impl Server {
    /// Sends `message` as soon as the current term and vote are durable.
    pub(in crate::raft) fn send_when_vote_is_durable(&mut self, to: NodeId, message: Message) {
        let write_id = self.writes.hard_state_write();
        if self.writes.is_durable(write_id) {
            self.send(to, message);
        } else {
            self.held.push(write_id, self.hard_state.current_term, to, message);
        }
    }
}

impl HeldMessages {
    /// Holds `message` until the given write is durable, ignoring duplicates. `term` is the current term.
    fn push(&mut self, write_id: WriteId, term: Term, to: NodeId, message: Message) {
        let held = HeldMessage { write_id, term, to, message };
        if !self.0.contains(&held) {
            self.0.push(held);
        }
    }

    /// Removes and returns the oldest message, if its write is now durable. Discards the messages of terms before `term`,
    /// because those elections are over.
    pub(in crate::raft) fn release(
        &mut self,
        term: Term,
        is_durable: impl Fn(WriteId) -> bool,
    ) -> Option<(NodeId, Message)> {
        self.0.retain(|held| held.term == term);
        if !is_durable(self.0.first()?.write_id) {
            return None;
        }
        let held = self.0.remove(0);
        Some((held.to, held.message))
    }
}
