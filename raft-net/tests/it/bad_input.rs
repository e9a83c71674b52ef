//! Tests remote programs that use another protocol, or that stop in the middle of a message. The node must
//! close their connections with a specific error. No other connection may be affected.

use std::assert_matches;
use std::time::Duration;

use raft_core::rng::Rng;
use raft_core::transport::Transport;
use raft_net::Options;
use raft_net::handshake::{AnswerBody, Lane};
use raft_net::preamble::Preamble;
use tokio::io::AsyncWriteExt;

use crate::support::{
    LIMITS, Node, RawPeer, Traces, Wires, append, configuration, heartbeat, id, local, options,
};

/// Two connected nodes. A misbehaving program then connects to the first one.
struct Fixture {
    traces: Traces,
    wires: Wires,
    nodes: [Node; 2],
}

impl Fixture {
    async fn start() -> Self {
        let (traces, wires) = (Traces::record(), Wires::default());
        let [mut one, mut two] = Node::start_cluster(&wires);
        two.send_until_received(1, &mut one, heartbeat(0)).await;
        Self { traces, wires, nodes: [one, two] }
    }

    async fn caller(&self) -> RawPeer {
        RawPeer::connect(&self.wires, "n1:1").await
    }

    /// A caller that has completed its handshake as node 3, for `lane`.
    async fn handshake(&self, lane: Lane) -> RawPeer {
        let (raw, response) =
            RawPeer::handshake(&self.wires, "n1:1", &local(3).hello(lane, Some(id(1)))).await;
        assert_matches!(response, AnswerBody::Welcome { .. });
        raw
    }

    /// Checks that the caller's connection was closed, that exactly one log line contains all `parts`, and
    /// that the two nodes are not affected.
    async fn assert_rejected(mut self, mut caller: RawPeer, parts: &[&str]) {
        caller.closed().await;
        self.traces.assert_once(parts);
        let [one, two] = &mut self.nodes;
        for number in 1..4 {
            two.send(1, heartbeat(number));
            assert_eq!(one.message().await, (2, heartbeat(number)));
        }
        let mut warnings = self.traces.lines_with(&["WARN"]);
        // Ignore the failed attempts of node 1 to connect to the caller, which does not listen.
        warnings.retain(|line| !line.contains("cannot connect to n3:1"));
        assert_eq!(warnings.len(), 1, "{warnings:#?}");
        let statistics = two.transport.statistics();
        assert_eq!(statistics.connect_failures.get(), 0, "{statistics:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn random_bytes_on_the_port_are_refused() {
    let fixture = Fixture::start().await;
    let mut caller = fixture.caller().await;
    let mut rng = Rng::new(1);
    let noise: Vec<u8> = (0..5000).map(|_| rng.next_u64() as u8).collect();
    // The node may close the connection before it has read everything.
    let _result = caller.stream.write_all(&noise).await;
    fixture
        .assert_rejected(
            caller,
            &["incoming connection refused", "stream starts with", "expected \"RFT\\x01\""],
        )
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_connects_to_the_peer_port_is_refused() {
    let fixture = Fixture::start().await;
    let mut caller = fixture.caller().await;
    caller.write(b"\0kv\x01").await;
    fixture.assert_rejected(caller, &["incoming connection refused", "kv\\x01", "check the port"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_length_over_the_limit_is_refused_before_the_handshake() {
    let fixture = Fixture::start().await;
    let mut caller = fixture.caller().await;
    caller.write(b"RFT\x01\xff\xff\xff\xff\0\0\0\0\0\0\0\0").await;
    fixture
        .assert_rejected(
            caller,
            &[
                "incoming connection refused",
                "byte 4",
                "frame head of 4294967295 bytes exceeds the limit of 65536 bytes",
            ],
        )
        .await;
}

#[tokio::test(start_paused = true)]
async fn an_endless_frame_is_refused_when_its_stated_length_has_arrived() {
    let fixture = Fixture::start().await;
    let mut caller = fixture.caller().await;
    caller.write(b"RFT\x01\0\xff\0\0\0\0\0\0\0\0\0\0").await;
    while caller.stream.write_all(&[0; 1000]).await.is_ok() {}
    fixture.assert_rejected(caller, &["incoming connection refused", "byte 4", "frame crc is"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_sends_one_byte_per_second_is_disconnected() {
    let fixture = Fixture::start().await;
    let mut caller = fixture.caller().await;
    caller.write(b"RFT\x01").await;
    let mut sent = 0;
    while caller.stream.write_all(b"\0").await.is_ok() {
        sent += 1;
        assert!(sent < 30, "the node still reads");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    fixture.assert_rejected(caller, &["incoming connection refused", "no handshake within 3s"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_stops_in_the_middle_of_its_hello_is_disconnected() {
    let fixture = Fixture::start().await;
    let mut caller = fixture.caller().await;
    caller.write(b"RFT\x01\x40\0\0\0\0").await;
    fixture.assert_rejected(caller, &["incoming connection refused", "no handshake within 3s"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_ends_inside_the_hello_is_reported_with_its_offset() {
    let fixture = Fixture::start().await;
    let mut caller = fixture.caller().await;
    caller.write(b"RFT\x01\x40\0\0\0\0").await;
    caller.stream.shutdown().await.unwrap();
    fixture
        .assert_rejected(
            caller,
            &["incoming connection refused", "byte 4 of the stream: the stream ends 5 bytes into a frame"],
        )
        .await;
}

#[tokio::test(start_paused = true)]
async fn random_bytes_in_a_valid_frame_are_refused_as_a_hello() {
    let fixture = Fixture::start().await;
    let mut caller = fixture.caller().await;
    caller.write(b"RFT\x01").await;
    caller.send(|_, out| Ok(out.push(b"\x01\0\x01\0", [])?)).await;
    fixture.assert_rejected(caller, &["incoming connection refused", "hello: invalid node id"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_length_over_the_limit_ends_only_the_connection_of_that_peer() {
    let fixture = Fixture::start().await;
    let mut caller = fixture.handshake(Lane::Append).await;
    let over = (LIMITS.tail_bytes + 1).to_le_bytes();
    caller.write(&[&[0; 4], &over[..], &[0; 4]].concat()).await;
    fixture
        .assert_rejected(
            caller,
            &["incoming connection dropped", "n3", "append", "frame tail of 1048577 bytes"],
        )
        .await;
}

#[tokio::test(start_paused = true)]
async fn messages_before_invalid_bytes_are_delivered_and_then_the_connection_ends() {
    let mut fixture = Fixture::start().await;
    let mut caller = fixture.handshake(Lane::Control).await;
    caller.send(|encoder, out| encoder.message(&heartbeat(9), out)).await;
    caller.write(&[1; 100]).await;
    assert_eq!(fixture.nodes[0].message().await, (3, heartbeat(9)));
    fixture.assert_rejected(caller, &["incoming connection dropped", "n3", "frame head of"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_corrupted_payload_is_not_delivered() {
    let mut fixture = Fixture::start().await;
    let mut caller = fixture.handshake(Lane::Append).await;
    caller.send(|encoder, out| encoder.message(&append(1, b"sound"), out)).await;
    caller.send_corrupt(|encoder, out| encoder.message(&append(2, b"rotten"), out)).await;
    assert_eq!(fixture.nodes[0].message().await, (3, append(1, b"sound")));
    fixture
        .assert_rejected(caller, &["incoming connection dropped", "n3", "block entry 7@1: payload crc is"])
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_message_on_the_greeting_lane_ends_the_connection() {
    let fixture = Fixture::start().await;
    let mut caller = fixture.handshake(Lane::Greeting).await;
    caller.send(|encoder, out| encoder.message(&heartbeat(1), out)).await;
    fixture
        .assert_rejected(caller, &["incoming connection dropped", "n3", "greeting", "unexpected byte"])
        .await;
}

/// Programs that stay connected for a day without sending anything must not use up the connection slots that
/// peers need.
#[tokio::test(start_paused = true)]
async fn peers_can_connect_while_hundreds_of_silent_callers_stay() {
    let wires = Wires::default();
    let long_timeout = Options { handshake_timeout: Duration::from_secs(86_400), ..options() };
    let mut one = Node::start(&wires, local(1), long_timeout);
    let mut callers = Vec::new();
    for _ in 0..600 {
        callers.push(RawPeer::connect(&wires.network, "n1:1").await);
    }
    let mut two = Node::start(&wires, local(2), options());
    one.transport.set_configuration(&configuration(&[local(1), local(2)]));
    two.transport.set_configuration(&configuration(&[local(1), local(2)]));
    two.send_until_received(1, &mut one, heartbeat(5)).await;
    let statistics = one.transport.statistics();
    assert!(statistics.callers_refused.get() >= 500, "{statistics:?}");
}

#[tokio::test(start_paused = true)]
async fn a_new_connection_closes_the_one_that_has_waited_longest_for_its_handshake() {
    let (traces, wires) = (Traces::record(), Wires::default());
    let mut one = Node::start(&wires, local(1), Options { max_pending_handshakes: 2, ..options() });
    let connect = || RawPeer::connect(&wires.network, "n1:1");
    let (mut oldest, mut older) = (connect().await, connect().await);
    let (mut identified, _) =
        RawPeer::handshake(&wires.network, "n1:1", &local(3).hello(Lane::Control, Some(id(1)))).await;
    oldest.closed().await;
    traces.assert_once(&["incoming connection refused", "(the limit is 2)"]);
    // `identified` has completed its handshake, so only `older` is still pending. One more connection fits
    // within the limit without evicting `older`.
    let _newer = connect().await;
    older.write(&Preamble::Peer.bytes()).await;
    older.send(|_, out| local(4).hello(Lane::Control, Some(id(1))).encode(out)).await;
    assert_matches!(older.read_answer().await, AnswerBody::Welcome { .. });
    identified.send(|encoder, out| encoder.message(&heartbeat(1), out)).await;
    assert_eq!(one.message().await, (3, heartbeat(1)));
}

#[tokio::test(start_paused = true)]
async fn hundreds_of_silent_callers_are_disconnected_and_peers_can_connect_again() {
    let fixture = Fixture::start().await;
    let mut callers = Vec::new();
    for _ in 0..600 {
        let network = fixture.wires.network.clone();
        callers.push(tokio::spawn(async move { RawPeer::connect(&network, "n1:1").await.closed().await }));
    }
    for caller in callers {
        caller.await.unwrap();
    }
    let mut late = fixture.caller().await;
    late.write(b"????").await;
    late.closed().await;
    let [mut one, mut two] = fixture.nodes;
    two.send_until_received(1, &mut one, heartbeat(5)).await;
}
