//! The end of each simulation step: flushes the node's driver, checks the rules, and collects the node's outgoing
//! messages and responses.

use super::messages::digest;
use super::transfers::{Transfer, TransferState};
use super::transport::Outgoing;
use super::{Cluster, OPERATOR_BIT, Response, Rule, Sent, Violation, index_of, observe};
use crate::driver::{Applied, Event, Outcome};
use crate::error::{Halt, ProposeError, ReadError};
use crate::snapshot::{ChunkSource, SnapshotOffer};
use crate::testing::rules::{halted, name};
use crate::transport::{TransferId, TransportEvent};
use crate::types::NodeId;

impl Cluster {
    /// Flushes the node's driver, checks the rules, and collects the node's messages and responses. Does
    /// nothing if the node is paused. Returns `false` if the node was already down.
    pub(super) fn finish_step(&mut self, node: usize) -> Result<bool, Violation> {
        if !self.nodes[node].is_awake() {
            return Ok(self.nodes[node].is_up());
        }
        self.submit_requests(node);
        let now = self.nodes[node].clock.read(self.now);
        let Some(running) = &mut self.nodes[node].running else { return Ok(false) };
        let events = running.flush(now);
        self.tally.events += events;
        let (raft, applied) = (running.driver.raft(), running.driver.applied().index);
        let (last, term) = (raft.last_entry(), raft.hard_state().current_term);
        self.trace.add_all([self.now.as_nanos(), now.as_nanos(), node as u64, events]);
        self.trace.add_all([term.0, last.term.0, last.index.0, raft.commit_index().0, applied.0]);
        self.check(node)?;
        let Some(running) = &self.nodes[node].running else { return Ok(true) };
        for outgoing in running.transport.take() {
            self.process_outgoing(node, outgoing)?;
        }
        let Some(running) = &mut self.nodes[node].running else { return Ok(true) };
        if let Some(loss) = running.triggered_crash() {
            mark!(CrashBetweenEffects);
            return Ok(self.crash(node, loss));
        }
        let mut outcomes = Vec::new();
        running.driver.drain_outcomes(&mut outcomes);
        for outcome in outcomes {
            self.end_request(node, outcome)?;
        }
        self.step_service(node)?;
        Ok(true)
    }

    fn check(&mut self, node: usize) -> Result<(), Violation> {
        let Some(running) = &self.nodes[node].running else { return Ok(()) };
        self.checker.observe_writes(node, running)?;
        if let Some(halt) = running.driver.halt() {
            let loss = running.planned_crash.unwrap_or_default();
            if (running.disk_failed && matches!(halt, Halt::LogFailed(_)))
                || (running.snapshot_failed && matches!(halt, Halt::SnapshotStoreFailed(_)))
            {
                // Halting is the correct response to an injected disk failure, so treat it as a crash.
                mark!(DiskFailed);
                self.crash(node, loss);
                return Ok(());
            }
            return Err(halted(self.nodes[node].id, halt));
        }
        if running.triggered_crash().is_some() {
            return self.checker.check_commit_index(node, &self.nodes);
        }
        self.checker.check_node(node, &self.nodes)
    }

    fn process_outgoing(&mut self, from: usize, outgoing: Outgoing) -> Result<(), Violation> {
        match outgoing {
            Outgoing::Message { to, message } => {
                observe::sent(&message);
                self.checker.check_sent(&self.nodes, from, to, &message)?;
                let to = index_of(to);
                let digest = digest(&message);
                self.trace.add_all([3, from as u64, to as u64, digest]);
                if to < self.nodes.len() {
                    self.output.sent.push(Sent { from, to, digest, message });
                }
            }
            Outgoing::Snapshot { to, offer, source } => self.begin_transfer(from, to, offer, source),
            Outgoing::Refuse { transfer } => {
                mark!(SnapshotRefused);
                if let Some(transfer) = self.transfers.values_mut().find(|known| known.id == transfer) {
                    transfer.state = TransferState::Ended { complete: false };
                }
            }
            Outgoing::Accept { transfer, sink } => {
                if let Some(transfer) = self.transfers.values_mut().find(|known| known.id == transfer) {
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
        let link = (from, index_of(to));
        if self.transfers.contains_key(&link) {
            // A transfer to this peer is in progress, so queue a failure event for the new transfer.
            let event = TransportEvent::SnapshotSent { to, info: offer.info, complete: false };
            if let Some(running) = &self.nodes[from].running {
                running.events.lock().push_back(Event::Transport(event));
            }
            return;
        }
        self.last_transfer += 1;
        let (id, sender) = (TransferId(self.last_transfer), self.nodes[from].incarnation);
        let state = TransferState::Offered;
        self.transfers
            .insert(link, Transfer { id, offer, source, state, fresh: true, sender_incarnation: sender });
        mark!(SnapshotOffered);
        self.output.offered.push(link);
    }

    fn end_request(&mut self, node: usize, outcome: Outcome<u64>) -> Result<(), Violation> {
        let id = self.nodes[node].id;
        self.trace.add_all([4, outcome.ticket().0]);
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        observe::request_ended(&outcome, running.driver.raft().role());
        let describe = || format!("{} answers request {} twice", name(id), outcome.ticket().0);
        Rule::TruthfulAnswers.require(running.unanswered.remove(&outcome.ticket()), describe)?;
        let applied = running.driver.applied().index;
        match outcome {
            Outcome::Proposal { ticket, result } if ticket >= OPERATOR_BIT => {
                let Ok(Applied { id: entry, .. }) = result else { return Ok(()) };
                self.tally.configurations += 1;
                // A node may report a membership change as successful only after it has committed the change.
                let raft = running.driver.raft();
                let is_in_log = raft.term_at(entry.index).is_none_or(|term| term == entry.term);
                let describe = || {
                    format!(
                        "{} reports that the membership change at entry {entry} succeeded, but has not committed \
                     that entry",
                        name(id)
                    )
                };
                Rule::TruthfulAnswers.require(is_in_log && entry.index <= raft.commit_index(), describe)
            }
            Outcome::Proposal { ticket, result } => {
                let is_from_client = !self.notify_service(node, ticket, result.is_ok());
                self.tally.acknowledged += u64::from(result.is_ok() && is_from_client);
                let response = match result {
                    Ok(_) => Response::Done,
                    Err(ProposeError::NotLeader { leader }) => Response::NotLeader(leader),
                    Err(ProposeError::Unknown) => Response::NotLeader(None),
                    Err(_) => Response::Refused,
                };
                self.output.responses.push((ticket, response));
                self.checker.check_proposal_result(id, ticket, result)
            }
            Outcome::Transfer { .. } => Ok(()),
            Outcome::Read { ticket, result } => {
                let is_from_client = !self.notify_service(node, ticket, result.is_ok());
                self.tally.reads += u64::from(result.is_ok() && is_from_client);
                let response = match result {
                    Ok(_) => Response::Done,
                    Err(ReadError::NotLeader { leader }) => Response::NotLeader(leader),
                    Err(_) => Response::Refused,
                };
                self.output.responses.push((ticket, response));
                self.checker.check_read_result(id, ticket, result, applied)
            }
        }
    }
}
