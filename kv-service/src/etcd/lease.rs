//! Calls for leases. In the API of etcd, lease ids are signed numbers, and times are in seconds.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{Command, Outcome};
use kv_client::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use kv_client::layout::Reader;
use kv_client::protocol::{self, Answer, Body, decode_head};

use super::answers::Answers;
use super::call::{Call, Served, unexpected};
use super::requests::Requests;
use super::status::{Code, Status};
use super::{Api, errors};

/// The minimum time to live of a lease, in seconds. The node replaces a shorter time by this value.
const SHORTEST: i64 = 1;

/// The approximate maximum length of all keys in a response together, in bytes.
const MOST_KEY_BYTES: usize = 32 << 20;

/// The time to live that a response contains for a lease that does not exist.
const NO_TIME: i64 = -1;

pub(super) async fn grant(mut call: Call, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Status> {
    let ttl = request.ttl.max(SHORTEST);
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

pub(super) async fn revoke(
    mut call: Call,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Status> {
    let served = call.apply(&Command::RevokeLease { lease: request.id.cast_unsigned() }).await?;
    match served.answer {
        Outcome::Done => Ok(LeaseRevokeResponse { header: Some(served.header) }),
        other => Err(errors::outcome(other)),
    }
}

/// Renews a lease for each request of the stream, until the client ends the stream.
pub(super) async fn keep_alive(
    api: Arc<Api>,
    mut requests: Requests<LeaseKeepAliveRequest>,
    answers: Answers,
) -> Result<(), Status> {
    let mut stopping = api.stopping.clone();
    loop {
        let next = tokio::select! {
            next = requests.next() => next?,
            _ = stopping.changed() => return Err(errors::stopped()),
        };
        let Some((LeaseKeepAliveRequest { id }, _share)) = next else { return Ok(()) };
        let served = Call::within(&api).ask(Body::RenewLease { lease: id.cast_unsigned() }).await?;
        let ttl = match served.answer {
            Answer::LeaseRenewed { ttl_ms } => seconds(ttl_ms).max(SHORTEST),
            Answer::Applied(Outcome::LeaseUnknown { .. }) => 0,
            _ => return Err(unexpected()),
        };
        answers.send(&LeaseKeepAliveResponse { header: Some(served.header), id, ttl });
    }
}

pub(super) async fn time_to_live(
    mut call: Call,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Status> {
    let mut response = LeaseTimeToLiveResponse { id: request.id, ttl: NO_TIME, ..Default::default() };
    let (mut after, mut bytes) = (Vec::new(), 0);
    loop {
        let body = Body::Lease { lease: request.id.cast_unsigned(), after };
        let Served { answer, data, header } = call.ask(body).await?;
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
        let mut keys = Reader::new(&data);
        while let Some(key) = keys.bytes_u16() {
            response.keys.push(data.slice_ref(key));
        }
        bytes += data.len();
        if bytes > MOST_KEY_BYTES {
            let text = "the lease has too many keys for one response: use kvctl lease keys";
            return Err(Status::new(Code::ResourceExhausted, text));
        }
        match response.keys.last() {
            Some(last) if more => after = last.to_vec(),
            _ => return Ok(response),
        }
    }
}

pub(super) async fn leases(mut call: Call, _: LeaseLeasesRequest) -> Result<LeaseLeasesResponse, Status> {
    let mut all = Vec::new();
    loop {
        let after = all.last().map_or(0, |last: &LeaseStatus| last.id.cast_unsigned());
        let Served { data, header, .. } = call.ask(Body::Leases { after }).await?;
        let page: Vec<protocol::LeaseStatus> = read(&data)?;
        if page.is_empty() {
            return Ok(LeaseLeasesResponse { header: Some(header), leases: all });
        }
        all.extend(page.iter().map(|status| LeaseStatus { id: status.lease.cast_signed() }));
    }
}

fn read(data: &Bytes) -> Result<Vec<protocol::LeaseStatus>, Status> {
    decode_head(data).map_err(|_error| unexpected())
}

const fn seconds(millis: u64) -> i64 {
    (millis / 1000).cast_signed()
}
