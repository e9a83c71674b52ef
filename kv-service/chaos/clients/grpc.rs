//! The clients that use etcd's gRPC API. They are of the same four kinds as the native clients, and use the
//! same keys and the same lock. In addition, each node has one of the `writers` and two `readers`.
//!
//! They follow the rules of etcd's Go client. Each call goes to any node, so followers get most calls. A
//! write with an unknown outcome is not repeated.

mod callers;
mod contenders;
mod messages;
mod owners;
mod readers;
mod watchers;
mod writers;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use kv_client::command::{Transaction, TransactionResult};
use kv_client::etcd::etcdserverpb::ResponseHeader;
use raft_core::rng::Rng;
use tokio::runtime::Handle;

use super::{Clients, REQUEST_TIMEOUT, SERIALIZABLE_TIMEOUT, SHORT_TIMEOUT, Shared, encode};
use crate::record::{Call, Outcome, Protocol, Source};
use crate::testkit::etcd_client::{Endpoint, calls::Attempt, choose};

const CALLERS: usize = 6;
const OWNERS: usize = 2;
const CONTENDERS: usize = 3;
pub(super) const WATCHERS: usize = watchers::PREFIXES.len();
/// Generous, because all clients of a restarted node handshake at once, and retries would add to that load.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

impl Clients {
    /// Starts the gRPC clients. Their numbers follow those of the clients that already run.
    pub(super) fn start_grpc(&mut self, runtime: &Handle, seed: u64) {
        let mut seeds = Rng::new(seed);
        for index in 0..CALLERS + OWNERS + CONTENDERS {
            let with_header = |endpoint: Endpoint| endpoint.with_go_header(index < CALLERS / 2);
            let client = Client {
                number: self.active.len(),
                timeout: if index < CALLERS && index % 3 == 2 { SHORT_TIMEOUT } else { REQUEST_TIMEOUT },
                endpoints: endpoints(&self.shared).into_iter().map(with_header).collect(),
                rng: Rng::new(seeds.next_u64()),
                shared: Arc::clone(&self.shared),
                calls: Vec::new(),
            };
            self.active.push(match index {
                ..CALLERS => runtime.spawn(callers::run(client)),
                _ if index < CALLERS + OWNERS => runtime.spawn(owners::run(client)),
                _ => runtime.spawn(contenders::run(client)),
            });
        }
        for number in 0..WATCHERS {
            let watcher = watchers::run(number, seeds.next_u64(), Arc::clone(&self.shared));
            self.watchers.push(runtime.spawn(watcher));
        }
        for (node, endpoint) in endpoints(&self.shared).into_iter().enumerate() {
            let client = Client {
                number: self.active.len(),
                timeout: writers::WRITE_TIMEOUT,
                endpoints: vec![endpoint],
                rng: Rng::new(seeds.next_u64()),
                shared: Arc::clone(&self.shared),
                calls: Vec::new(),
            };
            self.active.push(runtime.spawn(writers::run(client, node)));
        }
        for is_serializable in [true, false] {
            for (node, endpoint) in endpoints(&self.shared).into_iter().enumerate() {
                let reader = readers::run(node, endpoint, is_serializable, Arc::clone(&self.shared));
                self.active.push(runtime.spawn(reader));
            }
        }
    }
}

fn endpoints(shared: &Shared) -> Vec<Endpoint> {
    shared
        .addresses
        .iter()
        .map(|address| {
            Endpoint::new(Arc::clone(&shared.app.grpc), address.clone()).with_connect_timeout(CONNECT_TIMEOUT)
        })
        .collect()
}

/// A client that makes one call at a time, and records each transaction with its outcome.
struct Client {
    number: usize,
    timeout: Duration,
    endpoints: Vec<Endpoint>,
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
        let node = choose(&self.endpoints, &mut self.rng).await?;
        let source_now = |shared: &Shared| match is_serializable {
            true => Source::Process { node, start: shared.starts[node].load(SeqCst) },
            false => Source::Cluster,
        };
        let (source, began) = (source_now(&self.shared), self.shared.now());
        let timeout = if is_serializable { SERIALIZABLE_TIMEOUT } else { self.timeout };
        let reply =
            self.attempt_at(node, timeout).transact(&messages::request(&transaction, is_serializable)).await;
        let ended = self.shared.now();
        if source != source_now(&self.shared) {
            // The node restarted during the read, so the process that has answered is not known.
            return None;
        }
        let outcome = match reply {
            Ok(response) => {
                let ResponseHeader { revision, raft_term: term, .. } = response.header.unwrap_or_default();
                self.shared.revision.fetch_max(revision.cast_unsigned(), SeqCst);
                let result = messages::result(&transaction, response);
                Outcome::Answered { revision: revision.cast_unsigned(), term, result }
            }
            Err(failure) if failure.is_refusal() || failure.is_repeatable() || transaction.is_read_only() => {
                Outcome::NotApplied(failure.to_string())
            }
            Err(failure) => Outcome::Unknown(failure.to_string()),
        };
        let (caller, protocol, command) = (self.number, Protocol::Grpc, encode(transaction));
        self.calls.push(Call { caller, protocol, command, source, min_revision: 0, began, ended, outcome });
        let Outcome::Answered { result, .. } = &self.calls.last()?.outcome else { return None };
        Some(result)
    }

    fn attempt_at(&mut self, node: usize, timeout: Duration) -> Attempt<'_> {
        Attempt { endpoint: &self.endpoints[node], needs_leader: self.rng.below(3) == 0, timeout }
    }

    async fn attempt_at_any(&mut self, timeout: Duration) -> Option<Attempt<'_>> {
        let node = choose(&self.endpoints, &mut self.rng).await?;
        Some(self.attempt_at(node, timeout))
    }
}
