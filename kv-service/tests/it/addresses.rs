//! Tests members whose addresses change, and addresses that other clusters use.

use std::time::{Duration, Instant};

use crate::cluster::{Cluster, Node, env_number, eventually, free_addresses, kvctl};
use crate::metrics::scrape;
use crate::operator::CommandOutput;

/// Restarts all members on these client and peer addresses, and waits until each one serves a put.
async fn move_all(cluster: &mut Cluster, addresses: &[String]) {
    cluster.nodes.iter_mut().for_each(Node::kill);
    let ((clients, peers), began) = (addresses.split_at(3), Instant::now());
    for (at, node) in cluster.nodes.iter_mut().enumerate() {
        (node.client, node.peer, node.join) = (clients[at].clone(), peers[at].clone(), peers.join(","));
        node.start();
    }
    for at in 0..3 {
        cluster.client_through(&[at]).increment("moves", 1).await.expect("the member serves");
    }
    println!("all members serve {:.1?} after their start", began.elapsed());
}

#[tokio::test]
async fn members_that_all_move_or_exchange_their_addresses_find_each_other() {
    for flags in [&[][..], &["--etcd-membership"]] {
        let mut cluster = Cluster::start_with(3, flags);
        cluster.leader().await;
        cluster.settle().await;
        let mut addresses = free_addresses(6);
        move_all(&mut cluster, &addresses).await;
        addresses.chunks_mut(3).for_each(|ports| ports.rotate_left(1));
        move_all(&mut cluster, &addresses).await;
        assert_eq!(cluster.client().increment("moves", 0).await.unwrap().value, 6);
        eventually("the new addresses in the configuration", async || {
            let members = cluster.client().members().await.ok()?;
            let is_known = |node: &Node| {
                let member = members.iter().find(|member| member.name == node.name).expect("a member");
                member.client_address == node.client
                    && (member.peer_address == node.peer || !flags.is_empty())
            };
            cluster.nodes.iter().all(is_known).then_some(())
        })
        .await;
    }
}

/// `KV_FOREIGN_SECONDS` sets for how long the second cluster dials.
#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_second_cluster_that_dials_a_member_is_reported_and_disturbs_nothing() {
    let (mut other, mut cluster) = (Cluster::start(3), Cluster::plan(3, &["--election-timeout", "2s"]));
    other.leader().await;
    other.settle().await;
    other.nodes[0].kill();
    cluster.nodes[0].peer.clone_from(&other.nodes[0].peer);
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer.clone()).collect();
    for node in &mut cluster.nodes {
        node.set_join(&peers.join(","));
        node.start();
    }
    let before = cluster.nodes[cluster.leader().await].wait_for_status().await;
    let foreign_id = other.nodes[1].wait_for_status().await.cluster_id.unwrap();
    cluster.nodes[0].wait_for_log(&format!("of cluster {foreign_id} expects its member")).await;
    let (deadline, client) = (
        Instant::now() + Duration::from_secs(env_number("KV_FOREIGN_SECONDS", 3)),
        cluster.client_through(&[0]),
    );
    while Instant::now() < deadline {
        client.put("key", "value").await.unwrap();
        other.client().put("key", "other").await.unwrap();
    }
    let after = cluster.nodes[cluster.leader().await].wait_for_status().await;
    assert_eq!((after.term, after.members.len()), (before.term, 3));
    assert_eq!(scrape(&cluster.nodes[0].client).await["kv_foreign_callers"], 1.0);
    let doctor = cluster.kvctl(&["doctor", "--seconds", "0"]).await;
    assert!(
        doctor.out.contains(&foreign_id) && doctor.out.contains(&before.cluster_id.unwrap()),
        "{doctor:?}"
    );
    let both = format!("{},{}", other.nodes[1].client, cluster.nodes[1].client);
    let doctor = kvctl().args(["-e", &both, "doctor", "--seconds", "0"]).output().unwrap();
    let doctor = CommandOutput::new(doctor, Duration::ZERO);
    assert!(doctor.out.contains(&foreign_id) && doctor.out.contains("see different data"), "{doctor:?}");
}
