//! Tests the limits for requests and connections of clients.

use std::assert_matches;
use std::collections::BTreeSet;

use kv_client::command::{
    CommandError, Field, MAX_KEY_BYTES, MAX_VALUE_BYTES, Outcome, Query, RangeQuery, SessionTag,
};
use kv_client::protocol::{
    Answer, BadRequest, Body, Consistency, HelloRefusal, ProtocolRange, Refusal, ServerHello,
};

use crate::cluster::{Cluster, eventually};
use crate::raw::{Client, frame, put};

async fn start_single_node() -> (Cluster, Client) {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let client = Client::connect(&cluster.nodes[0].client);
    (cluster, client)
}

#[track_caller]
fn assert_over_limit(refused: Refusal, expected: Field) {
    let Refusal::BadRequest(BadRequest::Command(CommandError::Limit { field, .. })) = refused else {
        panic!("{refused:?}")
    };
    assert_eq!(field, expected);
}

/// Encodes a put whose key and value can exceed the limits. The client library would refuse to
/// encode such a put.
fn long_put(key_bytes: usize, value_bytes: usize) -> Vec<u8> {
    let mut bytes = put(b"k", b"");
    // Cuts off the end of the command, to replace it below: the key length (2 bytes), the key (1 byte) and
    // the length of the empty value (4 bytes).
    bytes.truncate(bytes.len() - (2 + 1 + 4));
    bytes.extend_from_slice(&u16::try_from(key_bytes).expect("64 KiB at most").to_le_bytes());
    bytes.resize(bytes.len() + key_bytes, b'k');
    bytes.extend_from_slice(&u32::try_from(value_bytes).expect("4 GiB at most").to_le_bytes());
    bytes.resize(bytes.len() + value_bytes, b'v');
    bytes
}

#[tokio::test]
async fn keys_and_values_over_the_limit_are_refused_and_the_connection_stays_open() {
    let (_cluster, mut client) = start_single_node().await;
    let write = || Body::Write { tag: None };
    let refused = client.call_with_payload(write(), &long_put(MAX_KEY_BYTES + 1, 1), 5000).unwrap_err();
    assert_over_limit(refused, Field::Key);
    let refused = client.call_with_payload(write(), &long_put(1, MAX_VALUE_BYTES + 1), 5000).unwrap_err();
    assert_over_limit(refused, Field::Value);
    let refused = client.call_with_payload(write(), &long_put(1, 3 * MAX_VALUE_BYTES), 5000).unwrap_err();
    assert_over_limit(refused, Field::Value);
    let query = Query::Get { key: vec![b'k'; MAX_KEY_BYTES + 1], revision: 0 };
    let read = Body::Read { consistency: Consistency::Linearizable, min_revision: 0, query };
    assert_over_limit(client.call(read, 5000).unwrap_err(), Field::Key);
    let written = client.call_with_payload(write(), &long_put(MAX_KEY_BYTES, MAX_VALUE_BYTES), 5000).unwrap();
    assert_eq!(written.0, Answer::Applied(Outcome::Ran { succeeded: true, dropped: false }));
}

#[tokio::test]
async fn an_invalid_request_is_refused_and_the_connection_stays_open() {
    let (_cluster, mut client) = start_single_node().await;
    // This hand-encoded request contains the id 7, a deadline, and an unknown kind of request.
    client.send(&frame(&[7, 0, 200], &[]));
    let (reply, _) = client.reply();
    let protocol = ProtocolRange::OURS;
    assert_eq!((reply.id, reply.result), (7, Err(Refusal::BadRequest(BadRequest::Undecodable { protocol }))));
    let write = || Body::Write { tag: None };
    let refused = client.call_with_payload(write(), b"\x01\xffno command", 5000).unwrap_err();
    assert_matches!(refused, Refusal::BadRequest(BadRequest::Command(_)));
    let tag = Some(SessionTag { session: 1, sequence: 5000, lowest_unacknowledged: 1 });
    let refused = client.call_with_payload(Body::Write { tag }, &put(b"key", b"value"), 5000).unwrap_err();
    assert_matches!(refused, Refusal::BadRequest(BadRequest::Command(_)));
    client.put(b"key", b"value", 5000).unwrap();
}

#[tokio::test]
async fn thousands_of_requests_in_flight_are_each_answered_once() {
    let (_cluster, mut client) = start_single_node().await;
    let mut writer = client.stream.try_clone().unwrap();
    let sender = std::thread::spawn(move || {
        use std::io::Write;
        for id in 1..=5000_u64 {
            let body = Body::Write { tag: None };
            let request = kv_client::protocol::Request { id, deadline_ms: 20_000, user: None, body };
            let key = format!("key-{id}");
            let bytes = frame(&kv_client::protocol::encode_head(&request), &put(key.as_bytes(), b"value"));
            writer.write_all(&bytes).unwrap();
        }
    });
    let mut answered = BTreeSet::new();
    while answered.len() < 5000 {
        let (reply, _) = client.reply();
        assert_eq!(reply.result, Ok(Answer::Applied(Outcome::Ran { succeeded: true, dropped: false })));
        assert!(answered.insert(reply.id), "request {} was answered twice", reply.id);
    }
    sender.join().unwrap();
}

#[tokio::test]
async fn a_client_that_does_not_read_its_responses_does_not_delay_others() {
    let (cluster, mut greedy) = start_single_node().await;
    greedy.put(b"key", &vec![b'v'; MAX_VALUE_BYTES], 5000).unwrap();
    let query = || Query::Range(RangeQuery::default());
    let read = || Body::Read { consistency: Consistency::Serializable, min_revision: 0, query: query() };
    for _ in 0..500 {
        greedy.request(read(), &[], 20_000);
    }
    let mut other = Client::connect(&cluster.nodes[0].client);
    for _ in 0..100 {
        other.put(b"other", b"value", 5000).unwrap();
    }
    // The connection gets half of the budget. The responses total 500 MiB.
    let memory = cluster.nodes[0].memory("VmHWM");
    assert!(memory < 250 << 20, "{memory} bytes");
    let (mut pages, mut refused) = (0, 0);
    for _ in 0..500 {
        match greedy.reply().0.result {
            Ok(Answer::Page { .. }) => pages += 1,
            Err(Refusal::Busy) => refused += 1,
            result => panic!("{result:?}"),
        }
    }
    assert!(pages > 0, "{pages} pages, {refused} refused");
}

#[tokio::test]
async fn a_client_above_the_limit_is_refused_and_the_others_stay() {
    let cluster = Cluster::start_with(1, &["--max-clients", "2"]);
    cluster.nodes[0].wait_for_log("role=leader").await;
    let address = &cluster.nodes[0].client;
    let (mut first, second) = (Client::connect(address), Client::connect(address));
    let (mut third, hello) = Client::handshake(address, ProtocolRange::OURS);
    assert_matches!(hello, ServerHello::Refused(HelloRefusal::TooManyConnections { most: 2, .. }));
    assert!(third.next_frame().is_none(), "the connection is closed");
    first.put(b"key", b"value", 5000).unwrap();
    drop(second);
    eventually("a free connection slot", async || {
        let (_, hello) = Client::handshake(address, ProtocolRange::OURS);
        matches!(hello, ServerHello::Welcome(_)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_client_of_another_protocol_version_gets_the_supported_versions() {
    let (cluster, _client) = start_single_node().await;
    let newer = ProtocolRange { oldest: 7, newest: 9 };
    let (mut client, hello) = Client::handshake(&cluster.nodes[0].client, newer);
    let ServerHello::Refused(HelloRefusal::Protocol { client: theirs, node, .. }) = hello else {
        panic!("{hello:?}")
    };
    assert_eq!((theirs, node), (newer, ProtocolRange::OURS));
    assert!(client.next_frame().is_none(), "the connection is closed");
}

/// Each append copies the value, so keeping all versions in the history would take 2 GB.
#[tokio::test]
#[ignore = "slow"]
async fn short_appends_to_a_long_value_do_not_exhaust_the_memory() {
    let cluster = Cluster::start_with(1, &["--quota", "64MiB"]);
    let clients =
        [cluster.client(), cluster.client()].map(|client| client.with_deadline(crate::cluster::WAIT_TIMEOUT));
    clients[0].put("long", vec![0; 1_000_000]).await.unwrap();
    let append = |client: kv_client::Client| async move { client.append("long", "x").await };
    let appends: tokio::task::JoinSet<_> = clients.into_iter().cycle().take(2000).map(append).collect();
    for error in appends.join_all().await.into_iter().filter_map(Result::err) {
        assert!(error.to_string().contains("no room"), "{error}");
    }
    let peak = cluster.nodes[0].memory("VmHWM");
    assert!(peak < 1_500_000_000, "{peak} bytes");
}
