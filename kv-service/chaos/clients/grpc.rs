//! The clients that use etcd's gRPC API. They are of the same four kinds as the native clients, and use the
//! same keys and the same lock.
//!
//! They follow the rules of etcd's Go client. Each call goes to any node, so followers get most calls. A
//! write with an unknown outcome is not repeated.

mod callers;
mod contenders;
mod endpoints;
mod messages;
mod owners;
mod watchers;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use kv_client::command::{Transaction, TransactionResult};
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::response_op::Response;
use kv_client::etcd::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp,
    TxnRequest, TxnResponse,
};
use raft_core::rng::Rng;
use tokio::runtime::Handle;

use super::{Clients, ONE_NODE_PATIENCE, PATIENCE, SHORT_PATIENCE, Shared, encode};
use crate::record::{Call, Outcome, Protocol, Source};
use endpoints::{Endpoints, Failure};

const CALLERS: usize = 6;
const OWNERS: usize = 2;
const CONTENDERS: usize = 3;
pub(super) const WATCHERS: usize = watchers::PREFIXES.len();

impl Clients {
    /// Starts the gRPC clients. Their numbers follow those of the clients that already run.
    pub(super) fn start_grpc(&mut self, runtime: &Handle, seed: u64) {
        let mut seeds = Rng::new(seed);
        for at in 0..CALLERS + OWNERS + CONTENDERS {
            let client = Client {
                number: self.active.len(),
                patience: if at < CALLERS && at % 3 == 2 { SHORT_PATIENCE } else { PATIENCE },
                endpoints: Endpoints::new(&self.shared, seeds.next_u64()),
                rng: Rng::new(seeds.next_u64()),
                shared: Arc::clone(&self.shared),
                calls: Vec::new(),
            };
            self.active.push(match at {
                ..CALLERS => runtime.spawn(callers::run(client)),
                _ if at < CALLERS + OWNERS => runtime.spawn(owners::run(client)),
                _ => runtime.spawn(contenders::run(client)),
            });
        }
        for number in 0..WATCHERS {
            let watcher = watchers::run(number, seeds.next_u64(), Arc::clone(&self.shared));
            self.watchers.push(runtime.spawn(watcher));
        }
    }
}

/// A client that makes one call at a time, and records each transaction with its outcome.
struct Client {
    number: usize,
    patience: Duration,
    endpoints: Endpoints,
    rng: Rng,
    shared: Arc<Shared>,
    calls: Vec<Call>,
}

impl Client {
    /// Runs a transaction. Returns its result if the call was successful.
    async fn transact(&mut self, transaction: Transaction<'_>) -> Option<&TransactionResult> {
        self.call(transaction, false).await
    }

    /// Like [`transact`](Self::transact). Only a single read can be serializable.
    async fn call(
        &mut self,
        transaction: Transaction<'_>,
        is_serializable: bool,
    ) -> Option<&TransactionResult> {
        let node = self.endpoints.choose().await?;
        let source_now = |shared: &Shared| match is_serializable {
            true => Source::Process { node, start: shared.starts[node].load(SeqCst) },
            false => Source::Cluster,
        };
        let (source, began) = (source_now(&self.shared), self.shared.now());
        let answer = self.send(node, &messages::request(&transaction), is_serializable).await;
        let ended = self.shared.now();
        if source != source_now(&self.shared) {
            // The node restarted during the read, so the process that has answered is not known.
            return None;
        }
        let outcome = match answer {
            Ok(response) => {
                let ResponseHeader { revision, raft_term: term, .. } = response.header.unwrap_or_default();
                self.shared.revision.fetch_max(revision.cast_unsigned(), SeqCst);
                let result = messages::result(&transaction, response);
                Outcome::Answered { revision: revision.cast_unsigned(), term, result }
            }
            Err(failure) if failure.is_refusal() || transaction.is_read_only() => {
                Outcome::NotApplied(failure.to_string())
            }
            Err(failure) => Outcome::Unknown(failure.to_string()),
        };
        let (caller, protocol, command) = (self.number, Protocol::Grpc, encode(transaction));
        self.calls.push(Call { caller, protocol, command, source, min_revision: 0, began, ended, outcome });
        let Outcome::Answered { result, .. } = &self.calls.last()?.outcome else { return None };
        Some(result)
    }

    /// Sends a transaction. A single operation without a condition uses its own call instead of `Txn`.
    async fn send(
        &mut self,
        node: usize,
        request: &TxnRequest,
        serializable: bool,
    ) -> Result<TxnResponse, Failure> {
        let patience = if serializable { ONE_NODE_PATIENCE } else { self.patience };
        let endpoints = &mut self.endpoints;
        let (header, response) = match (&request.compare[..], &request.success[..]) {
            ([], [RequestOp { request: Some(Request::RequestPut(put)) }]) => {
                let put: PutResponse = endpoints.call_at(node, "etcdserverpb.KV/Put", put, patience).await?;
                (put.header, Response::ResponsePut(put))
            }
            ([], [RequestOp { request: Some(Request::RequestDeleteRange(delete)) }]) => {
                let delete: DeleteRangeResponse =
                    endpoints.call_at(node, "etcdserverpb.KV/DeleteRange", delete, patience).await?;
                (delete.header, Response::ResponseDeleteRange(delete))
            }
            ([], [RequestOp { request: Some(Request::RequestRange(range)) }]) => {
                let range = RangeRequest { serializable, ..range.clone() };
                let range: RangeResponse =
                    endpoints.call_at(node, "etcdserverpb.KV/Range", &range, patience).await?;
                (range.header, Response::ResponseRange(range))
            }
            _ => return endpoints.call_at(node, "etcdserverpb.KV/Txn", request, patience).await,
        };
        Ok(TxnResponse { header, succeeded: true, responses: vec![ResponseOp { response: Some(response) }] })
    }
}
