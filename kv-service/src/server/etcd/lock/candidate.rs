//! Implements a call that waits to acquire a lock or win an election. Each competing client (a candidate) writes a key
//! named after its lease, and the oldest key wins.
//!
//! A client may retry on another node with the same lease, and therefore the same key. The abandoned call may still run
//! much later, for example on a paused node, and must not delete the key after the retry has won.
//!
//! Invariant (one holder): each call writes the key, and *owns* it until another call writes it. A call can win, or
//! delete the key, only while it owns the key. In addition, a call never deletes a key with which an earlier owner may
//! already have won. So no call releases a lock that another call has acquired.
//!
//! Invariant (late write): a call's first write requires the key to be as the call last saw it. A write that is still on
//! its way when its call ends therefore cannot replace the value or the ownership of a later retry. Only calls that run
//! at the same time with one lease give up this condition, or they would keep failing each other's writes.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{
    Command, Comparison, Operation, OperationResult, Order, Outcome, Put, Query, RangeQuery, RevisionBounds,
    SortBy, Target, Transaction, UserId,
};
use kv_client::etcd::etcdserverpb::ResponseHeader;
use kv_client::etcd::v3electionpb::LeaderKey;
use kv_client::protocol::WatchQuery;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{is_retryable, next_changes, oldest_candidate_query, prefix};
use crate::limits::{CANDIDATE_COST_BYTES, DEFAULT_CANDIDATE_TTL_MS, FAILED_STEP_BACKOFF};
use crate::server::rpc::call::{Call, Needs, unexpected, with_deadline};
use crate::server::rpc::status::{Code, Status};
use crate::server::rpc::{Api, errors};
use crate::service::{Share, Use, Withdrawal};

#[derive(Clone)]
struct Candidate {
    api: Arc<Api>,
    name: Bytes,
    key: Bytes,
    value: Bytes,
    lease: u64,
    /// Tells a write that the client's call has ended.
    withdrawal: Withdrawal,
    /// Makes a stopping node wait for the removal of the key.
    _registration: watch::Receiver<()>,
    /// The memory for the name and the value, which a write can hold beyond the end of the call.
    _memory: Option<Arc<Share>>,
}

/// A candidate key that this call has written. Dropping the claim deletes the key, if that is safe.
struct Claim {
    candidate: Candidate,
    create_revision: u64,
    /// The revision at which this call wrote the key.
    write_revision: u64,
    may_delete: bool,
}

/// What a write requires of the key.
#[derive(Clone, Copy)]
enum Condition {
    /// The key was last modified at this revision, or does not exist if it is 0.
    ModifiedAt(u64),
    /// The call has written the key before, which then had this create revision. The write keeps the value, because
    /// `Proclaim` may have set it.
    CreatedAt(u64),
    None,
}

/// The result of an attempt to write the key.
enum Written {
    /// The header is present if the key is the oldest.
    Claimed(Box<Claim>, Option<ResponseHeader>),
    /// Nothing was written, because the key is not as required. It has this modification revision, or 0.
    Conflict(u64),
}

/// Creates a candidate, and waits until its key is the oldest. The candidate keeps its queue position across Raft
/// elections.
pub(super) async fn acquire(
    mut call: Call,
    name: Bytes,
    lease: i64,
    value: Bytes,
) -> Result<(ResponseHeader, LeaderKey), Status> {
    // The call can wait indefinitely, so charge its memory to the budget for open streams.
    let _memory = Some(Arc::new(call.api.reserve(Use::Open, CANDIDATE_COST_BYTES + call.share.bytes())?));
    call.share = Share::none();
    let lease = with_deadline(call.expires, lease_or_new(&mut call, lease)).await?;
    // etcd's library formats the id as a signed number.
    let (sign, digits) = (if lease.cast_signed() < 0 { "-" } else { "" }, lease.cast_signed().unsigned_abs());
    let key = [&prefix(&name)[..], format!("{sign}{digits:x}").as_bytes()].concat().into();
    let (withdrawal, _until_end) = Withdrawal::new(call.expires);
    let _registration = call.api.service.candidates.subscribe();
    let candidate =
        Candidate { api: Arc::clone(&call.api), name, key, value, lease, withdrawal, _registration, _memory };
    let (mut claim, needs) = (None, Needs { leader: call.needs_leader, changes: true });
    let waiting = async {
        loop {
            match candidate.advance(&mut claim).await {
                Ok(Some(won)) => return Ok(won),
                Ok(None) => {}
                Err(status)
                    if is_retryable(&status) && (claim.is_some() || Instant::now() < call.deadline) =>
                {
                    sleep(FAILED_STEP_BACKOFF).await
                }
                Err(status) => return Err(status),
            }
        }
    };
    let serving = call.api.while_serving(needs, with_deadline(call.expires, waiting));
    let result = call.api.while_logged_in(serving).await.unwrap_or_else(|| Err(errors::invalid_token()));
    let (header, create_revision) = result?;
    if let Some(claim) = &mut claim {
        claim.may_delete = false;
    }
    let Candidate { name, key, .. } = candidate;
    Ok((header, LeaderKey { name, key, rev: create_revision.cast_signed(), lease: lease.cast_signed() }))
}

/// Grants a lease if the client did not supply one, so that the key eventually expires.
pub(super) async fn lease_or_new(call: &mut Call, lease: i64) -> Result<u64, Status> {
    if lease != 0 {
        return Ok(lease.cast_unsigned());
    }
    match call.apply(&Command::GrantLease { lease: 0, ttl_ms: DEFAULT_CANDIDATE_TTL_MS }).await?.answer {
        Outcome::LeaseGranted { lease } => Ok(lease),
        other => Err(errors::outcome(other)),
    }
}

impl Candidate {
    /// Takes one step towards the lock. If the candidate has won, returns the header of the response, and the
    /// revision at which the key was created.
    async fn advance(&self, claim: &mut Option<Claim>) -> Result<Option<(ResponseHeader, u64)>, Status> {
        let mut condition = Condition::ModifiedAt(0);
        if let Some(&Claim { create_revision, write_revision, .. }) = claim.as_ref() {
            let older = RangeQuery {
                order: Order { by: SortBy::CreateRevision, descending: true },
                keys_only: true,
                bounds: RevisionBounds { most_create: create_revision - 1, ..RevisionBounds::default() },
                ..oldest_candidate_query(&self.name)
            };
            let read = Transaction::of(Operation::Read(Query::Range(older))).then(Operation::get(&self.key));
            let served = Call::with_default_timeout(&self.api).run(read).await?;
            let [OperationResult::Page(older), OperationResult::Found(own)] = &served.answer.results[..]
            else {
                return Err(unexpected());
            };
            match (older.records.first(), own.as_ref().map(|own| own.meta)) {
                (None, Some(own)) if own.mod_revision == write_revision => {
                    return Ok(Some((served.header, create_revision)));
                }
                (Some(predecessor), Some(own)) if own.create_revision == create_revision => {
                    let revision = served.header.revision.cast_unsigned() + 1;
                    let mut query =
                        WatchQuery { revision, skip_puts: true, ..WatchQuery::key(&predecessor.key) };
                    // Release the results' memory before a potentially long wait.
                    drop(served);
                    return next_changes(&self.api, &mut query).await.map(|_deletion| None);
                }
                // This key is the oldest, but another call has written it since. Write it again to regain ownership.
                (None, Some(own)) if own.create_revision == create_revision => {
                    condition = Condition::CreatedAt(create_revision)
                }
                _ => return Err(session_expired()),
            }
        }
        loop {
            // The write has its own task, which learns the outcome and deletes the key even if the call ends meanwhile.
            let writing = tokio::spawn(self.clone().write(condition));
            match writing.await.map_err(|_stopping| errors::stopped())?? {
                Written::Claimed(new, won) => {
                    let create_revision = new.create_revision;
                    if let Some(mut replaced) = claim.replace(*new) {
                        replaced.may_delete = false;
                    }
                    return Ok(won.map(|header| (header, create_revision)));
                }
                Written::Conflict(found) => {
                    condition = match condition {
                        // An earlier call with this lease has left the key. Take it over as it is now.
                        Condition::ModifiedAt(0) => Condition::ModifiedAt(found),
                        // That call has deleted its key meanwhile. Start again.
                        Condition::ModifiedAt(_) if found == 0 => Condition::ModifiedAt(0),
                        // Another call is still writing the key, so a condition could fail forever.
                        Condition::ModifiedAt(_) | Condition::None => Condition::None,
                        // The key is gone, and with it the position in the queue.
                        Condition::CreatedAt(_) => return Err(session_expired()),
                    }
                }
            }
        }
    }

    /// Writes the key, preserving its queue position if it exists.
    async fn write(self, condition: Condition) -> Result<Written, Status> {
        let (required, value) = match condition {
            Condition::ModifiedAt(revision) => (Some(Target::ModRevision(revision)), Some(&self.value[..])),
            Condition::CreatedAt(revision) => (Some(Target::CreateRevision(revision)), None),
            Condition::None => (None, Some(&self.value[..])),
        };
        let put = Put { key: &self.key, value, lease: Some(self.lease), previous: true };
        let first = Query::Range(RangeQuery { keys_only: true, ..oldest_candidate_query(&self.name) });
        let mut write = Transaction::of(Operation::Put(put))
            .then(Operation::Read(first))
            .or_else(Operation::get(&self.key));
        write.compare.extend(required.map(|target| Comparison::equal(&self.key, target)));
        let mut call = Call::with_default_timeout(&self.api);
        call.withdrawal = Some(self.withdrawal.clone());
        let served = call.run(write).await?;
        if let [OperationResult::Found(own)] = &served.answer.results[..] {
            return Ok(Written::Conflict(own.as_ref().map_or(0, |own| own.meta.mod_revision)));
        }
        let [OperationResult::Put { previous }, OperationResult::Page(first)] = &served.answer.results[..]
        else {
            return Err(unexpected());
        };
        let write_revision = served.header.revision.cast_unsigned();
        let create_revision =
            previous.as_ref().map_or(write_revision, |previous| previous.meta.create_revision);
        let is_first = first.records.first().is_some_and(|first| first.key == self.key);
        // If the key already existed and is the oldest, another call may have won with it.
        let may_delete = previous.is_none() || !is_first;
        let claim = Claim { candidate: self, create_revision, write_revision, may_delete };
        Ok(Written::Claimed(Box::new(claim), is_first.then_some(served.header)))
    }

    /// Deletes the key unless it was modified after revision `write_revision`.
    async fn delete(self, write_revision: u64) {
        let is_owned = Comparison::equal(&self.key, Target::ModRevision(write_revision));
        let delete = Transaction::of(Operation::delete(&self.key)).when(is_owned);
        // The user may have lost its login or its permission since. The comparison limits the deletion to its own write.
        let api = self.api.for_user(UserId::CLUSTER);
        let service = &api.service;
        // Retry until a leader responds, because the lease could keep the key alive long after this call.
        while let Err(status) = Call::with_default_timeout(&api).run(delete.clone()).await {
            let has_stopped = service.observe().has_changed().is_err();
            if has_stopped || service.health().current().is_removed || !errors::is_temporary(&status) {
                tracing::debug!(error = %status.text, "cannot delete a lock or election key; it stays until its lease expires");
                return;
            }
            sleep(FAILED_STEP_BACKOFF).await;
        }
    }
}

/// The error for a candidate whose key is gone.
fn session_expired() -> Status {
    Status::new(Code::Unknown, "mutex: session is expired")
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.may_delete {
            // Let go of the request, because the deletion can wait long for a leader, outside the memory budget.
            let candidate = Candidate {
                name: Bytes::new(),
                value: Bytes::new(),
                _memory: None,
                ..self.candidate.clone()
            };
            tokio::spawn(candidate.delete(self.write_revision));
        }
    }
}
