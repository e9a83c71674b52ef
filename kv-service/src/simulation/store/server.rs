//! The time-dependent part of a simulated node. [`Server`] mirrors three parts of a real node:
//! [`clock::run`](crate::tasks::clock::run), [`LeaseTimes::run`](crate::tasks::lease_expiry::LeaseTimes::run) and the
//! lease renewal handler.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kv_client::command::Command;
use parking_lot::Mutex;
use raft_core::testing::cluster::{Command as Drawn, Request, Service, View};
use raft_core::testing::dice::Dice;
use raft_core::time::Time;
use raft_core::types::{LogIndex, Term};

use super::commands;
use super::oracle::Oracle;
use crate::store::Store;
use crate::tasks::clock::ClusterTime;
use crate::tasks::lease_expiry::{ExpiryTracker, Renewal};

/// The interval between lease expiry checks.
const TICK: Duration = Duration::from_millis(100);
const READ_RETRY_DELAY: Duration = Duration::from_millis(5);

/// Request numbers reserved for reading the cluster time and expiring leases. Renewals and lock commands use higher
/// numbers.
const READ_TIME: u64 = 0;
const EXPIRE_LEASES: u64 = 1;

pub(super) struct Server {
    store: Arc<Mutex<Store>>,
    oracle: Arc<Mutex<Oracle>>,
    dice: Dice,
    clock: ClusterTime,
    /// While a read of the cluster time is pending, the term in which it started.
    time_read_term: Option<Term>,
    next_time_read: Time,
    expiry: ExpiryTracker,
    /// When the next lease expiry check is due, or `None` while a proposal is in flight.
    next_expiry_check: Option<Time>,
    renewals: BTreeMap<u64, PendingRenewal>,
    last_request: u64,
}

#[derive(Clone, Copy)]
struct PendingRenewal {
    lease: u64,
    /// The index of the entry that granted the lease.
    granted: u64,
    requested_at: Time,
    /// The term in which the node began to renew the lease.
    term: Term,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The renewal waits until this time. The server then reads the lease.
    Waiting(Time),
    Reading,
    RemovingDeadline,
}

impl Server {
    pub(super) fn new(store: Arc<Mutex<Store>>, oracle: Arc<Mutex<Oracle>>, max_step: Duration) -> Self {
        let process = oracle.lock().next_process();
        Self {
            store,
            oracle,
            dice: Dice::new(process, 0),
            clock: ClusterTime::new(max_step, Time::ZERO),
            time_read_term: None,
            next_time_read: Time::ZERO,
            expiry: ExpiryTracker::default(),
            next_expiry_check: Some(Time::ZERO),
            renewals: BTreeMap::new(),
            last_request: EXPIRE_LEASES,
        }
    }

    fn entry(&self, View { term, now, .. }: View, command: &Command<'_>) -> Vec<u8> {
        commands::encode(None, self.clock.micros(term, now), command)
    }

    fn tick_clock(&mut self, view: View, requests: &mut Vec<Request>) {
        self.clock.tick(view.now);
        let is_needed = view.leads && !self.clock.is_anchored(view.term) && self.time_read_term.is_none();
        if is_needed && self.next_time_read <= view.now {
            (self.time_read_term, self.next_time_read) = (Some(view.term), view.now + READ_RETRY_DELAY);
            requests.push(Request::Read(READ_TIME));
        }
    }

    fn expire_leases(&mut self, view: View, store: &Store, requests: &mut Vec<Request>) {
        if self.next_expiry_check.is_none_or(|at| view.now < at) {
            return;
        }
        self.next_expiry_check = Some(view.now + TICK);
        if !view.leads {
            self.expiry = ExpiryTracker::default();
            return;
        }
        let now = self.clock.micros(view.term, view.now);
        if let Some(command) = self.expiry.next_command(view.term, now, store) {
            requests.push(Request::Propose(EXPIRE_LEASES, self.entry(view, &command)));
            self.next_expiry_check = None;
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
        let PendingRenewal { lease, granted, requested_at, term, stage } = renewing;
        let mut next = Stage::Waiting(view.now);
        if stage == Stage::Reading {
            let renewal = self.expiry.renew(term, self.clock.micros(term, view.now), lease, store);
            match renewal {
                _ if term != view.term => {}
                Renewal::Done { .. } => {
                    let is_same = store.lease(lease).is_some_and(|lease| lease.granted == granted);
                    return if is_same {
                        self.oracle.lock().record_renewal(granted, requested_at)
                    } else {
                        Ok(())
                    };
                }
                Renewal::Unknown => return Ok(()),
                Renewal::RetryLater => next = Stage::Waiting(view.now + READ_RETRY_DELAY),
                Renewal::HasDeadline(removal) => {
                    next = Stage::RemovingDeadline;
                    let removal = Command::SetDeadlines { term: term.0, deadlines: vec![removal] };
                    requests.push(Request::Propose(number, self.entry(view, &removal)));
                }
            }
        }
        self.renewals.insert(number, PendingRenewal { term: view.term, stage: next, ..renewing });
        Ok(())
    }

    /// Starts a renewal if one is due, and requests a read for each renewal that has finished waiting.
    fn read_leases(&mut self, view: View, requests: &mut Vec<Request>) {
        if view.leads
            && let Some((lease, granted)) = self.oracle.lock().next_renewal()
        {
            self.last_request += 1;
            let (requested_at, term, stage) = (view.true_time, view.term, Stage::Waiting(view.now));
            self.renewals
                .insert(self.last_request, PendingRenewal { lease, granted, requested_at, term, stage });
        }
        for (number, renewing) in &mut self.renewals {
            if matches!(renewing.stage, Stage::Waiting(until) if until <= view.now) {
                (renewing.stage, renewing.term) = (Stage::Reading, view.term);
                requests.push(Request::Read(*number));
            }
        }
    }
}

impl Service for Server {
    fn encode(&mut self, View { term, now, .. }: View, command: Drawn, session: Option<LogIndex>) -> Vec<u8> {
        commands::entry(self.clock.micros(term, now), command, session)
    }

    fn step(
        &mut self,
        view: View,
        completed: Vec<(u64, bool)>,
        requests: &mut Vec<Request>,
    ) -> Result<(), String> {
        self.oracle.lock().advance(view.true_time)?;
        let shared = Arc::clone(&self.store);
        let store = &*shared.lock();
        for (number, successful) in completed {
            match number {
                READ_TIME => {
                    if let Some(term) = self.time_read_term.take().filter(|_| successful) {
                        self.clock.anchor(term, store.stats().cluster_time_micros, view.now);
                    }
                }
                EXPIRE_LEASES => {
                    self.next_expiry_check = Some(if successful { view.now } else { view.now + TICK })
                }
                _ if successful => self.renew(view, store, number, requests)?,
                _ => drop(self.renewals.remove(&number)),
            }
        }
        self.tick_clock(view, requests);
        self.expire_leases(view, store, requests);
        self.read_leases(view, requests);
        let oracle = &mut *self.oracle.lock();
        oracle.check_watches(store, &mut self.dice)?;
        while view.leads
            && let Some(entry) = oracle.lock.pending.pop()
        {
            self.last_request += 1;
            requests.push(Request::Propose(self.last_request, entry));
        }
        Ok(())
    }

    fn is_idle(&self) -> bool {
        let store = self.store.lock();
        self.renewals.is_empty() && store.leases().next().is_none() && self.oracle.lock().has_seen_all(&store)
    }
}
