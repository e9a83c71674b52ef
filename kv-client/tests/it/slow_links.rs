//! Tests that a slow transfer or a slow commit is not repeated, and that it does not hide a failed node.

use std::assert_matches;
use std::time::Duration;

use kv_client::protocol::{Body, Consistency, Reason, Refusal};
use kv_client::{Cause, Client, Error, Options, ReadOptions};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::fake::{Action, Fake, SeenRequest};
use crate::kvctl::TestBed;
use crate::link::Link;

const ALL: [&str; 3] = ["n0", "n1", "n2"];
const LONG: Duration = Duration::from_secs(120);

/// Returns a client behind links with 500 kbit/s and a round trip of 300 ms.
fn slow_link_client(fake: &Fake, endpoints: &[&str], options: Options) -> Client {
    let link = Link {
        fake: fake.clone(),
        latency: Duration::from_millis(150),
        byte_time: Duration::from_micros(16),
    };
    Client::with_connector(endpoints, options, link).unwrap()
}

/// Returns a value that takes 16 seconds on the links of [`slow_link_client`].
fn large_value() -> Vec<u8> {
    vec![0; 1_000_000]
}

/// Counts the matching requests, after the links have delivered all copies.
async fn count_requests(fake: &Fake, matches: impl Fn(&SeenRequest) -> bool) -> usize {
    sleep(LONG).await;
    fake.seen().into_iter().filter(matches).count()
}

fn is_read(seen: &SeenRequest) -> bool {
    matches!(seen.request.body, Body::Read { .. })
}

#[tokio::test(start_paused = true)]
async fn a_distant_leader_is_not_taken_for_an_unreachable_one() {
    let fake = Fake::three();
    let client = slow_link_client(&fake, &["n1"], Options::default()).with_deadline(LONG);
    client.allow_relays();
    client.put("k", "v").await.unwrap();
    assert_eq!(count_requests(&fake, |seen| seen.request.body == Body::Access).await, 0, "no relay is tried");
}

#[tokio::test(start_paused = true)]
async fn a_bulk_transfer_through_a_follower_ends_soon_without_a_leader() {
    let fake = Fake::three();
    let client = fake.client_with(&["n0"], Options { endpoints_only: true, ..Options::default() });
    client.put("k", "v").await.unwrap();
    fake.state().leader = None;
    fake.script(|seen| if seen.is_write() { Action::Ignore } else { Action::Serve });
    let began = Instant::now();
    client.for_bulk_transfer().put("k", large_value()).await.unwrap_err();
    assert!(began.elapsed() <= 2 * Options::default().deadline, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn queued_writes_of_any_size_are_sent_once() {
    for sizes in [vec![1_000_000, 1, 1_000_000, 1], vec![100_000; 20], vec![300; 1000]] {
        let fake = Fake::three();
        let client = slow_link_client(&fake, &ALL, Options::default()).with_deadline(LONG);
        let mut puts = JoinSet::new();
        for &size in &sizes {
            let client = client.clone();
            puts.spawn(async move { client.put("k", vec![0; size]).await.unwrap() });
        }
        puts.join_all().await;
        assert_eq!(count_requests(&fake, SeenRequest::is_tagged).await, sizes.len());
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_response_and_those_behind_it_are_requested_once() {
    for consistency in [Consistency::Linearizable, Consistency::Serializable] {
        let fake = Fake::three();
        fake.client(&ALL).put("large", large_value()).await.unwrap();
        let options = Options { serializable_anywhere: true, deadline: LONG, ..Options::default() };
        let client = slow_link_client(&fake, &ALL, options)
            .with_reads(ReadOptions { consistency, ..ReadOptions::default() });
        client.put("small", "v").await.unwrap();
        tokio::try_join!(client.get("large"), client.get("small")).unwrap();
        assert_eq!(count_requests(&fake, is_read).await, 2, "{consistency:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_does_not_repeat_a_request_whose_response_is_arriving() {
    let fake = Fake::three();
    fake.script(|_| Action::RespondWithPayload(large_value().into()));
    let mut watch = slow_link_client(&fake, &ALL, Options::default()).watch("k").since(1);
    assert!(timeout(Duration::from_secs(15), watch.next()).await.is_err());
    assert_eq!(fake.seen().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn only_a_bulk_transfer_outlasts_the_deadline() {
    let fake = Fake::three();
    let client = slow_link_client(&fake, &ALL, Options::default());
    let began = Instant::now();
    let error = client.put("k", large_value()).await.unwrap_err();
    assert_matches!(error, Error::Unknown(Cause::DeadlinePassed { .. }));
    assert_eq!(began.elapsed(), Duration::from_secs(5));

    let client = client.for_bulk_transfer();
    let mut refusal = Some(Action::Refuse(Refusal::Busy));
    sleep(LONG).await;
    fake.script(move |seen| refusal.take_if(|_| seen.is_write()).unwrap_or(Action::Serve));
    client.put("k", large_value()).await.expect("the upload leaves time for a retry");
    client.get("k").await.unwrap();

    fake.script(|_| Action::Ignore);
    let began = Instant::now();
    client.get("k").await.unwrap_err();
    assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_large_write_is_not_uploaded_to_a_follower() {
    let fake = Fake::three();
    let options = Options { exactly_once: false, deadline: LONG, ..Options::default() };
    slow_link_client(&fake, &["n1"], options).put("k", large_value()).await.unwrap();
    assert_eq!(count_requests(&fake, SeenRequest::is_write).await, 1);
}

#[tokio::test(start_paused = true)]
async fn client_and_node_both_wait_for_the_slow_commit_of_a_large_write() {
    for (endpoints_only, endpoints) in [(false, 1), (true, 1), (true, 3)] {
        let fake = Fake::three();
        let client = fake
            .client_with(&ALL[..endpoints], Options { endpoints_only, deadline: LONG, ..Options::default() });
        fake.script(|seen| if seen.is_tagged() { Action::Hold } else { Action::Serve });
        let put = tokio::spawn(async move { client.put("k", large_value()).await });
        sleep(Duration::from_secs(30)).await;
        fake.release();
        put.await.unwrap().unwrap();
        let writes: Vec<_> = fake.seen().into_iter().filter(SeenRequest::is_tagged).collect();
        assert_eq!(writes.len(), 1);
        assert!(writes[0].request.deadline_ms > 30_000);
    }
}

#[tokio::test(start_paused = true)]
async fn a_forwarded_write_gets_the_remaining_time_after_one_slow_commit() {
    let fake = Fake::three();
    let client = fake.client_with(&ALL, Options { endpoints_only: true, ..Options::default() });
    fake.script(|seen| {
        if seen.is_tagged() && seen.request.deadline_ms < 4000 {
            return Action::Refuse(Refusal::Unknown(Reason::DeadlinePassed));
        }
        Action::Serve
    });
    client.put("k", "v").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_large_forwarded_write_fails_over_only_if_the_follower_loses_the_leader() {
    let fake = Fake::three();
    let client =
        fake.client_with(&ALL, Options { endpoints_only: true, deadline: LONG, ..Options::default() });
    client.put("k", "v").await.unwrap();
    fake.state().leader = Some(1);
    fake.script(|seen| if seen.node == 0 && seen.is_write() { Action::Ignore } else { Action::Serve });
    let put = tokio::spawn(async move { client.put("k", large_value()).await });
    sleep(Duration::from_secs(20)).await;
    assert_eq!(fake.seen().iter().filter(|seen| seen.is_tagged()).count(), 2);
    fake.state().nodes[0].is_partitioned = true;
    let began = Instant::now();
    put.await.unwrap().unwrap();
    assert!(began.elapsed() <= Duration::from_secs(2), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_large_write_fails_over_as_fast_as_a_small_write() {
    for (is_silent, endpoints_only, millis) in [(true, false, 600), (true, true, 600), (false, false, 2000)] {
        let fake = Fake::three();
        let client = fake.client_with(&ALL, Options { endpoints_only, ..Options::default() });
        client.put("k", "v").await.unwrap();
        fake.state().leader = Some(1);
        fake.hang(is_silent);
        fake.script(|seen| if seen.node == 0 { Action::Ignore } else { Action::Serve });
        let began = Instant::now();
        client.put("k", large_value()).await.unwrap();
        assert!(began.elapsed() <= Duration::from_millis(millis), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_to_the_current_leader_survives_a_retransmission_stall() {
    let fake = Fake::three();
    let client = slow_link_client(&fake, &["n0"], Options::default()).with_deadline(LONG);
    let put = tokio::spawn(async move { client.put("k", large_value()).await });
    sleep(Duration::from_secs(5)).await;
    fake.hang(true);
    sleep(Duration::from_secs(2)).await;
    fake.hang(false);
    put.await.unwrap().unwrap();
    assert_eq!(fake.state().dials.iter().filter(|node| **node == 0).count(), 1);
}

#[test]
fn kvctl_waits_for_a_slow_handshake_as_long_as_its_timeout_allows() {
    let bed = TestBed::new();
    bed.fake.state().handshake_time = Duration::from_millis(1200);
    for command in [&["put", "k", "v"][..], &["status"], &["member", "list"]] {
        let run = bed.run(&[&["--timeout", "30s"], command].concat()).exits_with(0);
        assert!(!run.stderr.contains("note:"), "{run:?}");
    }
}

#[test]
fn a_download_from_a_hung_node_ends_with_the_timeout() {
    let bed = TestBed::new();
    bed.fake.state().handshake_time = LONG;
    let file = bed.file("backup", "");
    bed.run(&["--timeout", "300ms", "snapshot", "save", &file])
        .exits_with(1)
        .stderr_contains("no response within 300ms");
}

#[test]
fn an_import_starts_no_put_after_a_failure() {
    let bed = TestBed::new();
    bed.fake.script(|seen| if seen.is_tagged() { Action::Refuse(Refusal::NoRoom) } else { Action::Serve });
    let file = bed.file("pairs", "{\"key\":\"k\",\"value\":\"v\"}\n".repeat(2));
    bed.run(&["import", &file]).stderr_contains("import stopped early");
    assert!(bed.fake.tags().iter().all(|tag| tag.sequence == 0));
}
