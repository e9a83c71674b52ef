//! Tests greetings: connections on which nodes exchange their identities, but no Raft messages.
use std::assert_matches;
use std::time::Duration;

use raft_core::transport::Transport;
use raft_core::types::ClusterId;
use raft_net::handshake::{Lane, NodeLabel, Refusal, Refused};
use raft_net::{ConnectionError, Greeting, Local, Options, greet};
use tokio::time::timeout;

use crate::support::{
    CLUSTER, Node, RawPeer, Traces, WAIT_TIMEOUT, Wires, configuration, heartbeat, id, local, options,
};

async fn wait_for_close(greeting: &mut Greeting) -> ConnectionError {
    timeout(WAIT_TIMEOUT, greeting.ended()).await.expect("the end in time")
}

/// A node without a cluster. It will create one with the nodes at `n1:1` and `n2:1`.
fn bootstrap_node(bits: u64) -> Local {
    Local { cluster_id: None, join: vec!["n1:1".into(), "n2:1".into()], ..local(bits) }
}

#[tokio::test(start_paused = true)]
async fn two_nodes_without_a_cluster_exchange_their_identities_and_lists_of_peers() {
    let wires = Wires::default();
    let mut two = Node::start(&wires, bootstrap_node(2), options());
    let mut greeting = greet(&wires, "n2:1", &bootstrap_node(1), WAIT_TIMEOUT).await.unwrap();
    assert_eq!(greeting.objection, None);
    assert_eq!(greeting.hello, bootstrap_node(2).hello(Lane::Greeting, Some(id(1))));
    let early = timeout(WAIT_TIMEOUT, greeting.ended()).await;
    assert!(early.is_err(), "the connection stays: {early:?}");
    assert!(two.events.try_recv().is_err(), "a greeting is no event for the node");
    drop(two);
    assert_matches!(wait_for_close(&mut greeting).await, ConnectionError::Closed);
}

#[tokio::test(start_paused = true)]
async fn a_greeting_closes_when_the_greeted_node_joins_a_cluster() {
    let wires = Wires::default();
    let mut two = Node::start(&wires, bootstrap_node(2), options());
    let mut greeting = greet(&wires, "n2:1", &bootstrap_node(1), WAIT_TIMEOUT).await.unwrap();
    two.transport.set_cluster(CLUSTER);
    wait_for_close(&mut greeting).await;
    let mut greeting = greet(&wires, "n2:1", &bootstrap_node(1), WAIT_TIMEOUT).await.unwrap();
    assert_eq!(greeting.hello.body.cluster_id, Some(CLUSTER));
    two.transport.set_cluster(CLUSTER);
    assert!(timeout(WAIT_TIMEOUT, greeting.ended()).await.is_err(), "the answer is still valid");
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_lost_directory_learns_that_it_is_unknown_and_which_member_has_its_name() {
    let traces = Traces::record();
    let wires = Wires::default();
    let mut one = Node::start(&wires, local(1), options());
    one.transport.set_configuration(&configuration(&[local(1), local(2)]));
    let wiped = Local { node_id: id(7), ..bootstrap_node(2) };
    for _ in 0..3 {
        let greeting = greet(&wires, "n1:1", &wiped, WAIT_TIMEOUT).await.unwrap();
        assert_eq!(greeting.hello.body.cluster_id, Some(CLUSTER));
        let refusal = Refusal::UnknownSender { cluster_id: CLUSTER, holder: Some(id(2)) };
        let receiver = NodeLabel { id: id(1), name: "n1".into() };
        let objection = Refused { sender: wiped.label(), receiver, refusal };
        assert_eq!(greeting.objection, Some(objection));
    }
    traces.assert_once(&["n2 (0000000000000007)", "unknown node", "same name as node 0000000000000002"]);
}

#[tokio::test(start_paused = true)]
async fn a_member_of_another_cluster_gets_the_reason_in_the_answer() {
    let wires = Wires::default();
    let _one = Node::start(&wires, local(1), options());
    let other = Local { cluster_id: Some(ClusterId(0xc2)), ..local(9) };
    let greeting = greet(&wires, "n1:1", &other, WAIT_TIMEOUT).await.unwrap();
    let refusal = Refusal::WrongCluster { sender: ClusterId(0xc2), receiver: CLUSTER };
    assert_eq!(greeting.objection.map(|objection| objection.refusal), Some(refusal));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_greets_its_own_address_finds_its_own_id() {
    let wires = Wires::default();
    let _one = Node::start(&wires, bootstrap_node(1), options());
    let greeting = greet(&wires, "n1:1", &bootstrap_node(1), WAIT_TIMEOUT).await.unwrap();
    assert_eq!(greeting.hello.opening.node.id, id(1));
    assert_eq!(greeting.objection, None);
}

#[tokio::test(start_paused = true)]
async fn a_failed_greeting_returns_the_reason_within_its_timeout() {
    let wires = Wires::default();
    let error = greet(&wires, "nowhere:1", &bootstrap_node(1), WAIT_TIMEOUT).await.unwrap_err();
    assert_matches!(&error, ConnectionError::Connect { address, .. } if address == "nowhere:1");

    let _silent = wires.network.listen("silent:1");
    let limit = Duration::from_secs(2);
    let error = greet(&wires, "silent:1", &bootstrap_node(1), limit).await.unwrap_err();
    assert_matches!(error, ConnectionError::HandshakeTimeout(found) if found == limit);

    let mut listener = wires.network.listen("http:1");
    let http_server = tokio::spawn(async move {
        let (mut raw, _) = RawPeer::accept(&mut listener).await;
        raw.write(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
    });
    let error = greet(&wires, "http:1", &bootstrap_node(1), WAIT_TIMEOUT).await.unwrap_err();
    assert_matches!(error, ConnectionError::Preamble(_));
    http_server.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn open_greetings_never_prevent_a_peer_from_connecting() {
    let wires = Wires::default();
    let mut one = Node::start(&wires, local(1), Options { max_incoming: 100, ..options() });
    let mut greetings = Vec::new();
    for bits in 10..200 {
        greetings.push(greet(&wires, "n1:1", &bootstrap_node(bits), WAIT_TIMEOUT).await.unwrap());
    }
    assert_matches!(
        wait_for_close(&mut greetings[0]).await,
        ConnectionError::Closed,
        "a new greeting replaces the oldest"
    );
    let (mut peer, _) = RawPeer::handshake(&wires, "n1:1", &local(2).hello(Lane::Control, Some(id(1)))).await;
    peer.send(|encoder, out| encoder.message(&heartbeat(1), out)).await;
    assert_eq!(one.message().await, (2, heartbeat(1)));
}
