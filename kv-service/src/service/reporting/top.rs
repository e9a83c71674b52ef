//! Finds what fills the store and which clients cause the load, for `kvctl top` and the `/ui` page.
//!
//! ```text
//!  connection ─► meter ─► sketch ─► counts of a node ─┐
//!                         counts of the other members ┼─► report
//!                           store ─► stored prefixes ─┘
//! ```
//! Invariant (counted once): a request is counted only by the node that the client is connected to. The leader skips
//! forwarded requests, so the cluster total includes each request once, attributed to its real client.

mod counts;
mod keys;
mod meter;
mod prefix;
mod ranking;
mod report;
mod sketch;
mod slow;
mod stored;

use std::sync::Arc;

use bytes::Bytes;
use kv_client::protocol::{Answer, BadRequest, Refusal, decode_head, encode_head};
use raft_core::types::NodeId;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub(in crate::service) use counts::Load;
use counts::NodeCounts;
pub(in crate::service) use keys::RequestKeys;
pub(crate) use meter::{Meter, WatchGuard};
use report::MissingReason;
pub(in crate::service) use slow::SlowLog;
pub(crate) use slow::{Stage, Trace};
pub(in crate::service) use stored::LastScan;

use crate::limits::top::{PEER_COUNTS_TIMEOUT, SCAN_TIMEOUT};
use crate::node::calls::CallError;
use crate::service::peers::{PeerRequest, decode_response};
use crate::service::{Client, Request, Service, ServiceResponse, Work};

impl Service {
    /// Records the keys that a request accesses, unless the client will be redirected to the leader.
    pub(crate) fn count_keys(&self, client: &Client, request: &Request) {
        let is_redirected = !request.context.caller.forwards && request.is_change() && self.is_follower();
        if let Some(meter) = client.meter.as_ref().filter(|_| !is_redirected) {
            meter.count_keys(request);
        }
    }

    /// Returns the cluster-wide report, with `rows` rows per ranking. The caller must run on a worker, and must have
    /// checked that the user may read all keys.
    pub(crate) async fn top(self: &Arc<Self>, client: &Arc<Client>, rows: usize) -> Value {
        let local = self.local();
        let mut queries = JoinSet::new();
        let configuration = self.observed.borrow().configuration.clone();
        for member in configuration.iter().flat_map(|configuration| configuration.members()) {
            if member.id != local.node_id {
                let (service, id, name) = (Arc::clone(self), member.id, member.name.clone());
                queries.spawn(async move { (name, service.fetch_counts(id).await) });
            }
        }
        let mut nodes = vec![(local.name.clone(), Ok(self.load.counts()))];
        let stored = timeout(SCAN_TIMEOUT, self.scan_prefixes(client)).await.ok().flatten();
        while let Some(joined) = queries.join_next().await {
            nodes.extend(joined);
        }
        nodes.sort_by(|left, right| left.0.cmp(&right.0));
        let _permit = self.permit(client, Work::Read).await;
        report::create(&nodes, stored.as_deref(), &self.access(), rows)
    }

    /// Returns this node's load counters to another member.
    pub(in crate::service) fn counts_response(&self) -> ServiceResponse {
        // No permit is needed, because the work is bounded. On a busy member, waiting for a permit would put this
        // request behind client reads.
        self.response(Ok(Answer::Status), encode_head(&self.load.counts()).into())
    }

    async fn fetch_counts(&self, member: NodeId) -> Result<NodeCounts, MissingReason> {
        let (calls, request) = (&self.parts.forwarder.calls, PeerRequest::Counts.encode(Bytes::new()));
        let response = calls.call(member, self.cluster_id(), request, sleep(PEER_COUNTS_TIMEOUT)).await;
        decode_counts(response.map(|response| decode_response(response.message)))
    }
}

fn decode_counts(response: Result<Option<ServiceResponse>, CallError>) -> Result<NodeCounts, MissingReason> {
    match response {
        Ok(Some(ServiceResponse { result: Ok(_), data, .. })) => {
            decode_head(&data).map_err(|_| MissingReason::NoResponse)
        }
        Ok(Some(ServiceResponse {
            result: Err(Refusal::BadRequest(BadRequest::Undecodable { .. })),
            ..
        }))
        | Err(CallError::OldPeer) => Err(MissingReason::OldRelease),
        _ => Err(MissingReason::NoResponse),
    }
}

#[cfg(test)]
mod tests {
    use kv_client::protocol::ProtocolRange;

    use super::*;

    #[test]
    fn a_member_that_does_not_know_the_request_has_an_old_release() {
        let refused = |refusal| {
            Ok(Some(ServiceResponse {
                revision: 0,
                term: 0,
                index: 0,
                result: Err(refusal),
                data: Bytes::new(),
            }))
        };
        let unknown = Refusal::BadRequest(BadRequest::Undecodable { protocol: ProtocolRange::OURS });
        assert_eq!(decode_counts(refused(unknown)), Err(MissingReason::OldRelease));
        assert_eq!(decode_counts(Err(CallError::OldPeer)), Err(MissingReason::OldRelease));
        assert_eq!(decode_counts(refused(Refusal::Busy)), Err(MissingReason::NoResponse));
        assert_eq!(decode_counts(Err(CallError::NotSent)), Err(MissingReason::NoResponse));
        assert_eq!(encode_head(&PeerRequest::Counts), [6]);
    }
}
