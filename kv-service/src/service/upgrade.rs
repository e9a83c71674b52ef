//! Reports to the cluster which versions this program supports.
//!
//! The cluster version is a part of the configuration. The cluster version determines which commands the log
//! may contain. The configuration also contains the newest version that each member supports. Once all
//! members have reported a newer version, the cluster version increases, in the entry that records the last
//! report. The cluster version never decreases, and the cluster refuses members with older programs.
//!
//! To upgrade a cluster, the operator restarts one node after the other with the new program. After
//! the last restart, the cluster accepts the commands of the new version.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::UserId;
use kv_client::protocol::{Body, MemberChange};
use raft_core::node::Observation;
use raft_core::types::NodeId;
use tokio::time::{Instant, sleep};

use super::{Caller, Request, RequestContext, Service, Share};
use crate::limits::VERSION_REPORT_BACKOFF;

/// Records `newest_version` for this node in the configuration. Returns when the configuration
/// contains this version, or when the node has stopped.
pub(crate) async fn report(service: Arc<Service>, id: NodeId, newest_version: u32) {
    let mut observed = service.observe();
    let reported = |seen: &Observation| Some(seen.configuration.as_ref()?.member(id)?.newest_version);
    while observed.wait_for(|seen| seen.leader.is_some() && reported(seen).is_some()).await.is_ok() {
        if reported(&observed.borrow_and_update()) == Some(newest_version) {
            return;
        }
        let changes = vec![MemberChange::Upgrade { id: id.get(), newest_version }];
        // `force` skips the check that enough voters are reachable. That is safe: the voters stay the same.
        let body = Body::ChangeMembers { changes, force: true };
        let began = Instant::now();
        let context = RequestContext {
            began,
            deadline: began + service.time_limit(0),
            caller: Caller { user: UserId::CLUSTER, forwards: true, ..Caller::default() },
            share: Share::none(),
        };
        let request =
            Request::new(body, Bytes::new(), context).expect("a change of the members has no command");
        match service.call(request, &service.peers).await.result {
            Ok(_) => tracing::info!(newest_version, "reported the newest cluster version of this program"),
            Err(refusal) => {
                tracing::debug!(%refusal, "cannot report the version of this program yet; retrying")
            }
        }
        sleep(VERSION_REPORT_BACKOFF).await;
    }
}
