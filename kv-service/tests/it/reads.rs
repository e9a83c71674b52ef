//! Tests reads on leaders and followers, with different kinds of consistency.

use std::assert_matches;

use kv_client::ReadOptions;
use kv_client::command::Query;
use kv_client::protocol::{Answer, Body, Consistency, Refusal};
use rustix::process::Signal;

use crate::cluster::{Cluster, eventually};
use crate::raw;

fn get(key: &[u8], consistency: Consistency, min_revision: u64) -> Body {
    Body::Read { consistency, min_revision, query: Query::Get { key: key.to_vec(), revision: 0 } }
}

#[tokio::test]
async fn a_follower_redirects_writes_to_the_leader_and_serves_reads_itself() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let leader_status = cluster.nodes[leader].wait_for_status().await;
    for node in cluster.nodes.iter().filter(|node| node.client != cluster.nodes[leader].client) {
        let mut client = raw::Client::connect(&node.client);
        let refused = client.put(b"key", b"other", 5000);
        let Err(Refusal::NotLeader { leader: Some(hint) }) = refused else { panic!("{refused:?}") };
        assert_eq!(
            (hint.client_address, format!("{:016x}", hint.id)),
            (leader_status.client_address.clone(), leader_status.node_id.clone())
        );
        for number in 0..20 {
            let value = format!("{number}");
            cluster.client().put(b"key", value.as_bytes()).await.unwrap();
            let (_, found) = client.call(get(b"key", Consistency::Linearizable, 0), 5000).unwrap();
            assert_eq!(found, value.as_bytes(), "the read sees the acknowledged write");
        }
        let (answer, _) = client.call(get(b"key", Consistency::Serializable, 0), 5000).unwrap();
        assert_matches!(answer, Answer::Value(Some(_)));
    }
}

#[tokio::test]
async fn a_read_on_a_follower_waits_for_the_revision_it_asks_for() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let follower = cluster.follower().await;
    let read =
        |min_revision| ReadOptions { consistency: Consistency::Serializable, min_revision, revision: 0 };
    let direct = cluster.nodes[follower].direct_client();
    for number in 0..50 {
        let written = client.put(b"key", format!("{number}").as_bytes()).await.unwrap();
        let found = direct.clone().with_reads(read(written.revision)).get(b"key").await.unwrap();
        assert!(found.revision >= written.revision);
        assert_eq!(found.value.unwrap().bytes, format!("{number}"));
    }
}

#[tokio::test]
async fn a_read_of_a_future_revision_fails_with_the_current_one() {
    let cluster = Cluster::start(1);
    let written = cluster.client().put(b"key", b"value").await.unwrap();
    let mut client = raw::Client::connect(&cluster.nodes[0].client);
    let wanted = written.revision + 100;
    for consistency in [Consistency::Serializable, Consistency::Linearizable] {
        let refused = client.call(get(b"key", consistency, wanted), 200).unwrap_err();
        assert_eq!(refused, Refusal::RevisionNotReached { wanted, found: written.revision });
    }
}

#[tokio::test]
async fn a_lease_read_needs_no_quorum_only_if_leases_are_enabled() {
    for (flags, allowed) in [(&["--lease-drift", "10"][..], true), (&[], false)] {
        // With this election timeout, the leader does not step down during the test, although no
        // follower answers.
        let flags = [&["--election-timeout", "2s"], flags].concat();
        let cluster = Cluster::start_with(3, &flags);
        let leader = cluster.leader().await;
        cluster.client().put(b"key", b"value").await.unwrap();
        let mut client = raw::Client::connect(&cluster.nodes[leader].client);
        client.call(get(b"key", Consistency::Lease, 0), 5000).unwrap();
        let followers = || (0..3).filter(|&at| at != leader);
        followers().for_each(|at| cluster.nodes[at].signal(Signal::STOP));
        let by_lease = client.call(get(b"key", Consistency::Lease, 0), 400);
        let by_quorum = client.call(get(b"key", Consistency::Linearizable, 0), 400);
        assert_eq!((by_lease.is_ok(), by_quorum.is_ok()), (allowed, false), "{by_lease:?}");
        followers().for_each(|at| cluster.nodes[at].signal(Signal::CONT));
        let follower = followers().next().unwrap();
        let mut client = raw::Client::connect(&cluster.nodes[follower].client);
        eventually("a read that the leader confirms", async || {
            client.call(get(b"key", Consistency::Lease, 0), 1000).ok()
        })
        .await;
    }
}
