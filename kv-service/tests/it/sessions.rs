//! Tests a cluster with many sessions that no client has closed.

use std::assert_matches;

use kv_client::command::{Command, Outcome};
use kv_client::protocol::{Answer, Body};

use kv_service::store::MAX_SESSIONS;

use crate::cluster::Cluster;
use crate::raw;

/// Opens the maximum number of sessions, and leaves them open.
fn leak_sessions(address: &str) {
    let mut client = raw::Client::connect(address);
    let mut command = Vec::new();
    Command::OpenSession.encode(&mut command).expect("it has no limits");
    for _ in 0..MAX_SESSIONS / 500 {
        for _ in 0..500 {
            client.request(Body::Write { tag: None }, &command, 20_000);
        }
        for _ in 0..500 {
            let (reply, _) = client.reply();
            assert_matches!(reply.result, Ok(Answer::Applied(Outcome::SessionOpened { .. })), "{reply:?}");
        }
    }
}

#[tokio::test]
async fn abandoned_sessions_do_not_prevent_writes() {
    // The raw client follows no leader change, which the burst could cause on a busy machine.
    let cluster = Cluster::start_with(3, &["--election-timeout", "3s"]);
    let leader = &cluster.nodes[cluster.leader().await];
    let early = cluster.client();
    early.append(b"list", b"a").await.unwrap();
    leak_sessions(&leader.client);
    assert_eq!(leader.wait_for_status().await.store.sessions, MAX_SESSIONS);
    // The session of `early` was idle the longest, so the cluster has evicted it. The client opens a new
    // session automatically.
    early.append(b"list", b"b").await.unwrap();
    let late = cluster.client();
    late.append(b"list", b"c").await.unwrap();
    early.append(b"list", b"d").await.unwrap();
    let list = late.get(b"list").await.unwrap();
    assert_eq!(list.value.unwrap().bytes, "abcd");
    assert_eq!(leader.wait_for_status().await.store.sessions, MAX_SESSIONS);
    // `settle` compares the state hashes, which checks that all nodes have evicted the same sessions.
    cluster.settle().await;
}
