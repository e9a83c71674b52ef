//! Tests the etcd API on real clusters. Most tests send their calls to a follower, which must serve
//! every call.

mod access;
mod administration;
mod alarms;
mod client;
mod cluster;
mod compaction;
mod connections;
mod failover;
mod forwarding;
mod gateway;
mod greedy_clients;
mod guards;
mod leases;
mod lifecycle;
mod limits;
mod moving;
mod probes;
mod protocol;
mod queues;
mod ranges;
mod recovery;
mod rollback;
mod snapshots;
mod store;
mod streams;
mod tools;
mod watches;
mod websockets;
mod wide;

use client::{Failed, Grpc};

use crate::cluster::{Cluster, eventually};

/// Starts three nodes. Returns the cluster, and a gRPC client that is connected to a follower.
async fn start() -> (Cluster, Grpc) {
    let cluster = Cluster::start(3);
    let follower = cluster.follower().await;
    let grpc = Grpc::connect(&cluster.nodes[follower].client).await;
    (cluster, grpc)
}

/// Starts a cluster of one node with additional flags. Returns it with a gRPC client.
async fn start_single_node(flags: &[&str]) -> (Cluster, Grpc) {
    let cluster = Cluster::start_with(1, flags);
    let grpc = Grpc::connect(&cluster.nodes[cluster.leader().await].client).await;
    (cluster, grpc)
}

fn grpc_error(code: u16, text: &str) -> Failed {
    Failed { code, text: text.to_owned() }
}
