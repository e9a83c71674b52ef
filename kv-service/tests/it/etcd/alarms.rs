//! Tests alarms, and recovery from a full store.

use kv_client::etcd::etcdserverpb::alarm_request::AlarmAction::{self, Activate, Deactivate, Get};
use kv_client::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, StatusResponse,
};

use super::gateway::fetch;
use super::store::{delete, put, put_request};
use super::{Failed, Grpc, eventually, grpc_error, start_single_node};
use crate::cluster::Cluster;

async fn alarm(grpc: &Grpc, action: AlarmAction, member: AlarmMember) -> Vec<AlarmMember> {
    let request = AlarmRequest { action: action.into(), member_id: member.member_id, alarm: member.alarm };
    grpc.call::<_, AlarmResponse>("etcdserverpb.Maintenance/Alarm", request)
        .await
        .expect("the node answers")
        .alarms
}

async fn list(grpc: &Grpc) -> Vec<AlarmMember> {
    alarm(grpc, Get, AlarmMember::default()).await
}

async fn wait_for_alarm(grpc: &Grpc) -> AlarmMember {
    eventually("an alarm is active", async || list(grpc).await.pop()).await
}

async fn try_put(grpc: &Grpc) -> Result<(), Failed> {
    grpc.call("etcdserverpb.KV/Put", put_request("key", "")).await
}

fn no_space() -> Failed {
    grpc_error(8, "etcdserver: mvcc: database space exceeded")
}

#[tokio::test]
async fn every_member_reports_nospace_until_space_is_freed() {
    let cluster = Cluster::start_with(3, &["--quota", "1MiB"]);
    let grpc = Grpc::connect(&cluster.nodes[cluster.follower().await].client).await;
    put(&grpc, "large", vec![0; 1 << 20]).await;
    let full = wait_for_alarm(&grpc).await;
    for node in &cluster.nodes {
        let grpc = Grpc::connect(&node.client).await;
        assert_eq!(list(&grpc).await, [full]);
        let status: StatusResponse = grpc.call("etcdserverpb.Maintenance/Status", ()).await.unwrap();
        assert_eq!(status.errors, [format!("memberID:{} alarm:NOSPACE ", full.member_id)]);
        assert!(status.db_size >= status.db_size_quota + 100, "{status:?}");
        let unhealthy = r#"{"health":"false","reason":"ALARM NOSPACE"}"#.to_owned();
        assert_eq!(fetch(&node.client, "/health", None).await, (503, unhealthy));
        for path in ["/health?exclude=NOSPACE", "/readyz", "/livez"] {
            assert_eq!(fetch(&node.client, path, None).await.0, 200, "{path}");
        }
    }
    assert_eq!(alarm(&grpc, Deactivate, full).await, [full]);
    assert_eq!(list(&grpc).await, []);
    assert_eq!(try_put(&grpc).await, Err(no_space()));
    let full = wait_for_alarm(&grpc).await;

    // Follow the recovery steps in etcd's manual. The leader has already compacted the full store automatically.
    let status: StatusResponse = grpc.call("etcdserverpb.Maintenance/Status", ()).await.unwrap();
    let compaction = CompactionRequest { revision: status.header.unwrap().revision, physical: true };
    grpc.call::<_, ()>("etcdserverpb.KV/Compact", compaction).await.unwrap();
    delete(&grpc, "large", "").await;
    grpc.call::<_, ()>("etcdserverpb.Maintenance/Defragment", ()).await.unwrap();
    alarm(&grpc, Deactivate, full).await;
    eventually("the store has free space", async || try_put(&grpc).await.ok()).await;
    // A refused attempt has raised the alarm again.
    eventually("the alarm ends", async || list(&grpc).await.is_empty().then_some(())).await;

    // A delete alone is enough.
    put(&grpc, "large", vec![0; 1 << 20]).await;
    wait_for_alarm(&grpc).await;
    delete(&grpc, "large", "").await;
    eventually("the alarm ends", async || list(&grpc).await.is_empty().then_some(())).await;
    assert_eq!(try_put(&grpc).await, Ok(()));
}

#[tokio::test]
async fn a_manual_alarm_survives_a_restart_and_blocks_writes_until_disarmed() {
    let (mut cluster, mut grpc) = start_single_node(&[]).await;
    let corrupt = grpc_error(15, "etcdserver: corrupt cluster");
    for (kind, error, readiness) in
        [(AlarmType::Nospace, no_space(), 200), (AlarmType::Corrupt, corrupt, 503)]
    {
        let member = AlarmMember { member_id: 7, alarm: kind.into() };
        assert_eq!(alarm(&grpc, Activate, member).await, [member]);
        assert_eq!(try_put(&grpc).await, Err(error.clone()));
        cluster.nodes[0].kill();
        cluster.nodes[0].start();
        grpc = Grpc::connect(&cluster.nodes[cluster.leader().await].client).await;
        assert_eq!(alarm(&grpc, Deactivate, AlarmMember { member_id: 8, ..member }).await, []);
        assert_eq!(try_put(&grpc).await, Err(error));
        assert_eq!(fetch(&cluster.nodes[0].client, "/readyz", None).await.0, readiness);
        assert_eq!(alarm(&grpc, Deactivate, member).await, [member]);
        assert_eq!(try_put(&grpc).await, Ok(()));
    }
}
