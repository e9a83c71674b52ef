//! Tests reads, scans, the status of nodes, and the list of members.

use std::assert_matches;
use std::time::Duration;

use kv_client::command::RangeQuery;
use kv_client::protocol::{Consistency, Refusal, Role};
use kv_client::{Cause, Client, Error, Options, ReadOptions};
use tokio::time::Instant;

use crate::fake::{Action, Fake, Reachability};

fn serializable() -> ReadOptions {
    ReadOptions { consistency: Consistency::Serializable, ..ReadOptions::default() }
}

/// Creates a client that may send serializable reads to any endpoint.
fn read_anywhere_client(fake: &Fake, endpoints: &[&str]) -> Client {
    fake.client_with(endpoints, Options { serializable_anywhere: true, ..Options::default() })
}

#[tokio::test(start_paused = true)]
async fn a_serializable_read_is_answered_by_the_first_endpoint_if_it_answers() {
    let fake = Fake::three();
    let client = fake.client(&["n2", "n0"]);
    client.put(b"k", b"v").await.unwrap();
    let before = fake.seen().len();
    assert_eq!(client.clone().with_reads(serializable()).get(b"k").await.unwrap().value.unwrap().bytes, "v");
    client.clone().with_reads(serializable()).prefix(b"").next_page().await.unwrap();
    assert_eq!(fake.seen()[before..].iter().map(|seen| seen.node).collect::<Vec<_>>(), [2, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_serializable_read_continues_with_the_next_endpoint() {
    for (reachability, max_ms) in [(Reachability::Down, 0), (Reachability::BlackHole, 100)] {
        let fake = Fake::three();
        fake.state().nodes[2].reachability = reachability;
        let began = Instant::now();
        read_anywhere_client(&fake, &["n2", "n0", "n1"]).with_reads(serializable()).get(b"k").await.unwrap();
        assert_eq!(fake.state().dials, [2, 0]);
        assert!(began.elapsed() <= Duration::from_millis(max_ms + 1), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_first_endpoint_answers_serializable_reads_by_default() {
    let fake = Fake::three();
    fake.state().nodes[2].reachability = Reachability::Down;
    fake.client(&["n2", "n0", "n1"]).with_reads(serializable()).get(b"k").await.unwrap_err();
    assert!(fake.state().dials.iter().all(|node| *node == 2));
}

#[tokio::test(start_paused = true)]
async fn a_slow_endpoint_may_still_answer_after_the_next_one_was_tried() {
    let fake = Fake::three();
    fake.script(|seen| if seen.node == 0 { Action::Hold } else { Action::Ignore });
    let client = read_anywhere_client(&fake, &["n0", "n1"]);
    let reading = tokio::spawn(async move { client.clone().with_reads(serializable()).get(b"k").await });
    fake.wait_for(2).await;
    fake.release();
    reading.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_serializable_read_uses_only_the_endpoints() {
    let fake = Fake::three();
    let client = read_anywhere_client(&fake, &["n1"]);
    client.put(b"k", b"v").await.unwrap();
    fake.state().nodes[1].reachability = Reachability::Down;
    fake.close_connections();
    let error = client.clone().with_reads(serializable()).get(b"k").await.unwrap_err();
    assert_eq!(error.to_string(), "not applied: no answer within 5s: n1: cannot connect: connection refused");
}

#[tokio::test(start_paused = true)]
async fn a_scan_returns_every_key_once_in_order_for_any_page_size() {
    let fake = Fake::three();
    let client = fake.client(&["n0"]);
    let keys: Vec<Vec<u8>> = (0..=255).flat_map(|byte| [vec![byte], vec![b'p', byte]]).collect();
    for key in &keys {
        client.put(key, key).await.unwrap();
    }
    let mut sorted = keys;
    sorted.sort();
    sorted.dedup();
    for limit in [1, 7, 0] {
        let query = RangeQuery { limit, ..RangeQuery::default() };
        let mut scan = client.scan(query);
        let mut found = Vec::new();
        while let Some(record) = scan.next().await.unwrap() {
            assert_eq!(record.key, record.value);
            found.push(record.key.to_vec());
        }
        assert_eq!(found, sorted);
    }
    let mut scan = client.prefix(b"p");
    let page = scan.next_page().await.unwrap().unwrap();
    assert_eq!((page.records.len(), page.more), (257, false));
    assert!(scan.next_page().await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn all_pages_show_the_revision_of_the_first_page() {
    let fake = Fake::three();
    let client = fake.client(&["n0"]);
    for key in [b"a", b"b", b"c"] {
        client.put(key, b"old").await.unwrap();
    }
    let mut scan = client.scan(RangeQuery { limit: 1, ..RangeQuery::default() });
    let mut found = Vec::new();
    while let Some(record) = scan.next().await.unwrap() {
        found.push((record.key.to_vec(), record.value.to_vec()));
        client.put(b"c", b"new").await.unwrap();
        client.delete(b"b").await.unwrap();
    }
    assert_eq!(found, [b"a", b"b", b"c"].map(|key| (key.to_vec(), b"old".to_vec())));
}

#[tokio::test(start_paused = true)]
async fn all_pages_show_the_revision_that_the_client_reads() {
    let fake = Fake::three();
    let client = fake.client(&["n0"]);
    client.put(b"a", b"old").await.unwrap();
    let revision = client.put(b"b", b"old").await.unwrap().revision;
    client.put(b"b", b"new").await.unwrap();
    let past = client.with_reads(ReadOptions { revision, ..ReadOptions::default() });
    let mut scan = past.scan(RangeQuery { limit: 1, ..RangeQuery::default() });
    while let Some(record) = scan.next().await.unwrap() {
        assert_eq!(record.value, "old", "{record:?}");
    }
}

/// A retry cannot help: a revision that the leader has not reached does not exist on any node.
#[tokio::test(start_paused = true)]
async fn a_linearizable_read_of_a_future_revision_fails_at_once() {
    let fake = Fake::three();
    let client = fake.client(&["n0"]);
    fake.script(|_| Action::Refuse(Refusal::RevisionNotReached { wanted: 9, found: 8 }));
    let error = client.get(b"k").await.unwrap_err();
    assert_matches!(&error, Error::NotApplied(Cause::Refused(_)));
    assert_eq!(fake.seen().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn status_sends_one_request_to_the_named_node() {
    let fake = Fake::three();
    let client = fake.client(&["n0"]);
    let status = client.status("n2").await.unwrap();
    assert_eq!((status.name.as_str(), status.role), ("n2", Role::Follower));
    fake.state().nodes[1].reachability = Reachability::Down;
    let error = client.status("n1").await.unwrap_err();
    assert_eq!(error.to_string(), "n1: cannot connect: connection refused");
    assert_eq!(fake.state().dials, [2, 1]);
}

#[tokio::test(start_paused = true)]
async fn any_node_returns_the_members() {
    let fake = Fake::three();
    fake.state().leader = None;
    let members = fake.client(&["n1"]).members().await.unwrap();
    assert_eq!(members.iter().map(|member| &member.name[..]).collect::<Vec<_>>(), ["n0", "n1", "n2"]);
}
