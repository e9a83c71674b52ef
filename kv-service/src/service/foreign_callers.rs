//! Reports that another cluster expects one of its members at the address of this node.
//!
//! Either this node has lost its folder and has created a second cluster, or the other cluster has an outdated address.
//! The node cannot tell which, so it keeps serving.

use std::convert::Infallible;

use raft_net::ForeignCaller;
use tokio::time::sleep;

use super::Service;
use crate::limits::{FOREIGN_CALLER_CHECK_INTERVAL, FOREIGN_CALLER_TIMEOUT, FOREIGN_CALLER_WARNING_INTERVAL};

impl Service {
    /// The text for the operator, while such callers keep calling.
    pub(super) fn foreign_callers(&self) -> Option<String> {
        let ForeignCaller { caller, cluster_id, expected, at, .. } =
            self.parts.forwarder.calls.peers().foreign_caller()?;
        let own =
            self.cluster_id().filter(|own| *own != cluster_id && at.elapsed() < FOREIGN_CALLER_TIMEOUT)?;
        Some(format!(
            "this node serves cluster {own}, but {caller} of cluster {cluster_id} expects its member {expected} at this \
             address. If this node was that member and has lost its data folder, its clients now use a second cluster: \
             stop it, and {}. Otherwise, stop the other cluster, or correct its members",
            self.parts.profile.words().replace
        ))
    }

    pub(crate) async fn log_foreign_callers(&self) -> Infallible {
        loop {
            sleep(FOREIGN_CALLER_CHECK_INTERVAL).await;
            if let Some(problem) = self.foreign_callers() {
                tracing::error!("{problem}");
                sleep(FOREIGN_CALLER_WARNING_INTERVAL).await;
            }
        }
    }
}
