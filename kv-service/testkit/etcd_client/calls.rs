//! The transaction, lease and lock requests of the etcd test client.

use std::time::Duration;

use bytes::Bytes;
use kv_client::etcd::etcdserverpb::{request_op::Request, response_op::Response, *};
use kv_client::etcd::v3electionpb::{CampaignRequest, CampaignResponse};
use kv_client::etcd::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use prost::Message;
use tokio::time::Instant;

use super::{Endpoint, Failure, Stream, requests::only_operation};

/// How often the Go client checks for leases that are due for renewal.
pub(crate) const RENEW_EVERY: Duration = Duration::from_millis(500);
pub(crate) const KEEP_ALIVE: &str = "etcdserverpb.Lease/LeaseKeepAlive";

/// The endpoint and options of a unary call.
pub(crate) struct Attempt<'a> {
    pub(crate) endpoint: &'a Endpoint,
    pub(crate) needs_leader: bool,
    pub(crate) timeout: Duration,
}

impl Attempt<'_> {
    pub(crate) async fn call<A: Message + Default>(
        self,
        path: &str,
        request: &impl Message,
    ) -> Result<A, Failure> {
        let mut stream = self.endpoint.open(path, self.needs_leader).await?;
        stream.call.send(request);
        stream.call.end();
        let response = stream.next(Instant::now() + self.timeout).await;
        assert!(!matches!(response, Err(Failure::Ended)), "{path} returned neither an error nor a response");
        response?.ok_or(Failure::Timeout)
    }

    /// Sends a transaction. A single operation without a condition uses its own call instead of `Txn`.
    pub(crate) async fn transact(self, request: &TxnRequest) -> Result<TxnResponse, Failure> {
        let (header, response) = match only_operation(request) {
            Some(Request::RequestPut(put)) => {
                let put: PutResponse = self.call("etcdserverpb.KV/Put", put).await?;
                (put.header, Response::ResponsePut(put))
            }
            Some(Request::RequestDeleteRange(delete)) => {
                let delete: DeleteRangeResponse = self.call("etcdserverpb.KV/DeleteRange", delete).await?;
                (delete.header, Response::ResponseDeleteRange(delete))
            }
            Some(Request::RequestRange(range)) => {
                let range: RangeResponse = self.call("etcdserverpb.KV/Range", range).await?;
                (range.header, Response::ResponseRange(range))
            }
            _ => return self.call("etcdserverpb.KV/Txn", request).await,
        };
        Ok(TxnResponse { header, succeeded: true, responses: vec![ResponseOp { response: Some(response) }] })
    }

    pub(crate) async fn grant(self, ttl: i64) -> Result<LeaseGrantResponse, Failure> {
        self.call("etcdserverpb.Lease/LeaseGrant", &LeaseGrantRequest { ttl, id: 0 }).await
    }

    pub(crate) async fn revoke(self, id: i64) -> Result<LeaseRevokeResponse, Failure> {
        self.call("etcdserverpb.Lease/LeaseRevoke", &LeaseRevokeRequest { id }).await
    }

    /// Acquires a lock, with the `Campaign` RPC if there is a value and with `Lock` otherwise.
    pub(crate) async fn lock(
        self,
        name: Bytes,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<LockResponse, Failure> {
        let Some(value) = value else {
            return self.call("v3lockpb.Lock/Lock", &LockRequest { name, lease }).await;
        };
        let CampaignResponse { header, leader } =
            self.call("v3electionpb.Election/Campaign", &CampaignRequest { name, lease, value }).await?;
        Ok(LockResponse { header, key: leader.unwrap_or_default().key })
    }

    pub(crate) async fn unlock(self, key: Bytes) -> Result<UnlockResponse, Failure> {
        self.call("v3lockpb.Lock/Unlock", &UnlockRequest { key }).await
    }
}

impl Stream<LeaseKeepAliveRequest, LeaseKeepAliveResponse> {
    /// Opens a keep-alive stream. The stream requires a leader, so that the client fails over from a leaderless node.
    pub(crate) async fn keep_alive(endpoint: &Endpoint) -> Result<Self, Failure> {
        endpoint.open(KEEP_ALIVE, true).await
    }

    pub(crate) fn renew(&self, id: i64) {
        self.call.send(&LeaseKeepAliveRequest { id });
    }
}
