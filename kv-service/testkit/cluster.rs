//! Configures the nodes of a cluster, finds their leader, and compares their states.
//!
//! Dropping the cluster kills the nodes. During a panic, it also prints the last lines of each node's log.

use std::path::{Path, PathBuf};
use std::process::Command;

use kv_client::protocol::{NodeStatus, Role, StateHash};
use tempfile::TempDir;

use super::node::Node;
use super::waiting::eventually;

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    dir: PathBuf,
    /// Removed on drop, after the nodes have exited.
    pub(crate) temp_dir: Option<TempDir>,
}

impl Cluster {
    /// Prepares nodes that all list each other in `--join`, without starting them. The first half of
    /// `addresses` is for clients, and the second half for peers.
    pub(crate) fn new(program: &Command, dir: &Path, addresses: &[String], flags: &[&str]) -> Self {
        let (clients, peers) = addresses.split_at(addresses.len() / 2);
        let nodes = (0..clients.len()).map(|at| {
            let mut node = Node::new(program, dir, name(at), &clients[at], &peers[at]);
            node.join = peers.join(",");
            node.add_flags(flags);
            node
        });
        Self { nodes: nodes.collect(), dir: dir.to_owned(), temp_dir: None }
    }

    /// Returns the directory that contains the nodes' directories and logs.
    pub(crate) fn scratch(&self) -> &Path {
        &self.dir
    }

    /// Waits for a leader that has applied an entry of its term. Returns its position in `nodes`.
    pub(crate) async fn leader(&self) -> usize {
        eventually("a leader", async || {
            let mut statuses = Vec::new();
            for node in &self.nodes {
                statuses.push(node.status().await);
            }
            let at = latest_leader(&statuses)?;
            self.nodes[at].direct_client().get(b"?").await.is_ok().then_some(at)
        })
        .await
    }

    /// Returns the position of a node that is not the leader.
    pub(crate) async fn follower(&self) -> usize {
        (self.leader().await + 1) % self.nodes.len()
    }

    /// Waits until all running nodes have applied the same entries. Fails if the hashes of their
    /// states differ. Returns the common hash.
    pub(crate) async fn settle(&self) -> String {
        let running: Vec<_> = self.nodes.iter().filter(|node| node.is_running()).collect();
        eventually("equal states", async || {
            let mut hashes = Vec::new();
            for node in &running {
                hashes.push(node.status().await?.store.state_hash);
            }
            let are_equal = compare_states(&hashes).filter(|_| hashes[0].index > 0)?;
            assert!(are_equal, "states differ: {hashes:?}");
            Some(hashes[0].hash.clone())
        })
        .await
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.iter_mut().for_each(Node::kill_if_running);
        if std::thread::panicking() {
            self.nodes.iter().for_each(Node::print_log_tail);
        }
    }
}

/// Returns the name of the node at a position. The first node is `n1`.
pub(crate) fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

/// Returns the position of the leader with the highest term.
pub(crate) fn latest_leader(statuses: &[Option<NodeStatus>]) -> Option<usize> {
    let responses = statuses.iter().enumerate().filter_map(|(at, status)| Some((at, status.as_ref()?)));
    let leaders = responses.filter(|(_, status)| status.role == Role::Leader);
    leaders.max_by_key(|(_, status)| status.term).map(|(at, _)| at)
}

/// Returns whether the states are equal, or `None` while the nodes have applied different entries.
pub(crate) fn compare_states(hashes: &[StateHash]) -> Option<bool> {
    let first = hashes.first()?;
    hashes.iter().all(|hash| hash.index == first.index).then(|| hashes.iter().all(|hash| hash == first))
}
