use std::assert_matches;

use raft_core::transport::{SendError, Transport, TransportEvent};
use raft_core::types::ClusterId;
use raft_net::Local;
use raft_net::handshake::{AnswerBody, Lane, Refusal};

use crate::support::{CLUSTER, Node, RawPeer, Wires, append, configuration, heartbeat, id, local, options};

fn without_cluster(bits: u64) -> Local {
    Local { cluster_id: None, ..local(bits) }
}

#[tokio::test(start_paused = true)]
async fn a_new_node_learns_its_cluster_and_answers_its_leader_before_it_has_a_configuration() {
    let wires = Wires::default();
    let mut leader = Node::start(&wires, local(1), options());
    let mut new = Node::start(&wires, without_cluster(2), options());
    assert_eq!(new.transport.send(id(1), heartbeat(0)), Err(SendError::UnknownPeer { to: id(1) }));
    leader.transport.set_configuration(&configuration(&[local(1), without_cluster(2)]));
    leader.send(2, heartbeat(1));
    let cluster_id = new
        .event_where(|event| match event {
            TransportEvent::Greeted { cluster_id } => Some(cluster_id),
            TransportEvent::Message { .. } => panic!("a message arrived before the cluster was reported"),
            _ => None,
        })
        .await;
    assert_eq!(cluster_id, CLUSTER);
    assert_eq!(new.message().await, (1, heartbeat(1)));
    assert_eq!(new.transport.send(id(1), heartbeat(0)), Err(SendError::UnknownPeer { to: id(1) }));
    new.transport.set_cluster(cluster_id);
    new.send_until_received(1, &mut leader, heartbeat(2)).await;
}

#[tokio::test(start_paused = true)]
async fn each_connection_to_a_new_node_reports_the_cluster_before_any_message() {
    let wires = Wires::default();
    let mut new = Node::start(&wires, without_cluster(2), options());
    for lane in [Lane::Control, Lane::Append] {
        let (mut raw, _) = RawPeer::handshake(&wires, "n2:1", &local(1).hello(lane, Some(id(2)))).await;
        raw.send(|encoder, out| encoder.message(&append(1, b"payload"), out)).await;
        let first = new.event().await;
        assert_matches!(first, TransportEvent::Greeted { cluster_id: CLUSTER });
        assert_eq!(new.message().await, (1, append(1, b"payload")));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_cluster_accepts_members_of_only_one_cluster() {
    let wires = Wires::default();
    let mut new = Node::start(&wires, without_cluster(2), options());
    let (_first, answer) =
        RawPeer::handshake(&wires, "n2:1", &local(1).hello(Lane::Control, Some(id(2)))).await;
    assert_matches!(answer, AnswerBody::Welcome { .. });
    let other = Local { cluster_id: Some(ClusterId(0xc2)), ..local(3) };
    let (_second, answer) =
        RawPeer::handshake(&wires, "n2:1", &other.hello(Lane::Control, Some(id(2)))).await;
    let refusal = Refusal::WrongCluster { sender: ClusterId(0xc2), receiver: CLUSTER };
    assert_eq!(answer, AnswerBody::Refused(refusal));
    let event = new.event().await;
    assert_matches!(event, TransportEvent::Greeted { cluster_id: CLUSTER });
}

#[tokio::test(start_paused = true)]
async fn a_node_that_joins_another_cluster_disconnects_callers_of_the_first_one() {
    let wires = Wires::default();
    let mut new = Node::start(&wires, without_cluster(2), options());
    let (mut first, _) =
        RawPeer::handshake(&wires, "n2:1", &local(1).hello(Lane::Control, Some(id(2)))).await;
    new.transport.set_cluster(ClusterId(0xc2));
    assert_eq!(new.transport.send(id(1), heartbeat(0)), Err(SendError::UnknownPeer { to: id(1) }));
    first.closed().await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_removed_from_the_configuration_loses_its_connections_both_ways() {
    let wires = Wires::default();
    let [mut one, mut two, mut three] = Node::start_cluster(&wires);
    one.send_until_received(3, &mut three, heartbeat(1)).await;
    three.send_until_received(1, &mut one, heartbeat(2)).await;
    one.transport.set_configuration(&configuration(&[local(1), local(2)]));
    assert_eq!(one.transport.send(id(3), heartbeat(3)), Err(SendError::UnknownPeer { to: id(3) }));
    three.wait_for_unreachable(1).await;
    one.send_until_received(2, &mut two, heartbeat(4)).await;
}

#[tokio::test(start_paused = true)]
async fn a_removed_node_can_connect_again_because_this_configuration_may_be_outdated() {
    let wires = Wires::default();
    let [mut one, mut two] = Node::start_cluster(&wires);
    two.send_until_received(1, &mut one, heartbeat(1)).await;
    one.transport.set_configuration(&configuration(&[local(1)]));
    two.wait_for_unreachable(1).await;
    two.send_until_received(1, &mut one, heartbeat(2)).await;
    one.send_until_received(2, &mut two, heartbeat(3)).await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_with_a_new_address_is_connected_there() {
    let wires = Wires::default();
    let [mut one, two] = Node::start_cluster(&wires);
    drop(two);
    let moved = Local { peer_address: "elsewhere:1".into(), ..local(2) };
    let mut two = Node::start(&wires, moved.clone(), options());
    one.transport.set_configuration(&configuration(&[local(1), moved]));
    one.send_until_received(2, &mut two, append(1, b"payload")).await;
}

#[tokio::test(start_paused = true)]
async fn an_unlisted_caller_is_forgotten_when_it_disconnects() {
    let wires = Wires::default();
    let mut one = Node::start(&wires, local(1), options());
    let mut listener = wires.network.listen("n2:1");
    let (caller, _) = RawPeer::handshake(&wires, "n1:1", &local(2).hello(Lane::Control, Some(id(1)))).await;
    let (mut dialed, _) = RawPeer::accept(&mut listener).await;
    one.send(2, heartbeat(1));
    drop(caller);
    dialed.closed().await;
    assert_eq!(one.transport.send(id(2), heartbeat(2)), Err(SendError::UnknownPeer { to: id(2) }));
}

#[tokio::test(start_paused = true)]
async fn send_failures_are_counted_per_peer_until_it_is_removed() {
    let wires = Wires::default();
    let (mut node, _up) =
        (Node::start(&wires, local(1), options()), Node::start(&wires, local(2), options()));
    node.transport.set_configuration(&configuration(&[local(1), local(2), local(3)]));
    let peers = node.transport.statistics_by_peer();
    let failures = async || {
        tokio::time::sleep(10 * options().backoff.longest).await;
        peers.all().iter().map(|(_, peer)| peer.send_failures.get()).collect::<Vec<_>>()
    };
    let (first, second) = (failures().await, failures().await);
    assert!(0 < first[1] && first[1] < second[1], "{first:?}, {second:?}");
    node.transport.set_configuration(&configuration(&[local(1), local(2)]));
    assert_eq!(failures().await, [0]);
}
