//! Tells a slow leader from a replaced one.
//!
//! During a large transfer, a congested path and a hung node look the same on the connection. The driver asks the
//! other nodes before it gives up, because a retry helps only if one of them has taken over.

use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::Instant;

use crate::protocol::Leader;

/// A running query of the other nodes.
pub(crate) type LeaderQuery = Pin<Box<dyn Future<Output = Option<Leader>> + Send>>;

/// Starts a query for a leader other than the node with the given id.
pub(crate) type FindOtherLeader = Box<dyn Fn(u64) -> LeaderQuery + Send>;

/// Runs at most one query at a time for a connection.
pub(super) struct LeaderCheck {
    node_id: u64,
    find: FindOtherLeader,
    query: Option<LeaderQuery>,
    started_at: Option<Instant>,
}

impl LeaderCheck {
    pub(super) fn new(node_id: u64, find: FindOtherLeader) -> Self {
        Self { node_id, find, query: None, started_at: None }
    }

    /// Starts a query, unless one is running or has started within `interval`.
    pub(super) fn start(&mut self, now: Instant, interval: Duration) {
        if self.query.is_none() && self.started_at.is_none_or(|at| at + interval <= now) {
            self.query = Some((self.find)(self.node_id));
            self.started_at = Some(now);
        }
    }

    /// Completes only if the running query finds another leader. Cancel-safe.
    pub(super) async fn other_leader(&mut self) -> Leader {
        if let Some(query) = &mut self.query {
            let found = query.await;
            self.query = None;
            if let Some(leader) = found {
                return leader;
            }
        }
        pending().await
    }
}
