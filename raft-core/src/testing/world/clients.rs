//! Simulates clients. Each client has one request at a time, and follows redirects to the leader. A retried
//! command keeps its sequence number.

use super::plan::ClientsPlan;
use crate::raft::input::Ticket;
use crate::raft::message::ReadProof;
use crate::testing::cluster::{Action, Answer, Command, place_of};
use crate::testing::draw::Dice;

const STREAM: u64 = 2 << 32;

/// A client that has at most one request in flight.
pub(super) struct Client {
    pub(super) dice: Dice,
    /// The number of the client, starting at 1.
    number: u16,
    seq: u32,
    /// The node that receives the next request.
    pub(super) target: usize,
    /// The request that has no final answer yet.
    pub(super) request: Option<Action>,
    pub(super) ticket: Option<Ticket>,
    /// The number of requests that the client has sent, including retries.
    pub(super) attempt: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Nothing,
    Think,
    Retry,
}

impl Client {
    pub(super) fn new(seed: u64, number: u16) -> Self {
        let dice = Dice::new(seed, STREAM + u64::from(number));
        Self { dice, number, seq: 0, target: 0, request: None, ticket: None, attempt: 0 }
    }

    /// Returns the request that has no final answer yet. If there is none, creates a new request.
    pub(super) fn request(&mut self, plan: &ClientsPlan) -> Action {
        if let Some(request) = &self.request {
            return request.clone();
        }
        let request = if self.dice.chance(plan.read_permille) {
            let by_lease = plan.lease_permille > 0 && self.dice.chance(plan.lease_permille);
            Action::Read(if by_lease { ReadProof::Lease } else { ReadProof::Quorum })
        } else {
            let padding = u16::try_from(self.dice.below(plan.max_padding + 1)).unwrap_or(u16::MAX);
            if plan.burst_permille > 0 && self.dice.chance(plan.burst_permille) {
                let more = self.dice.pick(&[0, 1, 3, 8]);
                return Action::Propose(Command { client: 0, seq: 0, padding, more });
            }
            self.seq += 1;
            Action::Propose(Command { client: self.number, seq: self.seq, padding, more: 0 })
        };
        self.request.insert(request).clone()
    }

    pub(super) fn answered(&mut self, answer: Answer, nodes: &[usize]) -> Next {
        self.ticket = None;
        match answer {
            Answer::Done => {
                self.request = None;
                return Next::Think;
            }
            Answer::NotLeader(Some(leader)) => self.target = place_of(leader),
            Answer::NotLeader(None) => self.look_elsewhere(nodes),
            Answer::Refused if self.dice.chance(500) => self.look_elsewhere(nodes),
            Answer::Refused => {}
        }
        Next::Retry
    }

    /// Handles the timeout of an attempt. Does nothing if the attempt has an answer.
    pub(super) fn time_out(&mut self, attempt: u32, nodes: &[usize]) -> Next {
        if self.attempt != attempt || self.ticket.is_none() {
            return Next::Nothing;
        }
        self.ticket = None;
        self.look_elsewhere(nodes);
        if self.dice.chance(100) {
            // The client gives up this command. The command can still reach a node, even after the next
            // command of this client.
            self.request = None;
            return Next::Think;
        }
        Next::Retry
    }

    pub(super) fn look_elsewhere(&mut self, nodes: &[usize]) {
        self.target = self.dice.pick(nodes);
    }
}
