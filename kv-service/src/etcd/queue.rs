//! etcd's calls for locks and for elections among clients (not Raft elections). Each competing client (a
//! candidate) creates a key under a common prefix, and the candidate with the oldest key wins.
//!
//! The keys have the same format as the keys of etcd's client library. So a lock is exclusive even if some
//! clients use these calls and others use that library.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::Record;
use kv_client::command::{
    Command, Comparison, Operation, OperationResult, Order, Outcome, Put, Query, RangeQuery, RevisionBounds,
    SortBy, Target, Transaction, prefix_end,
};
use kv_client::etcd::etcdserverpb::ResponseHeader;
use kv_client::etcd::mvccpb::{Event, event::EventType};
use kv_client::etcd::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use kv_client::etcd::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use kv_client::protocol::{Answer, Body, WatchQuery};
use tokio::time::Instant;

use super::answers::Answers;
use super::call::{Call, Served, unexpected};
use super::requests::Requests;
use super::status::{Code, Status};
use super::watch::events;
use super::{Api, errors, kv};

/// The time to live of a lease that the node creates for a candidate without a lease, in
/// milliseconds.
const TTL_MS: u64 = 60_000;

/// The approximate memory of a stream that observes an election, in bytes.
const OBSERVER_BYTES: u32 = 16 << 10;

/// A candidate for a lock or an election. If a `Candidate` is dropped before it has won, the node
/// deletes the key of the candidate.
struct Candidate {
    api: Arc<Api>,
    key: Vec<u8>,
    /// The revision at which the key was created.
    created: u64,
    lease: u64,
    has_won: bool,
}

pub(super) async fn lock(call: Call, request: LockRequest) -> Result<LockResponse, Status> {
    let (candidate, served) = win(call, &request.name, request.lease, &[]).await?;
    Ok(LockResponse { header: Some(served.header), key: candidate.key.clone().into() })
}

pub(super) async fn unlock(mut call: Call, request: UnlockRequest) -> Result<UnlockResponse, Status> {
    let served = call.run(Transaction::of(Operation::delete(&request.key))).await?;
    Ok(UnlockResponse { header: Some(served.header) })
}

pub(super) async fn campaign(call: Call, request: CampaignRequest) -> Result<CampaignResponse, Status> {
    let (candidate, served) = win(call, &request.name, request.lease, &request.value).await?;
    let leader = LeaderKey {
        name: request.name,
        key: candidate.key.clone().into(),
        rev: candidate.created.cast_signed(),
        lease: candidate.lease.cast_signed(),
    };
    Ok(CampaignResponse { header: Some(served.header), leader: Some(leader) })
}

pub(super) async fn proclaim(mut call: Call, request: ProclaimRequest) -> Result<ProclaimResponse, Status> {
    let leader = request.leader.ok_or_else(no_leader_key)?;
    let put = Put {
        key: &leader.key,
        value: Some(&request.value),
        lease: Some(leader.lease.cast_unsigned()),
        previous: false,
    };
    let served = call.run(Transaction::of(Operation::Put(put)).when(holds(&leader))).await?;
    match served.answer.succeeded {
        true => Ok(ProclaimResponse { header: Some(served.header) }),
        false => Err(Status::new(Code::Unknown, "election: not leader")),
    }
}

pub(super) async fn resign(mut call: Call, request: ResignRequest) -> Result<ResignResponse, Status> {
    let leader = request.leader.ok_or_else(no_leader_key)?;
    let delete = Transaction::of(Operation::delete(&leader.key)).when(holds(&leader));
    Ok(ResignResponse { header: Some(call.run(delete).await?.header) })
}

pub(super) async fn leader(mut call: Call, request: LeaderRequest) -> Result<LeaderResponse, Status> {
    let Served { answer, header, .. } = first(&mut call, &request.name).await?;
    let record = answer.ok_or_else(|| Status::new(Code::Unknown, "election: no leader"))?;
    Ok(LeaderResponse { header: Some(header), kv: Some(kv::pair(record)) })
}

/// Sends the value of the current leader of an election, and sends it again whenever the leader or its value
/// changes.
pub(super) async fn observe(
    api: Arc<Api>,
    mut requests: Requests<LeaderRequest>,
    answers: Answers,
) -> Result<(), Status> {
    // The stream can stay open indefinitely, so it releases the memory reserved for its request now.
    let Some(name) = requests.next().await?.map(|(request, _share)| request.name.to_vec()) else {
        return Ok(());
    };
    drop(requests);
    let _memory = api.open.try_take(OBSERVER_BYTES).ok_or_else(errors::too_many_requests)?;
    loop {
        let Served { answer, header, .. } = first(&mut Call::within(&api), &name).await?;
        let since = header.revision.cast_unsigned() + 1;
        let Some(record) = answer else {
            let start = prefix(&name);
            let query =
                WatchQuery { end: prefix_end(&start), start, skip_deletes: true, ..WatchQuery::default() };
            next_changes(&api, &mut WatchQuery { revision: since, ..query }).await?;
            continue;
        };
        let mut query = WatchQuery { revision: since, ..WatchQuery::key(&record.key) };
        answers.send(&LeaderResponse { header: Some(header), kv: Some(kv::pair(record)) });
        'reign: loop {
            for event in next_changes(&api, &mut query).await? {
                if event.r#type() == EventType::Delete {
                    break 'reign;
                }
                answers.room().await;
                let revision = event.kv.as_ref().map_or(header.revision, |pair| pair.mod_revision);
                let header = Some(ResponseHeader { revision, ..header });
                answers.send(&LeaderResponse { header, kv: event.kv });
            }
        }
    }
}

/// Creates a candidate, and waits until there is no older candidate.
async fn win(
    mut call: Call,
    name: &Bytes,
    lease: i64,
    value: &[u8],
) -> Result<(Candidate, Served<()>), Status> {
    let mut candidate = join(&mut call, name, lease.cast_unsigned(), value).await?;
    let start = prefix(name);
    let older = RangeQuery {
        end: prefix_end(&start),
        start,
        limit: 1,
        order: Order { by: SortBy::CreateRevision, descending: true },
        keys_only: true,
        bounds: RevisionBounds { most_create: candidate.created - 1, ..RevisionBounds::default() },
        ..RangeQuery::default()
    };
    while let Served { answer: Some(before), header, .. } =
        read(&mut Call::within(&call.api), older.clone()).await?
    {
        let revision = header.revision.cast_unsigned() + 1;
        let mut query = WatchQuery { revision, skip_puts: true, ..WatchQuery::key(&before.key) };
        match next_changes(&call.api, &mut query).await {
            // `OutOfRange` means that the history was compacted. In that case, the loop simply retries.
            Err(status) if status.code != Code::OutOfRange => return Err(status),
            _ => {}
        }
    }
    // Checks that the candidate's key still exists. Its lease may have expired during the wait.
    let own = Comparison::equal(&candidate.key, Target::CreateRevision(candidate.created));
    let served = Call::within(&call.api).run(Transaction::default().when(own)).await?;
    if !served.answer.succeeded {
        return Err(errors::outcome(Outcome::LeaseUnknown { lease: candidate.lease }));
    }
    candidate.has_won = true;
    Ok((candidate, Served { answer: (), data: served.data, header: served.header }))
}

/// Creates the key of a candidate. If a client repeats its call with the same lease, the candidate
/// keeps its earlier key.
async fn join(call: &mut Call, name: &Bytes, lease: u64, value: &[u8]) -> Result<Candidate, Status> {
    let lease = if lease == 0 { grant(call).await? } else { lease };
    let key = [&prefix(name)[..], format!("{lease:x}").as_bytes()].concat();
    let put = || Operation::Put(Put { key: &key, value: Some(value), lease: Some(lease), previous: false });
    let transaction = Transaction::of(put()).when(Comparison::absent(&key)).or_else(Operation::get(&key));
    let mut served = call.run(transaction).await?;
    let created = match served.only()? {
        OperationResult::Found(Some(record)) => {
            if record.value != value {
                call.run(Transaction::of(put())).await?;
            }
            record.meta.create_revision
        }
        _ => served.header.revision.cast_unsigned(),
    };
    Ok(Candidate { api: Arc::clone(&call.api), key, created, lease, has_won: false })
}

async fn grant(call: &mut Call) -> Result<u64, Status> {
    match call.apply(&Command::GrantLease { lease: 0, ttl_ms: TTL_MS }).await?.answer {
        Outcome::LeaseGranted { lease } => Ok(lease),
        other => Err(errors::outcome(other)),
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        if !self.has_won {
            let (api, key, created) = (Arc::clone(&self.api), std::mem::take(&mut self.key), self.created);
            tokio::spawn(async move {
                let own = Comparison::equal(&key, Target::CreateRevision(created));
                let delete = Transaction::of(Operation::delete(&key)).when(own);
                if let Err(status) = Call::within(&api).run(delete).await {
                    tracing::debug!(error = %status.text, "cannot remove a candidate; its lease will end");
                }
            });
        }
    }
}

fn prefix(name: &[u8]) -> Vec<u8> {
    [name, b"/"].concat()
}

fn holds(leader: &LeaderKey) -> Comparison<'_> {
    Comparison::equal(&leader.key, Target::CreateRevision(leader.rev.cast_unsigned()))
}

fn no_leader_key() -> Status {
    errors::invalid("\"leader\" field must be provided")
}

/// Returns the key and the value of the oldest candidate, which is the current leader.
async fn first(call: &mut Call, name: &[u8]) -> Result<Served<Option<Record>>, Status> {
    let start = prefix(name);
    let order = Order { by: SortBy::CreateRevision, descending: false };
    read(call, RangeQuery { end: prefix_end(&start), start, limit: 1, order, ..RangeQuery::default() }).await
}

async fn read(call: &mut Call, query: RangeQuery) -> Result<Served<Option<Record>>, Status> {
    let mut served = call.run(Transaction::of(Operation::Read(Query::Range(query)))).await?;
    let OperationResult::Page(page) = served.only()? else { return Err(unexpected()) };
    Ok(Served { answer: page.records.into_iter().next(), data: served.data, header: served.header })
}

/// Waits for the next changes that match `query`. Moves `query` to the position after these
/// changes.
async fn next_changes(api: &Arc<Api>, query: &mut WatchQuery) -> Result<Vec<Event>, Status> {
    loop {
        let mut call = Call::within(api);
        call.deadline = Instant::now() + api.service.time_limit(u32::MAX);
        let served = call.ask(Body::Watch(query.clone())).await?;
        let Answer::Changes { next, after, .. } = served.answer else { return Err(unexpected()) };
        (query.revision, query.after) = (next, after);
        let events = events(&served.data)?;
        if !events.is_empty() {
            return Ok(events);
        }
    }
}
