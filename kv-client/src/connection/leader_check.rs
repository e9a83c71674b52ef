//! Checks whether an unresponsive leader is only slow, or was replaced.
//!
//! During a large transfer, a congested network and a hung node look the same to the client. Before giving up on the
//! node, the client asks the other nodes who the leader is, because a retry helps only if one of them has taken over.

use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::Instant;

use crate::protocol::Refusal;

/// An in-flight query that asks the other nodes who the leader is.
pub(crate) type LeaderQuery = Pin<Box<dyn Future<Output = Option<Refusal>> + Send>>;

/// The node whose replies are overdue.
#[derive(Clone, Copy)]
pub(crate) struct Suspect {
    pub(crate) node_id: u64,
    /// The term in the node's last reply. Leader information from earlier terms is stale.
    pub(crate) term: u64,
    /// Whether the node has also stopped sending keep-alives.
    pub(crate) is_silent: bool,
}

/// Starts a query about the suspect.
pub(crate) type StartLeaderQuery = Box<dyn Fn(Suspect) -> LeaderQuery + Send>;

/// Runs at most one query at a time for a connection.
pub(super) struct LeaderCheck {
    node_id: u64,
    pub(super) term: u64,
    start_query: StartLeaderQuery,
    query: Option<LeaderQuery>,
    started_at: Option<Instant>,
}

impl LeaderCheck {
    pub(super) fn new(node_id: u64, start_query: StartLeaderQuery) -> Self {
        Self { node_id, term: 0, start_query, query: None, started_at: None }
    }

    /// Starts a query, unless one is running or the last one started less than `interval` ago.
    pub(super) fn start(&mut self, now: Instant, interval: Duration, is_silent: bool) {
        if self.query.is_none() && self.started_at.is_none_or(|at| at + interval <= now) {
            self.query =
                Some((self.start_query)(Suspect { node_id: self.node_id, term: self.term, is_silent }));
            self.started_at = Some(now);
        }
    }

    /// Completes only if the running query finds that the node was replaced as leader, or is a follower that has lost
    /// its leader. Cancel-safe.
    pub(super) async fn leader_lost(&mut self) -> Refusal {
        if let Some(query) = &mut self.query {
            let result = query.await;
            self.query = None;
            if let Some(refusal) = result {
                return refusal;
            }
        }
        pending().await
    }
}
