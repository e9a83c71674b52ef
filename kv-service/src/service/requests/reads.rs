//! Reads the store.
//!
//! A read of a few keys runs on the consensus thread, which is cheaper than copying the store. Any other read waits for
//! a [`Permit`] and runs on a worker, against a copy of the store. If the read turns out to be long, it waits for a
//! second permit and moves to its own thread. The copy is taken after each wait, so queued reads do not pin old
//! versions of the store in memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_client::command::{AccessError, Command, Outcome, Query, Transaction, UserId};
use kv_client::protocol::{Answer, Consistency, Reason, Refusal, encode_head};
use raft_core::error::ReadError;
use raft_core::node::{self, Submitted};
use raft_core::types::{EntryId, LogIndex};
use tokio::time::sleep;

use crate::limits::{
    INITIAL_UNPAGED_RESULT_BYTES, MAX_INLINE_COMMAND_BYTES, MAX_UNPAGED_RESULT_BYTES, MAX_VISITS_PER_WRITE,
};
use crate::service::isolation::budget::{Share, Use};
use crate::service::isolation::fairness::{Permit, Work};
use crate::service::reply::{Reply, ServiceResponse};
use crate::service::request::Caller;
use crate::service::{Lifecycle, Service, Stage};
use crate::store::{self, Rights, Stamps, Store};

/// A read of the store.
pub(in crate::service) struct Read {
    target: ReadTarget,
    user: UserId,
    consistency: Consistency,
    /// The lowest revision that the node must have applied.
    min_revision: u64,
    /// Whether a serializable read waits until the node has applied the requested revision.
    waits_for_revision: bool,
    /// Whether a transaction's ranges are returned unpaginated.
    full_results: bool,
    /// Whether the stamps of a query's keys precede them in the response.
    wants_stamps: bool,
    /// The memory reserved for the request, which is released after the read.
    _share: Share,
    reply: Reply,
    /// The permit for work on another thread, or `None` if the read has no permit yet.
    permit: Option<(Work, Permit)>,
    /// The delay before the next attempt, if the node has not applied the revision yet.
    retry_delay: Duration,
}

pub(in crate::service) enum ReadTarget {
    Query(Query),
    /// An encoded transaction that changes nothing, and therefore needs no log entry.
    Transaction(Bytes),
    /// The hash of all keys at this revision.
    Hash(u64),
    /// The revision that was current at a time. `now_ms` is this node's clock, if it trusts that.
    Time {
        time_ms: u64,
        now_ms: Option<u64>,
    },
}

impl Read {
    pub(in crate::service) const fn new(
        target: ReadTarget,
        user: UserId,
        share: Share,
        reply: Reply,
    ) -> Self {
        let (consistency, min_revision, waits_for_revision) = (Consistency::Linearizable, 0, true);
        let (permit, retry_delay) = (None, Duration::ZERO);
        Self {
            target,
            user,
            consistency,
            min_revision,
            waits_for_revision,
            full_results: false,
            wants_stamps: false,
            _share: share,
            reply,
            permit,
            retry_delay,
        }
    }

    pub(in crate::service) fn with_consistency(self, consistency: Consistency, min_revision: u64) -> Self {
        Self { consistency, min_revision, ..self }
    }

    pub(in crate::service) fn with_stamps(self, wants_stamps: bool) -> Self {
        Self { wants_stamps, ..self }
    }

    /// See [`ReadTarget::look_up`].
    fn look_up(&self, store: &Store, work: Option<Work>) -> Option<(Answer, Bytes)> {
        let (answer, data) = self.target.look_up(store, work)?;
        let stamps = match &self.target {
            ReadTarget::Query(Query::Get { key, revision }) if self.wants_stamps => {
                store.stamps_of_keys([&key[..]], *revision)
            }
            ReadTarget::Query(Query::Range(range)) if self.wants_stamps => {
                store.stamps_of_page(&data, range.revision)
            }
            _ => return Some((answer, data)),
        };
        Some((answer, prepend_stamps(&stamps, &data).into()))
    }

    /// Applies the caller's transaction options.
    pub(in crate::service) fn for_caller(self, caller: Caller) -> Self {
        let consistency = if caller.is_serializable { Consistency::Serializable } else { self.consistency };
        Self { consistency, full_results: caller.wants_whole_results, ..self }
    }

    fn check_access(&self, store: &Store) -> Result<(), Refusal> {
        store
            .access_for_reads()
            .rights(self.user)
            .and_then(|rights| self.target.check_access(rights))
            .map_err(Refusal::Access)
    }

    pub(in crate::service) fn wait_for_revision(self, waits_for_revision: bool) -> Self {
        Self { waits_for_revision, ..self }
    }
}

impl Service {
    pub(in crate::service) fn read(self: &Arc<Self>, mut read: Read) -> Submitted {
        read.reply.enter(Stage::Consensus);
        let service = Arc::clone(self);
        let consistency = match read.consistency {
            Consistency::Linearizable => node::Consistency::Linearizable,
            Consistency::Serializable => node::Consistency::Serializable,
            Consistency::Lease => node::Consistency::Lease,
        };
        self.parts.node.submit_read(consistency, move |state| service.dispatch_read(read, state))
    }

    /// Executes a small read inline on the consensus thread, and hands any other read to another thread.
    fn dispatch_read(self: &Arc<Self>, mut read: Read, state: Result<(&Store, EntryId), ReadError>) {
        let Some((store, applied)) = self.state_or_refuse(&read.reply, state) else { return };
        read.reply.enter(Stage::Execute);
        if !read.target.is_slow_to_parse()
            && let Err(refusal) = read.check_access(store)
        {
            return read.reply.send(self.refused(refusal));
        }
        let store::Stats { revision, oldest_revision: oldest, .. } = store.stats();
        let wanted = read.target.revision();
        if wanted != 0 && wanted < oldest {
            return read.reply.send(self.refused(Refusal::Compacted { wanted, oldest }));
        }
        let min_revision = read.min_revision.max(wanted);
        if revision < min_revision {
            let refusal = Refusal::RevisionNotReached { wanted: min_revision, found: revision };
            return match read.consistency {
                // A linearizable or lease read already sees all acknowledged writes. So this node is not
                // lagging: the requested revision does not exist yet. The read fails without waiting.
                Consistency::Linearizable | Consistency::Lease => read.reply.send(self.refused(refusal)),
                Consistency::Serializable if !read.waits_for_revision => {
                    read.reply.send(self.refused(refusal))
                }
                Consistency::Serializable => {
                    read.reply.exclude_from_slow_log();
                    read.reply.set_timeout_refusal(refusal);
                    self.retry_read_later(read, applied.index);
                }
            };
        }
        let to_response = move |(answer, data)| {
            let (term, index) = (applied.term.0, applied.index.0);
            ServiceResponse { revision, term, index, result: Ok(answer), data }
        };
        if read.permit.is_none() {
            if read.user != UserId::CLUSTER && matches!(read.target, ReadTarget::Query(_)) {
                self.parts.shared.activity.ranges.add(1);
            }
            if let Some(found) = read.look_up(store, None) {
                return read.reply.send(to_response(found));
            }
            read.permit = self.try_permit(read.reply.client(), Work::Read).map(|permit| (Work::Read, permit));
        }
        let Some((work, permit)) = read.permit.take() else { return self.read_with_permit(read, Work::Read) };
        let (service, store) = (Arc::clone(self), store.clone());
        let run = move || {
            match service.look_up_copy(&read, &store, work) {
                Ok(Some(found)) => read.reply.send(to_response(found)),
                Ok(None) => {
                    let work = read.target.long_read_queue(&store);
                    service.read_with_permit(read, work);
                }
                Err(refusal) => read.reply.send(service.refused(refusal)),
            }
            drop(permit);
        };
        match work {
            Work::Read => drop(self.workers().spawn(async move { run() })),
            _ => drop(self.workers().runtime().spawn_blocking(run)),
        }
    }

    /// Reads a copy of the store, off the consensus thread. Returns `None` if the read is too large for a `work` permit.
    fn look_up_copy(
        &self,
        read: &Read,
        store: &Store,
        work: Work,
    ) -> Result<Option<(Answer, Bytes)>, Refusal> {
        if read.target.is_slow_to_parse() {
            read.check_access(store)?;
        }
        if let (ReadTarget::Transaction(command), Work::LongRead | Work::VeryLongRead) = (&read.target, work)
            && let Ok(Command::Transaction(transaction)) = Command::parse_wide(command)
        {
            return self.long_transaction(read, store, &transaction).map(transaction_response).map(Some);
        }
        Ok(read.look_up(store, Some(work)))
    }

    /// Runs a long read-only transaction, aborting if the client stops waiting.
    fn long_transaction(
        &self,
        read: &Read,
        store: &Store,
        transaction: &Transaction<'_>,
    ) -> Result<store::Applied, Refusal> {
        let is_wanted = || read.reply.is_awaited();
        let run = |limit| {
            let result = store.read_while(transaction, limit, &is_wanted);
            is_wanted().then_some(result).ok_or(Refusal::NotApplied(Reason::DeadlinePassed))
        };
        if !read.full_results {
            return run(None);
        }
        let budget = &self.parts.budget;
        // Cap the results at a quarter of the budget, because converting them takes twice their size, and one
        // connection may use only half of the budget.
        let (mut limit, max_limit) = (
            INITIAL_UNPAGED_RESULT_BYTES,
            MAX_UNPAGED_RESULT_BYTES.min(budget.total() / 4).min(budget.available() / 2),
        );
        loop {
            let _memory =
                read.reply.client().memory.try_take(Use::Results, 2 * limit).ok_or(Refusal::Busy)?;
            let result = run(Some(limit))?;
            if limit == max_limit || !matches!(result.outcome, Outcome::CopiesTooMuch { .. }) {
                return Ok(result);
            }
            limit = max_limit.min(4 * limit);
        }
    }

    /// Retries a read once the node has applied an entry after `applied_index`. Backs off between attempts, so that
    /// many reads of a future revision cannot overload the node.
    fn retry_read_later(self: &Arc<Self>, mut read: Read, applied_index: LogIndex) {
        let service = Arc::clone(self);
        self.workers().spawn(async move {
            let applied = async {
                sleep(read.retry_delay).await;
                service.parts.node.wait_applied(applied_index.next()).await
            };
            if let Some(Ok(())) = read.reply.cancellation().run(applied).await {
                read.retry_delay = read.retry_delay * 5 / 4 + Duration::from_millis(1);
                service.read(read).await;
            }
        });
    }

    /// Waits for a permit, and then repeats the read. The first attempt has already
    /// met the requested consistency, and the applied state only advances. So the second attempt
    /// can use `Serializable`, which only reads the local state.
    fn read_with_permit(self: &Arc<Self>, mut read: Read, work: Work) {
        read.reply.enter(Stage::Queue);
        let service = Arc::clone(self);
        self.workers().spawn(async move {
            if let Some(permit) = read.reply.wait(service.permit(read.reply.client(), work)).await {
                let permit = Some((work, permit));
                service.read(Read { permit, consistency: Consistency::Serializable, ..read }).await;
            }
        });
    }

    /// Returns a point-in-time copy of the store, in constant time.
    pub(crate) async fn clone_store(&self) -> Result<Store, Refusal> {
        let copied = self.parts.node.read(node::Consistency::Serializable, Store::clone).await;
        copied.map_err(|error| self.read_refusal(error))
    }

    /// Returns the state to read. Returns `None` after sending a refusal, or if the client has stopped waiting.
    fn state_or_refuse<'a>(
        &self,
        reply: &Reply,
        state: Result<(&'a Store, EntryId), ReadError>,
    ) -> Option<(&'a Store, EntryId)> {
        let refusal = match state {
            Err(error) => self.read_refusal(error),
            Ok((store, applied)) => match self.unreadable_reason(applied.index) {
                Some(reason) => Refusal::NotApplied(reason),
                None if !reply.is_awaited() => return None,
                None => {
                    self.last_reported.record(store.stats().revision, applied.index);
                    return Some((store, applied));
                }
            },
        };
        reply.send(self.refused(refusal));
        None
    }

    /// Returns why clients must not read the store, or `None` if they may. A node that has never applied an entry, or was
    /// removed from the cluster, could wrongly report that a key does not exist.
    pub(in crate::service) fn unreadable_reason(&self, applied: LogIndex) -> Option<Reason> {
        let has_applied = applied > LogIndex::ZERO;
        match self.lifecycle() {
            Lifecycle::Removed => Some(Reason::NoMember),
            _ if !has_applied && self.cluster_id().is_none() => Some(Reason::NoCluster),
            _ if !has_applied => Some(Reason::NothingApplied),
            _ => (!self.is_listed()).then_some(Reason::NoMember),
        }
    }
}

impl ReadTarget {
    /// Whether even parsing the request is too much work for the consensus thread.
    const fn is_slow_to_parse(&self) -> bool {
        matches!(self, Self::Transaction(command) if command.len() > MAX_INLINE_COMMAND_BYTES)
    }

    /// Chooses the queue for a read that is too large for [`Work::Read`].
    fn long_read_queue(&self, store: &Store) -> Work {
        if let Self::Transaction(command) = self
            && let Ok(Command::Transaction(transaction)) = Command::parse_wide(command)
            && store.visits(&transaction) > MAX_VISITS_PER_WRITE
        {
            return Work::VeryLongRead;
        }
        Work::LongRead
    }

    fn check_access(&self, rights: Rights<'_>) -> Result<(), AccessError> {
        match self {
            _ if rights.everything().is_ok() => Ok(()),
            Self::Query(query) => rights.query(query),
            Self::Transaction(command) => match Command::parse_wide(command) {
                Ok(Command::Transaction(transaction)) => rights.reads(&transaction),
                _ => Err(AccessError::Denied),
            },
            Self::Hash(_) => Err(AccessError::Denied),
            // Every response tells the current revision, so any user could have recorded when it changed.
            Self::Time { .. } => Ok(()),
        }
    }

    /// The revision to read, or 0 for the newest revision. For a transaction, the store itself
    /// checks the revisions.
    const fn revision(&self) -> u64 {
        match self {
            Self::Query(query) => query.revision(),
            Self::Transaction(_) | Self::Time { .. } => 0,
            Self::Hash(revision) => *revision,
        }
    }

    /// Reads the store, or returns `None` if the read is too large for a `work` permit. `work` is `None` on the consensus
    /// thread, where only tiny reads run.
    fn look_up(&self, store: &Store, work: Option<Work>) -> Option<(Answer, Bytes)> {
        match self {
            Self::Query(Query::Get { key, revision }) => Some(match store.get_at(key, *revision) {
                Some(found) => (Answer::Value(Some(found.meta)), found.value),
                None => (Answer::Value(None), Bytes::new()),
            }),
            Self::Query(Query::Range(range)) => match work {
                None => store.tiny_range(range).map(page),
                Some(Work::LongRead) => Some(page(store.range(range))),
                Some(_) => store.quick_range(range).map(page),
            },
            Self::Transaction(_) if work.is_none() && self.is_slow_to_parse() => None,
            Self::Transaction(command) => {
                let Ok(Command::Transaction(transaction)) = Command::parse_wide(command) else {
                    return Some((Answer::Applied(Outcome::Malformed), Bytes::new()));
                };
                match work {
                    None => store.tiny_read(&transaction).map(transaction_response),
                    Some(_) => store.quick_read(&transaction).map(transaction_response),
                }
            }
            Self::Time { time_ms, now_ms } => {
                Some((Answer::RevisionAt(store.revision_at(*time_ms, *now_ms)), Bytes::new()))
            }
            Self::Hash(revision) => {
                (*revision == 0 || work == Some(Work::LongRead)).then(|| hash_response(store, *revision))
            }
        }
    }
}

pub(super) fn prepend_stamps(stamps: &Stamps, records: &[u8]) -> Vec<u8> {
    let mut tail = encode_head(stamps);
    tail.extend_from_slice(records);
    tail
}

fn transaction_response(result: store::Applied) -> (Answer, Bytes) {
    (Answer::Applied(result.outcome), result.results)
}

fn hash_response(store: &Store, revision: u64) -> (Answer, Bytes) {
    let store::Stats { revision: newest, oldest_revision: oldest, .. } = store.stats();
    let (hash, revision) = (store.hash_at(revision), if revision == 0 { newest } else { revision });
    (Answer::Hash { hash, revision, oldest }, Bytes::new())
}

fn page(page: store::Page) -> (Answer, Bytes) {
    (Answer::Page { count: page.count, more: page.more, total: page.total }, page.records.into())
}
