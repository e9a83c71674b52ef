//! etcd's `Cluster` service: lists, adds, removes, updates and promotes members.

use kv_client::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest,
    MemberUpdateResponse, ResponseHeader,
};
use kv_client::protocol::{Body, ChangeRefusal, MemberChange, Refusal};
use raft_core::configuration;
use raft_core::types::NodeId;
use tokio::time::{Instant, sleep};

use crate::config::url::{Url, Urls};
use crate::limits::{MAX_PEER_URLS_BYTES, MEMBER_CHANGE_BACKOFF};
use crate::membership::roster::{Applicant, Denial, Details, Edit, IdSource, Port, is_learner};
use crate::server::rpc::call::Call;
use crate::server::rpc::errors::{change_in_progress, failed_precondition, invalid, refused};
use crate::server::rpc::status::{Code, Status};
use crate::service::Service;

pub(crate) async fn list(mut call: Call, request: MemberListRequest) -> Result<MemberListResponse, Status> {
    if request.linearizable {
        call.catch_up().await?;
    }
    let (header, members) = members(&mut call).await?;
    Ok(MemberListResponse { header: Some(header), members })
}

/// Reserves an ID for a node that will start later, or adds the node that is already waiting at the address.
pub(crate) async fn add(mut call: Call, request: MemberAddRequest) -> Result<MemberAddResponse, Status> {
    let (service, is_learner) = (&call.api.service, request.is_learner);
    let peer = peer_port(service, &request.peer_ur_ls)?;
    call.api.check_operator().await?;
    let change = match waiting_applicant(service, &peer.address).await {
        Some(node) => Edit::Add { node, is_learner },
        None => Edit::Reserve { id: service.random_member_id(), peer, is_learner },
    };
    let id = edit(&mut call, change).await?.get();
    let (header, mut members) = members(&mut call).await?;
    // etcdctl prints the new node's settings from this list, which lacks the member if this node lags.
    if members.iter().all(|member| member.id != id) {
        members.push(Member { id, peer_ur_ls: request.peer_ur_ls, is_learner, ..Member::default() });
    }
    let member = members.iter().find(|member| member.id == id).cloned();
    Ok(MemberAddResponse { header: Some(header), member, members })
}

/// Returns the node that is waiting at `address` to join under its own ID.
///
/// Always returns `None` under etcd's rules, where a member is added before it is started. Any node already running at
/// `address` is then a removed member whose data directory is about to be wiped.
async fn waiting_applicant(service: &Service, address: &str) -> Option<Applicant> {
    if service.parts().profile.follows_etcd_rules {
        return None;
    }
    let (node, port) =
        (service.query_non_member(address).await?, |address| Port { address, urls: Vec::new() });
    Some(Applicant {
        id: NodeId::new(parse_hex_id(&node.node_id))?,
        name: node.name,
        newest_version: node.newest_version,
        peer: port(node.peer_address),
        client: port(node.client_address),
    })
}

pub(crate) async fn remove(
    mut call: Call,
    request: MemberRemoveRequest,
) -> Result<MemberRemoveResponse, Status> {
    let changes = vec![MemberChange::Remove { id: request.id }];
    // Nodes make membership changes of their own, such as publishing their URLs, so one may be in progress. Retry here,
    // because etcd clients do not.
    while let Err(status) = call.request(Body::ChangeMembers { changes: changes.clone(), force: false }).await
    {
        if status != change_in_progress() || Instant::now() + MEMBER_CHANGE_BACKOFF >= call.deadline {
            return Err(status);
        }
        sleep(MEMBER_CHANGE_BACKOFF).await;
    }
    // A node that has removed itself gets no further entries, so it cannot catch up.
    if request.id != call.api.service.local().node_id.get() {
        await_change(&mut call).await;
    }
    let (header, mut members) = members(&mut call).await?;
    members.retain(|member| member.id != request.id);
    Ok(MemberRemoveResponse { header: Some(header), members })
}

pub(crate) async fn update(
    mut call: Call,
    request: MemberUpdateRequest,
) -> Result<MemberUpdateResponse, Status> {
    call.api.check_operator().await?;
    let peer = peer_port(&call.api.service, &request.peer_ur_ls)?;
    let id = member_id(request.id)?;
    let recorded = call.api.service.observe().borrow().configuration.clone();
    let is_unchanged =
        recorded.is_some_and(|config| config.member(id).is_some_and(|it| it.peer_address == peer.address));
    edit(&mut call, Edit::Move { id, peer }).await?;
    if is_unchanged {
        call.api.service.admit_recorded_address(id).await;
    }
    let (header, members) = members(&mut call).await?;
    Ok(MemberUpdateResponse { header: Some(header), members })
}

/// Makes a learner a voter if it has caught up with the leader. Changes nothing otherwise.
pub(crate) async fn promote(
    mut call: Call,
    request: MemberPromoteRequest,
) -> Result<MemberPromoteResponse, Status> {
    call.api.check_operator().await?;
    edit(&mut call, Edit::Promote { id: member_id(request.id)? }).await?;
    let (header, members) = members(&mut call).await?;
    Ok(MemberPromoteResponse { header: Some(header), members })
}

fn member_id(id: u64) -> Result<NodeId, Status> {
    NodeId::new(id).ok_or_else(|| denial_status(&Denial::NotFound))
}

/// Checks the peer URLs of a member. The other members dial the first one.
fn peer_port(service: &Service, texts: &[String]) -> Result<Port, Status> {
    let invalid_urls = || invalid("etcdserver: given member URLs are invalid");
    if texts.iter().map(String::len).sum::<usize>() > MAX_PEER_URLS_BYTES {
        return Err(invalid_urls());
    }
    let urls =
        texts.iter().map(|text| text.parse()).collect::<Result<Vec<Url>, _>>().map_err(|_| invalid_urls())?;
    let first = urls.first().ok_or_else(invalid_urls)?;
    if let Some(needed) = service.parts().advertised.dial_schemes.unmet_requirement(first) {
        return Err(invalid(format!("the peer URL {first} needs {needed}")));
    }
    Ok(Port { address: first.address().to_string(), urls: urls.iter().map(Url::to_string).collect() })
}

async fn edit(call: &mut Call, edit: Edit) -> Result<NodeId, Status> {
    let edited = call.api.service.edit_members(edit, call.api.user, call.deadline).await;
    let id = edited.map_err(|refusal| refused(&refusal))?.map_err(|denial| denial_status(&denial))?;
    await_change(call).await;
    Ok(id)
}

/// Waits briefly for this node, which may be a follower, to apply a committed membership change, so that the response
/// lists the new members. A timeout is ignored, because the change has already succeeded and may have removed the
/// leader.
async fn await_change(call: &mut Call) {
    let timeout = 2 * call.api.service.parts().election_timeout;
    let mut waiting = Call::with_default_timeout(&call.api);
    waiting.deadline = call.deadline.min(Instant::now() + timeout);
    while waiting.catch_up().await.is_err() && Instant::now() + MEMBER_CHANGE_BACKOFF < waiting.deadline {
        sleep(MEMBER_CHANGE_BACKOFF).await;
    }
    // Listing the members is a local read, so it gets a fresh deadline after the wait.
    call.deadline = Call::with_default_timeout(&call.api).deadline;
}

fn denial_status(denial: &Denial) -> Status {
    match denial {
        Denial::NotFound => refused(&Refusal::MembersUnchanged(ChangeRefusal::NoId)),
        Denial::TooFewStarted => refused(&Refusal::MembersUnchanged(ChangeRefusal::NoVoter)),
        Denial::AddressTaken { .. } => failed_precondition("etcdserver: Peer URLs already exists"),
        Denial::IdTaken => failed_precondition("etcdserver: member ID already exist"),
        Denial::NotLearner => failed_precondition("etcdserver: can only promote a learner member"),
        Denial::NotInSync => {
            failed_precondition("etcdserver: can only promote a learner member which is in sync with leader")
        }
        Denial::TooManyLearners => failed_precondition("etcdserver: too many learner members in cluster"),
        Denial::NameTaken(_) | Denial::OldCluster | Denial::Invalid(_) => {
            Status::new(Code::FailedPrecondition, denial.to_string())
        }
    }
}

async fn members(call: &mut Call) -> Result<(ResponseHeader, Vec<Member>), Status> {
    // This request authenticates the caller. As in etcd, the header contains no revision.
    let header = ResponseHeader { revision: 0, ..call.request(Body::Members).await?.header };
    let service = &call.api.service;
    let Some(config) = service.observe().borrow().configuration.clone() else {
        return Ok((header, Vec::new()));
    };
    let advertised = &service.parts().advertised;
    let urls = |port: &Port, local_urls: &Urls, address: &str| {
        port.urls_at(address).map_or_else(|| local_urls.for_member(address), Vec::from)
    };
    let member = |member: &configuration::Member| {
        let Details { source, peer, client } = Details::for_member(&config, member.id);
        Member {
            id: member.id.get(),
            name: if source == IdSource::Reserved { String::new() } else { member.name.clone() },
            peer_ur_ls: urls(&peer, &advertised.peer, &member.peer_address),
            client_ur_ls: urls(&client, &advertised.client, &member.client_address),
            is_learner: is_learner(&config, member),
        }
    };
    // A restored snapshot's configuration contains a member with no address; skip it.
    Ok((
        header,
        config.members().iter().filter(|member| !member.peer_address.is_empty()).map(member).collect(),
    ))
}

/// Parses the hexadecimal digits of an id. Returns 0 if the text is invalid.
fn parse_hex_id(digits: &str) -> u64 {
    u64::from_str_radix(digits, 16).unwrap_or(0)
}
