//! The node's event loop, which passes events and requests to the driver and responds to callers. One iteration of the
//! loop is called a *turn*.

use std::future::poll_fn;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{Instant, Sleep, sleep_until};

use super::handle::{
    Consistency, NodeHandle, NodeStatus, Observation, ProposalDone, Request, fail_stopped, respond,
};
use super::metrics::{Metrics, Positions, Stopwatch};
use super::reads::{ReadCallback, Reads};
use super::turn_timer::TurnTimer;
use super::{Clock, Events, Hooks};
use crate::driver::{Driver, Event, Outcome, StateJob, StateJobDone};
use crate::error::{Halt, ProposeError, ReadError, TransferError};
use crate::raft::input::Ticket;
use crate::raft::message::ReadProof;
use crate::raft::{AutomaticTransfer, RoleName, TransferCause};
use crate::state_machine::StateMachine;
use crate::storage::{LogStore, SnapshotStore};
use crate::time::Time;
use crate::transport::Transport;
use crate::types::{LogIndex, NodeId, Term};

/// The maximum number of inputs of each kind in one batch.
const MAX_BATCH: usize = 4096;

/// A turn this long is logged as a warning, because peers may conclude that the node has failed.
const LONG_TURN: Duration = Duration::from_millis(250);

/// Limit on proposal bytes per turn, which bounds the time spent copying and checksumming them.
const MAX_PROPOSED_BYTES: usize = 2 << 20;

/// The input that starts a turn.
enum Wakeup<M: StateMachine> {
    Event(Event<M>),
    Request(Request<M>),
    Deadline,
}

pub(super) struct EventLoop<L, T, S, M: StateMachine> {
    driver: Driver<L, T, S, M>,
    clock: Clock,
    requests: mpsc::Receiver<Request<M>>,
    events: Events,
    job_done_sender: mpsc::Sender<StateJobDone<M>>,
    job_done: mpsc::Receiver<StateJobDone<M>>,
    /// The newest background job.
    job: Option<JoinHandle<()>>,
    last_ticket: u64,
    /// Scratch buffer for the driver's outcomes, reused by `finish_turn` to avoid allocations.
    outcomes: Vec<Outcome<M::Reply>>,
    proposals: HashMap<Ticket, ProposalDone<M>>,
    /// The bytes proposed in this turn.
    proposed_bytes: usize,
    reads: Reads<M>,
    transfers: HashMap<Ticket, oneshot::Sender<Result<NodeId, TransferError>>>,
    observed: watch::Sender<Observation>,
    applied: watch::Sender<LogIndex>,
    /// The last automatic transfer that the node has logged.
    logged_transfer: Option<AutomaticTransfer>,
    snapshot_failure: Option<String>,
    stopwatch: Stopwatch,
    metrics: Arc<Metrics>,
}

impl<L, T, S, M> EventLoop<L, T, S, M>
where
    L: LogStore,
    T: Transport,
    S: SnapshotStore,
    M: StateMachine,
{
    pub(super) fn new(
        mut driver: Driver<L, T, S, M>,
        Hooks { clock, unclaimed, applied: blocks, freezes_in_background, initial_read, .. }: Hooks<M>,
        (sender, requests): (mpsc::Sender<Request<M>>, mpsc::Receiver<Request<M>>),
        events: Events,
    ) -> (Self, NodeHandle<M>) {
        let (observed, observations) = watch::channel(observe(&driver));
        let (applied, applied_receiver) = watch::channel(driver.applied().index);
        // At most one background job uses the state machine at a time, so this channel needs only one slot.
        let (job_done_sender, job_done) = mpsc::channel(1);
        let metrics = Arc::<Metrics>::default();
        if let Some(sink) = unclaimed {
            driver.report_unclaimed(sink);
        }
        if let Some(sink) = blocks {
            driver.report_applied(sink);
        }
        if freezes_in_background {
            driver.freeze_in_background();
        }
        if let Some((at, read)) = initial_read {
            driver.read_in_background(at, read);
        }
        driver.report_discarded(Arc::new(|copy| drop(tokio::task::spawn_blocking(move || drop(copy)))));
        let event_loop = Self {
            driver,
            clock,
            requests,
            events,
            job_done_sender,
            job_done,
            job: None,
            last_ticket: 0,
            outcomes: Vec::new(),
            proposals: HashMap::default(),
            proposed_bytes: 0,
            reads: Reads::new(),
            transfers: HashMap::default(),
            observed,
            applied,
            logged_transfer: None,
            snapshot_failure: None,
            stopwatch: Stopwatch::default(),
            metrics: Arc::clone(&metrics),
        };
        (event_loop, NodeHandle::new(sender, observations, applied_receiver, metrics, clock))
    }

    pub(super) async fn run(&mut self) -> Result<(), Halt> {
        let result = self.run_until_stopped().await;
        self.fail_pending().await;
        // A running job owns the on-disk state and keeps its files open. Wait until the job ends, so that a restarted
        // node can open them.
        if let Some(job) = self.job.take().filter(|_| self.driver.state_is_on_disk()) {
            drop(job.await);
        }
        result
    }

    async fn run_until_stopped(&mut self) -> Result<(), Halt> {
        let timer = sleep_until(Instant::now());
        tokio::pin!(timer);
        let mut flow = ControlFlow::Continue(());
        let mut has_work = false;
        let mut turns = TurnTimer::default();
        while flow.is_continue() {
            let (mut wakeup, mut was_suspended) = (Wakeup::Deadline, false);
            if !has_work {
                let mut wait = std::pin::pin!(self.wait(timer.as_mut()));
                wakeup = poll_fn(|context| {
                    let poll = wait.as_mut().poll(context);
                    was_suspended |= poll.is_pending();
                    poll
                })
                .await;
            }
            if was_suspended && timer.is_elapsed() {
                self.metrics.delay.record(timer.deadline().elapsed());
            }
            // The runtime polls sockets only while this task is suspended. A busy task, such as one that replays a long
            // log, never has to wait for input, so it must yield explicitly or heartbeats would be delayed.
            if !was_suspended {
                yield_now().await;
            }
            let turn = turns.begin(self.clock.now(), || self.clock.thread_cpu_time());
            flow = self.begin_turn(wakeup);
            let now = self.clock.now();
            let applied = self.driver.applied().index;
            if flow.is_continue() {
                flow = self.drain_inputs(now);
            }
            if now >= self.driver.next_deadline() {
                self.driver.handle(now, Event::Tick);
            }
            self.driver.flush(now);
            let has_reads = self.finish_turn();
            if let Some(halt) = self.driver.halt() {
                return Err(halt.clone());
            }
            let ended = self.clock.now();
            self.measure_writes(ended);
            self.metrics.record_turn(turn.end(ended, || self.clock.thread_cpu_time()));
            self.warn_of_long_turn(ended.saturating_since(now), applied);
            let until_deadline = self.driver.next_deadline().saturating_since(ended);
            has_work = has_reads || until_deadline.is_zero();
            // Cap the wait at one hour, because the driver's deadline can exceed the timer's range.
            let deadline = Instant::now() + until_deadline.min(Duration::from_secs(3600));
            // Resetting the timer can cost a system call, so a running timer is reset only for an earlier
            // deadline. If the deadline is later, the timer fires early, which costs one idle turn.
            if !has_work && (deadline < timer.deadline() || timer.is_elapsed()) {
                timer.as_mut().reset(deadline);
            }
        }
        Ok(())
    }

    /// The current term, if this node is the leader. A proposal that is checked against this term cannot be appended in
    /// a later one: winning another election requires a durable vote, and no vote can become durable before this turn's
    /// batch is appended.
    fn leading_term(&self) -> Option<Term> {
        let raft = self.driver.raft();
        (raft.role() == RoleName::Leader).then(|| raft.hard_state().current_term)
    }

    fn measure_writes(&mut self, now: Time) {
        let (raft, leading_term) = (self.driver.raft(), self.leading_term());
        let positions = Positions {
            last: raft.last_entry().index,
            durable: raft.durable().1,
            committed: raft.commit_index(),
            applied: self.driver.applied().index,
        };
        self.stopwatch.end_turn(now, leading_term, positions, &self.metrics);
    }

    fn warn_of_long_turn(&self, took: Duration, applied_before: LogIndex) {
        if took >= LONG_TURN {
            let entries = self.driver.applied().index.0.saturating_sub(applied_before.0);
            tracing::warn!(
                "the node's event loop was busy for {took:.0?}, applying {entries} entries; heartbeats were \
                 delayed"
            );
        }
    }

    /// Waits for one input of any kind.
    async fn wait(&mut self, timer: std::pin::Pin<&mut Sleep>) -> Wakeup<M> {
        tokio::select! {
            biased;
            Some(event) = self.events.log.recv() => Wakeup::Event(Event::Log(event)),
            Some(event) = self.events.transport.recv() => Wakeup::Event(Event::Transport(event)),
            Some(event) = self.events.snapshots.recv() => Wakeup::Event(Event::Snapshot(event)),
            Some(done) = self.job_done.recv() => Wakeup::Event(Event::StateJobDone(done)),
            Some(request) = self.requests.recv() => Wakeup::Request(request),
            () = timer => Wakeup::Deadline,
        }
    }

    fn begin_turn(&mut self, wakeup: Wakeup<M>) -> ControlFlow<()> {
        self.proposed_bytes = 0;
        match wakeup {
            Wakeup::Event(event) => self.handle(event),
            Wakeup::Request(request) => return self.handle_request(self.clock.now(), request),
            Wakeup::Deadline => {}
        }
        ControlFlow::Continue(())
    }

    /// Handles the inputs that are already queued, so that they share one flush and one fsync.
    fn drain_inputs(&mut self, now: Time) -> ControlFlow<()> {
        for _ in 0..MAX_BATCH {
            let Ok(event) = self.events.log.try_recv() else { break };
            self.driver.handle(now, Event::Log(event));
        }
        for _ in 0..MAX_BATCH {
            let Ok(event) = self.events.transport.try_recv() else { break };
            // `self.handle` reads the clock again instead of using `now`. If the process was suspended since
            // `now`, the old time could make an expired lease look valid for a follower's read request.
            self.handle(Event::Transport(event));
        }
        // Snapshot events are rare, so drain them all in each batch. A flood of log or network events then cannot starve
        // them.
        while let Ok(event) = self.events.snapshots.try_recv() {
            self.driver.handle(now, Event::Snapshot(event));
        }
        while let Ok(done) = self.job_done.try_recv() {
            self.driver.handle(now, Event::StateJobDone(done));
        }
        for _ in 0..MAX_BATCH {
            if self.proposed_bytes >= MAX_PROPOSED_BYTES {
                break;
            }
            let Ok(request) = self.requests.try_recv() else { break };
            self.handle_request(now, request)?;
        }
        ControlFlow::Continue(())
    }

    fn handle(&mut self, event: Event<M>) {
        self.driver.handle(self.clock.now(), event);
    }

    fn handle_request(&mut self, now: Time, request: Request<M>) -> ControlFlow<()> {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        match request {
            Request::Propose(_, Some(term), _, done) if self.leading_term() != Some(term) => {
                done(Err(ProposeError::NotLeader { leader: self.observed.borrow().leader }));
            }
            Request::Propose(at, _, command, done) => {
                self.stopwatch.record_proposal(at);
                self.proposed_bytes += command.head.len() + command.body.len();
                self.proposals.insert(ticket, done);
                self.driver.propose(now, ticket, &[&command.head, &command.body]);
            }
            Request::Read(consistency, done) => {
                self.read(now, ticket, consistency, ReadCallback::Applied(done))
            }
            Request::ReadAhead(done) => {
                self.read(now, ticket, Consistency::Linearizable, ReadCallback::Ahead(done))
            }
            Request::BackgroundRead(_, done) if self.driver.state_is_lost() => {
                done(Err(ReadError::StateLost))
            }
            Request::BackgroundRead(at, done) => {
                self.driver.read_in_background(at, Box::new(|state, applied| done(Ok((state, applied)))));
            }
            Request::Initialize(configuration, done) => {
                self.proposals.insert(ticket, done);
                self.driver.initialize(now, ticket, configuration);
            }
            Request::ChangeMembers(change, done) => {
                self.proposals.insert(ticket, done);
                self.driver.change_members(now, ticket, change);
            }
            Request::Transfer(to, reply) => {
                self.transfers.insert(ticket, reply);
                self.driver.transfer_leadership(now, ticket, to);
            }
            Request::Status(reply) => {
                let failed_snapshots = self.driver.failed_snapshots();
                let status = NodeStatus {
                    raft: self.driver.raft().status(),
                    applied: self.driver.applied(),
                    snapshot_bytes: self.driver.snapshot_bytes(),
                    uncompressed_snapshot_bytes: self.driver.uncompressed_snapshot_bytes(),
                    next_snapshot_bytes: self.driver.next_snapshot_bytes(),
                    failed_snapshots,
                    snapshot_failure: self.snapshot_failure.clone().filter(|_| failed_snapshots > 0),
                    is_creating_snapshot: self.driver.is_creating_snapshot(),
                };
                respond(reply, status);
            }
            Request::Maintain(step) => {
                if let Some(state) = self.driver.state_mut() {
                    step(state);
                }
            }
            Request::TriggerSnapshot => self.driver.trigger_snapshot(),
            Request::SetLowOnSpace(is_low) => self.driver.set_low_disk_space(now, is_low),
            Request::Shutdown => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    }

    fn read(&mut self, now: Time, ticket: Ticket, consistency: Consistency, callback: ReadCallback<M>) {
        if self.driver.state_is_lost() {
            return callback.fail(ReadError::StateLost);
        }
        if let Err(error) = self.reads.admit(&callback) {
            return callback.fail(error);
        }
        match (&callback, consistency) {
            (ReadCallback::Ahead(_), _) => self.driver.read_ahead(now, ticket),
            (_, Consistency::Linearizable) => self.driver.read(now, ticket, ReadProof::Quorum),
            // Read the clock again: if the process was suspended after `now`, the lease may have expired.
            (_, Consistency::Lease) => self.driver.read(self.clock.now(), ticket, ReadProof::Lease),
            (_, Consistency::Serializable) => return self.reads.push_ready(callback),
        }
        self.reads.push_unconfirmed(ticket, callback);
    }

    /// Publishes the node's state to observers and responds to completed requests. Returns whether reads remain for the
    /// next turn.
    fn finish_turn(&mut self) -> bool {
        // Publish before responding, or a caller could receive its response and then observe an older state.
        self.publish();
        self.log_transfer();
        let mut outcomes = std::mem::take(&mut self.outcomes);
        self.driver.drain_outcomes(&mut outcomes);
        for outcome in outcomes.drain(..) {
            match outcome {
                Outcome::Proposal { ticket, result } => {
                    if let Some(done) = self.proposals.remove(&ticket) {
                        done(result);
                    }
                }
                Outcome::Transfer { ticket, result } => {
                    if let Some(reply) = self.transfers.remove(&ticket) {
                        respond(reply, result);
                    }
                }
                Outcome::Read { ticket, result } => self.reads.resolve(ticket, result.map(drop)),
            }
        }
        self.outcomes = outcomes;
        // Serve no reads after a halt, because a failed apply can leave an entry partially applied.
        let has_reads = self.driver.halt().is_none() && self.reads.serve(&self.driver, self.clock);
        if let Some(job) = self.driver.take_state_job() {
            self.spawn_state_job(job);
        }
        if let Some(reason) = self.driver.take_log_damage() {
            tracing::error!(%reason, "a log entry is corrupt; requesting a copy from the other members");
        }
        while let Some((peer, index)) = self.driver.take_peer_loss() {
            self.metrics.peer_losses.add(1);
            tracing::error!(
                %peer,
                %index,
                "a member has lost entries that it had acknowledged; sending them again. Check its disk, and \
                 never start a node from an older copy of its data"
            );
        }
        if let Some(reason) = self.driver.take_snapshot_failure() {
            tracing::warn!(%reason, "snapshot failed; the log keeps growing until one succeeds");
            self.snapshot_failure = Some(reason.to_string());
        }
        has_reads
    }

    /// Logs the reason for a new automatic leadership transfer.
    fn log_transfer(&mut self) {
        let last = self.driver.raft().last_automatic_transfer();
        if std::mem::replace(&mut self.logged_transfer, last) != last
            && let Some(AutomaticTransfer { to, cause, .. }) = last
        {
            let is_slow = matches!(cause, TransferCause::DiskIsSlow { .. });
            self.metrics.slow_disk_transfers.add(u64::from(is_slow));
            if cause == TransferCause::Removed {
                tracing::info!(%to, "transferring leadership, because {cause}");
            } else {
                tracing::warn!(%to, "transferring leadership, because {cause}");
            }
        }
    }

    fn spawn_state_job(&mut self, job: StateJob<M>) {
        let sender = self.job_done_sender.clone();
        self.job = Some(tokio::task::spawn_blocking(move || {
            // The send fails only if the node has stopped. A stopped node does not need the result.
            drop(sender.blocking_send(job.run()));
        }));
    }

    fn publish(&self) {
        let observation = observe(&self.driver);
        self.observed.send_if_modified(|current| {
            let changed = *current != observation;
            if changed {
                if current.role == RoleName::Leader && self.driver.raft().failed_to_replicate() {
                    tracing::warn!(
                        "stepping down as leader: log replication connections keep failing, although heartbeats \
                         get through. Check this host's network and its MTU"
                    );
                }
                log_change(current, &observation);
                let leader = |seen: &Observation| (seen.leader, seen.term);
                let is_new = observation.leader.is_some() && leader(current) != leader(&observation);
                self.metrics.leader_changes.add(u64::from(is_new));
                *current = observation;
            }
            changed
        });
        let applied = self.driver.applied().index;
        self.applied.send_if_modified(|current| std::mem::replace(current, applied) != applied);
    }

    async fn fail_pending(&mut self) {
        self.requests.close();
        // `recv` also waits for callers that have reserved a slot in the queue but not yet sent a request.
        while let Some(request) = self.requests.recv().await {
            fail_stopped(request);
        }
        for (_, done) in self.proposals.drain() {
            done(Err(ProposeError::Unknown));
        }
        self.reads.fail_all();
    }
}

fn observe<L, T, S, M>(driver: &Driver<L, T, S, M>) -> Observation
where
    L: LogStore,
    T: Transport,
    S: SnapshotStore,
    M: StateMachine,
{
    let raft = driver.raft();
    let term = raft.hard_state().current_term;
    let committed_term = raft.term_at(raft.commit_index());
    Observation {
        role: raft.role(),
        term,
        leader: raft.leader_id(),
        transferring_to: raft.transferring_to(),
        cluster_id: raft.hard_state().cluster_id,
        configuration: raft.configuration().cloned(),
        configuration_index: raft.configuration_index(),
        configuration_committed: raft.configuration_index() <= raft.commit_index(),
        own_term_committed: raft.role() == RoleName::Leader && committed_term == Some(term),
        lacks_room: raft.lacks_room(),
        state_is_lost: driver.state_is_lost(),
    }
}

fn log_change(before: &Observation, after: &Observation) {
    if (before.role, before.term, before.leader) != (after.role, after.term, after.leader) {
        let leader = after.leader.map(tracing::field::display);
        tracing::info!(role = %after.role, term = %after.term, leader, "role changed");
    }
}
