//! Tells a slow election from a missing quorum, so that reads wait for the first and fail promptly on the second.
//!
//! Raft's own messages cannot tell them apart, because a voter is silent while it stores its vote. A status request needs
//! no disk, so a node without a leader asks the voters whether they are electing one too.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use raft_core::types::NodeId;
use tokio::time::{Instant, sleep, timeout_at};

use crate::service::Service;

/// A slow disk looks hung during most of each fsync. So a voter still counts for this many election timeouts after it was
/// last able to vote.
const MAX_VOTE_TIMEOUTS: u32 = 8;

/// When each voter last reported that it can vote, or else first answered, since this node lost its leader.
type LastAble = Mutex<BTreeMap<NodeId, Instant>>;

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

    /// Keeps [`Condition::lacks_quorum`](crate::service::Condition::lacks_quorum) up to date. Returns when the node has stopped.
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
        let last_able = LastAble::default();
        loop {
            let deadline = Instant::now() + 2 * election_timeout;
            // Most elections are over by now, and cause no requests.
            sleep(election_timeout / 2).await;
            if timeout_at(deadline, self.electing_quorum(&last_able)).await.is_err() {
                return;
            }
        }
    }

    /// Waits until a quorum of voters has reported that it takes part in an election.
    async fn electing_quorum(&self, last_able: &LastAble) {
        let Some(configuration) = self.observed.borrow().configuration.clone() else {
            return pending().await;
        };
        let quorum = configuration.quorum();
        let mut reports: FuturesUnordered<_> =
            quorum.voters().into_iter().map(|voter| self.electing_voter(voter, last_able)).collect();
        let mut electing = BTreeSet::new();
        while let Some(voter) = reports.next().await {
            electing.insert(voter);
            if quorum.agrees(|voter| electing.contains(&voter)) {
                return;
            }
        }
        pending().await
    }

    async fn electing_voter(&self, voter: NodeId, last_able: &LastAble) -> NodeId {
        while !self.is_electing(voter, last_able).await {
            sleep(self.parts.election_timeout / 4).await;
        }
        voter
    }

    /// A voter that follows a leader does not count, because it will not vote.
    async fn is_electing(&self, voter: NodeId, last_able: &LastAble) -> bool {
        let message = match voter == self.parts.local.node_id {
            true => self.status_message().await,
            false => self.query_member(voter).await,
        };
        let Some(message) = message else { return false };
        let mut last_able = last_able.lock();
        let able_at = last_able.entry(voter).or_insert_with(Instant::now);
        if message.fitness.can_vote {
            *able_at = Instant::now();
        }
        let max_vote_time = MAX_VOTE_TIMEOUTS * self.parts.election_timeout;
        let status = message.status;
        able_at.elapsed() < max_vote_time
            && status.leader_id.is_none()
            && status.cluster_id == self.cluster_id().map(|id| id.to_string())
    }
}
