//! Tests locks and elections of etcd clients.

use std::time::Duration;

use kv_client::TcpConnector;
use kv_client::etcd::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use kv_client::etcd::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use rustix::process::Signal;
use serde_json::json;
use tokio::time::timeout;

use super::access::{enable_auth, token};
use super::leases::lease;
use super::store::{put, range, range_request};
use super::watches::{add, create, open};
use super::{Grpc, eventually, grpc_error, start, start_single_node};
use crate::cluster::WAIT_TIMEOUT;
use crate::http;

pub(super) async fn lock(grpc: Grpc, lease: i64) -> LockResponse {
    grpc.call("v3lockpb.Lock/Lock", LockRequest { name: "lock".into(), lease })
        .await
        .expect("the node answers")
}

async fn unlock(grpc: &Grpc, held: LockResponse) {
    let request = UnlockRequest { key: held.key };
    grpc.call::<_, UnlockResponse>("v3lockpb.Lock/Unlock", request).await.expect("the node answers");
}

/// Returns the lease and the create revision of each candidate for the lock, oldest first.
async fn candidates(grpc: &Grpc) -> Vec<(i64, i64)> {
    let response =
        eventually("a read", async || range(grpc, range_request("lock/", "lock0")).await.ok()).await;
    let mut all: Vec<_> = response.kvs.iter().map(|pair| (pair.lease, pair.create_revision)).collect();
    all.sort_by_key(|(_, created)| *created);
    all
}

async fn wait_for_candidate(grpc: &Grpc, lease: i64) {
    let is_listed = async || candidates(grpc).await.into_iter().find(|(listed, _)| *listed == lease);
    eventually("the candidate", is_listed).await;
}

#[tokio::test]
async fn a_lock_has_one_holder_at_a_time() {
    let (_cluster, grpc) = start().await;
    let (first, second, third) = (lease(&grpc).await, lease(&grpc).await, lease(&grpc).await);
    let held = lock(grpc.clone(), first).await;
    assert_eq!(held.key, format!("lock/{first:x}"));
    assert_eq!(lock(grpc.clone(), first).await.key, held.key, "the holder can repeat its call");
    let count = async |count| {
        eventually("the candidates", async || {
            (range(&grpc, range_request("lock/", "lock0")).await.unwrap().count == count).then_some(())
        })
        .await;
    };
    let waiting = timeout(Duration::from_millis(300), lock(grpc.clone(), second)).await;
    assert!(waiting.is_err(), "the lock is held");
    count(1).await;
    let next = tokio::spawn(lock(grpc.clone(), third));
    count(2).await;
    let unlock = UnlockRequest { key: held.key };
    grpc.call::<_, UnlockResponse>("v3lockpb.Lock/Unlock", unlock).await.unwrap();
    assert_eq!(next.await.unwrap().key, format!("lock/{third:x}"));
}

#[tokio::test]
async fn an_election_has_one_leader_at_a_time() {
    let (_cluster, grpc) = start().await;
    let name = || "election".into();
    let leader = async || {
        grpc.call::<_, LeaderResponse>("v3electionpb.Election/Leader", LeaderRequest { name: name() }).await
    };
    assert_eq!(leader().await.unwrap_err(), grpc_error(2, "election: no leader"));
    let mut observed = grpc.stream("v3electionpb.Election/Observe", &[]).await;
    observed.send(&LeaderRequest { name: name() });

    let campaign = async |value: &'static str| {
        let request = CampaignRequest { name: name(), lease: lease(&grpc).await, value: value.into() };
        let won: CampaignResponse = grpc.call("v3electionpb.Election/Campaign", request).await.unwrap();
        won.leader.unwrap()
    };
    let first = campaign("n1").await;
    let proclaim = async |value: &'static str| {
        let request = ProclaimRequest { leader: Some(first.clone()), value: value.into() };
        grpc.call::<_, ProclaimResponse>("v3electionpb.Election/Proclaim", request).await
    };
    let mut next = async || {
        let next: LeaderResponse = observed.expect().await;
        next.kv.unwrap().value
    };
    assert_eq!(next().await, "n1");
    proclaim("n1 again").await.unwrap();
    assert_eq!(next().await, "n1 again");
    assert_eq!(leader().await.unwrap().kv.unwrap().value, "n1 again");
    let resign = ResignRequest { leader: Some(first.clone()) };
    let (second, _) = tokio::join!(campaign("n2"), async {
        grpc.call::<_, ResignResponse>("v3electionpb.Election/Resign", resign).await.unwrap()
    });
    assert_eq!(next().await, "n2");
    assert_eq!(leader().await.unwrap().kv.unwrap().key, second.key);
    assert_eq!(proclaim("late").await.unwrap_err(), grpc_error(2, "election: not leader"));
}

#[tokio::test]
async fn a_stale_lock_call_does_not_release_the_lock_held_by_its_retry() {
    let (cluster, _) = start().await;
    let leader = cluster.leader().await;
    let (grpc, slow) = (Grpc::connect(&cluster.nodes[leader].client).await, &cluster.nodes[(leader + 1) % 3]);
    let (first, retrying, last) = (lease(&grpc).await, lease(&grpc).await, lease(&grpc).await);
    let held = lock(grpc.clone(), first).await;
    let slow_grpc = Grpc::connect(&slow.client).await;
    let abandoned = tokio::spawn(lock(slow_grpc.clone(), retrying));
    wait_for_candidate(&grpc, retrying).await;
    // Once this put returns, the slow node also has the response to its earlier write of the candidate key.
    put(&slow_grpc, "other", "1").await;
    slow.signal(Signal::STOP);
    abandoned.abort();
    unlock(&grpc, held).await;
    let held = lock(grpc.clone(), retrying).await;
    let holder = candidates(&grpc).await[0];

    slow.signal(Signal::CONT);
    let waiting = tokio::spawn(lock(grpc.clone(), last));
    wait_for_candidate(&grpc, last).await;
    // The node reads the cancellation before these writes, because they use the same connection.
    for _ in 0..10 {
        put(&slow_grpc, "other", "2").await;
    }
    assert_eq!(candidates(&grpc).await[0], holder);
    assert!(!waiting.is_finished(), "the lock has two holders");
    unlock(&grpc, held).await;
    assert_eq!(waiting.await.unwrap().key, format!("lock/{last:x}"));
}

#[tokio::test]
async fn a_stale_lock_call_does_not_reacquire_a_released_lock() {
    let (cluster, _) = start().await;
    let leader = cluster.leader().await;
    let (grpc, slow) = (Grpc::connect(&cluster.nodes[leader].client).await, &cluster.nodes[(leader + 1) % 3]);
    let (first, retrying) = (lease(&grpc).await, lease(&grpc).await);
    let held = lock(grpc.clone(), first).await;
    let slow_grpc = Grpc::connect(&slow.client).await;
    // The call stays open, as if its cancellation were lost in a partition.
    let (task_grpc, request) = (slow_grpc.clone(), LockRequest { name: "lock".into(), lease: retrying });
    let abandoned =
        tokio::spawn(async move { task_grpc.call::<_, LockResponse>("v3lockpb.Lock/Lock", request).await });
    wait_for_candidate(&grpc, retrying).await;
    put(&slow_grpc, "other", "1").await;
    slow.signal(Signal::STOP);
    unlock(&grpc, held).await;
    unlock(&grpc, lock(grpc.clone(), retrying).await).await;

    slow.signal(Signal::CONT);
    let late = abandoned.await.unwrap();
    assert_eq!(late, Err(grpc_error(2, "mutex: session is expired")));
    assert_eq!(candidates(&grpc).await, []);
}

#[tokio::test]
async fn a_stale_campaign_does_not_overwrite_a_proclaimed_value() {
    const CAMPAIGN: &str = "v3electionpb.Election/Campaign";
    let (cluster, _) = start().await;
    let leader = cluster.leader().await;
    let (grpc, slow) = (Grpc::connect(&cluster.nodes[leader].client).await, &cluster.nodes[(leader + 1) % 3]);
    let held = lock(grpc.clone(), lease(&grpc).await).await;
    let request = CampaignRequest { name: "lock".into(), lease: lease(&grpc).await, value: "old".into() };
    let slow_grpc = Grpc::connect(&slow.client).await;
    let (task_grpc, task_request) = (slow_grpc.clone(), request.clone());
    let abandoned =
        tokio::spawn(async move { task_grpc.call::<_, CampaignResponse>(CAMPAIGN, task_request).await });
    wait_for_candidate(&grpc, request.lease).await;
    put(&slow_grpc, "other", "1").await;
    slow.signal(Signal::STOP);
    unlock(&grpc, held).await;
    let won: CampaignResponse = grpc.call(CAMPAIGN, request).await.unwrap();
    let request = ProclaimRequest { leader: won.leader, value: "new".into() };
    grpc.call::<_, ProclaimResponse>("v3electionpb.Election/Proclaim", request).await.unwrap();

    slow.signal(Signal::CONT);
    // The call may succeed or fail, because its candidate is the leader.
    drop(abandoned.await.unwrap());
    let response = range(&grpc, range_request("lock/", "lock0")).await.unwrap();
    assert_eq!(response.kvs.iter().map(|pair| &pair.value).collect::<Vec<_>>(), ["new"]);
}

#[tokio::test]
async fn waiting_calls_keep_their_places_while_the_cluster_has_no_leader() {
    let (cluster, _) = start().await;
    let at = cluster.follower().await;
    let grpc = Grpc::connect(&cluster.nodes[at].client).await;
    let (first, second, third) = (lease(&grpc).await, lease(&grpc).await, lease(&grpc).await);
    let held = lock(grpc.clone(), first).await;
    let locking = tokio::spawn(lock(grpc.clone(), second));
    wait_for_candidate(&grpc, second).await;
    let (task_grpc, request) =
        (grpc.clone(), CampaignRequest { name: "lock".into(), lease: third, value: "v".into() });
    let campaigning = tokio::spawn(async move {
        task_grpc.call::<_, CampaignResponse>("v3electionpb.Election/Campaign", request).await
    });
    wait_for_candidate(&grpc, third).await;
    let before = candidates(&grpc).await;

    let mut needs_leader = open(&grpc).await;
    add(&mut needs_leader, create("other", "")).await;
    let others = [(at + 1) % 3, (at + 2) % 3].map(|other| &cluster.nodes[other]);
    others.iter().for_each(|node| node.signal(Signal::STOP));
    assert_eq!(needs_leader.next().await.unwrap_err(), grpc_error(14, "etcdserver: no leader"));
    others.iter().for_each(|node| node.signal(Signal::CONT));
    cluster.leader().await;

    assert_eq!(candidates(&grpc).await, before);
    cluster.client().delete(held.key).await.unwrap();
    let held = locking.await.unwrap();
    assert!(!campaigning.is_finished(), "the campaign ends before its turn");
    unlock(&grpc, held).await;
    assert_eq!(campaigning.await.unwrap().unwrap().leader.unwrap().rev, before[2].1);
}

#[tokio::test]
async fn a_stopping_member_removes_its_waiters_but_not_the_holder() {
    let (mut cluster, _) = start().await;
    for stops_leader in [false, true] {
        let stopping = if stops_leader { cluster.leader().await } else { cluster.follower().await };
        let grpc = Grpc::connect(&cluster.nodes[stopping].client).await;
        let other = Grpc::connect(&cluster.nodes[(stopping + 1) % 3].client).await;
        let (holder, locker, campaigner) = (lease(&grpc).await, lease(&grpc).await, lease(&grpc).await);
        let held = lock(grpc.clone(), holder).await;
        let request = LockRequest { name: "lock".into(), lease: locker };
        let locking = grpc.call::<_, LockResponse>("v3lockpb.Lock/Lock", request);
        let request = CampaignRequest { name: "lock".into(), lease: campaigner, value: "v".into() };
        let campaigning = grpc.call::<_, CampaignResponse>("v3electionpb.Election/Campaign", request);
        let stop = async {
            wait_for_candidate(&other, locker).await;
            wait_for_candidate(&other, campaigner).await;
            assert!(cluster.nodes[stopping].terminate().await.success());
        };
        let (locked, campaigned, ()) = tokio::join!(locking, campaigning, stop);
        assert!(locked.is_err() && campaigned.is_err());

        let leases: Vec<_> = candidates(&other).await.into_iter().map(|(lease, _)| lease).collect();
        assert_eq!(leases, [holder]);
        unlock(&other, held).await;
        cluster.nodes[stopping].start();
        cluster.nodes[stopping].wait_for_status().await;
    }
}

#[tokio::test]
async fn calls_that_share_a_lease_need_only_a_few_entries_each() {
    const CALLS: u64 = 100;
    let (cluster, grpc) = start().await;
    let leader = &cluster.nodes[cluster.leader().await];
    let held = lock(grpc.clone(), lease(&grpc).await).await;
    let shared = lease(&grpc).await;
    let before = leader.wait_for_status().await.log.last_index;
    let waiting: Vec<_> = (0..CALLS).map(|_| tokio::spawn(lock(grpc.clone(), shared))).collect();
    eventually("a write of each call", async || {
        let keys = range(&grpc, range_request("lock/", "lock0")).await.unwrap().kvs;
        keys.iter().any(|pair| pair.version.cast_unsigned() == CALLS).then_some(())
    })
    .await;
    unlock(&grpc, held).await;
    for call in waiting {
        assert_eq!(call.await.unwrap().key, format!("lock/{shared:x}"));
    }
    let entries = leader.wait_for_status().await.log.last_index - before;
    assert!(entries < 5 * CALLS, "{entries} entries");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_call_removes_its_key_after_its_user_has_lost_access() {
    for (path, body) in [
        ("auth/user/changepw", json!({ "name": "ann", "password": "other" })),
        ("auth/user/delete", json!({ "name": "ann" })),
    ] {
        let (cluster, grpc) = start_single_node(&["--bcrypt-cost=4"]).await;
        let (root, ann) = enable_auth(&grpc).await;
        let request = |lease| LockRequest { name: "app/lock".into(), lease };
        root.call::<_, LockResponse>("v3lockpb.Lock/Lock", request(lease(&root).await)).await.unwrap();
        let wait_for_keys = async |count| {
            let keys = async || range(&root, range_request("app/lock/", "app/lock0")).await.unwrap().count;
            eventually("the queue", async || (keys().await == count).then_some(())).await;
        };
        let waiting = ann.call::<_, LockResponse>("v3lockpb.Lock/Lock", request(lease(&root).await));
        let change = async {
            wait_for_keys(2).await;
            let header = format!("authorization: {}\r\n", token(&grpc, "root", "root's").await.unwrap());
            let bytes =
                http::request("POST", &format!("/v3/{path}"), header.as_bytes(), body.to_string().as_bytes());
            let response =
                http::exchange(&TcpConnector, &cluster.nodes[0].client, &bytes, WAIT_TIMEOUT).await;
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        };
        assert_eq!(tokio::join!(waiting, change).0, Err(grpc_error(16, "etcdserver: invalid auth token")));
        wait_for_keys(1).await;
    }
}
