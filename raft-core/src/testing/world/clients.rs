//! Simulates clients. Each client has one request at a time, and follows redirects to the leader. A retried
//! command keeps its sequence number.

use super::World;
use super::plan::ClientsPlan;
use super::queue::Event;
use crate::raft::input::Ticket;
use crate::raft::message::ReadProof;
use crate::testing::cluster::{Action, Answer, Command, Violation, place_of};
use crate::testing::dice::Dice;

const STREAM: u64 = 2 << 32;

pub(super) struct Client {
    dice: Dice,
    /// The number of the client, starting at 1.
    number: u16,
    seq: u32,
    /// The node that receives the next request.
    target: usize,
    /// The request that has no final answer yet.
    pub(super) request: Option<Action>,
    /// The id of the request attempt that is in flight.
    ticket: Option<Ticket>,
}

impl Client {
    pub(super) fn new(seed: u64, number: u16) -> Self {
        let dice = Dice::new(seed, STREAM + u64::from(number));
        Self { dice, number, seq: 0, target: 0, request: None, ticket: None }
    }

    /// Returns the request that has no final answer yet. If there is none, creates a new request.
    fn request(&mut self, plan: &ClientsPlan) -> Action {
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
    /// Schedules the next request of a client that is done with its last one.
    pub(super) fn think(&mut self, client: usize) {
        self.clients[client].request = None;
        let wait = self.plan.clients.think.draw(&mut self.clients[client].dice);
        self.schedule_in(wait, Event::Client { client });
    }

    fn retry(&mut self, client: usize) {
        let timeout = self.plan.election_timeout();
        let wait = self.clients[client].dice.between(timeout / 50, timeout / 5);
        self.schedule_in(wait, Event::Client { client });
    }

    /// Sends the next request of a client, or its last request again.
    pub(super) fn request(&mut self, place: usize) -> Result<(), Violation> {
        let client = &mut self.clients[place];
        if self.is_closing && client.request.is_none() {
            return Ok(());
        }
        let (node, action) = (client.target, client.request(&self.plan.clients));
        if client.request.is_none() {
            // A client does not wait for the answer to a command without a session.
            self.think(place);
        } else if self.cluster.node(node).is_up() {
            let ticket = *client.ticket.insert(Ticket(self.cluster.last_ticket + 1));
            self.schedule_in(self.plan.clients.patience, Event::ClientTimeout(ticket));
        } else {
            client.target = client.dice.pick(&self.endpoints);
            self.retry(place);
        }
        self.act(node, action)
    }

    /// Ends the attempt with this ticket. Returns its client, or `None` if no client waits for the ticket.
    fn end_attempt(&mut self, ticket: Ticket) -> Option<usize> {
        self.clients.iter_mut().position(|client| client.ticket.take_if(|own| *own == ticket).is_some())
    }

    pub(super) fn answer(&mut self, ticket: Ticket, answer: Answer) {
        let Some(place) = self.end_attempt(ticket) else { return };
        let client = &mut self.clients[place];
        client.target = match answer {
            Answer::Done => return self.think(place),
            Answer::NotLeader(Some(leader)) => place_of(leader),
            Answer::Refused if !client.dice.chance(500) => client.target,
            Answer::Refused | Answer::NotLeader(None) => client.dice.pick(&self.endpoints),
        };
        self.retry(place);
    }

    pub(super) fn time_out(&mut self, ticket: Ticket) {
        let Some(place) = self.end_attempt(ticket) else { return };
        let client = &mut self.clients[place];
        client.target = client.dice.pick(&self.endpoints);
        // Sometimes the client abandons the command. The command can still reach a node, even after the next
        // command of this client.
        if client.dice.chance(100) { self.think(place) } else { self.retry(place) }
    }
}
