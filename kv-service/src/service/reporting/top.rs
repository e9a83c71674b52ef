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
mod denials;
mod keys;
mod line_limit;
mod meter;
mod prefix;
mod ranking;
mod report;
mod sketch;
mod slow;
mod stored;

use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::RoleUsage;
use kv_client::protocol::{Answer, decode_head, encode_head};
use raft_core::types::NodeId;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub(in crate::service) use counts::Load;
use counts::NodeCounts;
pub(in crate::service) use keys::RequestKeys;
pub(crate) use meter::{Meter, WatchGuard};
pub(in crate::service) use slow::SlowLog;
pub(crate) use slow::{Stage, Trace};
pub(in crate::service) use stored::LastScan;

use crate::limits::STORE_STATUS_TIMEOUT;
use crate::limits::top::{PEER_COUNTS_TIMEOUT, SCAN_TIMEOUT};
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
        let mut nodes = vec![(local.name.clone(), Some(self.load.counts()))];
        let stored = timeout(SCAN_TIMEOUT, self.scan_prefixes(client)).await.ok().flatten();
        while let Some(joined) = queries.join_next().await {
            nodes.extend(joined);
        }
        nodes.sort_by(|left, right| left.0.cmp(&right.0));
        let _permit = self.permit(client, Work::Read).await;
        let mut report = report::create(&nodes, stored.as_deref(), &self.access(), rows);
        report["roles"] = report::role_rows(self.role_usage(|_| true).await, rows).into();
        report
    }

    /// The usage of the wanted roles in this node's state. Empty if the node cannot read its store now.
    pub(super) async fn role_usage(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<RoleUsage> {
        let store = timeout(STORE_STATUS_TIMEOUT, self.clone_store()).await;
        store.ok().and_then(Result::ok).map(|store| store.role_usage(is_wanted)).unwrap_or_default()
    }

    /// Returns this node's load counters to another member.
    pub(in crate::service) fn counts_response(&self) -> ServiceResponse {
        // No permit is needed, because the work is bounded. On a busy member, waiting for a permit would put this
        // request behind client reads.
        self.response(Ok(Answer::Status), encode_head(&self.load.counts()).into())
    }

    async fn fetch_counts(&self, member: NodeId) -> Option<NodeCounts> {
        let (calls, request) = (&self.parts.forwarder.calls, PeerRequest::Counts.encode(Bytes::new()));
        let response = calls.call(member, self.cluster_id(), request, sleep(PEER_COUNTS_TIMEOUT)).await;
        let response = decode_response(response.ok()?.message)?;
        response.result.ok()?;
        decode_head(&response.data).ok()
    }
}
