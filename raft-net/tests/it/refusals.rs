//! Tests each reason to refuse a connection. The connecting node must get the reason, and both nodes must log
//! it once.

use std::assert_matches;

use raft_core::transport::Transport;
use raft_core::types::ClusterId;
use raft_net::handshake::{Answer, AnswerBody, Lane, ProtocolRange, Refusal};
use raft_net::{Local, greet};
use tokio::time::sleep;

use crate::support::{
    CLUSTER, Node, RawPeer, Traces, WAIT_TIMEOUT, Wires, configuration, heartbeat, id, local, options,
};

/// Opens a control connection to node 1 of the cluster {n1, n2}, addressed to node `target`.
async fn handshake_response(caller: Local, target: u64) -> AnswerBody {
    let wires = Wires::default();
    let mut one = Node::start(&wires, local(1), options());
    one.transport.set_configuration(&configuration(&[local(1), local(2)]));
    let (mut raw, answer) =
        RawPeer::handshake(&wires, "n1:1", &caller.hello(Lane::Control, Some(id(target)))).await;
    if matches!(answer, AnswerBody::Refused(_)) {
        raw.closed().await;
        assert_eq!(one.transport.statistics().callers_refused.get(), 1);
    }
    answer
}

#[tokio::test(start_paused = true)]
async fn a_refused_caller_gets_the_reason_and_the_connection_is_closed() {
    let other = ClusterId(0xc2);
    let wrong_cluster = Local { cluster_id: Some(other), ..local(2) };
    let wiped = Local { node_id: id(7), cluster_id: None, ..local(2) };
    let unknown = Local { cluster_id: None, ..local(8) };
    for (caller, target, refusal) in [
        (wrong_cluster, 1, Refusal::WrongCluster { sender: other, receiver: CLUSTER }),
        (local(1), 1, Refusal::SameNode),
        (local(2), 9, Refusal::WrongReceiver { meant: Some(id(9)) }),
        (wiped, 1, Refusal::UnknownSender { cluster_id: CLUSTER, holder: Some(id(2)) }),
        (unknown, 1, Refusal::UnknownSender { cluster_id: CLUSTER, holder: None }),
    ] {
        assert_eq!(handshake_response(caller, target).await, AnswerBody::Refused(refusal));
    }
    assert_matches!(handshake_response(local(2), 1).await, AnswerBody::Welcome { .. });
}

#[tokio::test(start_paused = true)]
async fn a_peer_without_a_minor_version_is_refused_in_both_directions() {
    const ADVICE: &str = "runs release 0.1.5 or older: upgrade all nodes to 0.1.9 first";
    fn old_frame(body: &impl serde::Serialize) -> Vec<u8> {
        postcard::serialize_with_flavor(body, b"\x01\0\x03\0\x02\0\0\0\0\0\0\0\x02\0n2".to_vec()).unwrap()
    }
    let traces = Traces::record();
    let wires = Wires::default();
    let _one = Node::start(&wires, local(1), options());
    let hello = local(2).hello(Lane::Control, Some(id(1))).body;
    let mut raw = RawPeer::connect(&wires, "n1:1").await;
    raw.write(b"RFT\x01").await;
    raw.send(|_, out| Ok(out.push(&old_frame(&(&hello, 0_u8)), [])?)).await;
    let AnswerBody::Refused(refusal) = raw.read_answer().await else { panic!("the old peer is accepted") };
    assert!(refusal.to_string().ends_with("upgrade the sender"), "{refusal}");
    traces.assert_once(&["incoming connection refused", "n2", ADVICE]);

    let mut listener = wires.network.listen("n2:1");
    let answer = async {
        let (mut raw, _) = RawPeer::accept(&mut listener).await;
        raw.write(b"RFT\x01").await;
        raw.send(|_, out| Ok(out.push(&old_frame(&AnswerBody::Welcome { hello, objection: None }), [])?))
            .await;
        raw
    };
    let caller = local(1);
    let (greeted, _raw) = tokio::join!(greet(&wires, "n2:1", &caller, WAIT_TIMEOUT), answer);
    assert!(greeted.unwrap_err().to_string().contains(ADVICE));
}

#[tokio::test(start_paused = true)]
async fn an_unknown_group_is_refused() {
    let wires = Wires::default();
    let _one = Node::start(&wires, local(1), options());
    let mut hello = local(2).hello(Lane::Control, Some(id(1)));
    hello.body.group = 5;
    let (_, answer) = RawPeer::handshake(&wires, "n1:1", &hello).await;
    assert_eq!(answer, AnswerBody::Refused(Refusal::UnknownGroup { found: 5 }));
}

#[tokio::test(start_paused = true)]
async fn a_caller_of_another_protocol_version_is_refused_even_if_the_rest_of_its_hello_cannot_be_decoded() {
    let traces = Traces::record();
    let wires = Wires::default();
    let _one = Node::start(&wires, local(1), options());
    let mut raw = RawPeer::connect(&wires, "n1:1").await;
    raw.write(b"RFT\x01").await;
    // A hello from node 7, named "new", for protocol versions 8 to 9. This version cannot decode its body.
    let head = b"\x08\0\x09\0\x07\0\0\0\0\0\0\0\x03\0new\xff\xff\xff";
    raw.send(|_, out| Ok(out.push(head, [])?)).await;
    let answer = raw.read_answer().await;
    let range = |oldest, newest| ProtocolRange { oldest, newest };
    let refusal = Refusal::Protocol { sender: range(8, 9), receiver: range(3, 3) };
    assert_eq!(answer, AnswerBody::Refused(refusal));
    traces.assert_once(&["incoming connection refused", "n1", "new (0000000000000007)", "protocol 8 to 9"]);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_answers_in_another_protocol_version_is_reported() {
    let traces = Traces::record();
    let wires = Wires::default();
    let mut listener = wires.network.listen("n2:1");
    let mut one = Node::start(&wires, local(1), options());
    one.transport.set_configuration(&configuration(&[local(1), local(2)]));
    for _lane in 0..2 {
        let (mut raw, _) = RawPeer::accept(&mut listener).await;
        let mut opening = local(2).opening();
        opening.protocol = ProtocolRange { oldest: 4, newest: 5 };
        raw.send_answer(Answer { opening, body: AnswerBody::Refused(Refusal::NoCluster) }).await;
    }
    one.wait_for_unreachable(2).await;
    one.wait_for_unreachable(2).await;
    traces.assert_once(&["peer unreachable", "n1", "n2", "protocol 3", "4 to 5"]);
}

#[tokio::test(start_paused = true)]
async fn a_node_sends_nothing_to_a_peer_that_should_have_refused_it() {
    let other = ClusterId(0xc2);
    for (responder, expected) in [
        (Local { node_id: id(7), ..local(2) }, "expects node 0000000000000002".to_owned()),
        (Local { cluster_id: Some(other), ..local(2) }, format!("receiver belongs to cluster {other}")),
    ] {
        let traces = Traces::record();
        let wires = Wires::default();
        let mut listener = wires.network.listen("n2:1");
        let mut one = Node::start(&wires, local(1), options());
        one.transport.set_configuration(&configuration(&[local(1), local(2)]));
        one.send(2, heartbeat(1));
        for _lane in 0..2 {
            let (mut raw, hello) = RawPeer::accept(&mut listener).await;
            raw.welcome(responder.hello(hello.body.lane, Some(id(1)))).await;
            assert_eq!(raw.frame().await, None);
        }
        one.wait_for_unreachable(2).await;
        one.wait_for_unreachable(2).await;
        traces.assert_once(&["peer unreachable", &expected]);
    }
}

#[tokio::test(start_paused = true)]
async fn both_nodes_log_a_repeated_refusal_once() {
    let traces = Traces::record();
    let wires = Wires::default();
    let mut one = Node::start(&wires, local(1), options());
    // Node 2 has lost its directory: a node with another id answers under node 2's address and name.
    let wiped = Local { node_id: id(7), cluster_id: None, ..local(2) };
    let two = Node::start(&wires, wiped, options());
    one.transport.set_configuration(&configuration(&[local(1), local(2)]));
    one.wait_for_unreachable(2).await;
    let statistics = two.transport.statistics();
    while statistics.callers_refused.get() < 20 {
        sleep(WAIT_TIMEOUT / 60).await;
    }
    let expected =
        ["n2 (0000000000000007) refuses", "n1 (0000000000000001)", "expects node 0000000000000002"];
    for side in ["peer unreachable", "incoming connection refused"] {
        traces.assert_once(&[&[side], &expected[..]].concat());
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_refusal_after_a_successful_connection_is_logged_again() {
    let traces = Traces::record();
    let wires = Wires::default();
    let mut one = Node::start(&wires, local(1), options());
    one.transport.set_configuration(&configuration(&[local(1), local(2)]));
    let other = Local { cluster_id: Some(ClusterId(0xc2)), ..local(2) };
    for round in 0..2 {
        let other_cluster = Node::start(&wires, other.clone(), options());
        let statistics = other_cluster.transport.statistics();
        while statistics.callers_refused.get() < 4 {
            sleep(WAIT_TIMEOUT / 60).await;
        }
        drop(other_cluster);
        let mut two = Node::start(&wires, local(2), options());
        one.send_until_received(2, &mut two, heartbeat(round)).await;
        assert_eq!(traces.lines_with(&["peer unreachable", "belongs to cluster"]).len() as u64, round + 1);
    }
}
