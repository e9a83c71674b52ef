//! Tests what clients see after `kvd recover`.

use super::leases::lease;
use super::queues::lock;
use super::store::{put, range, range_request};
use super::watches::watch_from;
use super::{Cluster, Grpc};
use crate::lost_quorum::recover;

/// Creates some leases, and takes the lock with the last one. Returns their ids and the fencing token.
async fn leases_and_token(grpc: &Grpc) -> (Vec<i64>, i64) {
    let mut leases = Vec::new();
    for _ in 0..10 {
        leases.push(lease(grpc).await);
    }
    lock(grpc.clone(), leases[9]).await;
    let held = range(grpc, range_request("lock/", "lock0")).await.expect("the node answers");
    (leases, held.kvs[0].create_revision)
}

#[tokio::test]
async fn recovery_never_reuses_a_lost_revision_fencing_token_or_lease_id() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let (grpc, survivor) = (Grpc::connect(&cluster.nodes[leader].client).await, (leader + 1) % 3);
    put(&grpc, "key", "kept").await;
    cluster.nodes[survivor].wait_for_value("key", b"kept").await;
    // Shut the survivor down cleanly, because a node can apply an entry before it has fsynced it.
    assert!(cluster.nodes[survivor].terminate().await.success());
    let (old_leases, old_token) = leases_and_token(&grpc).await;
    let lost_revision = put(&grpc, "key", "lost").await;
    [leader, (leader + 2) % 3].into_iter().for_each(|at| cluster.nodes[at].kill());

    recover(&cluster.nodes[survivor], &["--yes"]).succeeds();
    cluster.nodes[survivor].start();
    let grpc = Grpc::connect(&cluster.nodes[cluster.leader().await].client).await;
    let response = range(&grpc, range_request("key", "")).await.unwrap();
    assert_eq!(response.kvs[0].value, "kept");
    assert!(response.header.unwrap().revision > lost_revision, "{response:?} after {lost_revision}");
    let (leases, token) = leases_and_token(&grpc).await;
    assert!(token > old_token, "{token} after {old_token}");
    assert!(leases.iter().all(|id| !old_leases.contains(id)), "{leases:?} after {old_leases:?}");
    // The client has seen a value that is lost, so it must read the key again.
    let resumed = watch_from(&grpc, "key", lost_revision + 1).await.expect().await;
    assert!(resumed.canceled && resumed.compact_revision > lost_revision, "{resumed:?}");
}
