//! Paces the background loops that check the state of a node, so that an idle node rarely wakes.

use std::time::Duration;

use raft_core::node::{NodeHandle, Observation};
use raft_core::state_machine::StateMachine;
use raft_core::types::LogIndex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// Polling interval while idle. Catches changes that raise no event, such as another process filling the disk.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The timer for one loop. Tracks whether the node has changed since the loop's previous check.
pub struct Poller<M: StateMachine> {
    node: NodeHandle<M>,
    observed: watch::Receiver<Observation>,
    applied: LogIndex,
    /// When the next idle check is due. It advances in fixed steps, so that loops that started together also wake
    /// together.
    idle_check_at: Instant,
}

impl<M: StateMachine> Poller<M> {
    pub fn new(node: &NodeHandle<M>) -> Self {
        Self {
            node: node.clone(),
            observed: node.observe(),
            applied: node.applied_index(),
            idle_check_at: Instant::now(),
        }
    }

    /// Sleeps for at least `interval`. If `has_work` is false, keeps sleeping (up to `IDLE_INTERVAL`) until the node
    /// has applied an entry or changed role since the previous check.
    pub async fn wait(&mut self, interval: Duration, has_work: bool) {
        let now = Instant::now();
        while self.idle_check_at <= now {
            self.idle_check_at += IDLE_INTERVAL;
        }
        if !has_work {
            tokio::select! {
                biased;
                _ = self.node.wait_applied(self.applied.next()) => {}
                _ = self.observed.changed() => {}
                () = sleep_until(self.idle_check_at) => {}
            }
        }
        sleep_until(now + interval).await;
        self.observed.mark_unchanged();
        self.applied = self.node.applied_index();
    }
}
