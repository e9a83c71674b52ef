//! Runs nodes on real directories and sockets, with a state machine that is neither product's.

use std::convert::identity;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use kv_service_node::catch_up::catch_up;
use kv_service_node::data_dir::{DataDirectory, Peers};
use kv_service_node::network::Network;
use kv_service_node::wiring::{NodeParts, RunningNode};
use kv_service_node::{Address, Os};
use raft_core::block::{Block, EntryKind};
use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::node::{self, Consistency, Hooks};
use raft_core::snapshot::SnapshotView;
use raft_core::state_machine::{ApplyError, StateMachine};
use raft_log::LogOptions;
use raft_net::Local;
use tokio::time::timeout;

use crate::addresses::free_addresses;

/// Counts the commands.
#[derive(Clone, Copy, Default)]
struct Count(u64);

impl StateMachine for Count {
    type Reply = ();

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<()>) -> Result<(), ApplyError> {
        for entry in batch.iter().flat_map(Block::entries) {
            self.0 += u64::from(entry.kind == EntryKind::Normal);
            replies.push(());
        }
        Ok(())
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        Box::new(*self)
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
        let mut bytes = [0; 8];
        reader.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
}

impl SnapshotView for Count {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }
}

struct Node {
    running: RunningNode<Count>,
    member: Member,
    _lock: DataDirectory,
}

async fn start(root: &Path, address: &str, addresses: &[String]) -> Node {
    let directory = DataDirectory::lock(&root.join(address)).expect("the directory is unused");
    let channels = node::channels();
    let raft = raft_core::Options::default();
    let log = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
    let peers = Peers::from_join_list(addresses, address);
    let opened = directory
        .open_for_start(&log, &raft, &channels.0, peers, Default::default())
        .await
        .expect("the log opens");
    let member = Member {
        id: opened.node_id,
        role: MemberRole::Voter,
        newest_version: 1,
        name: address.to_owned(),
        peer_address: address.to_owned(),
        client_address: address.to_owned(),
    };
    let local = Local {
        node_id: member.id,
        name: member.name.clone(),
        peer_address: member.peer_address.clone(),
        client_address: member.client_address.clone(),
        cluster_id: opened.cluster_id(),
        join: addresses.to_vec(),
    };
    let network = Network::plain();
    let listen: Address = address.parse().expect("an address");
    let parts = NodeParts {
        opened,
        files: directory.side_files(),
        local,
        connector: network.connector(),
        listener: network.listen_for_peers(&listen).await.expect("the port is free"),
        transport: Default::default(),
        max_incoming: 64,
        channels,
        raft,
        snapshots: Default::default(),
    };
    let running = parts.start(&Os, Count::default(), Hooks::default(), identity).expect("the node starts");
    Node { running, member, _lock: directory }
}

#[tokio::test]
async fn a_node_catches_up_only_in_a_cluster_and_then_has_every_committed_command() {
    let dir = tempfile::tempdir().unwrap();
    let addresses = free_addresses(3);
    let nodes = join_all(addresses.iter().map(|address| start(dir.path(), address, &addresses))).await;
    let handles: Vec<_> = nodes.iter().map(|node| &node.running.node).collect();
    assert!(timeout(Duration::from_millis(100), catch_up(handles[0])).await.is_err());

    let members = nodes.iter().map(|node| node.member.clone()).collect();
    handles[0].initialize(Configuration::new(1, members).unwrap()).await.unwrap();
    'proposing: loop {
        for node in &handles {
            catch_up(node).await.unwrap();
            if node.propose(vec![1]).await.is_ok() {
                break 'proposing;
            }
        }
    }
    for node in handles {
        catch_up(node).await.unwrap();
        assert!(node.read(Consistency::Serializable, |count| count.0).await.unwrap() >= 1);
    }
}
