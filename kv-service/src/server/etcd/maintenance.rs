//! etcd's `Maintenance` service: status, alarms, hashes, defragmentation and leadership transfer.

use std::time::Duration;

use kv_client::command::{Command, Outcome, UserId};
use kv_client::etcd::etcdserverpb::alarm_request::AlarmAction;
use kv_client::etcd::etcdserverpb::downgrade_request::DowngradeAction;
use kv_client::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeInfo, DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest,
    HashResponse, MoveLeaderRequest, MoveLeaderResponse, StatusRequest, StatusResponse,
};
use kv_client::protocol::{Answer, Body, MoveRefusal, Refusal};
use raft_core::NodeId;
use tokio::time::{Instant, timeout};

use super::ETCD_VERSION;
use crate::server::rpc::call::{Call, unexpected};
use crate::server::rpc::errors;
use crate::server::rpc::status::{Code, Status};
use crate::service::{Parts, WriteCheckError};
use crate::store::{Alarm, AlarmCommand, AlarmKind};

/// How long `Defragment` lets watches read a revision before it discards that revision.
const WATCH_GRACE: Duration = Duration::from_secs(1);

pub(crate) async fn status(call: Call, _: StatusRequest) -> Result<StatusResponse, Status> {
    let api = &call.api;
    api.client.count_calls(api.user, 1, Instant::now());
    let status = api.service.summary(api.user).await.map_err(|refusal| api.refused(&refusal))?;
    let raft = &status.node.raft;
    let term = raft.hard_state.current_term.0;
    let describe = |alarm: Alarm| match (alarm.member, alarm_type(alarm.kind).as_str_name()) {
        (0, kind) => format!("alarm:{kind} "),
        (member, kind) => format!("memberID:{member} alarm:{kind} "),
    };
    let alarms = api.service.local_alarms().into_iter().map(describe);
    let error_messages = status.errors.into_iter().map(|problem| problem.message);
    let no_leader = raft.leader.is_none().then(|| errors::no_leader().text.into_owned());
    Ok(StatusResponse {
        header: Some(api.header(status.revision, term)),
        version: ETCD_VERSION.to_owned(),
        db_size: status.used_bytes.cast_signed(),
        leader: raft.leader.map_or(0, NodeId::get),
        raft_index: raft.commit_index.0,
        raft_term: term,
        raft_applied_index: status.node.applied.index.0,
        errors: error_messages.chain(no_leader).chain(alarms).collect(),
        db_size_in_use: status.used_bytes.cast_signed(),
        is_learner: api.service.is_learner(),
        storage_version: ETCD_VERSION.to_owned(),
        db_size_quota: api.service.parts().shared.quota.bytes().cast_signed(),
        downgrade_info: Some(DowngradeInfo::default()),
    })
}

pub(crate) const fn alarm_type(kind: AlarmKind) -> AlarmType {
    match kind {
        AlarmKind::NoSpace => AlarmType::Nospace,
        AlarmKind::Corrupt => AlarmType::Corrupt,
    }
}

/// Lists, raises or clears alarms, and returns the matching alarms.
pub(crate) async fn alarm(mut call: Call, request: AlarmRequest) -> Result<AlarmResponse, Status> {
    if request.action() != AlarmAction::Get {
        call.api.check_operator().await?;
    }
    call.catch_up().await?;
    let kind = [AlarmKind::NoSpace, AlarmKind::Corrupt]
        .into_iter()
        .find(|kind| alarm_type(*kind) == request.alarm());
    let requested = kind.map(|kind| Alarm { kind, member: request.member_id, is_automatic: false });
    let alarms = match (request.action(), requested) {
        (AlarmAction::Get, _) => {
            let all = list_alarms(&call).await?.into_iter();
            all.filter(|alarm| kind.is_none_or(|kind| kind == alarm.kind)).collect()
        }
        (AlarmAction::Activate, Some(alarm)) => {
            call.apply_alarm_command(&AlarmCommand::RaiseAlarm(alarm)).await?;
            call.catch_up().await?;
            Vec::from_iter(find_active_alarm(&call, alarm))
        }
        (AlarmAction::Deactivate, Some(alarm)) => Vec::from_iter(disarm(&mut call, alarm).await?),
        (_, None) => Vec::new(),
    };
    let member = |alarm: Alarm| AlarmMember { member_id: alarm.member, alarm: alarm_type(alarm.kind).into() };
    let header = Some(call.header().await?);
    Ok(AlarmResponse { header, alarms: alarms.into_iter().map(member).collect() })
}

/// Lists the alarms, and fails if writes are stalled. etcd commits this request to its log, so `etcdctl endpoint
/// health` uses it to check that writes work.
async fn list_alarms(call: &Call) -> Result<Vec<Alarm>, Status> {
    let service = &call.api.service;
    let alarms = if call.api.take_health_check() { service.local_alarms() } else { service.alarms() };
    // Skip the write check if there are alarms: they may explain the stall, so the operator must see them.
    if alarms.is_empty()
        && service.has_leader()
        && let Err(stalled @ WriteCheckError::Stalled) = service.check_writes(call.deadline).await
    {
        return Err(Status::new(Code::Unavailable, stalled.to_string()));
    }
    Ok(alarms)
}

/// Returns the active alarm with the kind and the member of `requested`.
fn find_active_alarm(call: &Call, requested: Alarm) -> Option<Alarm> {
    call.api
        .service
        .alarms()
        .into_iter()
        .find(|alarm| (alarm.kind, alarm.member) == (requested.kind, requested.member))
}

/// Clears an alarm. Returns it if it was active.
async fn disarm(call: &mut Call, requested: Alarm) -> Result<Option<Alarm>, Status> {
    let active_alarm = find_active_alarm(call, requested);
    if active_alarm.is_some_and(|alarm| alarm.is_divergence()) {
        return Err(errors::failed_precondition(
            "the member's data differs from the majority's: replace the member to clear the alarm",
        ));
    }
    if active_alarm.is_some_and(|alarm| alarm.kind == AlarmKind::NoSpace) {
        call.api.service.prepare_disarm().await;
    }
    if call.api.service.replicates_alarms() {
        call.apply_alarm_command(&AlarmCommand::ClearAlarm(requested)).await?;
        call.catch_up().await?;
    }
    Ok(active_alarm)
}

/// Returns unused memory to the operating system. The node keeps serving meanwhile.
pub(crate) async fn defragment(mut call: Call, _: DefragmentRequest) -> Result<DefragmentResponse, Status> {
    call.api.check_operator().await?;
    // As in etcd, the call also succeeds without a quorum, so a failed compaction must leave time for the rest.
    let time = call.deadline.saturating_duration_since(Instant::now()) * 3 / 4;
    if call.api.service.has_leader() {
        _ = timeout(time, finish_compaction(&mut call, WATCH_GRACE.min(time / 3))).await;
    }
    let Parts { memory, node, .. } = call.api.service.parts();
    let unavailable =
        || Status::new(Code::Unavailable, "the node is loading a snapshot or shutting down: try again later");
    memory.defragment(node).await.ok_or_else(unavailable)?;
    Ok(DefragmentResponse { header: None })
}

/// A compaction keeps the values that its own revision replaced, so compacting right after a large delete frees nothing.
/// In that case, compacts one revision further. This is the automatic compaction, which may create that revision.
async fn finish_compaction(call: &mut Call, grace: Duration) -> Result<(), Status> {
    call.catch_up().await?;
    if let Some(revision) = call.api.service.disposable_revision(grace).await {
        call.api = call.api.for_user(UserId::CLUSTER);
        call.apply(&Command::Compact { revision: revision + 1 }).await?;
    }
    Ok(())
}

pub(crate) async fn hash(call: Call, _: HashRequest) -> Result<HashResponse, Status> {
    let HashKvResponse { header, hash, .. } = hash_kv(call, HashKvRequest::default()).await?;
    Ok(HashResponse { header, hash })
}

/// Returns the hash of all keys at a revision. All nodes return the same hash for the same
/// revision.
pub(crate) async fn hash_kv(mut call: Call, request: HashKvRequest) -> Result<HashKvResponse, Status> {
    let revision = u64::try_from(request.revision).unwrap_or(0);
    // Reject a future revision here, as etcd does. The service would wait for it.
    if request.revision > call.header().await?.revision {
        call.api.check_operator().await?;
        call.catch_up().await?;
        let newest = call.header().await?.revision.cast_unsigned();
        if revision > newest {
            return Err(errors::outcome(Outcome::FutureRevision { newest }));
        }
    }
    let served = call.request(Body::Hash { revision }).await?;
    let Answer::Hash { hash, revision, oldest } = served.answer else { return Err(unexpected()) };
    Ok(HashKvResponse {
        header: Some(served.header),
        // An empty store hashes to 0, which JSON would omit, so report 1 instead.
        hash: (hash as u32).max(1),
        // etcd reports -1 before the first compaction.
        compact_revision: if oldest > 1 { oldest.cast_signed() } else { -1 },
        hash_revision: revision.cast_signed(),
    })
}

pub(crate) async fn move_leader(
    mut call: Call,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, Status> {
    let moved = call.request(Body::MoveLeader { to: Some(request.target_id) }).await;
    let leads_already =
        errors::refused(&Refusal::LeaderNotMoved(MoveRefusal::LeadsAlready { id: request.target_id }));
    match moved {
        Err(status) if status != leads_already => Err(status),
        _ => Ok(MoveLeaderResponse { header: None }),
    }
}

/// Rejects every request, as etcd does when there is no version to downgrade to.
pub(crate) async fn downgrade(call: Call, request: DowngradeRequest) -> Result<DowngradeResponse, Status> {
    call.api.check_operator().await?;
    let numbers: Result<Vec<u64>, _> = request.version.split('.').map(str::parse).collect();
    Err(match (request.action(), numbers.map(|numbers| numbers.len())) {
        (DowngradeAction::Cancel, _) => errors::failed_precondition("etcdserver: no inflight downgrade job"),
        (_, Ok(2 | 3)) => errors::invalid("etcdserver: invalid downgrade target version"),
        _ => errors::invalid("etcdserver: wrong downgrade target version format"),
    })
}
