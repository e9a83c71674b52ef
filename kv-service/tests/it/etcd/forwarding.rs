//! Tests that followers do not need the leader's client port.

use std::net::TcpListener;

use kv_client::protocol::{ProtocolRange, ServerHello};

use super::gateway::fetch;
use super::leases::{TTL, keep_alive, lease, renew};
use super::store::put;
use super::{Cluster, Grpc, eventually};
use crate::raw;

async fn assert_can_write_and_renew(address: &str) {
    let grpc = Grpc::connect(address).await;
    put(&grpc, "key", "value").await;
    let id = lease(&grpc).await;
    assert_eq!(renew(&mut keep_alive(&grpc).await, id).await, TTL);
}

#[tokio::test]
async fn followers_serve_their_clients_while_the_leader_accepts_no_more_clients() {
    const MAX_CLIENTS: usize = 8;
    let cluster = Cluster::start_with(3, &["--max-clients", &MAX_CLIENTS.to_string()]);
    let leader = cluster.leader().await;
    let connect = || {
        let (client, hello) = raw::Client::handshake(&cluster.nodes[leader].client, ProtocolRange::OURS);
        matches!(hello, ServerHello::Welcome(_)).then_some(client)
    };
    let mut idle = Vec::new();
    while idle.len() < MAX_CLIENTS {
        idle.push(eventually("a free connection slot", async || connect()).await);
    }
    assert!(connect().is_none(), "the leader is at its limit");
    for follower in [(leader + 1) % 3, (leader + 2) % 3] {
        assert_can_write_and_renew(&cluster.nodes[follower].client).await;
    }
}

#[tokio::test]
async fn followers_serve_their_clients_although_the_advertised_client_addresses_do_not_answer() {
    let mut cluster = Cluster::plan(3, &[]);
    let silent = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    for (node, port) in cluster.nodes.iter_mut().zip(&silent) {
        node.start_with(&["--advertise-client", &port.local_addr().unwrap().to_string()]);
    }
    for node in &cluster.nodes {
        node.wait_for_status().await;
        eventually("a ready node", async || {
            (fetch(&node.client, "/readyz", None).await.0 == 200).then_some(())
        })
        .await;
        assert_can_write_and_renew(&node.client).await;
    }
}
