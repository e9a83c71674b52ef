//! Identifies who requested a linearizable read (a local caller or a follower), and routes the result back.

use crate::error::ReadError;
use crate::raft::effect::Effect;
use crate::raft::input::Ticket;
use crate::raft::message::{Message, ReadIndexResponse};
use crate::raft::server::Server;
use crate::types::{LogIndex, NodeId};

/// Maximum number of reads waiting for a quorum or for the leader's response.
pub(in crate::raft) const MAX_WAITING_READS: usize = 1 << 16;

/// The origin of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum Reader {
    /// A caller on this node.
    Local(Ticket),
    /// A follower that has forwarded its own reads.
    Follower {
        id: NodeId,
        /// The id of the follower's `ReadIndex` request, which the response must contain.
        request: u64,
    },
}

impl Server {
    pub(in crate::raft) fn respond_to_read(&mut self, reader: Reader, outcome: Result<LogIndex, ReadError>) {
        match reader {
            Reader::Local(ticket) => self.effects.push(Effect::ReadReady { ticket, outcome }),
            Reader::Follower { id, request } => {
                let term = self.hard_state.current_term;
                let response = ReadIndexResponse { term, request, index: outcome.ok() };
                self.send(id, Message::ReadIndexResponse(response));
            }
        }
    }
}
