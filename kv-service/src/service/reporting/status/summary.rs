//! The part of the node's status that etcd's `Status` call reports. Unlike the full status, it needs no system call.

use kv_client::command::UserId;
use kv_client::protocol::{Body, NodeProblem, Reason, Refusal};
use raft_core::node::NodeStatus;
use tokio::time::Instant;

use crate::service::Service;
use crate::service::reporting::metrics::Kind;

pub(crate) struct Summary {
    pub(crate) node: NodeStatus,
    /// 0 while the store is loading a snapshot.
    pub(crate) revision: u64,
    pub(crate) used_bytes: u64,
    pub(crate) errors: Vec<NodeProblem>,
}

impl Service {
    pub(crate) async fn summary(&self, user: UserId) -> Result<Summary, Refusal> {
        let began = Instant::now();
        let summary = async {
            self.admit(user, &Body::Status).map_err(Refusal::Access)?;
            let (node, stats) = tokio::join!(self.parts.node.status(), self.store_stats());
            let node = node.ok_or(Refusal::NotApplied(Reason::Stopping))?;
            Ok(Summary {
                revision: stats.as_ref().map_or(0, |stats| stats.revision),
                used_bytes: self.reported_bytes(stats.as_ref()),
                errors: self.errors(&node.raft, stats.is_none()),
                node,
            })
        };
        let summary = summary.await;
        self.requests.record(Kind::Admin, began, summary.as_ref().err());
        summary
    }
}
