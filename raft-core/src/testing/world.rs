//! Runs a simulated cluster with random requests, delays and faults.
//!
//! A queue orders the future events by their simulated time. All random choices depend only on the seed (see
//! [`super::draw`]), so a seed determines the whole run. A run has three phases:
//!
//! 1. Faults occur.
//! 2. A random quorum is repaired, and each other node gets a lasting fault. The quorum must serve requests
//!    within a bounded time.
//! 3. All nodes are repaired, and must reach the same state. Then the leader must keep its term during
//!    harmless events.

mod clients;
mod focus;
mod leadership;
mod nemesis;
mod network;
mod operator;
mod phases;
mod plan;
mod queue;
mod recording;

use std::collections::BTreeMap;
use std::time::Duration;

pub use plan::Plan;
pub use recording::{Recorded, Recording, Step, record_faults, record_seed, run_seed};

use crate::raft::input::Ticket;
use crate::testing::cluster::{
    Action, Answer, Cluster, Delivery, Sent, Tally, TransferState, TransferStep, Violation,
};
use crate::testing::draw::Dice;
use crate::time::Time;
use clients::{Client, Next};
use network::{Fate, Network};
use plan::{DiskPlan, Range};
use queue::{Event, Job, Queue};

/// The result of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The statistics of the run.
    pub tally: Tally,
    /// The simulated time that the run took.
    pub simulated: Duration,
    /// The time until the repaired quorum served requests, in thousandths of an election timeout. `None` if
    /// no quorum could be repaired.
    pub recovered_in: Option<u64>,
}

/// The scheduling state of one node: its timer, its disk jobs and its faults.
#[derive(Default)]
struct Site {
    dice: Dice,
    incarnation: u64,
    /// The time of the node's scheduled timer event.
    timer: Option<Time>,
    /// For each [`Job`], whether it is in progress.
    busy: [bool; 4],
    is_restarting: bool,
    is_down: bool,
    /// Whether the node restarts soon after its next crash.
    reboots: bool,
    /// The disks of the node start no jobs before this time.
    stalled_until: Time,
    /// Whether the log's disk hangs, so that no sync starts.
    is_stuck: bool,
    /// Whether the node stays down after a crash.
    is_abandoned: bool,
}

const SITE_STREAM: u64 = 3 << 32;
const WORLD_STREAM: u64 = 2;

/// A simulated cluster, with the future events that act on it.
pub(super) struct World {
    seed: u64,
    plan: Plan,
    pub(super) cluster: Cluster,
    now: Time,
    queue: Queue,
    network: Network,
    clients: Vec<Client>,
    /// The client that waits for the answer to each ticket.
    tickets: BTreeMap<Ticket, u16>,
    /// The nodes to which the clients can send requests.
    endpoints: Vec<usize>,
    sites: Vec<Site>,
    dice: Dice,
    partitions: u32,
    /// No faults occur before this time.
    calm_until: Time,
    /// Whether a membership change is scheduled for a retry, because there was no leader.
    has_operator: bool,
    /// Whether the run is ending. Clients then retry their open requests, but start no new ones.
    is_closing: bool,
    recording: Option<Recording>,
}

impl World {
    /// Prepares the run that `seed` and `plan` determine.
    pub(super) fn new(seed: u64, plan: Plan) -> Result<Self, Violation> {
        let cluster = Cluster::new(plan.setup.clone())?;
        let count = cluster.node_count();
        let mut world = Self {
            seed,
            now: Time::ZERO,
            queue: Queue::default(),
            network: Network::new(seed),
            clients: (1..=plan.clients.count).map(|number| Client::new(seed, number)).collect(),
            tickets: BTreeMap::new(),
            endpoints: Vec::new(),
            sites: Vec::new(),
            dice: Dice::new(seed, WORLD_STREAM),
            partitions: 0,
            calm_until: Time::ZERO,
            has_operator: false,
            is_closing: false,
            recording: None,
            cluster,
            plan,
        };
        (0..count).for_each(|node| world.add_site(node));
        (0..count).for_each(|node| world.schedule_node(node));
        world.schedule_in(Duration::ZERO, Event::Initialize);
        (0..world.plan.clients.count).for_each(|client| world.think(client));
        for fault in 0..world.plan.faults.len() {
            let every = world.plan.faults[fault].every;
            let wait = world.dice.between(every.min, every.max);
            world.schedule_in(wait, Event::Fault { fault });
        }
        Ok(world)
    }

    pub(super) fn record(&mut self) {
        self.recording = Some(Recording::default());
    }

    pub(super) fn take_recording(&mut self) -> Recording {
        let mut recording = self.recording.take().unwrap_or_default();
        // A violation interrupts the last action, so this action has no trace hash yet.
        if recording.traces.len() < recording.steps.len() {
            recording.traces.push(self.cluster.trace_hash());
        }
        recording
    }

    fn schedule_in(&mut self, wait: Duration, event: Event) {
        self.queue.push(self.now + wait, event);
    }

    /// Performs an action now.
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
            let action = Action::Deliver(Delivery::of(&sent));
            recording.steps.push(Step { at: self.now, node, action });
        }
        self.cluster.deliver(self.now, sent)?;
        self.follow_up(node);
        Ok(())
    }

    fn process_event(&mut self, at: Time, event: Event) -> Result<(), Violation> {
        match event {
            Event::Deliver(sent) => self.deliver(*sent),
            Event::Timer { node, incarnation } => self.fire_timer(at, node, incarnation),
            Event::Job { node, incarnation, job, writes } if self.is_same_process(node, incarnation) => {
                self.end_job(node, job, writes)
            }
            Event::Transfer { from, to } => self.continue_transfer(from, to),
            Event::Unreachable { node, peer } => self.act(node, Action::Unreachable(peer)),
            Event::Gone { node, peer } => self.notice_end(node, peer),
            Event::Initialize => self.initialize(),
            Event::Client { client } => self.request(client),
            Event::ClientTimeout { client, attempt } => {
                let next = self.clients[usize::from(client)].time_out(attempt, &self.endpoints);
                self.schedule_client(client, next);
                Ok(())
            }
            Event::Fault { fault } => self.strike(fault),
            Event::Restart { node, incarnation }
                if self.sites[node].incarnation == incarnation && !self.cluster.node(node).is_up() =>
            {
                self.restart(node)
            }
            Event::EndFault { node, incarnation, action } if self.is_same_process(node, incarnation) => {
                self.act(node, action)
            }
            Event::Job { .. } | Event::Restart { .. } | Event::EndFault { .. } => Ok(()),
            Event::Join => self.join(),
            Event::ChangeMembers => {
                self.has_operator = false;
                self.change_members()
            }
            Event::Reconnect { partition } => {
                if partition == self.partitions {
                    self.network.heal();
                }
                Ok(())
            }
        }
    }

    /// Whether the node is up, and has not restarted since its start number `incarnation`.
    fn is_same_process(&self, node: usize, incarnation: u64) -> bool {
        self.sites[node].incarnation == incarnation && self.cluster.node(node).is_up()
    }

    fn fire_timer(&mut self, at: Time, node: usize, incarnation: u64) -> Result<(), Violation> {
        let site = &mut self.sites[node];
        if site.incarnation != incarnation || site.timer != Some(at) {
            return Ok(());
        }
        site.timer = None;
        let view = self.cluster.node(node);
        if view.is_awake() && view.timer(at).is_some_and(|due| due <= at) {
            return self.act(node, Action::Tick);
        }
        self.schedule_node(node);
        Ok(())
    }

    fn end_job(&mut self, node: usize, job: Job, writes: usize) -> Result<(), Violation> {
        let site = &mut self.sites[node];
        site.busy[job as usize] = false;
        let action = match job {
            Job::Sync => Action::Sync(writes),
            Job::AnswerReads => Action::AnswerReads,
            Job::Snapshot if site.dice.chance(self.plan.disk.snapshot_fails_permille) => Action::FailSnapshot,
            Job::Snapshot => Action::CompleteSnapshot,
            Job::Restore => Action::Restore,
        };
        self.act(node, action)
    }

    fn restart(&mut self, node: usize) -> Result<(), Violation> {
        let seed = self.sites[node].dice.next_u64();
        self.act(node, Action::Restart(seed))
    }

    /// Reports to `node` that the process of `peer` has ended, if `node` can reach the machine of `peer`.
    fn notice_end(&mut self, node: usize, peer: usize) -> Result<(), Violation> {
        let is_cut = self.network.is_cut(node, peer) || self.network.is_cut(peer, node);
        if is_cut || self.cluster.node(peer).is_up() {
            return Ok(());
        }
        self.act(node, Action::Gone(peer))
    }

    /// Initializes the cluster on the first node. Checks again later, because a crash can undo that write.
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
        let lossy = self.plan.network.loss_permille * 3;
        let is_broken = self.network.is_cut(from, to) || self.sites[to].dice.chance(lossy);
        let step = match state {
            TransferState::Ended { .. } => return self.act(from, Action::EndTransfer(to)),
            _ if is_broken => TransferStep::Break,
            TransferState::Offered | TransferState::Deciding => TransferStep::Offer,
            TransferState::Accepted(_) => TransferStep::Chunks(1 + self.sites[to].dice.below(4)),
        };
        self.act(to, Action::Transfer(from, step))?;
        if self.cluster.transfer(from, to).is_some() {
            self.schedule_transfer(from, to);
        }
        Ok(())
    }

    fn schedule_transfer(&mut self, from: usize, to: usize) {
        let Range { min, max } = self.plan.network.delay;
        let wait = self.sites[to].dice.between(min, max);
        self.schedule_in(wait, Event::Transfer { from, to });
    }

    /// Schedules the events that follow from an action on `node`.
    fn follow_up(&mut self, node: usize) {
        if let Some(recording) = &mut self.recording {
            recording.traces.push(self.cluster.trace_hash());
        }
        let output = std::mem::take(&mut self.cluster.output);
        for sent in output.sent {
            self.send(sent);
        }
        for (ticket, answer) in output.ended {
            self.answer(ticket, answer);
        }
        for (from, to) in output.offered {
            self.schedule_transfer(from, to);
        }
        if node == self.sites.len() {
            self.add_site(node);
        }
        self.schedule_node(node);
    }

    fn add_site(&mut self, node: usize) {
        let dice = Dice::new(self.seed, SITE_STREAM + node as u64);
        self.sites.push(Site { dice, ..Site::default() });
        self.endpoints.push(node);
    }

    fn send(&mut self, sent: Sent) {
        let Sent { from, to, .. } = sent;
        match self.network.fate(&self.plan.network, self.now, from, to) {
            Fate::Lost { reported: false } => {}
            Fate::Lost { reported: true } => {
                self.schedule_in(self.plan.network.delay.max, Event::Unreachable { node: from, peer: to });
            }
            Fate::Arrives { at, again } => {
                if let Some(again) = again {
                    self.queue.push(again, Event::Deliver(Box::new(sent.clone())));
                }
                self.queue.push(at, Event::Deliver(Box::new(sent)));
            }
        }
    }

    /// Schedules the next timer event and disk jobs of a node. If the node is down, schedules its restart.
    fn schedule_node(&mut self, node: usize) {
        let view = self.cluster.node(node);
        let site = &mut self.sites[node];
        let incarnation = view.incarnation;
        if site.incarnation != incarnation {
            site.start(incarnation);
        }
        if !view.is_up() {
            return self.schedule_restart(node);
        }
        let (writes, reads) = view.disk_queue();
        let (snapshots, is_restoring) = view.snapshot_queue();
        let jobs = [
            (Job::Sync, writes > 0 && !view.waits_for_room() && !site.is_stuck, 1),
            (Job::AnswerReads, reads > 0, 1),
            (Job::Snapshot, snapshots > 0, 4),
            (Job::Restore, is_restoring, 4),
        ];
        let start = self.now.max(site.stalled_until);
        for (job, _, duration) in jobs.into_iter().filter(|(_, is_needed, _)| *is_needed) {
            if !std::mem::replace(&mut site.busy[job as usize], true) {
                let wait = site.sync_time(&self.plan.disk) * duration;
                self.queue.push(start + wait, Event::Job { node, incarnation, job, writes });
            }
        }
        if view.is_awake()
            && let Some(due) = view.timer(self.now)
            && site.timer.is_none_or(|at| due < at)
        {
            site.timer = Some(due);
            self.queue.push(due, Event::Timer { node, incarnation });
        }
    }

    /// Schedules the restart of a node that is down, unless the node must stay down. In half of the cases,
    /// the peers detect that the process has ended.
    fn schedule_restart(&mut self, node: usize) {
        let site = &mut self.sites[node];
        let ends = !std::mem::replace(&mut site.is_down, true);
        // Peers detect the end of a process, because its machine refuses connections. Peers do not detect a
        // power failure.
        if ends && site.dice.chance(500) {
            let Range { min, max } = self.plan.network.delay;
            for other in (0..self.cluster.node_count()).filter(|other| *other != node) {
                let wait = site.dice.between(min, max);
                self.queue.push(self.now + wait, Event::Gone { node: other, peer: node });
            }
        }
        if !site.is_restarting && !site.is_abandoned && !self.cluster.node(node).is_gone {
            site.is_restarting = true;
            let timeout = self.plan.election_timeout();
            let longest = if std::mem::take(&mut site.reboots) { timeout / 4 } else { timeout * 10 };
            let wait = site.dice.span(timeout / 100, longest);
            let incarnation = site.incarnation;
            self.queue.push(self.now + wait, Event::Restart { node, incarnation });
        }
    }

    /// Schedules the next request of a client that has received the answer to its last request.
    fn think(&mut self, client: u16) {
        let Range { min, max } = self.plan.clients.think;
        let wait = self.clients[usize::from(client)].dice.between(min, max);
        self.schedule_in(wait, Event::Client { client });
    }

    /// Sends the next request of a client, or its last request again.
    fn request(&mut self, number: u16) -> Result<(), Violation> {
        let client = &mut self.clients[usize::from(number)];
        if self.is_closing && client.request.is_none() {
            return Ok(());
        }
        let action = client.request(&self.plan.clients);
        let node = client.target;
        // A client does not wait for the answer to a command without a session.
        let is_tracked = client.request.is_some();
        let is_up = self.cluster.node(node).is_up();
        let ticket = Ticket(self.cluster.last_ticket + 1);
        client.ticket = (is_up && is_tracked).then_some(ticket);
        client.attempt += 1;
        let attempt = client.attempt;
        if !is_tracked {
            self.think(number);
        } else if is_up {
            self.tickets.insert(ticket, number);
            let patience = self.plan.clients.patience;
            self.schedule_in(patience, Event::ClientTimeout { client: number, attempt });
        } else {
            client.look_elsewhere(&self.endpoints);
            self.schedule_client(number, Next::Retry);
        }
        self.act(node, action)
    }

    fn answer(&mut self, ticket: Ticket, answer: Answer) {
        let Some(number) = self.tickets.remove(&ticket) else { return };
        let client = &mut self.clients[usize::from(number)];
        if client.ticket == Some(ticket) {
            let next = client.answered(answer, &self.endpoints);
            self.schedule_client(number, next);
        }
    }

    fn schedule_client(&mut self, client: u16, next: Next) {
        match next {
            Next::Nothing => {}
            Next::Think => self.think(client),
            Next::Retry => {
                let timeout = self.plan.election_timeout();
                let wait = self.clients[usize::from(client)].dice.between(timeout / 50, timeout / 5);
                self.schedule_in(wait, Event::Client { client });
            }
        }
    }
}

impl Site {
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
        self.dice.between(plan.sync.min, plan.sync.max)
    }
}
