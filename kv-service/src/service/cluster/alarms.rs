//! Raises and clears the `NOSPACE` alarm.
//!
//! Alarms are replicated, so every member lists the same alarms. The leader raises an *automatic* alarm when the
//! cluster runs out of quota, memory or disk space, and clears it once space is free. That alarm is only informational:
//! the quota and memory checks reject the writes. If an operator disarms it, the next rejected write raises it again. A
//! *manual* alarm, raised by a client, blocks writes until a client disarms it.

use std::mem;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use raft_core::node::Observation;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::config::ServiceConfig;
use crate::service::{Service, Shared};
use crate::store::{Alarm, AlarmCommand, AlarmKind, VERSION_3};
use crate::tasks::retention::{self, MAX_POLL_INTERVAL};

/// An out-of-space condition that has no replicated alarm yet.
#[derive(Debug, Default)]
pub(in crate::service) struct Unreported {
    exists: AtomicBool,
    detected: Notify,
}

impl Service {
    /// Keeps the store within its limits, and maintains the `NOSPACE` alarm. Returns when the node stops.
    pub(crate) async fn run_retention(&self) {
        let Shared { quota, clock, .. } = self.parts.shared.clone();
        let ServiceConfig {
            retention: limits,
            history_revisions: revisions,
            deleted_retention: deleted_stay,
            ..
        } = self.parts.config;
        tokio::select! {
            biased;
            () = retention::run(limits, revisions, deleted_stay, (quota, &self.parts.memory), clock, self.parts.node.clone()) => {}
            () = self.maintain_no_space_alarm() => {}
        }
    }

    /// The active alarms, according to the entries that this node has applied.
    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let mut alarms = self.parts.shared.alarms.list();
        // Report `NOSPACE` even if it is not replicated yet, because full disks or an old cluster version can prevent
        // its replication.
        let is_leader = self.observed.borrow().own_term_committed;
        if (is_leader || !self.replicates_alarms())
            && self.unreported_alarms.exists.load(Relaxed)
            && !has_no_space_alarm(&alarms)
        {
            alarms.push(self.no_space_alarm());
        }
        for divergence in self.divergence_alarms() {
            if !alarms.iter().any(|alarm| (alarm.kind, alarm.member) == (divergence.kind, divergence.member))
            {
                alarms.push(divergence);
            }
        }
        alarms
    }

    /// The alarms that affect this node. An automatic `CORRUPT` alarm affects only the diverged member.
    pub(crate) fn local_alarms(&self) -> Vec<Alarm> {
        let mut alarms = self.alarms();
        alarms.retain(|alarm| !alarm.is_divergence() || alarm.member == self.parts.local.node_id.get());
        alarms
    }

    pub(crate) fn replicates_alarms(&self) -> bool {
        self.cluster_version() >= Some(VERSION_3)
    }

    /// Before `NOSPACE` is disarmed, waits for the leader to measure the store again, so that the next write can use
    /// the space that the operator just freed.
    pub(crate) async fn prepare_disarm(&self) {
        sleep(2 * MAX_POLL_INTERVAL).await;
        self.unreported_alarms.exists.store(false, Relaxed);
    }

    /// Whether the cluster ran out of space since the last call, in which case the leader compacted the history.
    pub(crate) fn take_was_full(&self) -> bool {
        self.was_full.swap(false, Relaxed) || self.is_full()
    }

    /// Whether this node, as leader, would reject writes that grow the store.
    pub(in crate::service) fn is_out_of_space(&self) -> bool {
        self.is_full() || self.parts.shared.alarms.is_manual(AlarmKind::NoSpace)
    }

    /// Like `is_out_of_space`, but valid on any member. Only the leader's quota and memory matter, so a follower checks
    /// the replicated alarm instead of its own usage.
    pub(in crate::service) fn is_cluster_out_of_space(&self) -> bool {
        if self.is_follower() && self.replicates_alarms() {
            has_no_space_alarm(&self.parts.shared.alarms.list()) || self.observed.borrow().lacks_room
        } else {
            self.is_out_of_space()
        }
    }

    /// Whether the quota is reached, memory is exhausted, or the disks are low on space.
    fn is_full(&self) -> bool {
        self.parts.shared.quota.is_reached()
            || self.parts.memory.refuses_writes()
            || self.observed.borrow().lacks_room
    }

    /// Makes the leader raise `NOSPACE`, unless that alarm is already active.
    pub(in crate::service) fn report_no_space(&self) {
        if !has_no_space_alarm(&self.parts.shared.alarms.list())
            && !self.unreported_alarms.exists.swap(true, Relaxed)
        {
            self.unreported_alarms.detected.notify_one();
        }
    }

    fn no_space_alarm(&self) -> Alarm {
        Alarm { kind: AlarmKind::NoSpace, member: self.parts.local.node_id.get(), is_automatic: true }
    }

    async fn maintain_no_space_alarm(&self) {
        let mut was_full = false;
        loop {
            _ = timeout(MAX_POLL_INTERVAL, self.unreported_alarms.detected.notified()).await;
            // A new leader keeps an existing alarm until it has measured the store itself.
            let Observation { own_term_committed: is_leader, term, .. } = *self.observed.borrow();
            let is_measured = self.parts.shared.quota.is_measured_in(term);
            let (is_full, alarms) = (self.is_full(), self.parts.shared.alarms.list());
            let has_changed = mem::replace(&mut was_full, is_full) != is_full;
            if !is_full || has_no_space_alarm(&alarms) {
                self.unreported_alarms.exists.store(false, Relaxed);
            } else if has_changed {
                self.unreported_alarms.exists.store(true, Relaxed);
            }
            let automatic = alarms.into_iter().find(|alarm| alarm.is_automatic);
            self.was_full.fetch_or(has_changed || is_full || automatic.is_some(), Relaxed);
            let command = match automatic {
                Some(alarm) if is_measured && !is_full && !self.parts.memory.is_at_ceiling() => {
                    AlarmCommand::ClearAlarm(alarm)
                }
                // Wait for the measurement, because the local store can be temporarily oversized during log replay.
                None if is_measured && self.unreported_alarms.exists.load(Relaxed) => {
                    AlarmCommand::RaiseAlarm(self.no_space_alarm())
                }
                _ => continue,
            };
            if is_leader && self.replicates_alarms() {
                let mut body = Vec::new();
                command.encode(&mut body);
                match self.parts.shared.clock.propose_encoded(&self.parts.node, term, body).await {
                    Ok(_) => self.unreported_alarms.exists.store(false, Relaxed),
                    Err(error) => tracing::debug!(%error, "cannot update the NOSPACE alarm yet; retrying"),
                }
            }
        }
    }
}

fn has_no_space_alarm(alarms: &[Alarm]) -> bool {
    alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace)
}
