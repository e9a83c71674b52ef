//! etcd's calls for locks and for elections among clients (not Raft elections). Each competing client (a
//! candidate) creates a key under a common prefix, and the candidate with the oldest key wins.
//!
//! The keys have the same format as the keys of etcd's client library. So a lock is exclusive even if some
//! clients use these calls and others use that library.

mod candidate;

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use kv_client::Record;
use kv_client::command::{
    Comparison, Operation, OperationResult, Order, Put, Query, RangeQuery, SortBy, Target, Transaction,
    prefix_end,
};
use kv_client::etcd::etcdserverpb::ResponseHeader;
use kv_client::etcd::mvccpb::{Event, KeyValue, event::EventType};
use kv_client::etcd::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use kv_client::etcd::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use kv_client::protocol::{Answer, Body, WatchQuery};
use tokio::time::{Instant, sleep};

use candidate::{acquire, lease_or_new};

use super::kv;
use super::watch::events;
use crate::limits::FAILED_STEP_BACKOFF;
use crate::server::rpc::call::{Call, Served, unexpected};
use crate::server::rpc::requests::Requests;
use crate::server::rpc::responses::ResponseSender;
use crate::server::rpc::status::{Code, Status};
use crate::server::rpc::{Api, errors};

/// Whether a gRPC or JSON path belongs to the lock or election service.
pub(crate) fn is_lock_or_election_path(path: &str) -> bool {
    ["/v3lockpb.", "/v3electionpb.", "/lock/", "/election/"].iter().any(|service| path.contains(service))
}

/// Changes the error code to `Unknown`, which etcd uses for all lock and election errors; clients match on the text.
/// Temporary errors keep their code, so that clients know to retry or reauthenticate.
pub(crate) fn with_etcd_code(status: Status) -> Status {
    let is_temporary = errors::is_temporary(&status)
        || [Code::DeadlineExceeded, Code::Unauthenticated].contains(&status.code);
    if is_temporary { status } else { Status { code: Code::Unknown, ..status } }
}

pub(crate) async fn lock(call: Call, request: LockRequest) -> Result<LockResponse, Status> {
    let (header, LeaderKey { key, .. }) =
        acquire(call, request.name, request.lease, Bytes::new()).await.map_err(with_etcd_code)?;
    Ok(LockResponse { header: Some(header), key })
}

pub(crate) async fn unlock(mut call: Call, request: UnlockRequest) -> Result<UnlockResponse, Status> {
    let served = call.run(Transaction::of(Operation::delete(&request.key))).await.map_err(with_etcd_code)?;
    Ok(UnlockResponse { header: Some(served.header) })
}

pub(crate) async fn campaign(call: Call, request: CampaignRequest) -> Result<CampaignResponse, Status> {
    let (header, leader) =
        acquire(call, request.name, request.lease, request.value).await.map_err(with_etcd_code)?;
    Ok(CampaignResponse { header: Some(header), leader: Some(leader) })
}

pub(crate) async fn proclaim(mut call: Call, request: ProclaimRequest) -> Result<ProclaimResponse, Status> {
    let leader = request.leader.ok_or_else(no_leader_key)?;
    let lease = lease_or_new(&mut call, leader.lease).await.map_err(with_etcd_code)?;
    let put = Put { key: &leader.key, value: Some(&request.value), lease: Some(lease), previous: false };
    let served = call
        .run(Transaction::of(Operation::Put(put)).when(still_holds_key(&leader)))
        .await
        .map_err(with_etcd_code)?;
    match served.answer.succeeded {
        true => Ok(ProclaimResponse { header: Some(served.header) }),
        false => Err(Status::new(Code::Unknown, "election: not leader")),
    }
}

pub(crate) async fn resign(mut call: Call, request: ResignRequest) -> Result<ResignResponse, Status> {
    let leader = request.leader.ok_or_else(no_leader_key)?;
    let delete = Transaction::of(Operation::delete(&leader.key)).when(still_holds_key(&leader));
    Ok(ResignResponse { header: Some(call.run(delete).await.map_err(with_etcd_code)?.header) })
}

pub(crate) async fn leader(mut call: Call, request: LeaderRequest) -> Result<LeaderResponse, Status> {
    let Served { answer, header, .. } =
        read_oldest_candidate(&mut call, &request.name).await.map_err(with_etcd_code)?;
    let record = answer.ok_or_else(|| Status::new(Code::Unknown, "election: no leader"))?;
    Ok(LeaderResponse { header: Some(header), kv: Some(kv::record_to_key_value(record)) })
}

/// Sends the value of the current leader of an election, and sends it again whenever the leader or its value
/// changes.
pub(crate) async fn observe(
    api: Arc<Api>,
    mut requests: Requests,
    responses: ResponseSender,
) -> Result<(), Status> {
    // The stream can stay open indefinitely, so it releases the memory reserved for its request now.
    let Some(name) = requests.next::<LeaderRequest>().await?.map(|(request, _share)| request.name.to_vec())
    else {
        return Ok(());
    };
    drop(requests);
    let mut last_sent = 0;
    loop {
        let Err(status) = stream_leaders(&api, &name, &responses, &mut last_sent).await;
        if !is_retryable(&status) {
            return Err(with_etcd_code(status));
        }
        sleep(FAILED_STEP_BACKOFF).await;
    }
}

/// Streams an election's current leader and later changes, until an error occurs. `last_sent` is the revision of the
/// last value sent. Backpressure applies only between reads, so a slow client does not pin read results in memory.
async fn stream_leaders(
    api: &Arc<Api>,
    name: &[u8],
    responses: &ResponseSender,
    last_sent: &mut i64,
) -> Result<!, Status> {
    let mut send = |header, pair: KeyValue| {
        if mem::replace(last_sent, pair.mod_revision) != pair.mod_revision {
            responses.send(&LeaderResponse { header: Some(header), kv: Some(pair) });
        }
    };
    loop {
        let Served { answer, header, .. } =
            read_oldest_candidate(&mut Call::with_default_timeout(api), name).await?;
        let since = header.revision.cast_unsigned() + 1;
        let Some(record) = answer else {
            let start = prefix(name);
            let query =
                WatchQuery { end: prefix_end(&start), start, skip_deletes: true, ..WatchQuery::default() };
            next_changes(api, &mut WatchQuery { revision: since, ..query }).await?;
            continue;
        };
        let mut query = WatchQuery { revision: since, ..WatchQuery::key(&record.key) };
        send(header, kv::record_to_key_value(record));
        'reign: loop {
            responses.ready(0).await;
            for event in next_changes(api, &mut query).await? {
                let (EventType::Put, Some(pair)) = (event.r#type(), event.kv) else { break 'reign };
                send(ResponseHeader { revision: pair.mod_revision, ..header }, pair);
            }
        }
    }
}

/// Whether a long-running call should retry after this error. After a compaction (`OutOfRange`), the retry rereads the
/// current state.
fn is_retryable(status: &Status) -> bool {
    errors::is_temporary(status) || status.code == Code::OutOfRange
}

fn prefix(name: &[u8]) -> Vec<u8> {
    [name, b"/"].concat()
}

fn still_holds_key(leader: &LeaderKey) -> Comparison<'_> {
    Comparison::equal(&leader.key, Target::CreateRevision(leader.rev.cast_unsigned()))
}

fn no_leader_key() -> Status {
    Status::new(Code::Unknown, "\"leader\" field must be provided")
}

/// Returns the query for the oldest candidate, which is the current leader.
fn oldest_candidate_query(name: &[u8]) -> RangeQuery {
    let (start, order) = (prefix(name), Order { by: SortBy::CreateRevision, descending: false });
    RangeQuery { end: prefix_end(&start), start, limit: 1, order, ..RangeQuery::default() }
}

async fn read_oldest_candidate(call: &mut Call, name: &[u8]) -> Result<Served<Option<Record>>, Status> {
    let mut served =
        call.run(Transaction::of(Operation::Read(Query::Range(oldest_candidate_query(name))))).await?;
    let OperationResult::Page(page) = served.single_result()? else { return Err(unexpected()) };
    Ok(Served { answer: page.records.into_iter().next(), data: served.data, header: served.header })
}

/// Waits for the next changes that match `query`. Moves `query` to the position after these
/// changes.
async fn next_changes(api: &Arc<Api>, query: &mut WatchQuery) -> Result<Vec<Event>, Status> {
    loop {
        let mut call = Call::with_default_timeout(api);
        call.deadline = Instant::now() + api.service.request_timeout(u32::MAX);
        let served = call.request(Body::Watch(query.clone())).await?;
        let Answer::Changes { next, after, .. } = served.answer else { return Err(unexpected()) };
        (query.revision, query.after) = (next, after);
        let events = events(&served.data)?;
        if !events.is_empty() {
            return Ok(events);
        }
    }
}
