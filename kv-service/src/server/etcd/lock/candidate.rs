//! Implements a call that waits to acquire a lock or win an election. Each competing client (a candidate) writes a key
//! named after its lease, and the oldest key wins.
//!
//! A client may retry on another node with the same lease, and therefore the same key. The abandoned call may still run
//! much later, for example on a paused node, and must not delete the key after the retry has won.
//!
//! Invariant (one holder): each call writes the key, and *owns* it until another call writes it. A call can win, or
//! delete the key, only while it owns the key. In addition, a call never deletes a key with which an earlier owner may
//! already have won. So no call releases a lock that another call has acquired.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{
    Command, Comparison, Operation, OperationResult, Order, Outcome, Put, Query, RangeQuery, RevisionBounds,
    SortBy, Target, Transaction,
};
use kv_client::etcd::etcdserverpb::ResponseHeader;
use kv_client::etcd::v3electionpb::LeaderKey;
use kv_client::protocol::WatchQuery;
use tokio::time::{Instant, sleep};

use super::{is_retryable, next_changes, oldest_candidate_query, prefix};
use crate::limits::{CANDIDATE_COST_BYTES, DEFAULT_CANDIDATE_TTL_MS, FAILED_STEP_BACKOFF};
use crate::server::rpc::call::{Call, Needs, unexpected, with_deadline};
use crate::server::rpc::status::{Code, Status};
use crate::server::rpc::{Api, errors};
use crate::service::{Share, Use};

#[derive(Clone)]
struct Candidate {
    api: Arc<Api>,
    name: Bytes,
    key: Bytes,
    value: Bytes,
    lease: u64,
}

/// A candidate key that this call has written. Dropping the claim deletes the key, if that is safe.
struct Claim {
    candidate: Candidate,
    create_revision: u64,
    /// The revision at which this call wrote the key.
    write_revision: u64,
    may_delete: bool,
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
    let _memory = call.api.reserve(Use::Open, CANDIDATE_COST_BYTES + call.share.bytes())?;
    call.share = Share::none();
    let (has_client_lease, lease) =
        (lease != 0, with_deadline(call.expires, lease_or_new(&mut call, lease)).await?);
    // etcd's library formats the id as a signed number.
    let (sign, digits) = (if lease.cast_signed() < 0 { "-" } else { "" }, lease.cast_signed().unsigned_abs());
    let key = [&prefix(&name)[..], format!("{sign}{digits:x}").as_bytes()].concat().into();
    let candidate = Candidate { api: Arc::clone(&call.api), name, key, value, lease };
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
    // Keep the key after `Unavailable`, so that a retry with the same lease keeps its queue position.
    let keeps_key =
        result.as_ref().err().is_none_or(|status| status.code == Code::Unavailable && has_client_lease);
    if let Some(claim) = claim.as_mut().filter(|_| keeps_key) {
        claim.may_delete = false;
    }
    let (header, create_revision) = result?;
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
                (None, Some(own)) if own.create_revision == create_revision => {}
                _ => return Err(session_expired()),
            }
        }
        let prior_create_revision = claim.as_mut().map(|replaced| {
            replaced.may_delete = false;
            replaced.create_revision
        });
        // The write has its own task, so that its key is deleted even if the client cancels the call meanwhile.
        let (new, won) = tokio::spawn(self.clone().write(prior_create_revision))
            .await
            .map_err(|_stopping| errors::stopped())??;
        let create_revision = claim.insert(new).create_revision;
        Ok(won.map(|header| (header, create_revision)))
    }

    /// Writes the key, preserving its queue position if it exists. Also returns a header if the key is the oldest.
    ///
    /// `prior_create_revision` is the key's create revision, if this call has written the key before. The client may
    /// have abandoned this call since, so a repeated write must neither recreate a deleted key nor overwrite a value
    /// set by `Proclaim`.
    async fn write(
        self,
        prior_create_revision: Option<u64>,
    ) -> Result<(Claim, Option<ResponseHeader>), Status> {
        let value = prior_create_revision.is_none().then_some(&self.value[..]);
        let put = Put { key: &self.key, value, lease: Some(self.lease), previous: true };
        let first = Query::Range(RangeQuery { keys_only: true, ..oldest_candidate_query(&self.name) });
        let mut write = Transaction::of(Operation::Put(put)).then(Operation::Read(first));
        write
            .compare
            .extend(prior_create_revision.map(|create_revision| {
                Comparison::equal(&self.key, Target::CreateRevision(create_revision))
            }));
        let served = Call::with_default_timeout(&self.api).run(write).await?;
        if !served.answer.succeeded {
            return Err(session_expired());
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
        Ok((
            Claim { candidate: self, create_revision, write_revision, may_delete },
            is_first.then_some(served.header),
        ))
    }

    /// Deletes the key unless it was modified after revision `write_revision`.
    async fn delete(self, write_revision: u64) {
        let is_owned = Comparison::equal(&self.key, Target::ModRevision(write_revision));
        let delete = Transaction::of(Operation::delete(&self.key)).when(is_owned);
        // Retry until a leader responds, because the lease could keep the key alive long after this call.
        let deleting = async {
            while Call::with_default_timeout(&self.api)
                .run(delete.clone())
                .await
                .is_err_and(|status| errors::is_temporary(&status))
            {
                sleep(FAILED_STEP_BACKOFF).await;
            }
            Ok(())
        };
        if let Err(status) = self.api.while_serving(Needs { leader: false, changes: false }, deleting).await {
            tracing::debug!(error = %status.text, "cannot delete a lock or election key; it stays until its lease expires");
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
            tokio::spawn(self.candidate.clone().delete(self.write_revision));
        }
    }
}
