//! Executes the simulator's actions. Each becomes an input to a node, or changes its disks or its clock.

use std::sync::Arc;

use super::machine::SimMachine;
use super::node::{NodeInput, NodeRequest, Running, SimNode};
use super::service::ServiceState;
use super::transfers::{TransferState, copy_chunks};
use super::{
    Action, Cluster, Command, Loss, OPERATOR_BIT, Sent, Started, TransferStep, Violation, index_of, node_id,
    observe,
};
use crate::driver::Event;
use crate::membership::configuration::MemberChange;
use crate::raft::input::Ticket;
use crate::raft::message::ReadProof;
use crate::testing::rules::not_started;
use crate::testing::sim_log::LogImage;
use crate::time::Time;
use crate::transport::TransportEvent;
use crate::types::LogIndex;

const MIN_PADDING: usize = 6;

impl Cluster {
    /// Performs an action on the node with index `node`, and checks all rules. `at` is the global simulation
    /// time, which never decreases. To deliver a message, call [`deliver`](Self::deliver) instead.
    ///
    /// Returns whether the action was possible. An impossible action, such as a crash of a node that is down,
    /// changes nothing.
    pub(in crate::testing) fn perform(
        &mut self,
        at: Time,
        node: usize,
        action: &Action,
    ) -> Result<bool, Violation> {
        self.now = self.now.max(at);
        match *action {
            Action::Deliver(_) => Ok(false),
            Action::Tick => self.tick(node),
            Action::Sync(_) | Action::AnswerReads | Action::DiskFull(_) => {
                self.with_running(node, |running| running.perform_log_action(action))
            }
            Action::FailDisk(loss) => self.with_running(node, |running| {
                running.disk_failed = true;
                running.planned_crash.get_or_insert(loss);
                running.perform_log_action(action);
            }),
            Action::CompleteSnapshot => self.end_snapshot_job(node, false),
            Action::FailSnapshot => self.end_snapshot_job(node, true),
            Action::Restore => self.finish_state_job(node),
            Action::Transfer(from, step) => self.transfer_step(from, node, step),
            Action::EndTransfer(to) => self.notify_sender(node, to),
            Action::Unreachable(peer) => {
                self.transport_event(node, TransportEvent::Unreachable { peer: node_id(peer) })
            }
            Action::Gone(peer) => self.transport_event(node, TransportEvent::Gone { peer: node_id(peer) }),
            Action::Initialize => {
                self.operator_request(node, NodeRequest::Initialize(self.initial_configuration.clone()))
            }
            Action::Propose(_) | Action::Read(_) if !self.nodes[node].is_up() => Ok(false),
            Action::Propose(command) => self.propose(node, command),
            Action::Read(proof) => self.start_read(node, proof),
            Action::ChangeMembers(ref changes) => self.change_members(node, changes),
            Action::TransferLeadership(to) => {
                self.operator_request(node, NodeRequest::TransferLeadership(to.map(node_id)))
            }
            Action::Wipe => Ok(self.wipe(node)),
            Action::Join(seed) => self.join(seed),
            Action::Damage(back) => Ok(self.corrupt_entry(node, back)),
            Action::LoseTail { count, known } => Ok(self.lose_tail(node, count, known)),
            Action::DamageSnapshots(count) => Ok(self.nodes[node].corrupt_snapshots(count)),
            Action::TriggerSnapshot => self.with_running(node, |running| running.driver.trigger_snapshot()),
            Action::Crash(loss) => Ok(self.crash(node, loss)),
            Action::CrashAfter(effects, loss) => {
                let Some(running) = &mut self.nodes[node].running else { return Ok(false) };
                running.transport.fuse.arm(effects.max(1));
                running.planned_crash = Some(loss);
                Ok(true)
            }
            Action::Restart(seed) => self.start(node, seed),
            Action::Pause => {
                let running = self.nodes[node].running.as_mut();
                Ok(running.map(|running| running.paused.get_or_insert_default()).is_some())
            }
            Action::Resume => self.resume(node),
            Action::ClockRate(permille) => {
                self.nodes[node].clock.set_rate(self.now, permille);
                Ok(true)
            }
            Action::ClockJump(by) => {
                let clock = &mut self.nodes[node].clock;
                clock.advance_to(self.now, clock.read(self.now) + by);
                Ok(true)
            }
        }
    }

    fn start_read(&mut self, node: usize, proof: ReadProof) -> Result<bool, Violation> {
        let ticket = self.next_ticket();
        self.checker.record_read_start(ticket);
        self.step(node, NodeInput::Request(ticket, NodeRequest::Read(proof)))
    }

    fn change_members(&mut self, node: usize, changes: &[MemberChange]) -> Result<bool, Violation> {
        if changes.iter().any(|change| index_of(change.id()) >= self.nodes.len()) {
            return Ok(false);
        }
        self.operator_request(node, NodeRequest::ChangeMembers(changes.to_vec()))
    }

    /// Delivers a message at the global simulation time `at`. Returns `false` if the receiver is down.
    pub(in crate::testing) fn deliver(&mut self, at: Time, sent: Sent) -> Result<bool, Violation> {
        let Sent { from, to, digest, message } = sent;
        self.now = self.now.max(at);
        let Some(running) = &self.nodes[to].running else { return Ok(false) };
        // If the receiver belongs to no cluster yet, it first gets the cluster id from the sender. A real
        // transport sends this id in its handshake.
        let is_new = running.driver.raft().hard_state().cluster_id.is_none();
        if let Some(cluster_id) = self.checker.cluster_id.filter(|_| is_new) {
            mark!(NodeGreeted);
            self.feed_input(to, NodeInput::Event(Event::Transport(TransportEvent::Greeted { cluster_id })));
        }
        self.trace.add_all([1, from as u64, to as u64, digest]);
        self.transport_event(to, TransportEvent::Message { from: node_id(from), message })
    }

    fn transport_event(&mut self, node: usize, event: TransportEvent) -> Result<bool, Violation> {
        self.step(node, NodeInput::Event(Event::Transport(event)))
    }

    /// Passes one input to a node and processes its output. Returns `false` if the node is down.
    fn step(&mut self, node: usize, input: NodeInput) -> Result<bool, Violation> {
        self.feed_input(node, input);
        self.finish_step(node)
    }

    pub(super) fn feed_input(&mut self, node: usize, input: NodeInput) {
        let now = self.nodes[node].clock.read(self.now);
        if let Some(running) = &mut self.nodes[node].running {
            self.tally.events += u64::from(running.step(now, input));
        }
    }

    /// Corrupts the entry that is `back` entries before the last one. Returns `false` if this is not possible.
    fn corrupt_entry(&mut self, node: usize, back: u64) -> bool {
        let last = self.nodes[node].with_disk(LogImage::last).index;
        let corrupted = self.nodes[node].corrupt_entry(LogIndex(last.0.saturating_sub(back)));
        if corrupted {
            mark!(EntryDamaged);
        }
        corrupted
    }

    /// Crashes the node and removes durable entries from the end of its log. Returns `false` if nothing changed,
    /// because the node was already down and lost no entries.
    fn lose_tail(&mut self, node: usize, count: u64, known: bool) -> bool {
        let was_running = self.crash(node, Loss::default());
        if self.setup.stores.is_some() {
            // A real log store remembers the indexes of corrupt entries, so corruption never shortens its log. With
            // real stores, corrupt one entry instead of removing the tail.
            return self.corrupt_entry(node, count.saturating_sub(1)) || was_running;
        }
        let lost = self.nodes[node].log_image.lose_tail(count, known);
        match (lost, known) {
            (true, true) => mark!(TailLost),
            (true, false) => mark!(TailForgotten),
            (false, _) => {}
        }
        was_running || lost
    }

    fn with_running(&mut self, node: usize, act: impl FnOnce(&mut Running)) -> Result<bool, Violation> {
        let Some(running) = &mut self.nodes[node].running else { return Ok(false) };
        act(running);
        self.finish_step(node)
    }

    /// Fires a node's timer. If the timer is not due yet, the node's clock first jumps to the deadline. If leases are
    /// enabled, an early tick returns `false` instead, because leases require clocks that do not jump.
    fn tick(&mut self, node: usize) -> Result<bool, Violation> {
        let Some(running) = &self.nodes[node].running else { return Ok(false) };
        let due = running.driver.next_deadline();
        let is_early = self.setup.options.lease.is_some() && self.nodes[node].clock.read(self.now) < due;
        if running.paused.is_some() || is_early {
            return Ok(false);
        }
        self.nodes[node].clock.advance_to(self.now, due);
        self.step(node, NodeInput::Event(Event::Tick))
    }

    fn end_snapshot_job(&mut self, node: usize, fails: bool) -> Result<bool, Violation> {
        let Some(running) = &mut self.nodes[node].running else { return Ok(false) };
        if !running.end_snapshot_job(fails) {
            return Ok(false);
        }
        if fails {
            mark!(SnapshotFailed);
        }
        self.checker.check_snapshot(&self.nodes[node])?;
        self.finish_step(node)
    }

    fn finish_state_job(&mut self, node: usize) -> Result<bool, Violation> {
        let Some(job) = self.nodes[node].running.as_mut().and_then(|running| running.state_job.take()) else {
            return Ok(false);
        };
        mark!(StateRestored);
        self.step(node, NodeInput::Event(Event::StateJobDone(job.run())))
    }

    fn operator_request(&mut self, node: usize, request: NodeRequest) -> Result<bool, Violation> {
        if self.nodes[node].running.is_none() {
            return Ok(false);
        }
        let ticket = Ticket(OPERATOR_BIT.0 | self.next_ticket().0);
        self.step(node, NodeInput::Request(ticket, request))
    }

    pub(super) fn next_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        Ticket(self.last_ticket)
    }

    fn propose(&mut self, node: usize, command: Command) -> Result<bool, Violation> {
        for _ in 0..=command.more {
            let ticket = self.next_ticket();
            self.checker.apply_history().proposal(ticket).command = command;
            let padding = || vec![0x55; MIN_PADDING + usize::from(command.padding)];
            let bytes = self.encode(node, command).unwrap_or_else(padding);
            self.feed_input(node, NodeInput::Request(ticket, NodeRequest::Propose(bytes)));
        }
        self.finish_step(node)
    }

    fn wipe(&mut self, node: usize) -> bool {
        self.crash(node, Loss::default());
        mark!(FolderLost);
        !std::mem::replace(&mut self.nodes[node].is_gone, true)
    }

    fn join(&mut self, seed: u64) -> Result<bool, Violation> {
        let node = self.nodes.len();
        self.nodes.push(SimNode::new(node_id(node), LogImage::default(), &self.setup));
        self.start(node, seed)
    }

    /// Simulates a power failure of a node. Returns `false` if the node was down.
    pub(super) fn crash(&mut self, node: usize, loss: Loss) -> bool {
        let Some(running) = &self.nodes[node].running else { return false };
        observe::crashed(running, loss.log);
        self.nodes[node].crash(loss);
        self.trace.add_all([2, node as u64]);
        self.tally.crashes += 1;
        for ((_, to), transfer) in &mut self.transfers {
            let in_progress = !matches!(transfer.state, TransferState::Ended { .. });
            if *to == node && in_progress {
                transfer.state = TransferState::Ended { complete: false };
            }
        }
        true
    }

    fn start(&mut self, node: usize, seed: u64) -> Result<bool, Violation> {
        if self.nodes[node].running.is_some() || self.nodes[node].is_gone {
            return Ok(false);
        }
        let application = self.setup.application.as_ref().map(|application| application.start());
        let (machine, service) = application.map(|Started { machine, service }| (machine, service)).unzip();
        let machine = SimMachine::new(machine, Arc::clone(&self.checker.apply_history));
        let service_state = service.map(ServiceState::new);
        let started = self.nodes[node].start(self.now, seed, &self.setup, machine, service_state);
        started.map_err(|reason| not_started(self.nodes[node].id, reason))?;
        self.checker.on_start(node, &self.nodes[node])?;
        self.finish_step(node)
    }

    fn resume(&mut self, node: usize) -> Result<bool, Violation> {
        let Some(waiting) = self.nodes[node].running.as_mut().and_then(|running| running.paused.take())
        else {
            return Ok(false);
        };
        if waiting.len() >= 10 {
            mark!(BatchAfterPause);
        }
        let leader_term = self.nodes[node].leader_term();
        if leader_term.is_some() && self.nodes.iter().any(|other| other.leader_term() > leader_term) {
            mark!(OldLeaderResumes);
        }
        waiting.into_iter().for_each(|input| self.feed_input(node, input));
        self.finish_step(node)
    }

    fn transfer_step(&mut self, from: usize, to: usize, step: TransferStep) -> Result<bool, Violation> {
        let Some(transfer) = self.transfers.get_mut(&(from, to)) else { return Ok(false) };
        // The connection breaks when the sender's process exits.
        let sender = &self.nodes[from];
        let broken = sender.running.is_none() || sender.incarnation != transfer.sender_incarnation;
        let step = if broken { TransferStep::Break } else { step };
        match (step, &mut transfer.state) {
            (TransferStep::Offer, TransferState::Offered) if self.nodes[to].is_up() => {
                transfer.state = TransferState::Deciding;
                let (transfer, offer) = (transfer.id, transfer.offer.clone());
                self.transport_event(
                    to,
                    TransportEvent::SnapshotOffered { from: node_id(from), transfer, offer },
                )
            }
            (TransferStep::Chunks(limit), TransferState::Accepted(sink)) => {
                let fresh = std::mem::replace(&mut transfer.fresh, false);
                match copy_chunks(&transfer.offer.info, transfer.source.as_mut(), sink.as_mut(), limit, fresh)
                {
                    Some(false) => Ok(true),
                    ended => self.notify_receiver(from, to, ended.is_some()),
                }
            }
            (TransferStep::Offer | TransferStep::Break, TransferState::Offered) => {
                transfer.state = TransferState::Ended { complete: false };
                Ok(true)
            }
            (TransferStep::Break, TransferState::Accepted(_)) => {
                mark!(TransferBroken);
                self.notify_receiver(from, to, false)
            }
            _ => Ok(false),
        }
    }

    /// Reports the end of a transfer to the receiver.
    fn notify_receiver(&mut self, from: usize, to: usize, complete: bool) -> Result<bool, Violation> {
        let Some(transfer) = self.transfers.get_mut(&(from, to)) else { return Ok(false) };
        let offer = transfer.offer.clone();
        transfer.state = TransferState::Ended { complete };
        self.tally.installs += u64::from(complete);
        self.transport_event(to, TransportEvent::SnapshotReceived { from: node_id(from), offer, complete })
    }

    /// Reports the result of a transfer to the sender, unless the sender has restarted since the transfer
    /// began.
    fn notify_sender(&mut self, from: usize, to: usize) -> Result<bool, Violation> {
        let Some(&TransferState::Ended { complete }) = self.transfer(from, to) else { return Ok(false) };
        let Some(transfer) = self.transfers.remove(&(from, to)) else { return Ok(false) };
        if self.nodes[from].incarnation != transfer.sender_incarnation {
            return Ok(true);
        }
        let info = transfer.offer.info;
        self.transport_event(from, TransportEvent::SnapshotSent { to: node_id(to), info, complete })
    }
}
