//! Calculates the cluster time, which sessions and leases use. The leader writes the cluster time
//! into its log entries, so that all nodes have the same cluster time.
//!
//! When a new leader has applied the first entry of its term, it reads the cluster time from the
//! store. This value is called the anchor of the term. The timestamp of each later entry is the
//! anchor plus the time that has elapsed on the leader since that read. Entries that the leader
//! proposes before it has the anchor contain the time 0. The store keeps the greatest time of all
//! entries, so the cluster time never decreases. The cluster time does not advance while there is
//! no leader. The clocks of different machines are never compared.
//!
//! If the leader's process is suspended, the cluster time advances by at most one election timeout
//! during the suspension. So a long suspension of all nodes does not make the leases expire before
//! clients can renew them. The time to apply a slow command, such as a large delete, also counts as
//! a suspension, because some renewals wait for it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_client::command::{Command, Envelope, UserId};
use parking_lot::{Mutex, MutexGuard};
use raft_core::driver::Applied;
use raft_core::error::{ProposeError, ReadError};
use raft_core::node::{self, Clock, Consistency, NodeHandle};
use raft_core::time::Time;
use raft_core::types::Term;
use tokio::time::{sleep, timeout};

use crate::store::wall_clock::WallClock;
use crate::store::{self, Store, VERSION_2, VERSION_5, VERSION_8, encode_header, set_stamped};

const RETRY_DELAY: Duration = Duration::from_millis(10);

const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// How often a follower reads the wall clock. A step is accepted a minute after the node has noticed it, and that minute
/// should pass before the node has to timestamp a write.
const WALL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The cluster time, as a leader calculates it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClusterTime {
    anchor: Option<Anchor>,
    /// How long the process had been running at the last tick, excluding long suspensions.
    uptime: Duration,
    /// The local time of the last tick.
    ticked_at: Time,
    /// The maximum that one tick adds to `uptime`. A longer gap between ticks is treated as a process suspension.
    max_step: Duration,
}

/// The cluster time that the leader of `term` read from the store, and its uptime at that read.
#[derive(Clone, Copy, Debug)]
struct Anchor {
    term: Term,
    cluster_micros: u64,
    uptime: Duration,
}

impl ClusterTime {
    /// Creates a clock without an anchor. Between two calls of [`tick`](Self::tick), the clock
    /// advances by at most `max_step`.
    #[must_use]
    pub(crate) fn new(max_step: Duration, now: Time) -> Self {
        Self { max_step, ticked_at: now, ..Self::default() }
    }

    /// Advances the clock by the time since the last tick, but by at most `max_step`.
    pub(crate) fn tick(&mut self, now: Time) {
        (self.uptime, self.ticked_at) = (self.uptime_at(now), now);
    }

    fn uptime_at(&self, now: Time) -> Duration {
        self.uptime + now.saturating_since(self.ticked_at).min(self.max_step)
    }

    /// Records that the cluster time was `cluster_micros` at the local time `at`. This pair is the anchor,
    /// from which all cluster times in `term` are calculated. Does nothing if `term` already has an anchor.
    pub(crate) fn anchor(&mut self, term: Term, cluster_micros: u64, at: Time) {
        if self.anchor.is_none_or(|anchor| anchor.term < term) {
            self.anchor = Some(Anchor { term, cluster_micros, uptime: self.uptime_at(at) });
        }
    }

    /// Whether the anchor of `term` is set.
    #[must_use]
    pub(crate) fn is_anchored(&self, term: Term) -> bool {
        self.anchor.is_some_and(|anchor| anchor.term == term)
    }

    /// The cluster time for an entry of `term`, in microseconds, or 0 while the term has no anchor.
    #[must_use]
    pub(crate) fn micros(&self, term: Term, now: Time) -> u64 {
        let Some(anchor) = self.anchor.filter(|anchor| anchor.term == term) else { return 0 };
        let elapsed = self.uptime_at(now).saturating_sub(anchor.uptime).as_micros();
        anchor.cluster_micros.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }
}

/// A shared [`ClusterTime`]. The function [`run`] keeps it up to date, and the service uses the
/// clock to timestamp each new entry.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterClock {
    time: Arc<Mutex<ClusterTime>>,
    clock: Clock,
    wall: WallClock,
}

impl ClusterClock {
    pub(crate) fn new(clock: Clock, wall: WallClock) -> Self {
        Self { time: Arc::default(), clock, wall }
    }

    /// Builds an entry that is proposed now, with the wall-clock time and the flags that the cluster version allows.
    pub(crate) fn entry(
        &self,
        envelope: &Envelope,
        wants_whole_results: bool,
        version: Option<u32>,
        body: Bytes,
    ) -> node::Command {
        let wall_ms = if version >= Some(VERSION_5) { self.wall.now_ms() } else { None };
        let mut head = encode_header(envelope, wants_whole_results && version >= Some(VERSION_2), wall_ms);
        if version >= Some(VERSION_8) {
            set_stamped(&mut head);
        }
        node::Command { head, body }
    }

    pub(crate) const fn wall(&self) -> &WallClock {
        &self.wall
    }

    /// The cluster time for an entry that is proposed now in `term`, in microseconds.
    #[must_use]
    pub(crate) fn micros(&self, term: Term) -> u64 {
        self.time().micros(term, self.clock.now())
    }

    /// Whether the anchor of `term` is set. If so, this node has applied all entries of earlier
    /// terms, because the leader reads the anchor only after it has applied them.
    #[must_use]
    pub(crate) fn is_anchored(&self, term: Term) -> bool {
        self.time().is_anchored(term)
    }

    fn time(&self) -> MutexGuard<'_, ClusterTime> {
        self.time.lock()
    }

    /// Proposes an internal command, one not requested by a client, as the leader of `term`.
    pub(crate) async fn propose(
        &self,
        node: &NodeHandle<Store>,
        term: Term,
        command: &Command<'_>,
    ) -> Result<Applied<store::Applied>, ProposeError> {
        let mut body = Vec::new();
        command.encode(&mut body).expect("the commands of the leader are within the limits");
        self.propose_encoded(node, term, body).await
    }

    /// Like [`propose`](Self::propose), for an encoded command.
    pub(crate) async fn propose_encoded(
        &self,
        node: &NodeHandle<Store>,
        term: Term,
        body: Vec<u8>,
    ) -> Result<Applied<store::Applied>, ProposeError> {
        let envelope = Envelope { tag: None, user: UserId::CLUSTER, cluster_time_micros: self.micros(term) };
        let version = node.observe().borrow().configuration.as_ref().map(|members| members.cluster_version());
        node.propose(self.entry(&envelope, false, version, body.into())).await
    }
}

/// Ticks the clock. Each time this node becomes the leader, reads the cluster time from the store
/// and continues from that time. Returns when the node has stopped.
pub(crate) async fn run(clock: ClusterClock, node: NodeHandle<Store>, max_step: Duration) {
    *clock.time() = ClusterTime::new(max_step, clock.clock.now());
    let mut observed = node.observe();
    loop {
        let (term, is_leader) = {
            let observation = observed.borrow_and_update();
            (observation.term, observation.own_term_committed)
        };
        clock.time().tick(clock.clock.now());
        if is_leader && !clock.time().is_anchored(term) {
            // This read waits until the no-op entry of the term is applied.
            match node.read(Consistency::Linearizable, |store| store.stats().cluster_time_micros).await {
                Ok(micros) => clock.time().anchor(term, micros, clock.clock.now()),
                Err(ReadError::Stopped) => return,
                // The loop repeats the read until it succeeds or the term is over.
                Err(error) => {
                    tracing::debug!(%term, %error, "cannot read the cluster time yet; retrying");
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            }
        }
        if is_leader && let Some(status) = node.status().await {
            // Wait until the current entry, if any, has been applied. A slow command thus delays the next tick, and
            // counts as a suspension.
            _ = node.wait_applied(status.applied.index.next().min(status.raft.commit_index)).await;
        }
        clock.wall.now_ms();
        // Only a leader has a cluster time to advance.
        let interval = if is_leader { TICK_INTERVAL } else { WALL_CHECK_INTERVAL };
        if let Ok(Err(_stopped)) = timeout(interval, observed.changed()).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn at(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn the_time_of_an_entry_is_the_anchor_plus_the_elapsed_time() {
        let mut time = ClusterTime::new(HOUR, at(0));
        time.anchor(Term(3), 7_000_000, at(100));
        assert_eq!(time.micros(Term(3), at(100)), 7_000_000);
        assert_eq!(time.micros(Term(3), at(350)), 7_250_000);
        assert_eq!(time.micros(Term(3), at(50)), 7_000_000, "a clock reading that is older than the anchor");
    }

    #[test]
    fn timestamps_are_zero_until_the_term_has_an_anchor() {
        let mut time = ClusterTime::new(HOUR, at(0));
        assert_eq!(time.micros(Term(1), at(100)), 0);
        time.anchor(Term(3), 7_000_000, at(100));
        assert_eq!(time.micros(Term(5), at(9_000)), 0, "the time without a leader must not count");
    }

    #[test]
    fn a_term_has_one_anchor_and_older_terms_do_not_replace_it() {
        let mut time = ClusterTime::new(HOUR, at(0));
        time.anchor(Term(3), 7_000_000, at(100));
        time.anchor(Term(3), 7_000_000, at(900));
        assert_eq!(time.micros(Term(3), at(1_100)), 8_000_000);
        time.anchor(Term(2), 1, at(1_100));
        assert!(time.is_anchored(Term(3)));
        time.anchor(Term(4), 8_000_000, at(2_000));
        assert_eq!((time.micros(Term(4), at(2_001)), time.micros(Term(3), at(2_001))), (8_001_000, 0));
    }

    #[test]
    fn a_suspension_advances_the_time_by_at_most_one_step() {
        let mut time = ClusterTime::new(Duration::from_millis(500), at(0));
        time.anchor(Term(3), 0, at(0));
        for tick in 1..=10 {
            time.tick(at(tick * 100));
        }
        assert_eq!(time.micros(Term(3), at(1_050)), 1_050_000);
        assert_eq!(time.micros(Term(3), at(90_000)), 1_500_000);
        time.tick(at(90_000));
        assert_eq!(time.micros(Term(3), at(90_100)), 1_600_000);
    }
}
