//! Tracks whether this node can serve clients, for health probes and long-lived streams.
//!
//! A client cannot tell a stuck stream from an idle cluster, so an unhealthy node ends its streams, and the clients
//! resume them on another node.

use std::sync::Arc;
use std::time::Duration;

use raft_core::node::{Consistency, NodeHandle};
use raft_core::types::LogIndex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use crate::limits::{APPLY_CHECK_INTERVAL, NO_LEADER_TIMEOUT};
use crate::node::health::{NetworkFault, StallDetector, stall_timeout};
use crate::node::watched;
use crate::service::Service;
use crate::store::{Activity, Store};
use crate::tasks::notifier::Notifier;

/// The node's current health problems.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    /// The node has applied all entries that were committed before it started.
    pub(crate) has_caught_up: bool,
    /// The node has had no leader for two election timeouts.
    pub(crate) is_leader_missing: bool,
    /// The node has no leader, and for two election timeouts has found no quorum that is electing one.
    pub(crate) lacks_quorum: bool,
    /// The node has had no leader for [`NO_LEADER_TIMEOUT`].
    pub(crate) has_lost_leader: bool,
    /// The node is serving watches but has not caught up with the leader for a long time, possibly due to a hung disk.
    pub(crate) is_stuck: bool,
    /// The node was restored, and waits because of another cluster, or has yet to look for one.
    pub(crate) has_rival: bool,
    /// The node's settings require authentication, which its leader is too old to enable.
    pub(in crate::service) awaits_authentication: bool,
    /// The node has proof that it is no longer a member of its cluster.
    pub(crate) is_removed: bool,
    /// The node's newest configuration does not list it. That is also true while it joins.
    pub(in crate::service) is_unlisted: bool,
    /// The node has stopped applying entries, because the data does not fit in its memory.
    pub(in crate::service) lacks_memory: bool,
    /// The node cannot store its log, although a majority can.
    pub(in crate::service) is_disk_full: bool,
    /// The node's data differs from the majority's.
    pub(crate) has_diverged: bool,
    /// The last applied entry, if the entries after it have been pending for too long.
    pub(crate) stalled_at: Option<LogIndex>,
    pub(crate) network_fault: Option<NetworkFault>,
}

/// The condition of the node. Clones share the same data.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health(Arc<watch::Sender<Condition>>);

impl Health {
    pub(crate) fn current(&self) -> Condition {
        *self.0.borrow()
    }

    /// Waits until the condition satisfies `is_bad`, and returns it.
    pub(crate) async fn wait_for(&self, is_bad: impl FnMut(&Condition) -> bool) -> Condition {
        *self.0.subscribe().wait_for(is_bad).await.expect("this value holds the sender")
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Condition)) {
        watched::update(&self.0, change);
    }

    /// Keeps the node's condition up to date. Returns when the node has stopped.
    pub(crate) async fn run(
        self,
        node: NodeHandle<Store>,
        watches: Notifier,
        activity: &Activity,
        election_timeout: Duration,
    ) {
        let timeout = NO_LEADER_TIMEOUT.max(3 * election_timeout);
        let leader = self.monitor_leader(&node, 2 * election_timeout, timeout);
        let progress = self.monitor_progress(&node, &watches, timeout.max(6 * election_timeout));
        tokio::join!(leader, progress, self.monitor_pending_entries(&node, activity, election_timeout));
    }

    /// Detects entries that stay unapplied for too long. If the disks of a majority hang, this is the only symptom,
    /// because reads need no disk and still succeed.
    async fn monitor_pending_entries(
        &self,
        node: &NodeHandle<Store>,
        activity: &Activity,
        election_timeout: Duration,
    ) {
        let mut detector = StallDetector::new(APPLY_CHECK_INTERVAL, election_timeout);
        let mut loaded = activity.memory.loaded_bytes();
        while let Some(status) = node.status().await {
            let applied = status.applied.index;
            // Installing a snapshot takes long in a large store, and is a fault only if the load stops advancing.
            let loaded_before = std::mem::replace(&mut loaded, activity.memory.loaded_bytes());
            let is_installing = status.raft.is_receiving_snapshot || loaded != loaded_before;
            let target = if is_installing { applied } else { status.raft.last.index };
            let is_stalled = detector.check(applied, target);
            self.update(|condition| {
                condition.stalled_at = is_stalled.then_some(applied);
                condition.network_fault = NetworkFault::detect(&status.raft, is_stalled);
            });
            sleep(APPLY_CHECK_INTERVAL).await;
        }
    }

    async fn monitor_leader(&self, node: &NodeHandle<Store>, missed_after: Duration, lost_after: Duration) {
        let mut observed = node.observe();
        while observed.wait_for(|observation| observation.leader.is_none()).await.is_ok() {
            let reports = async {
                sleep(missed_after).await;
                self.update(|condition| condition.is_leader_missing = true);
                sleep(lost_after - missed_after).await;
                self.update(|condition| condition.has_lost_leader = true);
                std::future::pending().await
            };
            tokio::select! {
                biased;
                is_running = async { observed.wait_for(|observation| observation.leader.is_some()).await.is_ok() } => if !is_running {
                    return;
                },
                () = reports => {}
            }
            self.update(|condition| {
                (condition.is_leader_missing, condition.has_lost_leader) = (false, false)
            });
        }
    }

    async fn monitor_progress(&self, node: &NodeHandle<Store>, watches: &Notifier, timeout: Duration) {
        let (mut last_applied, mut caught_up_at) = (LogIndex::ZERO, Instant::now());
        while let Some(status) = node.status().await {
            let has_applied = std::mem::replace(&mut last_applied, status.applied.index) < last_applied;
            let is_needed = watches.count() > 0 || self.current().is_stuck;
            // Without a leader, `monitor_leader` reports the problem.
            let is_leaderless = status.raft.leader.is_none();
            // If no entry was applied, either the cluster is idle or this node is stuck. A linearizable read
            // distinguishes the two, because it does not succeed on a stuck node.
            let deadline = (caught_up_at + timeout).max(Instant::now() + APPLY_CHECK_INTERVAL);
            let read = async { timeout_at(deadline, node.read(Consistency::Linearizable, |_| ())).await };
            if has_applied || is_leaderless || !is_needed || matches!(read.await, Ok(Ok(()))) {
                caught_up_at = Instant::now();
            }
            self.update(|condition| condition.is_stuck = caught_up_at.elapsed() >= timeout);
            sleep(APPLY_CHECK_INTERVAL).await;
        }
    }
}

impl Service {
    pub(in crate::service) fn stall_timeout(&self) -> Duration {
        stall_timeout(self.parts.election_timeout)
    }

    /// Whether a stall was detected and no entry has been applied since.
    pub(in crate::service) async fn is_stalled(&self) -> bool {
        let Some(stalled_at) = self.health().current().stalled_at else { return false };
        self.parts.node.status().await.is_none_or(|status| status.applied.index == stalled_at)
    }
}
