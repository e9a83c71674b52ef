//! The time-dependent part of a simulated node. [`Server`] mirrors three parts of a real node:
//! [`clock::run`](crate::tasks::clock::run), [`LeaseTimes::run`](crate::tasks::lease_expiry::LeaseTimes::run) and the
//! lease renewal handler.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kv_client::command::Command;
use raft_core::testing::cluster::{Command as Drawn, Request, Service, View};
use raft_core::testing::dice::Dice;
use raft_core::time::Time;
use raft_core::types::{LogIndex, Term};

use super::witness::Witness;
use super::{commands, lock};
use crate::store::Store;
use crate::tasks::clock::ClusterTime;
use crate::tasks::lease_expiry::{Renewal, Times};

/// The interval between lease expiry checks.
const TICK: Duration = Duration::from_millis(100);
/// The delay before a read is retried.
const PAUSE: Duration = Duration::from_millis(5);

/// Request numbers reserved for reading the cluster time and expiring leases. Renewals and lock commands use higher
/// numbers.
const READ_TIME: u64 = 0;
const END_LEASES: u64 = 1;

pub(super) struct Server {
    store: Arc<Mutex<Store>>,
    witness: Arc<Mutex<Witness>>,
    dice: Dice,
    clock: ClusterTime,
    /// The term in which the pending cluster time read started, if any.
    reading: Option<Term>,
    /// When the cluster time may next be read.
    reads_at: Time,
    times: Times,
    /// When the next lease expiry check is due, or `None` while a proposal is in flight.
    next_look: Option<Time>,
    renewals: BTreeMap<u64, Renewing>,
    last_request: u64,
}

/// A lease renewal that the server has not answered yet.
#[derive(Clone, Copy)]
struct Renewing {
    lease: u64,
    /// The index of the entry that granted the lease.
    granted: u64,
    asked: Time,
    /// The term in which the node began to renew the lease.
    term: Term,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The renewal waits until this time. The server then reads the lease.
    Waits(Time),
    Reads,
    RemovesDeadline,
}

impl Server {
    pub(super) fn new(
        store: Arc<Mutex<Store>>,
        witness: Arc<Mutex<Witness>>,
        longest_step: Duration,
    ) -> Self {
        let process = lock(&witness).next_process();
        Self {
            store,
            witness,
            dice: Dice::new(process, 0),
            clock: ClusterTime::new(longest_step, Time::ZERO),
            reading: None,
            reads_at: Time::ZERO,
            times: Times::default(),
            next_look: Some(Time::ZERO),
            renewals: BTreeMap::new(),
            last_request: END_LEASES,
        }
    }

    fn entry(&self, View { term, now, .. }: View, command: &Command<'_>) -> Vec<u8> {
        commands::encode(None, self.clock.micros(term, now), command)
    }

    fn tick_clock(&mut self, view: View, requests: &mut Vec<Request>) {
        self.clock.tick(view.now);
        let is_needed = view.leads && !self.clock.is_anchored(view.term) && self.reading.is_none();
        if is_needed && self.reads_at <= view.now {
            (self.reading, self.reads_at) = (Some(view.term), view.now + PAUSE);
            requests.push(Request::Read(READ_TIME));
        }
    }

    fn end_leases(&mut self, view: View, store: &Store, requests: &mut Vec<Request>) {
        if self.next_look.is_none_or(|at| view.now < at) {
            return;
        }
        self.next_look = Some(view.now + TICK);
        if !view.leads {
            self.times = Times::default();
            return;
        }
        let now = self.clock.micros(view.term, view.now);
        if let Some(command) = self.times.next_command(view.term, now, store) {
            requests.push(Request::Propose(END_LEASES, self.entry(view, &command)));
            self.next_look = None;
        }
    }

    /// Continues a renewal after its read or proposal succeeds.
    fn renew(
        &mut self,
        view: View,
        store: &Store,
        number: u64,
        requests: &mut Vec<Request>,
    ) -> Result<(), String> {
        let Some(renewing) = self.renewals.remove(&number).filter(|_| view.leads) else { return Ok(()) };
        let Renewing { lease, granted, asked, term, stage } = renewing;
        let mut next = Stage::Waits(view.now);
        if stage == Stage::Reads {
            let renewal = self.times.renew(term, self.clock.micros(term, view.now), lease, store);
            match renewal {
                _ if term != view.term => {}
                Renewal::Done { .. } => {
                    let is_same = store.lease(lease).is_some_and(|lease| lease.granted == granted);
                    return if is_same { lock(&self.witness).renewed(granted, asked) } else { Ok(()) };
                }
                Renewal::Unknown => return Ok(()),
                Renewal::Waits => next = Stage::Waits(view.now + PAUSE),
                Renewal::IsRecorded(removal) => {
                    next = Stage::RemovesDeadline;
                    let removal = Command::SetDeadlines { term: term.0, deadlines: vec![removal] };
                    requests.push(Request::Propose(number, self.entry(view, &removal)));
                }
            }
        }
        self.renewals.insert(number, Renewing { term: view.term, stage: next, ..renewing });
        Ok(())
    }

    /// Starts a renewal if one is due, and requests a read for each renewal that has finished waiting.
    fn read_leases(&mut self, view: View, requests: &mut Vec<Request>) {
        if view.leads
            && let Some((lease, granted)) = lock(&self.witness).next_renewal()
        {
            self.last_request += 1;
            let (asked, term, stage) = (view.true_time, view.term, Stage::Waits(view.now));
            self.renewals.insert(self.last_request, Renewing { lease, granted, asked, term, stage });
        }
        for (number, renewing) in &mut self.renewals {
            if matches!(renewing.stage, Stage::Waits(until) if until <= view.now) {
                (renewing.stage, renewing.term) = (Stage::Reads, view.term);
                requests.push(Request::Read(*number));
            }
        }
    }
}

impl Service for Server {
    fn encode(&mut self, View { term, now, .. }: View, command: Drawn, first: Option<LogIndex>) -> Vec<u8> {
        commands::entry(self.clock.micros(term, now), command, first)
    }

    fn step(
        &mut self,
        view: View,
        ended: Vec<(u64, bool)>,
        requests: &mut Vec<Request>,
    ) -> Result<(), String> {
        lock(&self.witness).advance(view.true_time)?;
        let shared = Arc::clone(&self.store);
        let store = &*lock(&shared);
        for (number, successful) in ended {
            match number {
                READ_TIME => {
                    if let Some(term) = self.reading.take().filter(|_| successful) {
                        self.clock.anchor(term, store.stats().cluster_time_micros, view.now);
                    }
                }
                END_LEASES => self.next_look = Some(if successful { view.now } else { view.now + TICK }),
                _ if successful => self.renew(view, store, number, requests)?,
                _ => drop(self.renewals.remove(&number)),
            }
        }
        self.tick_clock(view, requests);
        self.end_leases(view, store, requests);
        self.read_leases(view, requests);
        let witness = &mut *lock(&self.witness);
        witness.watch(store, &mut self.dice)?;
        while view.leads
            && let Some(entry) = witness.lock.pending.pop()
        {
            self.last_request += 1;
            requests.push(Request::Propose(self.last_request, entry));
        }
        Ok(())
    }

    fn is_idle(&self) -> bool {
        let store = lock(&self.store);
        self.renewals.is_empty()
            && store.leases().next().is_none()
            && lock(&self.witness).has_seen_all(&store)
    }
}
