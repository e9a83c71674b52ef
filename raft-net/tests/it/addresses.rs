//! Tests peers whose addresses are outdated, slow to resolve, or taken by other nodes.

use std::assert_matches;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use raft_core::transport::Transport;
use raft_core::types::ClusterId;
use raft_net::connector::{BoxStream, Connector};
use raft_net::{ConnectionError, Dialer, ExtraOptions, Local, NetTransport};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::support::{Node, WAIT_TIMEOUT, Wires, configuration, heartbeat, id, local, options};

fn local_at(bits: u64, address: &str, join: &[&str]) -> Local {
    Local {
        peer_address: address.to_owned(),
        join: join.iter().map(ToString::to_string).collect(),
        ..local(bits)
    }
}

/// Starts a member whose configuration has the usual addresses of the nodes 1 to 3.
pub(crate) fn start_member_with(
    wires: &Wires,
    identity: Local,
    extra: ExtraOptions,
    connector: Arc<dyn Connector>,
) -> Node {
    let ((sender, events), listener) =
        (mpsc::channel(1024), Box::new(wires.network.listen(&identity.peer_address)));
    let mut transport = NetTransport::start_with(identity, options(), extra, connector, listener, sender);
    transport.set_configuration(&configuration(&[local(1), local(2), local(3)]));
    Node { transport, events }
}

fn start_member(wires: &Wires, identity: Local) -> Node {
    start_member_with(wires, identity, ExtraOptions::default(), Arc::new(wires.clone()))
}

#[tokio::test(start_paused = true)]
async fn a_member_that_has_moved_is_answered_at_its_new_address() {
    let wires = Wires::default();
    let (mut one, mut two) =
        (start_member(&wires, local(1)), start_member(&wires, local_at(2, "new:1", &[])));
    one.send_until_received(2, &mut two, heartbeat(1)).await;
    assert_eq!(one.transport.peers().open_stream(id(2)).await.unwrap().peer.opening.node.id, id(2));
}

#[tokio::test(start_paused = true)]
async fn a_caller_without_a_certificate_cannot_move_a_member_if_peers_use_tls() {
    let (wires, mut extra) = (Wires::default(), ExtraOptions::default());
    extra.addresses_need_certificate = true;
    let mut one = start_member_with(&wires, local(1), extra, Arc::new(wires.clone()));
    let mut two = start_member(&wires, local_at(2, "new:1", &[]));
    two.send_until_received(1, &mut one, heartbeat(1)).await;
    sleep(WAIT_TIMEOUT).await;
    assert!(!one.transport.peers().is_connected(id(2)));
}

#[tokio::test(start_paused = true)]
async fn members_that_have_all_moved_find_each_other_at_the_listed_addresses() {
    for new in [["a:1", "b:1", "c:1"], ["n2:1", "n3:1", "n1:1"]] {
        let wires = Wires::default();
        let [mut one, mut two, mut three] =
            [1, 2, 3].map(|bits| start_member(&wires, local_at(bits, new[bits as usize - 1], &new)));
        one.send_until_received(2, &mut two, heartbeat(1)).await;
        two.send_until_received(3, &mut three, heartbeat(2)).await;
        three.send_until_received(1, &mut one, heartbeat(3)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_wrong_address_in_a_new_configuration_ends_no_connection() {
    let wires = Wires::default();
    let [mut one, mut two] = Node::start_cluster(&wires);
    one.send_until_received(2, &mut two, heartbeat(1)).await;
    one.transport.set_configuration(&configuration(&[local(1), local_at(2, "typo:1", &[])]));
    one.send(2, heartbeat(2));
    assert_eq!(two.message().await, (1, heartbeat(2)));
}

#[tokio::test(start_paused = true)]
async fn a_stream_to_the_wrong_node_is_refused_and_a_foreign_caller_is_recorded() {
    for stranger in
        [local_at(3, "n2:1", &[]), Local { cluster_id: Some(ClusterId(9)), ..local_at(7, "n2:1", &[]) }]
    {
        let (wires, is_foreign) = (Wires::default(), stranger.cluster_id != local(1).cluster_id);
        let (one, stranger) = (start_member(&wires, local(1)), Node::start(&wires, stranger, options()));
        let error = one.transport.peers().open_stream(id(2)).await.unwrap_err();
        assert_matches!(error, ConnectionError::Refused(_));
        let caller = stranger.transport.peers().foreign_caller().map(|last| (last.caller.id, last.expected));
        assert_eq!(caller, is_foreign.then_some((id(1), id(2))));
    }
}

/// Takes 10 s to resolve a name. Returns an address that hangs, another node's address, and then the right one.
struct SlowResolver(Wires);

#[async_trait]
impl Connector for SlowResolver {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        if address == "hangs:1" { std::future::pending().await } else { self.0.connect(address).await }
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        sleep(Duration::from_secs(10)).await;
        Ok(["hangs:1", "other:1", address].map(str::to_owned).to_vec())
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_lookup_and_wrong_results_do_not_prevent_a_connection() {
    let wires = Wires::default();
    let slow = Arc::new(SlowResolver(wires.clone()));
    let (mut two, _other) =
        (start_member(&wires, local(2)), Node::start(&wires, local_at(9, "other:1", &[]), options()));
    let mut one = start_member_with(&wires, local(1), ExtraOptions::default(), slow.clone());
    one.send_until_received(2, &mut two, heartbeat(1)).await;
    let greeting = Dialer::new(&*slow, &local(1), Duration::from_secs(1)).greet("n2:1").await.unwrap();
    assert_eq!(greeting.hello.opening.node.id, id(9));
}
