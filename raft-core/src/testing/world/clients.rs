//! Simulates clients. Each client has one request at a time, and follows redirects to the leader. A retried
//! command keeps its sequence number.

use super::World;
use super::plan::ClientsPlan;
use super::queue::Event;
use crate::raft::input::Ticket;
use crate::raft::message::ReadProof;
use crate::testing::cluster::{Action, Command, Response, Violation, index_of};
use crate::testing::dice::Dice;

const STREAM: u64 = 2 << 32;

pub(super) struct Client {
    dice: Dice,
    /// The client id, starting at 1.
    number: u16,
    seq: u32,
    /// The node that receives the next request.
    target: usize,
    /// The outstanding request, kept across retries.
    pub(super) request: Option<Action>,
    /// The id of the request attempt that is in flight.
    ticket: Option<Ticket>,
}

impl Client {
    pub(super) fn new(seed: u64, number: u16) -> Self {
        let dice = Dice::new(seed, STREAM + u64::from(number));
        Self { dice, number, seq: 0, target: 0, request: None, ticket: None }
    }

    /// Returns the outstanding request, or creates a new one.
    fn next_request(&mut self, plan: &ClientsPlan) -> Action {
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
}

impl World {
    /// Clears the client's outstanding request, and schedules the next one after a random think time.
    pub(super) fn schedule_next_request(&mut self, client: usize) {
        self.clients[client].request = None;
        let wait = self.plan.clients.think_time.draw(&mut self.clients[client].dice);
        self.schedule_in(wait, Event::Client { client });
    }

    fn retry(&mut self, client: usize) {
        let timeout = self.plan.election_timeout();
        let wait = self.clients[client].dice.between(timeout / 50, timeout / 5);
        self.schedule_in(wait, Event::Client { client });
    }

    /// Sends a client's next request, or retries the outstanding one.
    pub(super) fn send_request(&mut self, index: usize) -> Result<(), Violation> {
        let client = &mut self.clients[index];
        if self.is_closing && client.request.is_none() {
            return Ok(());
        }
        let (node, action) = (client.target, client.next_request(&self.plan.clients));
        if client.request.is_none() {
            // Commands without a session are fire-and-forget.
            self.schedule_next_request(index);
        } else if self.cluster.node(node).is_up() {
            let ticket = *client.ticket.insert(Ticket(self.cluster.last_ticket + 1));
            self.schedule_in(self.plan.clients.request_timeout, Event::ClientTimeout(ticket));
        } else {
            client.target = client.dice.pick(&self.endpoints);
            self.retry(index);
        }
        self.act(node, action)
    }

    /// Ends the request attempt identified by `ticket`. Returns the client that was waiting for it, if any.
    fn end_attempt(&mut self, ticket: Ticket) -> Option<usize> {
        self.clients
            .iter_mut()
            .position(|client| client.ticket.take_if(|pending| *pending == ticket).is_some())
    }

    /// Delivers a node's reply to the client that is waiting for `ticket`. The client retries unless the request
    /// succeeded.
    pub(super) fn reply(&mut self, ticket: Ticket, reply: Response) {
        let Some(index) = self.end_attempt(ticket) else { return };
        let client = &mut self.clients[index];
        client.target = match reply {
            Response::Done => return self.schedule_next_request(index),
            Response::NotLeader(Some(leader)) => index_of(leader),
            Response::Refused if !client.dice.chance(500) => client.target,
            Response::Refused | Response::NotLeader(None) => client.dice.pick(&self.endpoints),
        };
        self.retry(index);
    }

    pub(super) fn time_out(&mut self, ticket: Ticket) {
        let Some(index) = self.end_attempt(ticket) else { return };
        let client = &mut self.clients[index];
        client.target = client.dice.pick(&self.endpoints);
        // Sometimes the client abandons the command. The command can still reach a node, even after the next
        // command of this client.
        if client.dice.chance(100) { self.schedule_next_request(index) } else { self.retry(index) }
    }
}
