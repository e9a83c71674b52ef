//! Calls that show the state of one node: status, alarms, hashes and snapshots.

use bytes::Bytes;
use kv_client::etcd::etcdserverpb::alarm_request::AlarmAction;
use kv_client::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeInfo, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest,
    MoveLeaderResponse, StatusRequest, StatusResponse,
};
use kv_client::protocol::{Answer, Body, NodeStatus};

use super::ETCD_VERSION;
use super::cluster::id;
use crate::server::rpc::call::{Call, Served, unexpected};
use crate::server::rpc::errors;
use crate::server::rpc::status::Status;

/// Returns the status of this node.
pub(crate) async fn node_status(call: &mut Call) -> Result<(Served<()>, NodeStatus), Status> {
    let Served { data, mut header, .. } = call.ask(Body::Status).await?;
    let status = NodeStatus::decode(&data).map_err(|_error| unexpected())?;
    header.revision = status.store.revision.cast_signed();
    Ok((Served { answer: (), data: Bytes::new(), header }, status))
}

pub(crate) async fn status(mut call: Call, _: StatusRequest) -> Result<StatusResponse, Status> {
    let (served, status) = node_status(&mut call).await?;
    let NodeStatus { log, store, members, node_id, leader_id, note, .. } = status;
    let bytes = store.bytes.cast_signed();
    let no_leader = leader_id.is_none().then(|| errors::no_leader().text.into_owned());
    Ok(StatusResponse {
        header: Some(served.header),
        version: ETCD_VERSION.to_owned(),
        db_size: bytes,
        leader: leader_id.as_deref().map_or(0, id),
        raft_index: log.commit_index,
        raft_term: status.term,
        raft_applied_index: log.applied_index,
        errors: note.into_iter().chain(no_leader).collect(),
        db_size_in_use: bytes,
        is_learner: members.iter().any(|member| member.node_id == node_id && !member.voter),
        storage_version: ETCD_VERSION.rsplit_once('.').map_or("", |(minor, _)| minor).to_owned(),
        db_size_quota: store.quota.cast_signed(),
        downgrade_info: Some(DowngradeInfo::default()),
    })
}

/// Lists the alarms. Clients cannot raise or clear an alarm, because the nodes do both automatically.
pub(crate) async fn alarm(mut call: Call, request: AlarmRequest) -> Result<AlarmResponse, Status> {
    if request.action() == AlarmAction::Activate {
        return Err(errors::invalid("only the nodes raise alarms"));
    }
    let (served, status) = node_status(&mut call).await?;
    if request.action() == AlarmAction::Deactivate && status.store.lacks_room {
        return Err(errors::invalid(
            "the alarm ends by itself when there is room: delete keys, or add space",
        ));
    }
    let no_space = AlarmMember { member_id: id(&status.node_id), alarm: AlarmType::Nospace.into() };
    let alarms = status.store.lacks_room.then_some(no_space).into_iter();
    let is_wanted = |alarm: &AlarmMember| request.alarm() == AlarmType::None || request.alarm == alarm.alarm;
    Ok(AlarmResponse { header: Some(served.header), alarms: alarms.filter(is_wanted).collect() })
}

/// Does nothing, because the store has no file that could be fragmented.
pub(crate) async fn defragment(_: Call, _: DefragmentRequest) -> Result<DefragmentResponse, Status> {
    Ok(DefragmentResponse { header: None })
}

pub(crate) async fn hash(call: Call, _: HashRequest) -> Result<HashResponse, Status> {
    let HashKvResponse { header, hash, .. } = hash_kv(call, HashKvRequest::default()).await?;
    Ok(HashResponse { header, hash })
}

/// Returns the hash of all keys at a revision. All nodes return the same hash for the same
/// revision.
pub(crate) async fn hash_kv(mut call: Call, request: HashKvRequest) -> Result<HashKvResponse, Status> {
    let revision = u64::try_from(request.revision).unwrap_or(0);
    let served = call.ask(Body::Hash { revision }).await?;
    let Answer::Hash { hash, revision, oldest } = served.answer else { return Err(unexpected()) };
    Ok(HashKvResponse {
        header: Some(served.header),
        hash: hash as u32,
        compact_revision: oldest.cast_signed(),
        hash_revision: revision.cast_signed(),
    })
}

pub(crate) async fn move_leader(
    mut call: Call,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, Status> {
    call.ask(Body::MoveLeader { to: Some(request.target_id) }).await?;
    Ok(MoveLeaderResponse { header: Some(call.header().await?) })
}
