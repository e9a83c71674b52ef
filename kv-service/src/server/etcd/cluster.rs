//! Calls that list and change the members of the cluster.

use kv_client::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest,
    MemberUpdateResponse, ResponseHeader,
};
use kv_client::protocol::{
    Answer, Body, MemberChange, MemberRole, MemberStatus, NodeStatus, WishedMember, WishedRole,
};

use super::maintenance::node_status;
use crate::server::rpc::call::{Call, unexpected};
use crate::server::rpc::errors::invalid;
use crate::server::rpc::status::{Code, Status};

/// The schemes of the URLs of members, without and with TLS.
const SCHEMES: [&str; 2] = ["http://", "https://"];

pub(crate) async fn list(mut call: Call, request: MemberListRequest) -> Result<MemberListResponse, Status> {
    if request.linearizable {
        call.catch_up().await?;
    }
    let (header, members) = members(&mut call).await?;
    Ok(MemberListResponse { header: Some(header), members })
}

/// Adds a node to the cluster. Unlike with etcd, the new node must already be running, because each
/// node chooses its own id.
pub(crate) async fn add(mut call: Call, request: MemberAddRequest) -> Result<MemberAddResponse, Status> {
    let address = address(&request.peer_ur_ls)?;
    call.api.check_operator().await?;
    let Some(newcomer) = call.api.service.ask_newcomer(address).await else {
        let text = format!(
            "no node answers at {address}: start it with kvd run --join-existing first, or use kvctl member add --id"
        );
        return Err(Status::new(Code::FailedPrecondition, text));
    };
    let id = id(&newcomer.node_id);
    let wished = WishedMember {
        id,
        name: newcomer.name,
        peer_address: newcomer.peer_address,
        client_address: newcomer.client_address,
        newest_version: newcomer.newest_version,
        role: if request.is_learner { WishedRole::Learner } else { WishedRole::Promotable },
    };
    let (header, members) = change(&mut call, MemberChange::Put(wished)).await?;
    let member = members.iter().find(|member| member.id == id).cloned();
    Ok(MemberAddResponse { header: Some(header), member, members })
}

pub(crate) async fn remove(
    mut call: Call,
    request: MemberRemoveRequest,
) -> Result<MemberRemoveResponse, Status> {
    let (header, members) = change(&mut call, MemberChange::Remove { id: request.id }).await?;
    Ok(MemberRemoveResponse { header: Some(header), members })
}

pub(crate) async fn update(
    mut call: Call,
    request: MemberUpdateRequest,
) -> Result<MemberUpdateResponse, Status> {
    let peer_address = address(&request.peer_ur_ls)?.to_owned();
    let member = WishedMember { peer_address, ..wished(&mut call, request.id).await? };
    let (header, members) = change(&mut call, MemberChange::Put(member)).await?;
    Ok(MemberUpdateResponse { header: Some(header), members })
}

/// Allows a learner to become a voter as soon as the learner has caught up with the leader.
pub(crate) async fn promote(
    mut call: Call,
    request: MemberPromoteRequest,
) -> Result<MemberPromoteResponse, Status> {
    let member = wished(&mut call, request.id).await?;
    let (header, members) = match member.role {
        WishedRole::Voter => {
            let text = "etcdserver: can only promote a learner member";
            return Err(Status::new(Code::FailedPrecondition, text));
        }
        WishedRole::Promotable => members(&mut call).await?,
        WishedRole::Learner => {
            let role = WishedRole::Promotable;
            change(&mut call, MemberChange::Put(WishedMember { role, ..member })).await?
        }
    };
    Ok(MemberPromoteResponse { header: Some(header), members })
}

/// Returns the address in a list that contains exactly one URL.
fn address(urls: &[String]) -> Result<&str, Status> {
    match urls {
        [url] => SCHEMES
            .iter()
            .find_map(|scheme| url.strip_prefix(scheme))
            .map(|address| address.trim_end_matches('/'))
            .ok_or_else(|| invalid(format!("{url} is not a peer address (expected http://HOST:PORT)"))),
        urls => Err(invalid(format!("{} peer addresses (expected one)", urls.len()))),
    }
}

async fn change(call: &mut Call, change: MemberChange) -> Result<(ResponseHeader, Vec<Member>), Status> {
    call.ask(Body::ChangeMembers { changes: vec![change], force: false }).await?;
    // A follower may not have applied the change yet, so it catches up before it lists the members.
    call.catch_up().await?;
    members(call).await
}

async fn members(call: &mut Call) -> Result<(ResponseHeader, Vec<Member>), Status> {
    let served = call.ask(Body::Members).await?;
    let Answer::Members(members) = served.answer else { return Err(unexpected()) };
    let scheme = SCHEMES[usize::from(call.api.service.is_encrypted())];
    let member = |member: kv_client::protocol::Member| Member {
        id: member.id,
        name: member.name,
        peer_ur_ls: vec![format!("{scheme}{}", member.peer_address)],
        client_ur_ls: vec![format!("{scheme}{}", member.client_address)],
        is_learner: !member.voter,
    };
    // The revision is 0 to match etcd, whose membership responses contain no revision.
    Ok((ResponseHeader { revision: 0, ..served.header }, members.into_iter().map(member).collect()))
}

/// Returns the current properties of the member `wanted` as a `WishedMember`, the input of a
/// membership change.
async fn wished(call: &mut Call, wanted: u64) -> Result<WishedMember, Status> {
    let (_, NodeStatus { members, .. }) = node_status(call).await?;
    let found = members.into_iter().find(|member| id(&member.node_id) == wanted);
    let found = found.ok_or_else(|| Status::new(Code::NotFound, "etcdserver: member not found"))?;
    let MemberStatus { name, peer_address, client_address, newest_version, role, .. } = found;
    let role = match role {
        MemberRole::Voter => WishedRole::Voter,
        MemberRole::Learner => WishedRole::Learner,
        MemberRole::Promotable => WishedRole::Promotable,
        _ => {
            let text = "another change of this member is in progress: try again later";
            return Err(Status::new(Code::FailedPrecondition, text));
        }
    };
    Ok(WishedMember { id: wanted, name, peer_address, client_address, newest_version, role })
}

/// Parses the hexadecimal digits of an id. Returns 0 if the text is invalid.
pub(crate) fn id(digits: &str) -> u64 {
    u64::from_str_radix(digits, 16).unwrap_or(0)
}
