//! Tests locks and elections of etcd clients.

use std::time::Duration;

use kv_client::etcd::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse};
use kv_client::etcd::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use kv_client::etcd::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tokio::time::timeout;

use super::store::{range, range_request};
use super::{Grpc, eventually, failed, start};

async fn lease(grpc: &Grpc) -> i64 {
    let request = LeaseGrantRequest { id: 0, ttl: 60 };
    grpc.call::<_, LeaseGrantResponse>("etcdserverpb.Lease/LeaseGrant", request)
        .await
        .expect("the node answers")
        .id
}

async fn lock(grpc: Grpc, lease: i64) -> LockResponse {
    grpc.call("v3lockpb.Lock/Lock", LockRequest { name: "lock".into(), lease })
        .await
        .expect("the node answers")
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
    assert_eq!(leader().await.unwrap_err(), failed(2, "election: no leader"));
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
    assert_eq!(proclaim("late").await.unwrap_err(), failed(2, "election: not leader"));
}
