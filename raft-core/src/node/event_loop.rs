//! The node's event loop, which passes events and requests to the driver and responds to callers. One iteration of the
//! loop is called a *turn*.

use std::future::poll_fn;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use foldhash::HashMap;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, yield_now};

use super::alarm::Alarm;
use super::applied_index::AppliedPublisher;
use super::handle::{Consistency, NodeHandle, NodeStatus, Observation};
use super::inbox::{self, Inbox};
use super::metrics::{Metrics, Positions, Stopwatch};
use super::reads::{ReadCallback, Reads};
use super::requests::{self, ProposalDone, Request, Requests, respond};
use super::turn_timer::TurnTimer;
use super::{Clock, Events, Hooks, StoreEvent};
use crate::driver::{Driver, Event, Outcome, StateJob, StateJobDone};
use crate::error::{Halt, ProposeError, ReadError, TransferError};
use crate::raft::input::Ticket;
use crate::raft::message::ReadProof;
use crate::raft::{AutomaticTransfer, RoleName, TransferCause};
use crate::state_machine::StateMachine;
use crate::storage::{LogStore, SnapshotStore};
use crate::time::Time;
use crate::transport::{Transport, TransportEvent};
use crate::types::{LogIndex, NodeId, Term};

/// The maximum number of store events, and of transport events, in one batch.
const MAX_BATCH: usize = 4096;

/// A turn this long is logged as a warning, because peers may conclude that the node has failed.
const LONG_TURN: Duration = Duration::from_millis(250);

/// Limit on proposal bytes per turn, which bounds the time spent copying and checksumming them.
const MAX_PROPOSED_BYTES: usize = 2 << 20;

/// A turn that has run for less than this may flush a second time, see `EventLoop::flush`.
const SHORT_TURN: Duration = Duration::from_micros(50);

pub(super) struct EventLoop<L, T, S, M: StateMachine> {
    driver: Driver<L, T, S, M>,
    clock: Clock,
    requests: Requests<M>,
    events: Events,
    /// The transport events collected for the next turn.
    transport_events: Vec<TransportEvent>,
    job_done_sender: inbox::Sender<StateJobDone<M>>,
    job_done: Inbox<StateJobDone<M>>,
    /// The background job that owns the state machine.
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
    /// A copy of the value in `observed`, so that a turn without changes takes no lock.
    published: Observation,
    applied: AppliedPublisher,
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
        events: Events,
    ) -> (Self, NodeHandle<M>) {
        let (sender, requests) = requests::queue();
        let published = observe(&driver);
        let (observed, observations) = watch::channel(published.clone());
        let applied = AppliedPublisher::default();
        applied.publish(driver.applied().index);
        let applied_receiver = applied.subscribe();
        let (job_done_sender, job_done) = inbox::inbox();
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
            transport_events: Vec::new(),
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
            published,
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
        self.fail_pending();
        // A running job owns the on-disk state and keeps its files open. Wait until the job ends, so that a restarted
        // node can open them.
        if let Some(job) = self.job.take().filter(|_| self.driver.state_is_on_disk()) {
            drop(job.await);
        }
        result
    }

    async fn run_until_stopped(&mut self) -> Result<(), Halt> {
        let mut alarm = Alarm::new();
        let mut flow = ControlFlow::Continue(());
        let mut has_work = false;
        let mut turns = TurnTimer::default();
        while flow.is_continue() {
            let was_suspended = !has_work && self.wait(&mut alarm).await;
            // The runtime polls sockets only while this task is suspended. A busy task, such as one that replays a long
            // log, never has to wait for input, so it must yield explicitly or heartbeats would be delayed.
            if !was_suspended {
                yield_now().await;
            } else if let Some(delay) = alarm.delay() {
                self.metrics.delay.record(delay);
            }
            let now = self.collect_inputs();
            let turn = turns.begin(now, || self.clock.thread_cpu_time());
            let applied = self.driver.applied().index;
            self.handle_events(now);
            flow = self.handle_requests(now);
            if now >= self.driver.next_deadline() {
                self.driver.handle(now, Event::Tick);
            }
            self.flush(now);
            let has_reads = self.finish_turn();
            if let Some(halt) = self.driver.halt() {
                return Err(halt.clone());
            }
            let ended = self.clock.now();
            self.measure_writes(ended);
            self.metrics.record_turn(turn.end(ended, || self.clock.thread_cpu_time()));
            self.warn_of_long_turn(ended.saturating_since(now), applied);
            let deadline = self.driver.next_deadline();
            has_work = has_reads || deadline <= ended;
            if !has_work {
                alarm.ring_by(ended, deadline);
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

    /// Waits for an input or the alarm. Returns whether the task was suspended.
    async fn wait(&mut self, alarm: &mut Alarm) -> bool {
        let mut was_suspended = false;
        poll_fn(|context| {
            if self.poll_has_input(context) || alarm.poll_has_rung(context) {
                return Poll::Ready(was_suspended);
            }
            was_suspended = true;
            Poll::Pending
        })
        .await
    }

    fn poll_has_input(&mut self, context: &mut Context<'_>) -> bool {
        // A closed channel is always ready, so count only the events received.
        _ = self.events.transport.poll_recv_many(context, &mut self.transport_events, MAX_BATCH);
        !self.transport_events.is_empty()
            || self.requests.poll_has_items(context)
            || self.events.stores.poll_has_items(context)
            || (self.job.is_some() && self.job_done.poll_has_items(context))
    }

    /// Collects the inputs that are already queued, so that they share one flush and one fsync. Returns the time to
    /// handle them at.
    ///
    /// The process can be suspended at any point, and a time from before a read arrived could make an expired lease look
    /// valid. The clock is therefore read last, and later requests and messages wait for the next turn.
    fn collect_inputs(&mut self) -> Time {
        self.requests.collect();
        self.events.stores.collect();
        while self.transport_events.len() < MAX_BATCH
            && let Ok(event) = self.events.transport.try_recv()
        {
            self.transport_events.push(event);
        }
        if self.job.is_some() {
            self.job_done.collect();
        }
        self.clock.now()
    }

    fn handle_events(&mut self, now: Time) {
        self.handle_store_events(now);
        for event in self.transport_events.drain(..) {
            self.driver.handle(now, Event::Transport(event));
        }
        if let Some(done) = self.job_done.pop() {
            self.job = None;
            self.driver.handle(now, Event::StateJobDone(done));
        }
    }

    fn handle_store_events(&mut self, now: Time) {
        for _ in 0..MAX_BATCH {
            match self.events.stores.pop() {
                Some(StoreEvent::Log(event)) => self.driver.handle(now, Event::Log(event)),
                Some(StoreEvent::Snapshot(event)) => self.driver.handle(now, Event::Snapshot(event)),
                None => break,
            }
        }
    }

    fn handle_requests(&mut self, now: Time) -> ControlFlow<()> {
        self.proposed_bytes = 0;
        while self.proposed_bytes < MAX_PROPOSED_BYTES
            && let Some(request) = self.requests.pop()
        {
            self.handle_request(now, request)?;
        }
        self.requests.free_slots();
        ControlFlow::Continue(())
    }

    /// Flushes the driver. A store may complete a write during the flush, as a log in memory always does, and a separate
    /// turn for that event would cost more than the write. The turn therefore handles the event and flushes again, but
    /// only once and only if it is still short, so heartbeats never wait for two long flushes.
    fn flush(&mut self, began: Time) {
        self.driver.flush(began);
        if !self.events.stores.collect() {
            return;
        }
        let now = self.clock.now();
        if now.saturating_since(began) < SHORT_TURN {
            self.handle_store_events(now);
            self.driver.flush(now);
        }
    }

    fn handle_request(&mut self, now: Time, request: Request<M>) -> ControlFlow<()> {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        match request {
            Request::Propose(_, Some(term), _, done) if self.leading_term() != Some(term) => {
                done.complete(Err(ProposeError::NotLeader { leader: self.published.leader }));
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
            (_, Consistency::Lease) => self.driver.read(now, ticket, ReadProof::Lease),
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
                        done.complete(result);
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
            drop(sender.send(job.run()));
        }));
    }

    fn publish(&mut self) {
        let observation = observe(&self.driver);
        if observation != self.published {
            self.report_change(&observation);
            self.published = observation.clone();
            self.observed.send_replace(observation);
        }
        self.applied.publish(self.driver.applied().index);
    }

    fn report_change(&self, after: &Observation) {
        let before = &self.published;
        if before.role == RoleName::Leader && self.driver.raft().failed_to_replicate() {
            tracing::warn!(
                "stepping down as leader: log replication connections keep failing, although heartbeats \
                 get through. Check this host's network and its MTU"
            );
        }
        log_change(before, after);
        let leader = |seen: &Observation| (seen.leader, seen.term);
        let is_new = after.leader.is_some() && leader(before) != leader(after);
        self.metrics.leader_changes.add(u64::from(is_new));
    }

    fn fail_pending(&mut self) {
        self.requests.fail_all();
        for (_, done) in self.proposals.drain() {
            done.complete(Err(ProposeError::Unknown));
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
