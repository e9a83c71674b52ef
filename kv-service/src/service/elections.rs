//! Tells a slow election from a missing quorum, so that reads wait for the first and fail promptly on the second.
//!
//! Raft's own messages cannot tell them apart, because a voter is silent while it stores its vote. A status request needs
//! no disk, so a node without a leader asks the voters whether they are electing one too.

use std::collections::BTreeSet;
use std::future::pending;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use raft_core::types::NodeId;
use tokio::time::{Instant, sleep, timeout_at};

use super::Service;

impl Service {
    /// Waits out an election. Returns whether there is a leader.
    pub(crate) async fn wait_for_leader(&self, deadline: Instant) -> bool {
        tokio::select! {
            biased;
            _ = self.health().wait_for(|now| now.lacks_quorum) => {}
            _ = self.parts.forwarder.wait_for_leader(deadline) => {}
        }
        self.has_leader()
    }

    /// Keeps [`Condition::lacks_quorum`](super::Condition::lacks_quorum) up to date. Returns when the node has stopped.
    pub(crate) async fn monitor_elections(&self) {
        let mut observed = self.observe();
        while observed.wait_for(|observation| observation.leader.is_none()).await.is_ok() {
            let report = async {
                self.quorum_lost().await;
                self.health().update(|condition| condition.lacks_quorum = true);
                pending().await
            };
            tokio::select! {
                biased;
                _ = observed.wait_for(|observation| observation.leader.is_some()) => {}
                () = report => {}
            }
            if observed.has_changed().is_err() {
                return;
            }
            self.health().update(|condition| condition.lacks_quorum = false);
        }
    }

    /// Returns once two election timeouts pass without proof that a quorum is electing a leader.
    async fn quorum_lost(&self) {
        let election_timeout = self.parts.election_timeout;
        loop {
            let deadline = Instant::now() + 2 * election_timeout;
            // Most elections are over by now, and cause no requests.
            sleep(election_timeout / 2).await;
            if timeout_at(deadline, self.quorum_without_leader()).await.is_err() {
                return;
            }
        }
    }

    /// Waits until a quorum of voters has reported that it has no leader. A voter that follows a leader does not count,
    /// because it will not vote.
    async fn quorum_without_leader(&self) {
        let Some(configuration) = self.observed.borrow().configuration.clone() else {
            return pending().await;
        };
        let quorum = configuration.quorum();
        let mut reports: FuturesUnordered<_> =
            quorum.voters().into_iter().map(|voter| self.voter_without_leader(voter)).collect();
        let mut electing = BTreeSet::new();
        while let Some(voter) = reports.next().await {
            electing.insert(voter);
            if quorum.agrees(|voter| electing.contains(&voter)) {
                return;
            }
        }
        pending().await
    }

    async fn voter_without_leader(&self, voter: NodeId) -> NodeId {
        while voter != self.parts.local.node_id && !self.reports_no_leader(voter).await {
            sleep(self.parts.election_timeout / 4).await;
        }
        voter
    }

    async fn reports_no_leader(&self, voter: NodeId) -> bool {
        let Ok(Some(message)) = self.query_member(voter).await else { return false };
        let status = message.report.status;
        status.leader_id.is_none() && status.cluster_id == self.cluster_id().map(|id| id.to_string())
    }
}
