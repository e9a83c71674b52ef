//! etcd's `Lease` service. In the etcd API, lease IDs are signed, and TTLs are in seconds.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{AccessError, Command, Outcome};
use kv_client::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use kv_client::layout::Reader;
use kv_client::protocol::{self, Answer, Body, Refusal, decode_head};
use tokio::time::Instant;

use crate::limits::{
    MAX_LEASE_KEYS_BYTES, MAX_LEASES_PER_PAGE, MAX_RENEWALS_PER_BATCH, MAX_RENEWALS_PER_SMALL_BATCH,
    MAX_WAITING_RENEWALS_PER_STREAM, MIN_LEASE_TTL_SECONDS, RENEWAL_COST_BYTES,
};
use crate::server::rpc::call::{Call, Served, unexpected};
use crate::server::rpc::requests::Requests;
use crate::server::rpc::responses::ResponseSender;
use crate::server::rpc::status::{Code, Status};
use crate::server::rpc::{Api, errors};
use crate::service::{AFTER_ALL_KEYS, Renewed, Share, Use};

const UNKNOWN_LEASE_TTL: i64 = -1;

pub(crate) async fn grant(mut call: Call, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Status> {
    // As in etcd, a lease lasts for at least one and a half election timeouts.
    let election_ttl = (1.5 * call.api.service.parts().election_timeout.as_secs_f64()).ceil() as i64;
    let ttl = request.ttl.max(MIN_LEASE_TTL_SECONDS).max(election_ttl);
    let command = Command::GrantLease {
        lease: request.id.cast_unsigned(),
        ttl_ms: ttl.cast_unsigned().saturating_mul(1000),
    };
    let served = call.apply(&command).await?;
    match served.answer {
        Outcome::LeaseGranted { lease } => Ok(LeaseGrantResponse {
            header: Some(served.header),
            id: lease.cast_signed(),
            ttl,
            error: String::new(),
        }),
        other => Err(errors::outcome(other)),
    }
}

pub(crate) async fn revoke(
    mut call: Call,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Status> {
    let served = call.apply(&Command::RevokeLease { lease: request.id.cast_unsigned() }).await?;
    match served.answer {
        Outcome::Done => Ok(LeaseRevokeResponse { header: Some(served.header) }),
        other => Err(errors::outcome(other)),
    }
}

/// Renews a lease for each request of the stream, until the client ends the stream. The requests that arrive during one
/// batch form the next batch, and the responses keep the order of the requests.
pub(crate) async fn keep_alive(
    api: Arc<Api>,
    mut requests: Requests,
    responses: ResponseSender,
) -> Result<(), Status> {
    let (memory, mut has_renewed) = (&api.client.memory, false);
    let mut queue =
        RenewalQueue { leases: VecDeque::new(), memory: memory.charge(Use::Arriving, 0), end: None };
    loop {
        if queue.leases.is_empty() {
            match queue.end {
                Some(result) => return result,
                None => queue.add(requests.next().await),
            }
            continue;
        }
        responses.ready(0).await;
        let bytes = |limit: usize| RENEWAL_COST_BYTES * limit.min(queue.leases.len());
        let reserve = |limit| Some((limit, memory.try_take(Use::Results, bytes(limit))?));
        let (limit, _batch_memory) = memory
            .poll_until(|| reserve(MAX_RENEWALS_PER_BATCH).or_else(|| reserve(MAX_RENEWALS_PER_SMALL_BATCH)))
            .await;
        let leases = queue.take(limit);
        api.client.count_calls(api.user, leases.len(), Instant::now());
        let mut renewing =
            pin!(api.service.renew(&leases, api.user, Instant::now() + api.service.request_timeout(0)));
        let renewed = loop {
            let reads_ahead = queue.end.is_none() && queue.leases.len() < MAX_WAITING_RENEWALS_PER_STREAM;
            tokio::select! {
                biased;
                renewed = &mut renewing => break renewed.map_err(|refusal| api.refused(&refusal))?,
                next = requests.next(), if reads_ahead => queue.add(next),
            }
        };
        let header = Some(api.header(renewed.revision, renewed.term));
        has_renewed |= renewed.results.iter().any(|result| matches!(result, Renewed::Done { .. }));
        if renewed.results.iter().any(|result| matches!(result, Renewed::Denied(AccessError::Denied))) {
            api.client.log_denial(api.user, "lease", None);
        }
        for (lease, result) in leases.iter().zip(renewed.results) {
            let ttl = match result {
                Renewed::Done { ttl_ms } => seconds(ttl_ms).max(MIN_LEASE_TTL_SECONDS),
                // Report a TTL of 0, so that the client stops renewing only this lease. An error would end the stream,
                // and its other leases could expire.
                Renewed::Denied(error) => match api.refused(&Refusal::Access(error)) {
                    status if has_renewed && status == errors::access(AccessError::Denied) => 0,
                    status => return Err(status),
                },
                Renewed::Unknown => 0,
            };
            responses.send(&LeaseKeepAliveResponse { header, id: lease.cast_signed(), ttl });
        }
    }
}

/// The renewal requests that were read from a stream and are waiting for the next batch.
struct RenewalQueue {
    leases: VecDeque<u64>,
    memory: Share,
    /// Set when the request stream ends or fails.
    end: Option<Result<(), Status>>,
}

impl RenewalQueue {
    fn add(&mut self, next: Result<Option<(LeaseKeepAliveRequest, Share)>, Status>) {
        match next {
            Ok(Some((request, _share))) => self.leases.push_back(request.id.cast_unsigned()),
            ended => self.end = Some(ended.map(drop)),
        }
        self.update_memory_charge();
    }

    fn take(&mut self, limit: usize) -> Vec<u64> {
        let batch = self.leases.drain(..limit.min(self.leases.len())).collect();
        self.leases.shrink_to(2 * self.leases.len());
        self.update_memory_charge();
        batch
    }

    fn update_memory_charge(&mut self) {
        self.memory.resize(size_of::<u64>() * self.leases.capacity());
    }
}

pub(crate) async fn time_to_live(
    mut call: Call,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Status> {
    let mut response =
        LeaseTimeToLiveResponse { id: request.id, ttl: UNKNOWN_LEASE_TTL, ..Default::default() };
    let mut memory = Vec::new();
    let (mut after, mut bytes) = (if request.keys { Vec::new() } else { AFTER_ALL_KEYS.to_vec() }, 0);
    loop {
        // Charge memory for the paging cursor `after`, which is not part of the client's request. A follower holds four
        // copies of the cursor while it forwards the request to the leader.
        let _cursor_memory = call.api.client.memory.charge(Use::Running, 4 * after.len());
        let body = Body::Lease { lease: request.id.cast_unsigned(), after };
        let Served { answer, data, header } = call.request(body).await?;
        response.header = Some(header);
        let (status, more) = match answer {
            Answer::Lease { status, more } => (status, more),
            Answer::Applied(Outcome::LeaseUnknown { .. }) => return Ok(response),
            _ => return Err(unexpected()),
        };
        (response.ttl, response.granted_ttl) = (seconds(status.left_ms), seconds(status.ttl_ms));
        if !request.keys {
            return Ok(response);
        }
        // Copy the page to release the memory reserved for the original. Otherwise the request for the next page might
        // wait for that memory.
        let data = Bytes::copy_from_slice(&data);
        memory.push(call.api.reserve(Use::Pages, 3 * data.len())?);
        let mut keys = Reader::new(&data);
        while let Some(key) = keys.bytes_u16() {
            response.keys.push(data.slice_ref(key));
        }
        bytes += data.len();
        if bytes > MAX_LEASE_KEYS_BYTES {
            let text = "the lease has too many keys for one response: use kvctl lease keys";
            return Err(Status::new(Code::ResourceExhausted, text));
        }
        match response.keys.last() {
            Some(last) if more => after = last.to_vec(),
            _ => return Ok(response),
        }
    }
}

pub(crate) async fn leases(mut call: Call, _: LeaseLeasesRequest) -> Result<LeaseLeasesResponse, Status> {
    let (mut all, mut memory) = (Vec::new(), Vec::new());
    loop {
        let after = all.last().map_or(0, |last: &LeaseStatus| last.id.cast_unsigned());
        let Served { data, header, .. } = call.request(Body::Leases { after }).await?;
        let page: Vec<protocol::LeaseStatus> = decode_lease_page(&data)?;
        memory.push(call.api.reserve(Use::Pages, 2 * page.len() * size_of::<LeaseStatus>())?);
        all.extend(page.iter().map(|status| LeaseStatus { id: status.lease.cast_signed() }));
        if page.len() < MAX_LEASES_PER_PAGE {
            return Ok(LeaseLeasesResponse { header: Some(header), leases: all });
        }
    }
}

fn decode_lease_page(data: &Bytes) -> Result<Vec<protocol::LeaseStatus>, Status> {
    decode_head(data).map_err(|_error| unexpected())
}

const fn seconds(millis: u64) -> i64 {
    (millis / 1000).cast_signed()
}
