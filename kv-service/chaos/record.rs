//! The record of a run: all calls of the clients with their outcomes, and the history of the store.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use kv_client::Update;
use kv_client::command::{
    Command, Comparison, Delete, Keys, Operation, OperationResult, Put, Query, RangeQuery, Target,
    Transaction, TransactionResult,
};
use kv_client::model::{Model, Versioned};

/// Longer values are displayed by their length only.
const MAX_SHOWN_BYTES: usize = 1024;

/// All keys that exist at one revision.
pub(crate) type Pairs = BTreeMap<Vec<u8>, Versioned>;

/// The keys that changed at one revision, each with its new version, or `None` if it was deleted.
pub(crate) type Changes = BTreeMap<Vec<u8>, Option<Versioned>>;

/// The changes at each revision. The first element belongs to revision 1, at which the store is
/// empty.
pub(crate) type History = Vec<Changes>;

#[derive(Clone, Debug, Default)]
pub(crate) struct Record {
    pub(crate) calls: Vec<Call>,
    pub(crate) leases: Vec<Lease>,
    pub(crate) holds: Vec<LockHold>,
    pub(crate) watched: Vec<WatchLog>,
    pub(crate) restores: Vec<Restore>,
    pub(crate) probes: Vec<Probe>,
    pub(crate) readings: Vec<Reading>,
    /// In chronological order for each node.
    pub(crate) writes: Vec<Write>,
    pub(crate) node_reads: Vec<NodeRead>,
    pub(crate) calm_periods: Vec<CalmPeriod>,
    pub(crate) history: History,
    /// The oldest revision that the store contains at the end of the run.
    pub(crate) oldest: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HealthEndpoint {
    Readyz,
    Health,
    Livez,
}

/// A request to a node's health endpoint, with its response.
#[derive(Clone, Debug)]
pub(crate) struct Probe {
    pub(crate) node: usize,
    pub(crate) page: HealthEndpoint,
    pub(crate) time: Range<Duration>,
    /// The HTTP status, or `None` if the node has not answered.
    pub(crate) status: Option<u16>,
    /// The response body, or the error.
    pub(crate) text: String,
}

/// What a node reports about itself.
#[derive(Clone, Debug)]
pub(crate) struct Reading {
    pub(crate) node: usize,
    pub(crate) time: Duration,
    /// The metric `kv_state_diverged`.
    pub(crate) diverged: Option<u64>,
    /// The note in the status.
    pub(crate) note: Option<String>,
}

/// A write of the client that uses only `node`. The write is also one of the calls.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) node: usize,
    pub(crate) time: Range<Duration>,
    pub(crate) outcome: WriteOutcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteOutcome {
    /// `start` is the number of times that the node has been started.
    Completed {
        term: u64,
        start: u64,
    },
    /// The node has refused the write, for example because the store is full.
    Refused,
    Unknown,
}

/// A successful gRPC read of a client that uses only `node`.
#[derive(Clone, Debug)]
pub(crate) struct NodeRead {
    pub(crate) node: usize,
    pub(crate) is_serializable: bool,
    pub(crate) time: Range<Duration>,
    /// The revision in the response header.
    pub(crate) revision: u64,
}

/// A time without a fault.
#[derive(Clone, Debug)]
pub(crate) struct CalmPeriod {
    pub(crate) time: Range<Duration>,
    pub(crate) members: Vec<usize>,
}

/// A restore from the continuous backup.
#[derive(Clone, Debug)]
pub(crate) struct Restore {
    pub(crate) point: RestorePoint,
    /// Whether the backup target lists the point as restorable.
    pub(crate) is_listed: bool,
    /// The revision with its keys, or the error.
    pub(crate) result: Result<(u64, Pairs), String>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum RestorePoint {
    Revision(u64),
    /// Measured from the start of the run.
    Time(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Native,
    Grpc,
}

/// A call with its outcome. All times are measured from the start of the run.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) caller: usize,
    pub(crate) protocol: Protocol,
    /// The encoded transaction. A read is a transaction with one operation.
    pub(crate) command: Vec<u8>,
    pub(crate) source: Source,
    /// The lowest revision that the response may have.
    pub(crate) min_revision: u64,
    pub(crate) began: Duration,
    pub(crate) ended: Duration,
    pub(crate) outcome: Outcome,
}

/// The part of the cluster that answers a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    /// The whole cluster. The call is linearizable.
    Cluster,
    /// One node, which answers a serializable read from its own state. `start` is the number of times that
    /// the node has been started, so it changes with each restart.
    Process { node: usize, start: u64 },
}

#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    Answered {
        revision: u64,
        /// The term of the node that has answered.
        term: u64,
        result: TransactionResult,
    },
    /// The store has not applied the call, and will never apply it. The text is the error.
    NotApplied(String),
    /// The store applies the call at most once, possibly after the call has ended. The text is the
    /// error.
    Unknown(String),
}

/// A lease, with the times that its owner has recorded.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    pub(crate) owner: usize,
    pub(crate) protocol: Protocol,
    pub(crate) id: u64,
    pub(crate) ttl: Duration,
    /// The time at which the owner requested the lease, or began the last successful renewal.
    pub(crate) renewed_at: Duration,
    /// The number of successful renewals.
    pub(crate) renewals: usize,
    /// The time at which the owner began to revoke the lease, if it did so.
    pub(crate) revoked_at: Option<Duration>,
    /// The time at which the store answered that the lease does not exist, if it did so.
    pub(crate) not_found_at: Option<Duration>,
    /// The time at which the owner stopped using the lease.
    pub(crate) abandoned_at: Duration,
}

/// A successful call of `Lock` or `Campaign` over gRPC, and the release of the lock.
#[derive(Clone, Debug)]
pub(crate) struct LockHold {
    pub(crate) holder: usize,
    pub(crate) is_campaign: bool,
    pub(crate) key: Bytes,
    /// The time at which the successful call began.
    pub(crate) began: Duration,
    pub(crate) acquired_revision: u64,
    pub(crate) unlock_began: Option<Duration>,
    /// The revision in the response to `Unlock`, if there was one.
    pub(crate) unlock_revision: Option<u64>,
}

/// All updates and errors that a watcher has received.
#[derive(Clone, Debug)]
pub(crate) struct WatchLog {
    pub(crate) protocol: Protocol,
    /// The node to which the watcher connects first.
    pub(crate) home: usize,
    pub(crate) prefix: &'static str,
    pub(crate) received: Vec<(Duration, Received)>,
}

#[derive(Clone, Debug)]
pub(crate) enum Received {
    Update(Update),
    /// The node has reported that the watcher has all changes through this revision.
    Progress {
        revision: u64,
    },
    /// The watch has failed, because the next revision that it needed was compacted. The watcher
    /// continued at the revision `first`.
    Compacted {
        first: u64,
    },
    /// The watch has ended with this error.
    Error(String),
}

impl HealthEndpoint {
    pub(crate) const ALL: [Self; 3] = [Self::Readyz, Self::Health, Self::Livez];

    pub(crate) const fn path(self) -> &'static str {
        match self {
            Self::Readyz => "/readyz",
            Self::Health => "/health",
            Self::Livez => "/livez",
        }
    }
}

impl Probe {
    pub(crate) fn is_green(&self) -> bool {
        self.status == Some(200)
    }
}

impl Write {
    pub(crate) const fn is_completed(&self) -> bool {
        matches!(self.outcome, WriteOutcome::Completed { .. })
    }
}

impl Call {
    pub(crate) fn transaction(&self) -> Transaction<'_> {
        match Command::parse(&self.command) {
            Ok(Command::Transaction(transaction)) => transaction,
            other => unreachable!("callers encode only transactions, not {other:?}"),
        }
    }

    pub(crate) fn revision(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Answered { revision, .. } => Some(revision),
            _ => None,
        }
    }

    /// Whether the response shows that the call has changed the store.
    pub(crate) fn has_changed(&self) -> bool {
        let Outcome::Answered { result, .. } = &self.outcome else { return false };
        let deletes_nothing =
            |at| matches!(result.results.get(at), Some(OperationResult::Deleted { count: 0, .. }));
        let is_change = |(at, operation): (usize, &Operation<'_>)| {
            !matches!(operation, Operation::Read(_)) && !deletes_nothing(at)
        };
        self.transaction().branch(result.succeeded).iter().enumerate().any(is_change)
    }

    /// Returns the revision that a read requests, or 0 if the read requests the newest revision.
    pub(crate) fn requested_revision(&self) -> u64 {
        match &self.transaction().then[..] {
            [Operation::Read(query)] => query.revision(),
            _ => 0,
        }
    }
}

pub(crate) fn pairs(model: &Model) -> Pairs {
    model.pairs(model.revision).map(|(key, version)| (key.to_vec(), version.clone())).collect()
}

pub(crate) fn difference(before: &Pairs, after: &Pairs) -> Changes {
    let deleted = before.keys().filter(|key| !after.contains_key(*key)).map(|key| (key.clone(), None));
    let written = after.iter().filter(|(key, version)| before.get(*key) != Some(version));
    deleted.chain(written.map(|(key, version)| (key.clone(), Some(version.clone())))).collect()
}

pub(crate) fn apply_changes(pairs: &mut Pairs, changes: &Changes) {
    for (key, version) in changes {
        match version {
            Some(version) => drop(pairs.insert(key.clone(), version.clone())),
            None => drop(pairs.remove(key)),
        }
    }
}

/// Describes changes as text, for example `r1 = 17, l2 deleted`.
pub(crate) fn describe(changes: &Changes) -> String {
    let change = |(key, version): (&Vec<u8>, &Option<Versioned>)| match version {
        Some((_, value)) => format!("{} = {}", text(key), text(value)),
        None => format!("{} deleted", text(key)),
    };
    changes.iter().map(change).collect::<Vec<_>>().join(", ")
}

impl Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Native => "native",
            Self::Grpc => "gRPC",
        })
    }
}

impl Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { caller, protocol, began, ended, outcome, .. } = self;
        let (began, ended) = (began.as_secs_f64(), ended.as_secs_f64());
        write!(f, "[{began:.4} to {ended:.4} s, {protocol} caller {caller}] ")?;
        if let Source::Process { node, .. } = self.source {
            write!(f, "from n{}: ", node + 1)?;
        }
        let transaction = self.transaction();
        let conditions: Vec<_> = transaction.compare.iter().map(describe_comparison).collect();
        if !conditions.is_empty() {
            write!(f, "if {}: ", conditions.join(" and "))?;
        }
        f.write_str(&operations(&transaction.then))?;
        if !transaction.or_else.is_empty() {
            write!(f, "; otherwise: {}", operations(&transaction.or_else))?;
        }
        match outcome {
            Outcome::Answered { revision, result, .. } => {
                write!(f, " → revision {revision}, {result:?}")
            }
            Outcome::NotApplied(error) | Outcome::Unknown(error) => write!(f, " → {error}"),
        }
    }
}

impl Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, page, time, status, text } = self;
        let status = status.map_or_else(|| "no answer".to_owned(), |status| status.to_string());
        write!(f, "[{time:.4?}] {} of n{} → {status}: {}", page.path(), node + 1, text.replace('\n', "; "))
    }
}

impl Display for NodeRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, is_serializable, time, revision } = self;
        let kind = if *is_serializable { "serializable" } else { "linearizable" };
        write!(f, "[{time:.4?}] {kind} read from n{} → revision {revision}", node + 1)
    }
}

impl Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            owner,
            protocol,
            id,
            ttl,
            renewed_at: renewed,
            revoked_at: revoked,
            not_found_at: missing,
            abandoned_at: left,
            ..
        } = self;
        write!(f, "lease {id:x} of {protocol} client {owner}, TTL {ttl:?}, last renewed at {renewed:.4?}")?;
        for (what, time) in [("revoked", revoked), ("missing", missing)] {
            if let Some(time) = time {
                write!(f, ", {what} at {time:.4?}")?;
            }
        }
        write!(f, ", not used after {left:.4?}")
    }
}

fn operations(operations: &[Operation<'_>]) -> String {
    operations.iter().map(describe_operation).collect::<Vec<_>>().join(", ")
}

fn describe_operation(operation: &Operation<'_>) -> String {
    match operation {
        Operation::Put(Put { key, value: Some(value), .. }) if value.len() > MAX_SHOWN_BYTES => {
            format!("put {} ({} bytes)", text(key), value.len())
        }
        Operation::Put(Put { key, value: Some(value), .. }) => format!("put {} {}", text(key), text(value)),
        Operation::Delete(Delete { keys: Keys::One(key), .. }) => format!("delete {}", text(key)),
        Operation::Append { key, value } => format!("append {} {}", text(key), text(value)),
        Operation::Increment { key, delta } => format!("increment {} {delta}", text(key)),
        Operation::Read(Query::Get { key, revision }) => format!("get {} at {revision}", text(key)),
        Operation::Read(Query::Range(RangeQuery { start, end, revision, .. })) => {
            format!("range {}..{} at {revision}", text(start), text(end))
        }
        other => format!("{other:?}"),
    }
}

fn describe_comparison(comparison: &Comparison<'_>) -> String {
    match comparison {
        Comparison { keys: Keys::One(key), relation, target: Target::Value(value) } => {
            format!("{} {relation:?} {}", text(key), text(value))
        }
        Comparison { keys: Keys::One(key), relation, target } => {
            format!("{} {relation:?} {target:?}", text(key))
        }
        other => format!("{other:?}"),
    }
}

pub(crate) fn text(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}
