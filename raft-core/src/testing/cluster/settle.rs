//! Ends each step: the node flushes its driver, the checker checks the node, and the cluster takes the
//! messages and answers of the node.

use super::transfers::{Transfer, TransferState};
use super::{Answer, Cluster, OPERATOR, Outgoing, Rule, Sent, Violation, digest, observe, place_of};
use crate::driver::{Event, Outcome};
use crate::error::{Halt, ProposeError, ReadError};
use crate::raft::input::Ticket;
use crate::snapshot::{ChunkSource, SnapshotOffer};
use crate::testing::lock;
use crate::testing::rules::{name, untrue};
use crate::transport::TransportEvent;
use crate::types::{EntryId, NodeId};

impl Cluster {
    /// Flushes a node, checks it, and processes its messages and answers.
    pub(super) fn settle(&mut self, node: usize) -> Result<(), Violation> {
        if !self.nodes[node].is_awake() {
            return Ok(());
        }
        self.submit_requests(node);
        let now = self.nodes[node].clock.read(self.now);
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        let events = running.flush(now);
        self.tally.events += events;
        let (raft, applied) = (running.driver.raft(), running.driver.applied().index);
        let (last, term) = (raft.last_entry(), raft.hard_state().current_term);
        self.trace.add_all([self.now.as_nanos(), now.as_nanos(), node as u64, events]);
        self.trace.add_all([term.0, last.term.0, last.index.0, raft.commit_index().0, applied.0]);
        self.check(node)?;
        let Some(running) = &self.nodes[node].running else { return Ok(()) };
        for outgoing in running.transport.take() {
            self.process_outgoing(node, outgoing)?;
        }
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        if let Some(loss) = running.interrupted() {
            mark!(CrashBetweenEffects);
            self.crash(node, loss);
            return Ok(());
        }
        let mut outcomes = Vec::new();
        running.driver.drain_outcomes(&mut outcomes);
        for outcome in outcomes {
            self.end_request(node, outcome)?;
        }
        self.step_service(node)
    }

    fn check(&mut self, node: usize) -> Result<(), Violation> {
        let Some(running) = &self.nodes[node].running else { return Ok(()) };
        self.checker.observe_writes(node, running)?;
        if let Some(halt) = running.driver.halt() {
            let loss = running.planned_crash.unwrap_or_default();
            if running.disk_failed && matches!(halt, Halt::LogFailed(_)) {
                // A node must stop when its disk fails.
                mark!(DiskFailed);
                self.crash(node, loss);
                return Ok(());
            }
            let what = format!("{} halts: {halt}", name(self.nodes[node].id));
            return Err(Violation::new(Rule::Halted, what));
        }
        if running.interrupted().is_some() {
            return self.checker.check_commit_index(node, &self.nodes);
        }
        self.checker.check_node(node, &self.nodes)
    }

    fn process_outgoing(&mut self, from: usize, outgoing: Outgoing) -> Result<(), Violation> {
        match outgoing {
            Outgoing::Message { to, message } => {
                observe::sent(&message);
                self.checker.check_sent(&self.nodes, from, to, &message)?;
                let to = place_of(to);
                let digest = digest(&message);
                self.trace.add_all([3, from as u64, to as u64, digest]);
                if to < self.nodes.len() {
                    self.output.sent.push(Sent { from, to, digest, message });
                }
            }
            Outgoing::Snapshot { to, offer, source } => self.begin_transfer(from, to, offer, source),
            Outgoing::Refuse { transfer } => {
                mark!(SnapshotRefused);
                if let Some(transfer) = self.transfers.by_id(transfer) {
                    transfer.state = TransferState::Ended { complete: false };
                }
            }
            Outgoing::Accept { transfer, sink } => {
                if let Some(transfer) = self.transfers.by_id(transfer) {
                    mark!(SnapshotAccepted);
                    transfer.state = TransferState::Accepted(sink);
                }
            }
        }
        Ok(())
    }

    fn begin_transfer(
        &mut self,
        from: usize,
        to: NodeId,
        offer: SnapshotOffer,
        source: Box<dyn ChunkSource>,
    ) {
        let link = (from, place_of(to));
        if self.transfers.by_link.contains_key(&link) {
            // The link already has a transfer, so the new one fails. The sender learns this with its next
            // event.
            let event = TransportEvent::SnapshotSent { to, info: offer.info, complete: false };
            if let Some(running) = &self.nodes[from].running {
                lock(&running.events).push_back(Event::Transport(event));
            }
            return;
        }
        let (id, sender) = (self.transfers.next_id(), self.nodes[from].incarnation);
        let state = TransferState::Offered;
        self.transfers.by_link.insert(link, Transfer { id, offer, source, state, fresh: true, sender });
        mark!(SnapshotOffered);
        self.output.offered.push(link);
    }

    fn end_request(&mut self, node: usize, outcome: Outcome<u64>) -> Result<(), Violation> {
        let id = self.nodes[node].id;
        self.trace.add_all([4, outcome.ticket().0]);
        if let Some(raft) = self.nodes[node].raft() {
            observe::request_ended(&outcome, raft.role());
        }
        let is_open = self.nodes[node]
            .running
            .as_mut()
            .is_none_or(|running| running.unanswered.remove(&outcome.ticket()));
        match outcome {
            Outcome::Proposal { ticket, result } if ticket >= OPERATOR => {
                self.tally.configurations += u64::from(result.is_ok());
                self.answer_operator(node, ticket, is_open, result.map(|done| done.id).ok())
            }
            Outcome::Proposal { ticket, result } => {
                let is_from_client = !self.answer_service(node, ticket, result.is_ok());
                self.tally.acknowledged += u64::from(result.is_ok() && is_from_client);
                let answer = match result {
                    Ok(_) => Answer::Done,
                    Err(ProposeError::NotLeader { leader }) => Answer::NotLeader(leader),
                    Err(ProposeError::Unknown) => Answer::NotLeader(None),
                    Err(_) => Answer::Refused,
                };
                self.output.ended.push((ticket, answer));
                self.checker.proposal_ended(id, ticket, result)
            }
            Outcome::Transfer { ticket, .. } => self.answer_operator(node, ticket, is_open, None),
            Outcome::Read { ticket, result } => {
                let is_from_client = !self.answer_service(node, ticket, result.is_ok());
                self.tally.reads += u64::from(result.is_ok() && is_from_client);
                let answer = match result {
                    Ok(_) => Answer::Done,
                    Err(ReadError::NotLeader { leader }) => Answer::NotLeader(leader),
                    Err(_) => Answer::Refused,
                };
                self.output.ended.push((ticket, answer));
                let applied = self.nodes[node].running.as_ref().map(|running| running.driver.applied().index);
                self.checker.read_ended(id, ticket, result, applied.unwrap_or_default())
            }
        }
    }

    /// Checks the answer to an operator. A request must get only one answer. If the answer reports a
    /// successful change of the members, the entry with this change must be committed on the node that
    /// answers.
    fn answer_operator(
        &self,
        node: usize,
        ticket: Ticket,
        is_open: bool,
        done: Option<EntryId>,
    ) -> Result<(), Violation> {
        let Some(raft) = self.nodes[node].raft() else { return Ok(()) };
        let is_committed = |id: EntryId| {
            let is_here = raft.term_at(id.index).is_none_or(|term| term == id.term);
            is_here && id.index <= raft.commit_index()
        };
        let truth = match done {
            _ if !is_open => "it had been answered before",
            Some(id) if !is_committed(id) => "no such entry is committed there",
            _ => return Ok(()),
        };
        let answer =
            done.map_or_else(|| "a change of members or leaders".to_owned(), |id| format!("changed at {id}"));
        Err(untrue(self.nodes[node].id, ticket, &answer, truth))
    }
}
