//! A three-node benchmark cluster built on `openraft`.

mod network;
mod stores;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use openraft::impls::{OneshotResponder, leader_id_std};
use openraft::{Config, SnapshotPolicy};

use crate::callers::Cluster;
use crate::workload::{ELECTION_TIMEOUT, HEARTBEAT_INTERVAL, Tally};
use network::Network;
pub(crate) use network::Replication;
use stores::{Machine, MemoryLog};

const LEADER: usize = 0;

/// A reference-counted payload, so that cloning is as cheap as in the other libraries.
#[derive(Clone, Debug)]
pub(crate) struct Command(Bytes);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

// These types are cheaper than the defaults: a log id has no node id, and a caller gets only one notification.
openraft::declare_raft_types!(
    pub(crate) Types:
        D = Command,
        R = usize,
        Node = (),
        LeaderId = leader_id_std::LeaderId<u64, u64>,
        Responder<T> = OneshotResponder<Self, T>,
);

type Raft = openraft::Raft<Types, Machine>;

pub(crate) struct Nodes {
    nodes: Vec<Raft>,
    tallies: [Arc<Mutex<Tally>>; 3],
    network: Network,
}

fn config() -> Config {
    let election_timeout = ELECTION_TIMEOUT.as_millis() as u64;
    let config = Config {
        heartbeat_interval: HEARTBEAT_INTERVAL.as_millis() as u64,
        election_timeout_min: election_timeout,
        election_timeout_max: 2 * election_timeout,
        snapshot_policy: SnapshotPolicy::Never,
        // Matches openraft's own benchmark. By default, a node also batches up to 4096 pending writes.
        max_payload_entries: 1024,
        ..Config::default()
    };
    config.validate().expect("a valid configuration")
}

impl Nodes {
    pub(crate) async fn start(replication: Replication) -> Self {
        let config = Arc::new(config());
        let network = Network::new(replication);
        let tallies: [Arc<Mutex<Tally>>; 3] = Default::default();
        let mut nodes = Vec::new();
        for (id, tally) in (0..).zip(&tallies) {
            let machine = Machine::new(Arc::clone(tally));
            let node = Raft::new(id, Arc::clone(&config), network.clone(), MemoryLog::new(), machine);
            nodes.push(node.await.expect("the node starts"));
        }
        network.set_nodes(nodes.clone());
        let leader = &nodes[LEADER];
        leader.initialize(BTreeSet::from([0, 1, 2])).await.expect("the nodes create a cluster");
        // Wait for the leader's first entry (index 1), because it refuses writes until a quorum has responded.
        let wait = leader.wait(Some(ELECTION_TIMEOUT));
        wait.applied_index_at_least(Some(1), "start").await.expect("the leader commits its first entry");
        Self { nodes, tallies, network }
    }
}

impl Cluster for Nodes {
    async fn write(&self, command: Vec<u8>) {
        let command = Command(command.into());
        self.nodes[LEADER].client_write(command).await.expect("the leader commits each command");
    }

    async fn tally(&self, node: usize) -> Tally {
        *self.tallies[node].lock().expect("no task panics")
    }

    async fn stop(self) {
        for node in &self.nodes {
            node.shutdown().await.expect("the node does not panic");
        }
        // Break the reference cycle between the nodes and the network.
        self.network.set_nodes(Vec::new());
    }
}
