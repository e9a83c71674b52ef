//! Linearizable reads: a node serves a read after it has applied all entries through the *read index*.
//! `[Ongaro §6.4]`
//!
//! The read index is the commit index of the leader. Before the leader returns a read index, it proves that
//! it still leads: it asks a quorum, or relies on its lease. A follower requests the read index from its
//! leader.
//!
//! This module passes a read to the node's role. `leader/reads.rs` and `follower/reads.rs` contain the rules.

use crate::error::ReadError;
use crate::raft::Raft;
use crate::raft::follower::Follower;
use crate::raft::input::Ticket;
use crate::raft::message::{ReadIndex, ReadProof};
use crate::raft::role::Role;
use crate::raft::server::reader::{MAX_WAITING_READS, Reader};
use crate::types::NodeId;

impl Raft {
    pub(super) fn read(&mut self, ticket: Ticket, proof: ReadProof) {
        let reader = Reader::Local(ticket);
        match &mut self.role {
            Role::Leader(leader) => leader.on_read(&mut self.server, reader, proof),
            Role::Follower(Follower { leader: Some(_), forwarded, .. }) => match forwarded.len() {
                waiting @ MAX_WAITING_READS.. => {
                    self.server.respond_to_read(reader, Err(ReadError::Busy { waiting }));
                }
                _ => forwarded.push(ticket, proof),
            },
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                self.server.respond_to_read(reader, Err(ReadError::NotLeader { leader: None }));
            }
        }
    }

    pub(super) fn on_read_index(&mut self, from: NodeId, request: ReadIndex) {
        let ReadIndex { term, request, proof } = request;
        let reader = Reader::Follower { id: from, request };
        match &mut self.role {
            Role::Leader(leader) if term == self.server.hard_state.current_term => {
                leader.on_read(&mut self.server, reader, proof);
            }
            _ => self.server.respond_to_read(reader, Err(ReadError::NotLeader { leader: None })),
        }
    }
}
