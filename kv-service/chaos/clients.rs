//! The clients of the chaos test, and the state that they share.
//!
//! Each submodule implements one kind of client: `callers` read and write keys, `owners` renew leases, `contenders`
//! compete for a lock, and `watchers` watch for changes. These use the native protocol. `grpc` has the same four kinds
//! for the etcd API, and a writer and two readers for each node. `probers` poll the health endpoints. A `burst` of large
//! writes runs only as part of a fault.

mod burst;
mod callers;
mod contenders;
mod grpc;
mod owners;
mod probers;
mod watchers;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use kv_client::command::{Command, Operation, OperationResult, Query, Transaction, TransactionResult};
use kv_client::protocol::{Consistency, Credentials, Refusal};
use kv_client::{Cause, Client, Error, Options, Problem, ReadOptions, Response};
use raft_core::rng::Rng;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::record::{Call, HealthEndpoint, Outcome, Protocol, Record, Source, WatchLog};
use crate::testkit::production::{Production, User};
use crate::testkit::tls::Connectors;
pub(crate) use burst::Burst;
use callers::Caller;
use owners::Owner;
pub(crate) use probers::metric;

/// The name of the lock that the contenders take.
pub(crate) const LOCK: &str = "lock";
/// The key that only the holder of the lock sets.
pub(crate) const GUARDED_KEY: &[u8] = b"guarded";
/// The prefixes that the restricted user may write. It may read all keys, because `judge` checks full ranges too.
pub(crate) const WRITABLE: [&str; 7] = ["a", "c", "guarded", "key", "l", "o/", "r"];
const OWNERS: usize = 4;
const CONTENDERS: usize = 3;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A short timeout, so that many writes have an unknown outcome.
const SHORT_TIMEOUT: Duration = Duration::from_millis(400);
/// Short, because only one node can serve a serializable read, and that node may be stopped.
const SERIALIZABLE_TIMEOUT: Duration = Duration::from_millis(300);

/// The keys that only recorded calls change, because no lease owns them.
pub(crate) fn unleased_keys() -> Vec<Vec<u8>> {
    let mut keys = vec![GUARDED_KEY.to_vec()];
    for kind in ['r', 'l', 'c', 'a'] {
        keys.extend((0..callers::KEYS_PER_TYPE).map(|number| format!("{kind}{number}").into_bytes()));
    }
    keys
}

/// The state that the clients share with the rest of the program.
pub(crate) struct Shared {
    began: Instant,
    /// The client addresses of all nodes.
    addresses: Vec<String>,
    /// The addresses at which the nodes serve probes and metrics in plaintext.
    probe_addresses: Vec<String>,
    /// The connections of the workload, which runs as the restricted user.
    app: Connectors,
    pub(crate) root: Connectors,
    /// The password of the restricted user, if the cluster requires authentication.
    credentials: Option<Credentials>,
    /// How many times each node has been started. Serializable reads record this count, so that the checks
    /// can distinguish reads before a restart from reads after it.
    pub(crate) starts: Vec<AtomicU64>,
    /// The number of native calls that have changed the store.
    pub(crate) changes: AtomicU64,
    /// How many writes each node has completed for the client that uses only this node.
    pub(crate) completed_writes: Vec<AtomicU64>,
    /// The highest revision that any client has seen in an answer.
    pub(crate) revision: AtomicU64,
    /// The revision through which each watcher has received all changes. The native watchers come first.
    watched_revisions: Vec<AtomicU64>,
    /// The last revision of the run, which all watchers must receive. The value is 0 until the last
    /// write of the run has ended.
    final_revision: AtomicU64,
    next_id: AtomicU64,
    /// The number of clients created so far, which selects the options of the next client.
    client_count: AtomicU64,
    stopped: AtomicBool,
    /// Incorrect responses that a `Record` cannot represent.
    violations: Mutex<Vec<String>>,
}

impl Shared {
    pub(crate) fn new(
        addresses: Vec<String>,
        probe_addresses: Vec<String>,
        production: Option<&Production>,
    ) -> Result<Self> {
        let connectors = |user| match production {
            Some(production) => production.connectors(user),
            None => Ok(Connectors::plaintext()),
        };
        let zeros = |count| (0..count).map(|_| AtomicU64::new(0)).collect();
        Ok(Self {
            app: connectors(User::App)?,
            root: connectors(User::Root)?,
            credentials: production.map(|_| User::App.credentials()),
            began: Instant::now(),
            starts: zeros(addresses.len()),
            completed_writes: zeros(addresses.len()),
            watched_revisions: zeros(addresses.len() + grpc::WATCHERS),
            addresses,
            probe_addresses,
            changes: AtomicU64::new(0),
            revision: AtomicU64::new(1),
            final_revision: AtomicU64::new(0),
            next_id: AtomicU64::new(1),
            client_count: AtomicU64::new(0),
            stopped: AtomicBool::new(false),
            violations: Mutex::default(),
        })
    }

    /// Returns the time since the start of the run.
    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub(crate) fn stop(&self) {
        self.stopped.store(true, SeqCst);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(SeqCst)
    }

    /// Returns the revision through which all watchers have received all changes.
    pub(crate) fn min_watched_revision(&self) -> u64 {
        self.watched_revisions.iter().map(|seen| seen.load(SeqCst)).min().unwrap_or(u64::MAX)
    }

    fn record_violation(&self, message: String) {
        self.violations.lock().expect("no client panics with this lock").push(message);
    }

    /// Returns the violations that the clients have noticed by themselves.
    pub(crate) fn violations(&self) -> Vec<String> {
        self.violations.lock().expect("no client panics with this lock").clone()
    }

    /// Returns a unique number to write, so that a stored value identifies the call that wrote it.
    fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, SeqCst)
    }

    /// Creates a client whose list of endpoints starts with node `first`. Every second client does not look
    /// for the leader, so the node to which it connects forwards the client's writes to the leader.
    /// Half of each kind log in with the password, and the others rely on their certificate.
    pub(crate) fn client(&self, first: usize, deadline: Duration) -> Client {
        let number = self.client_count.fetch_add(1, SeqCst);
        let options = Options {
            deadline,
            endpoints_only: number % 2 == 1,
            credentials: self.credentials.clone().filter(|_| number % 4 < 2),
            ..Options::default()
        };
        self.connect(first, options, &self.app)
    }

    /// Creates a client for the requests of an operator.
    pub(crate) fn root_client(&self, first: usize, deadline: Duration) -> Client {
        self.connect(first, Options { deadline, ..Options::default() }, &self.root)
    }

    fn connect(&self, first: usize, options: Options, connectors: &Connectors) -> Client {
        let mut endpoints = self.addresses.clone();
        endpoints.rotate_left(first);
        Client::with_connector(endpoints, options, Arc::clone(&connectors.native))
            .expect("there are endpoints")
    }
}

/// The clients that run while the program injects faults.
pub(crate) struct Clients {
    /// The tasks of all clients except the watchers. These tasks end after `Shared::stop`.
    active: Vec<JoinHandle<Record>>,
    watchers: Vec<JoinHandle<WatchLog>>,
    shared: Arc<Shared>,
}

impl Clients {
    /// Starts `callers` clients that read and write, and the clients that use leases, the lock and watches.
    /// Also starts the gRPC clients and the probers.
    pub(crate) fn start(runtime: &Handle, callers: usize, seed: u64, shared: &Arc<Shared>) -> Self {
        let rng = |number: usize| Rng::new(seed ^ ((number as u64 + 1) << 32));
        let mut active = Vec::new();
        for number in 0..callers {
            let timeout = if number % 4 == 3 { SHORT_TIMEOUT } else { REQUEST_TIMEOUT };
            let recorder = Recorder::new(number, timeout, shared);
            active.push(runtime.spawn(Caller::new(recorder, rng(number)).run()));
        }
        for number in callers..callers + OWNERS {
            let recorder = Recorder::new(number, REQUEST_TIMEOUT, shared);
            active.push(runtime.spawn(Owner::new(recorder, rng(number)).run()));
        }
        for number in callers + OWNERS..callers + OWNERS + CONTENDERS {
            let (rng, shared) = (rng(number), Arc::clone(shared));
            active.push(runtime.spawn_blocking(move || contenders::run(number, rng, &shared)));
        }
        let watch = |home| runtime.spawn(watchers::run(home, Arc::clone(shared)));
        let watchers = (0..shared.addresses.len()).map(watch).collect();
        let mut clients = Self { active, watchers, shared: Arc::clone(shared) };
        clients.start_grpc(runtime, seed);
        for node in 0..shared.addresses.len() {
            let probe = |page| runtime.spawn(probers::probe(node, page, Arc::clone(shared)));
            clients.active.extend(HealthEndpoint::ALL.map(probe));
            clients.active.push(runtime.spawn(probers::poll_status(node, Arc::clone(shared))));
        }
        clients
    }

    /// Waits until all clients except the watchers have ended. Returns their records.
    pub(crate) async fn join(&mut self) -> Result<Record> {
        let mut record = Record::default();
        for client in self.active.drain(..) {
            let Record { calls, leases, holds, probes, readings, writes, node_reads, .. } = client.await?;
            record.calls.extend(calls);
            record.leases.extend(leases);
            record.holds.extend(holds);
            record.probes.extend(probes);
            record.readings.extend(readings);
            record.writes.extend(writes);
            record.node_reads.extend(node_reads);
        }
        Ok(record)
    }

    /// Makes one final write, and waits until all watchers have received it.
    pub(crate) async fn finish(self, record: &mut Record) -> Result<()> {
        let mut recorder = Recorder::new(0, REQUEST_TIMEOUT, &self.shared);
        let value = self.shared.next_id().to_string();
        let puts = watchers::LAST_KEYS.map(|key| Operation::put(key, value.as_bytes()));
        recorder.transact(Transaction { then: puts.to_vec(), ..Transaction::default() }).await;
        record.calls.extend(recorder.calls);
        self.shared.final_revision.store(self.shared.revision.load(SeqCst), SeqCst);
        for watcher in self.watchers {
            record.watched.push(watcher.await?);
        }
        Ok(())
    }
}

/// A client that makes one call at a time, and records each call with its outcome.
struct Recorder {
    number: usize,
    /// The index of the node to which the client connects first.
    home: usize,
    client: Client,
    shared: Arc<Shared>,
    calls: Vec<Call>,
}

impl Recorder {
    fn new(number: usize, timeout: Duration, shared: &Arc<Shared>) -> Self {
        let home = number % shared.addresses.len();
        let client = shared.client(home, timeout);
        Self { number, home, client, shared: Arc::clone(shared), calls: Vec::new() }
    }

    /// Runs a transaction. Returns its result if the call was successful.
    async fn transact(&mut self, transaction: Transaction<'_>) -> Option<(u64, &TransactionResult)> {
        self.call(encode(transaction), None).await
    }

    /// Sends a command: as a read if `read_options` is `Some`, and as a transaction if it is `None`. Returns the
    /// revision and the result if the call was successful.
    async fn call(
        &mut self,
        command: Vec<u8>,
        read_options: Option<ReadOptions>,
    ) -> Option<(u64, &TransactionResult)> {
        let options = read_options.unwrap_or_default();
        let process =
            || Source::Process { node: self.home, start: self.shared.starts[self.home].load(SeqCst) };
        let is_serializable = options.consistency == Consistency::Serializable;
        let source = if is_serializable { process() } else { Source::Cluster };
        let began = self.shared.now();
        let response = perform(&self.client, &command, read_options).await;
        let ended = self.shared.now();
        if is_serializable && source != process() {
            // The node restarted during the read, so either its old or its new process may have answered. The
            // read cannot be checked, and is not recorded.
            return None;
        }
        let outcome = match response {
            Ok(Response { value: result, revision, term, .. }) => {
                Outcome::Answered { revision, term, result }
            }
            Err(error @ (Error::NotApplied(_) | Error::Rejected(_))) => {
                Outcome::NotApplied(error.to_string())
            }
            Err(error) => Outcome::Unknown(error.to_string()),
        };
        let (caller, protocol, min_revision) = (self.number, Protocol::Native, options.min_revision);
        let call = Call { caller, protocol, command, source, min_revision, began, ended, outcome };
        self.shared.changes.fetch_add(call.has_changed().into(), SeqCst);
        self.calls.push(call);
        let Outcome::Answered { revision, result, .. } = &self.calls.last()?.outcome else { return None };
        self.shared.revision.fetch_max(*revision, SeqCst);
        Some((*revision, result))
    }

    /// Closes the session of the client.
    async fn close(self) -> Vec<Call> {
        // Errors are ignored, because the cluster removes idle sessions automatically.
        _ = self.client.with_deadline(SHORT_TIMEOUT).close().await;
        self.calls
    }
}

async fn perform(
    client: &Client,
    command: &[u8],
    read_options: Option<ReadOptions>,
) -> Result<Response<TransactionResult>, Error> {
    let Ok(Command::Transaction(transaction)) = Command::parse(command) else {
        unreachable!("clients encode only transactions")
    };
    let (Some(options), [Operation::Read(query)]) = (read_options, &transaction.then[..]) else {
        return client.transaction(transaction).await;
    };
    let mut client = client.clone().with_reads(options);
    if options.consistency == Consistency::Serializable {
        client = client.with_deadline(SERIALIZABLE_TIMEOUT);
    }
    let (result, revision, term, index) = match query {
        Query::Get { key, .. } => {
            let Response { value, revision, term, index } = client.get(key).await?;
            let key = key.clone().into();
            let found = value.map(|found| kv_client::Record { key, value: found.bytes, meta: found.meta });
            (OperationResult::Found(found), revision, term, index)
        }
        Query::Range(query) => {
            let Response { value, revision, term, index } = client.range(query.clone()).await?;
            (OperationResult::Page(value), revision, term, index)
        }
    };
    let value = TransactionResult { succeeded: true, results: vec![result] };
    Ok(Response { value, revision, term, index })
}

fn encode(transaction: Transaction<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    Command::Transaction(transaction).encode(&mut bytes).expect("the transactions are within the limits");
    bytes
}

/// Returns the oldest available revision, if a call has failed because its revision was compacted.
pub(crate) const fn oldest_if_compacted(error: &Error) -> Option<u64> {
    let Error::NotApplied(Cause::Refused(refused)) = error else { return None };
    match refused.problem {
        Problem::Refused(Refusal::Compacted { oldest, .. }) => Some(oldest),
        _ => None,
    }
}
