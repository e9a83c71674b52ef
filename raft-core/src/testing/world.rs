//! Runs a simulated cluster with random requests, delays and faults.
//!
//! A queue orders the future events by their simulated time. All random choices depend only on the seed (see
//! [`super::dice`]), so a seed determines the whole run. A run has three phases:
//!
//! 1. Faults occur.
//! 2. The nodes of a random quorum are repaired, and the remaining nodes get lasting faults. The quorum must serve
//!    requests within a bounded time.
//! 3. All nodes are repaired, and must reach the same state. Then the leader must keep its term during harmless events,
//!    such as the isolation of one follower, and must drain a burst of writes over low-bandwidth links.

mod bandwidth;
mod clients;
mod congestion;
mod focus;
mod leadership;
mod nemesis;
mod network;
mod operator;
mod phases;
mod plan;
mod queue;
mod recording;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use plan::Plan;
pub(super) use recording::record_faults;
pub use recording::{RecordedRun, Recording, Step, record_seed, run_seed};

use crate::testing::cluster::{
    Action, Cluster, Delivery, Sent, Tally, TransferState, TransferStep, Violation,
};
use crate::testing::dice::Dice;
use crate::time::Time;
use clients::Client;
use network::Network;
use plan::DiskPlan;
use queue::{Event, Job, Queue};

/// The result of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The statistics of the run.
    pub tally: Tally,
    /// The simulated time that the run took.
    pub simulated: Duration,
    /// The time from the end of fault injection until a quorum served requests, in thousandths of an election timeout.
    /// `None` if disk corruption left no working quorum.
    pub recovered_in: Option<u64>,
}

/// The scheduling state of one node: its timer, its disk jobs and its faults.
#[derive(Default)]
struct NodeSchedule {
    dice: Dice,
    incarnation: u64,
    /// The time of the node's scheduled timer event.
    timer: Option<Time>,
    /// For each [`Job`], whether it is in progress.
    busy: [bool; 4],
    /// Whether the restart of the node is scheduled.
    is_restarting: bool,
    is_down: bool,
    /// Whether the node restarts soon after its next crash.
    restarts_quickly: bool,
    /// No disk job starts before this time.
    stalled_until: Time,
    /// Whether the log disk is hung, so that no fsync starts.
    is_stuck: bool,
    /// Whether the node stays down after a crash.
    is_abandoned: bool,
}

// Ids of the independent random streams that are derived from the seed.
const NODE_STREAM: u64 = 3 << 32;
const WORLD_STREAM: u64 = 2;

/// A simulated cluster and its event queue.
pub(super) struct World {
    seed: u64,
    plan: Plan,
    pub(super) cluster: Cluster,
    now: Time,
    queue: Queue,
    network: Network,
    clients: Vec<Client>,
    /// The nodes to which the clients can send requests.
    endpoints: Vec<usize>,
    schedules: Vec<NodeSchedule>,
    dice: Dice,
    /// The number of partitions so far, which identifies the current one.
    partitions: u32,
    /// No faults occur before this time.
    calm_until: Time,
    /// Whether a membership change found no leader and is scheduled for a retry.
    is_change_retry_pending: bool,
    /// Whether the run is ending. Clients then retry their outstanding requests, but start no new ones.
    is_closing: bool,
    pub(super) recording: Option<Recording>,
}

impl World {
    pub(super) fn new(seed: u64, plan: Plan) -> Result<Self, Violation> {
        let cluster = Cluster::new(plan.setup.clone())?;
        let count = cluster.node_count();
        let mut world = Self {
            seed,
            now: Time::ZERO,
            queue: Queue::default(),
            network: Network::new(seed),
            clients: (1..=plan.clients.count).map(|number| Client::new(seed, number)).collect(),
            endpoints: Vec::new(),
            schedules: Vec::new(),
            dice: Dice::new(seed, WORLD_STREAM),
            partitions: 0,
            calm_until: Time::ZERO,
            is_change_retry_pending: false,
            is_closing: false,
            recording: None,
            cluster,
            plan,
        };
        (0..count).for_each(|node| world.schedule_node(node));
        world.schedule_in(Duration::ZERO, Event::Initialize);
        (0..world.clients.len()).for_each(|client| world.schedule_next_request(client));
        for fault in 0..world.plan.faults.len() {
            let wait = world.plan.faults[fault].every.draw(&mut world.dice);
            world.schedule_in(wait, Event::Fault { fault });
        }
        Ok(world)
    }

    fn schedule_in(&mut self, wait: Duration, event: Event) {
        self.queue.push(self.now + wait, event);
    }

    fn act(&mut self, node: usize, action: Action) -> Result<(), Violation> {
        if let Some(recording) = &mut self.recording {
            recording.steps.push(Step { at: self.now, node, action: action.clone() });
        }
        self.cluster.perform(self.now, node, &action)?;
        self.follow_up(node);
        Ok(())
    }

    fn deliver(&mut self, sent: Sent) -> Result<(), Violation> {
        let node = sent.to;
        if let Some(recording) = &mut self.recording {
            let action = Action::Deliver(Delivery::from_sent(&sent));
            recording.steps.push(Step { at: self.now, node, action });
        }
        self.cluster.deliver(self.now, sent)?;
        self.follow_up(node);
        Ok(())
    }

    fn process_event(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Transmitted(sent) => {
                self.network.propagate(&self.plan.network, self.now, *sent, &mut self.queue);
                Ok(())
            }
            Event::Deliver(sent) => self.deliver(*sent),
            Event::Timer { node, incarnation } => self.fire_timer(self.now, node, incarnation),
            Event::Job { node, incarnation, job, writes } if self.is_same_process(node, incarnation) => {
                self.end_job(node, job, writes)
            }
            Event::Transfer { from, to } => self.continue_transfer(from, to),
            Event::Unreachable { node, peer } => self.act(node, Action::Unreachable(peer)),
            Event::PeerExited { node, peer } => self.notify_peer_exit(node, peer),
            Event::Initialize => self.initialize(),
            Event::Client { client } => self.send_request(client),
            Event::ClientTimeout(ticket) => {
                self.time_out(ticket);
                Ok(())
            }
            Event::Fault { fault } => self.inject_fault(fault),
            Event::Restart { node, incarnation }
                if self.schedules[node].incarnation == incarnation && !self.cluster.node(node).is_up() =>
            {
                self.restart(node)
            }
            Event::EndFault { node, incarnation, action } if self.is_same_process(node, incarnation) => {
                self.act(node, action)
            }
            Event::Job { .. } | Event::Restart { .. } | Event::EndFault { .. } => Ok(()),
            Event::Join => self.join(),
            Event::ChangeMembers => {
                self.is_change_retry_pending = false;
                self.change_members()
            }
            Event::Reconnect { partition } if partition != self.partitions => Ok(()),
            Event::Reconnect { .. } => {
                self.network.heal();
                Ok(())
            }
        }
    }

    /// Whether the node is up and has not restarted since `incarnation`.
    fn is_same_process(&self, node: usize, incarnation: u64) -> bool {
        self.schedules[node].incarnation == incarnation && self.cluster.node(node).is_up()
    }

    fn fire_timer(&mut self, at: Time, node: usize, incarnation: u64) -> Result<(), Violation> {
        let schedule = &mut self.schedules[node];
        if schedule.incarnation != incarnation || schedule.timer != Some(at) {
            return Ok(());
        }
        schedule.timer = None;
        let view = self.cluster.node(node);
        if view.is_awake() && view.timer(at).is_some_and(|due| due <= at) {
            return self.act(node, Action::Tick);
        }
        self.schedule_node(node);
        Ok(())
    }

    fn end_job(&mut self, node: usize, job: Job, writes: usize) -> Result<(), Violation> {
        let schedule = &mut self.schedules[node];
        schedule.busy[job as usize] = false;
        let action = match job {
            Job::Sync => Action::Sync(writes),
            Job::AnswerReads => Action::AnswerReads,
            Job::Snapshot if schedule.dice.chance(self.plan.disk.snapshot_fails_permille) => {
                Action::FailSnapshot
            }
            Job::Snapshot => Action::CompleteSnapshot,
            Job::Restore => Action::Restore,
        };
        self.act(node, action)
    }

    fn restart(&mut self, node: usize) -> Result<(), Violation> {
        let seed = self.schedules[node].dice.next_u64();
        self.act(node, Action::Restart(seed))
    }

    /// Notifies `node` that `peer`'s process has exited, provided that `peer`'s host is reachable.
    fn notify_peer_exit(&mut self, node: usize, peer: usize) -> Result<(), Violation> {
        let is_cut = self.network.is_cut(node, peer) || self.network.is_cut(peer, node);
        if is_cut || self.cluster.node(peer).is_up() { Ok(()) } else { self.act(node, Action::Gone(peer)) }
    }

    /// Initializes the cluster on the first node. Runs periodically, because a crash can undo initialization.
    fn initialize(&mut self) -> Result<(), Violation> {
        if self.plan.setup.founded {
            return Ok(());
        }
        self.schedule_in(self.plan.election_timeout() * 2, Event::Initialize);
        let founder = self.cluster.node(0);
        if founder.raft().is_some_and(|raft| raft.hard_state().cluster_id.is_none()) && founder.is_awake() {
            self.act(0, Action::Initialize)?;
            if !self.plan.faults.is_empty() && self.dice.chance(500) {
                return self.crash(0);
            }
        }
        Ok(())
    }

    fn continue_transfer(&mut self, from: usize, to: usize) -> Result<(), Violation> {
        let Some(state) = self.cluster.transfer(from, to) else { return Ok(()) };
        let break_permille = self.plan.network.loss_permille * 3;
        let is_broken = self.network.is_cut(from, to) || self.schedules[to].dice.chance(break_permille);
        let step = match state {
            TransferState::Ended { .. } => return self.act(from, Action::EndTransfer(to)),
            _ if is_broken => TransferStep::Break,
            TransferState::Offered | TransferState::Deciding => TransferStep::Offer,
            TransferState::Accepted(_) => TransferStep::Chunks(1 + self.schedules[to].dice.below(4)),
        };
        self.act(to, Action::Transfer(from, step))?;
        if self.cluster.transfer(from, to).is_some() {
            self.schedule_transfer(from, to);
        }
        Ok(())
    }

    fn schedule_transfer(&mut self, from: usize, to: usize) {
        let wait = self.plan.network.delay.draw(&mut self.schedules[to].dice);
        self.schedule_in(wait, Event::Transfer { from, to });
    }

    /// Schedules the events that follow from an action on `node`.
    fn follow_up(&mut self, node: usize) {
        if let Some(recording) = &mut self.recording {
            recording.traces.push(self.cluster.tally().trace_hash);
        }
        let output = std::mem::take(&mut self.cluster.output);
        for sent in output.sent {
            self.network.send(&self.plan.network, self.now, sent, &mut self.queue);
        }
        for (ticket, answer) in output.responses {
            self.reply(ticket, answer);
        }
        for (from, to) in output.offered {
            self.schedule_transfer(from, to);
        }
        self.schedule_node(node);
    }

    /// Schedules the next timer event and disk jobs of a node. If the node is down, schedules its restart.
    fn schedule_node(&mut self, node: usize) {
        if node == self.schedules.len() {
            let dice = Dice::new(self.seed, NODE_STREAM + node as u64);
            self.schedules.push(NodeSchedule { dice, ..NodeSchedule::default() });
            self.endpoints.push(node);
        }
        let view = self.cluster.node(node);
        let schedule = &mut self.schedules[node];
        let incarnation = view.incarnation;
        if schedule.incarnation != incarnation {
            schedule.start(incarnation);
        }
        if !view.is_up() {
            return self.schedule_restart(node);
        }
        let (writes, reads) = view.disk_queue();
        let (snapshots, is_restoring) = view.snapshot_queue();
        let jobs = [
            (Job::Sync, writes > 0 && !view.is_blocked_on_full_disk() && !schedule.is_stuck, 1),
            (Job::AnswerReads, reads > 0, 1),
            (Job::Snapshot, snapshots > 0, 4),
            (Job::Restore, is_restoring, 4),
        ];
        let start = self.now.max(schedule.stalled_until);
        for (job, _, sync_multiple) in jobs.into_iter().filter(|(_, is_needed, _)| *is_needed) {
            if !std::mem::replace(&mut schedule.busy[job as usize], true) {
                let delay = self.plan.disk.delays.get(node).copied().unwrap_or_default();
                let wait = schedule.sync_time(&self.plan.disk) * sync_multiple + delay;
                self.queue.push(start + wait, Event::Job { node, incarnation, job, writes });
            }
        }
        if view.is_awake()
            && let Some(due) = view.timer(self.now)
            && schedule.timer.is_none_or(|at| due < at)
        {
            schedule.timer = Some(due);
            self.queue.push(due, Event::Timer { node, incarnation });
        }
    }

    /// Schedules a restart for a crashed node, unless it must stay down.
    fn schedule_restart(&mut self, node: usize) {
        let schedule = &mut self.schedules[node];
        let just_crashed = !std::mem::replace(&mut schedule.is_down, true);
        // Half of the crashes model a killed process, which peers detect because its machine refuses connections. The
        // other half model a power failure, of which peers are not notified.
        if just_crashed && schedule.dice.chance(500) {
            for other in (0..self.cluster.node_count()).filter(|other| *other != node) {
                let wait = self.plan.network.delay.draw(&mut schedule.dice);
                self.queue.push(self.now + wait, Event::PeerExited { node: other, peer: node });
            }
        }
        if !schedule.is_restarting && !schedule.is_abandoned && !self.cluster.node(node).is_gone {
            schedule.is_restarting = true;
            let timeout = self.plan.election_timeout();
            let max_wait =
                if std::mem::take(&mut schedule.restarts_quickly) { timeout / 4 } else { timeout * 10 };
            let wait = schedule.dice.span(timeout / 100, max_wait);
            let incarnation = schedule.incarnation;
            self.queue.push(self.now + wait, Event::Restart { node, incarnation });
        }
    }
}

impl NodeSchedule {
    /// Resets the timer, the jobs and the restart flags when the node has started again.
    const fn start(&mut self, incarnation: u64) {
        self.incarnation = incarnation;
        self.timer = None;
        self.busy = [false; 4];
        (self.is_restarting, self.is_down) = (false, false);
    }

    fn sync_time(&mut self, plan: &DiskPlan) -> Duration {
        if plan.late_permille > 0 && self.dice.chance(plan.late_permille) {
            return self.dice.span(plan.sync.max, plan.late);
        }
        plan.sync.draw(&mut self.dice)
    }
}
