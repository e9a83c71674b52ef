//! Tests the etcd API for membership changes and node status.

mod joining;

use kv_client::etcd::etcdserverpb::{
    AlarmRequest, AlarmResponse, AuthEnableRequest, AuthEnableResponse, AuthStatusRequest,
    AuthStatusResponse, DefragmentRequest, DefragmentResponse, HashKvRequest, HashKvResponse, HashRequest,
    HashResponse, Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest,
    SnapshotResponse, StatusRequest, StatusResponse,
};
use kv_service::store::Store;
use raft_core::state_machine::StateMachine;
use sha2::{Digest, Sha256};

use super::store::put;
use super::{Grpc, eventually, grpc_error, start};
use crate::cluster::free_addresses;

async fn members(grpc: &Grpc) -> Vec<Member> {
    let request = MemberListRequest { linearizable: true };
    grpc.call::<_, MemberListResponse>("etcdserverpb.Cluster/MemberList", request)
        .await
        .expect("the node answers")
        .members
}

#[tokio::test]
async fn members_can_be_added_promoted_moved_and_removed() {
    let (mut cluster, grpc) = start().await;
    let before = members(&grpc).await;
    assert!(before.len() == 3 && before.iter().all(|member| !member.is_learner && !member.name.is_empty()));
    let add = async |address: &str| {
        let request = MemberAddRequest { peer_ur_ls: vec![format!("http://{address}")], is_learner: true };
        grpc.call::<_, MemberAddResponse>("etcdserverpb.Cluster/MemberAdd", request).await
    };
    let at = cluster.add();
    let new = cluster.nodes[at].wait_for_status().await;
    let added = add(&new.peer_address).await.unwrap().member.unwrap();
    assert_eq!((&added.name, added.is_learner), (&new.name, true));
    let promote = MemberPromoteRequest { id: added.id };
    eventually("a fourth voter", async || {
        grpc.call::<_, MemberPromoteResponse>("etcdserverpb.Cluster/MemberPromote", promote).await.ok()
    })
    .await;
    assert!(members(&grpc).await.iter().all(|member| !member.is_learner));

    let new_urls = vec![format!("http://{}", free_addresses(1)[0])];
    let update = MemberUpdateRequest { id: added.id, peer_ur_ls: new_urls.clone() };
    let updated: MemberUpdateResponse = grpc.call("etcdserverpb.Cluster/MemberUpdate", update).await.unwrap();
    assert!(updated.members.iter().any(|member| member.peer_ur_ls == new_urls));
    let remove = async || {
        let request = MemberRemoveRequest { id: added.id };
        grpc.call::<_, MemberRemoveResponse>("etcdserverpb.Cluster/MemberRemove", request).await
    };
    assert_eq!(remove().await.unwrap().members, before);
    assert_eq!(remove().await.unwrap_err(), grpc_error(5, "etcdserver: member not found"));
}

#[tokio::test]
async fn every_node_reports_its_state() {
    let (cluster, grpc) = start().await;
    let revision = put(&grpc, "a", "1").await;
    put(&grpc, "a", "2").await;
    cluster.settle().await;
    let mut hashes = Vec::new();
    for node in &cluster.nodes {
        let grpc = Grpc::connect(&node.client).await;
        let status: StatusResponse =
            grpc.call("etcdserverpb.Maintenance/Status", StatusRequest {}).await.unwrap();
        assert_eq!((&status.version[..], status.header.unwrap().revision), ("3.6.0", revision + 1));
        assert!(
            status.leader != 0 && status.raft_applied_index > 0 && status.errors.is_empty(),
            "{status:?}"
        );
        for revision in [0, revision] {
            let request = HashKvRequest { revision };
            let hash: HashKvResponse = grpc.call("etcdserverpb.Maintenance/HashKV", request).await.unwrap();
            hashes.push((hash.hash_revision, hash.hash));
        }
    }
    assert!(
        hashes[0].1 != hashes[1].1 && hashes[2..4] == hashes[..2] && hashes[4..] == hashes[..2],
        "{hashes:?}"
    );

    let hash: HashResponse = grpc.call("etcdserverpb.Maintenance/Hash", HashRequest {}).await.unwrap();
    assert_eq!(hash.hash, hashes[0].1);
    let alarms: AlarmResponse =
        grpc.call("etcdserverpb.Maintenance/Alarm", AlarmRequest::default()).await.unwrap();
    assert_eq!(alarms.alarms, []);
    grpc.call::<_, DefragmentResponse>("etcdserverpb.Maintenance/Defragment", DefragmentRequest {})
        .await
        .unwrap();
    let auth: AuthStatusResponse =
        grpc.call("etcdserverpb.Auth/AuthStatus", AuthStatusRequest {}).await.unwrap();
    assert!(!auth.enabled);
    let enable =
        grpc.call::<_, AuthEnableResponse>("etcdserverpb.Auth/AuthEnable", AuthEnableRequest {}).await;
    assert_eq!(enable.unwrap_err(), grpc_error(9, "etcdserver: root user does not exist"));

    let follower = cluster.nodes[cluster.follower().await].wait_for_status().await;
    let target_id = u64::from_str_radix(&follower.node_id, 16).unwrap();
    let to = MoveLeaderRequest { target_id };
    grpc.call::<_, MoveLeaderResponse>("etcdserverpb.Maintenance/MoveLeader", to).await.unwrap();
    eventually("the new leader", async || {
        let status: StatusResponse =
            grpc.call("etcdserverpb.Maintenance/Status", StatusRequest {}).await.ok()?;
        (status.leader == target_id).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_snapshot_contains_the_whole_store_and_its_checksum() {
    let (_cluster, grpc) = start().await;
    for number in 0..20 {
        put(&grpc, &format!("key{number}"), vec![b'v'; 50_000]).await;
    }
    let mut stream = grpc.stream("etcdserverpb.Maintenance/Snapshot", &[]).await;
    stream.send(&SnapshotRequest {});
    let (mut file, mut left) = (Vec::new(), None);
    while let Some(SnapshotResponse { blob, remaining_bytes, .. }) = stream.next().await.unwrap() {
        assert!(left.is_none_or(|left| left == remaining_bytes + blob.len() as u64));
        file.extend_from_slice(&blob);
        left = Some(remaining_bytes);
    }
    assert_eq!(left, Some(0));
    // `etcdctl` recognises the 32-byte checksum at the end only if the rest is a multiple of 512 bytes.
    assert_eq!(file.len() % 512, 32);
    let (content, hash) = file.split_at(file.len() - 32);
    assert_eq!(Sha256::digest(content)[..], *hash);
    let mut store = Store::new();
    store.restore(&mut &content[..]).unwrap();
    assert_eq!(store.get(b"key7").unwrap().value, vec![b'v'; 50_000]);
}
