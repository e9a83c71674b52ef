//! Runs one [`Driver`] with simulated stores, a transport and a clock that the test controls.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::driver::{Applied, Driver, Event, Outcome, Parts, SnapshotPolicy, StateJob};
use raft_core::testing::sim_log::{LogImage, SimLog, Survivors};
use raft_core::testing::sim_snapshots::{SimSnapshots, SnapshotImage};
use raft_core::types::ClusterId;
use raft_core::{
    Configuration, LogIndex, Message, Options, ProposeError, ReadError, ReadProof, RoleName, StartError,
    Ticket, Time,
};

use super::ledger::Ledger;
use super::wire::Wire;
use super::{HEARTBEAT, id, options};

type Events = Arc<Mutex<VecDeque<Event<Ledger>>>>;

/// A driver, its stores, and the outcome of each request.
pub(crate) struct DriverNode {
    pub(crate) driver: Driver<SimLog, Wire, SimSnapshots, Ledger>,
    pub(crate) log: SimLog,
    pub(crate) snapshots: SimSnapshots,
    pub(super) number: u64,
    settings: Settings,
    pub(super) wire: Wire,
    events: Events,
    pub(crate) now: Time,
    pub(crate) log_stalls: bool,
    pub(crate) snapshots_stall: bool,
    /// If true, a [`StateJob`] does not run at once, but waits in `job` until the test runs it.
    pub(crate) state_jobs_stall: bool,
    pub(crate) job: Option<StateJob<Ledger>>,
    last_ticket: u64,
    proposals: BTreeMap<Ticket, Result<Applied<usize>, ProposeError>>,
    reads: BTreeMap<Ticket, Result<LogIndex, ReadError>>,
}

impl DriverNode {
    /// Starts node `number`.
    #[track_caller]
    pub(crate) fn start(number: u64, settings: &Settings, log: LogImage, snapshots: SnapshotImage) -> Self {
        Self::try_start(number, settings, log, snapshots)
            .expect("the options are valid and the snapshot loads")
    }

    /// Like [`start`](Self::start), but returns the error of a node that cannot start.
    pub(crate) fn try_start(
        number: u64,
        settings: &Settings,
        log: LogImage,
        snapshots: SnapshotImage,
    ) -> Result<Self, StartError> {
        let events = Events::default();
        let (log_events, snapshot_events) = (Arc::clone(&events), Arc::clone(&events));
        let (log, recovered) =
            SimLog::open(log, Arc::new(move |event| log_events.lock().unwrap().push_back(Event::Log(event))));
        let (snapshots, corrupt) = SimSnapshots::open(
            snapshots,
            Arc::new(move |event| snapshot_events.lock().unwrap().push_back(Event::Snapshot(event))),
        );
        assert_eq!(corrupt, []);
        let wire = Wire::default();
        let now = Time::ZERO + Duration::from_secs(1_000);
        let parts = Parts {
            id: id(number),
            options: settings.options.clone(),
            policy: settings.policy.clone(),
            seed: number,
            recovered,
            log: log.clone(),
            transport: wire.clone(),
            snapshots: snapshots.clone(),
            state_machine: Ledger::default(),
        };
        Ok(Self {
            driver: Driver::new(now, parts)?,
            log,
            snapshots,
            number,
            settings: settings.clone(),
            wire,
            events,
            now,
            log_stalls: false,
            snapshots_stall: false,
            state_jobs_stall: false,
            job: None,
            last_ticket: 0,
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
        })
    }

    fn next_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        Ticket(self.last_ticket)
    }

    /// Proposes a command. The node appends it to its log at the next flush.
    pub(crate) fn proposes(&mut self, command: &str) -> Ticket {
        let ticket = self.next_ticket();
        self.driver.propose(self.now, ticket, &[command.as_bytes()]);
        ticket
    }

    /// Requests a linearizable read.
    pub(crate) fn is_asked_to_read(&mut self) -> Ticket {
        let ticket = self.next_ticket();
        self.driver.read(self.now, ticket, ReadProof::Quorum);
        ticket
    }

    /// Asks this node to create a cluster with `configuration`, as an operator does.
    pub(crate) fn bootstraps(&mut self, configuration: Configuration) -> Ticket {
        let ticket = self.next_ticket();
        self.driver.initialize(self.now, ticket, configuration);
        ticket
    }

    /// Passes an event to the driver.
    pub(crate) fn handles(&mut self, event: Event<Ledger>) {
        self.driver.handle(self.now, event);
    }

    /// Runs the event loop once: passes the events of the stores to the driver, flushes it, and collects the
    /// outcomes. Returns whether the node may have more to do.
    pub(crate) fn runs_once(&mut self) -> bool {
        let mut busy = self.flushes();
        busy |= self.collect_outcomes();
        if self.job.is_none() {
            self.job = self.driver.take_state_job();
        }
        if !self.state_jobs_stall {
            busy |= self.runs_state_job();
        }
        busy || self.driver.next_deadline() == Time::ZERO
    }

    /// Passes the events of the stores to the driver, and flushes it. Returns whether there was an event.
    pub(crate) fn flushes(&mut self) -> bool {
        let events = std::mem::take(&mut *self.events.lock().unwrap());
        let had_events = !events.is_empty();
        for event in events {
            self.handles(event);
        }
        self.driver.flush(self.now);
        had_events
    }

    fn collect_outcomes(&mut self) -> bool {
        let mut outcomes = Vec::new();
        self.driver.drain_outcomes(&mut outcomes);
        let had_outcomes = !outcomes.is_empty();
        for outcome in outcomes {
            match outcome {
                Outcome::Proposal { ticket, result } => {
                    assert!(self.proposals.insert(ticket, result).is_none(), "{ticket:?} ended twice");
                }
                Outcome::Transfer { ticket, .. } => panic!("{ticket:?} was not requested"),
                Outcome::Read { ticket, result } => {
                    assert!(self.reads.insert(ticket, result).is_none(), "{ticket:?} ended twice");
                }
            }
        }
        had_outcomes
    }

    /// Runs the waiting [`StateJob`]. Returns false if no job was waiting.
    pub(crate) fn runs_state_job(&mut self) -> bool {
        let Some(job) = self.job.take() else { return false };
        self.handles(Event::StateJobDone(job.run()));
        true
    }

    /// Runs the event loop and the stores until the node waits only for its timer or for other nodes.
    pub(crate) fn settles(&mut self) {
        for _ in 0..10_000 {
            let mut busy = self.runs_once();
            if !self.log_stalls && self.log.pending_writes() + self.log.pending_reads() > 0 {
                self.log.run();
                busy = true;
            }
            if !self.snapshots_stall {
                busy |= self.snapshots.complete_next();
            }
            if !busy || self.driver.halt().is_some() {
                return;
            }
        }
        panic!("the event loop never becomes idle");
    }

    /// Advances the clock to the driver's next deadline, unless that has passed, and lets the timer fire.
    pub(crate) fn timer_fires(&mut self) {
        self.now = self.now.max(self.driver.next_deadline());
        self.handles(Event::Tick);
        // An election timeout takes two ticks, one heartbeat interval apart. Send the second tick too,
        // because only that tick starts the campaign.
        if self.role() != RoleName::Leader && self.driver.next_deadline() <= self.now + HEARTBEAT {
            self.now = self.now.max(self.driver.next_deadline());
            self.handles(Event::Tick);
        }
        self.settles();
    }

    /// From now on, the transport refuses messages to these peers because their queues are full. The
    /// transport accepts messages to all other peers.
    pub(crate) fn set_full_queues(&self, peers: impl IntoIterator<Item = u64>) {
        self.wire.set_full_queues(peers);
    }

    /// The messages that the node has sent since the last call.
    pub(crate) fn sent(&self) -> Vec<(u64, Message)> {
        self.wire.take_messages()
    }

    /// The size of the entries and snapshots that the node has received since its start.
    pub(crate) fn received_bytes(&self) -> u64 {
        self.wire.received_bytes()
    }

    /// The cluster and the configuration that the driver has passed to the transport.
    pub(crate) fn transport_settings(&self) -> (Option<ClusterId>, Option<Arc<Configuration>>) {
        self.wire.settings()
    }

    /// The outcome of a proposal, or `None` if the proposal is still pending.
    pub(crate) fn outcome(&self, proposal: Ticket) -> Option<Result<usize, ProposeError>> {
        self.proposals.get(&proposal).map(|result| result.clone().map(|applied| applied.reply))
    }

    /// The outcome of a read, or `None` if the read is still pending.
    pub(crate) fn read_outcome(&self, read: Ticket) -> Option<Result<LogIndex, ReadError>> {
        self.reads.get(&read).copied()
    }

    pub(crate) fn role(&self) -> RoleName {
        self.driver.raft().role()
    }

    pub(crate) fn applied(&self) -> u64 {
        self.driver.applied().index.0
    }

    /// The applied commands.
    pub(crate) fn commands(&self) -> Vec<String> {
        self.driver.state().expect("no state job holds the state machine").commands.clone()
    }

    /// Simulates a power failure. Returns the durable contents of both stores.
    pub(crate) fn crashes(&self) -> (LogImage, SnapshotImage) {
        (self.log.crash(Survivors::default()), self.snapshots.crash(false))
    }

    /// Restarts the node with these contents on its disks. The node keeps its clock, and gets a new transport.
    pub(super) fn restarts_from(&mut self, (log, snapshots): (LogImage, SnapshotImage)) {
        *self = Self { now: self.now, ..Self::start(self.number, &self.settings, log, snapshots) };
    }
}

/// The settings of all drivers in a cluster.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) options: Options,
    pub(crate) policy: SnapshotPolicy,
}

impl Default for Settings {
    fn default() -> Self {
        // The nodes take no snapshots unless a test requests them.
        Self { options: options(), policy: SnapshotPolicy { every_bytes: usize::MAX, alignment: 1 } }
    }
}
