//! Tests with nodes that accept requests without serving them. Some of the tests use slow nodes,
//! which the client must distinguish from nodes that hang.

use std::time::Duration;

use kv_client::protocol::Refusal;
use kv_client::{Client, Options};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::fake::{Action, Fake, Reachability};
use crate::link::Link;

/// Repeats a call until it succeeds, for at most a minute. Returns the number of failed calls.
async fn failures_before_success(client: &Client) -> usize {
    let began = Instant::now();
    let mut failures = 0;
    while client.get(b"k").await.is_err() {
        failures += 1;
        assert!(began.elapsed() < Duration::from_secs(60), "{failures} calls have failed");
    }
    failures
}

/// Some of these calls time out before the client can detect that the leader hangs. The client must
/// nevertheless switch to another node after a few calls.
#[tokio::test(start_paused = true)]
async fn callers_with_short_deadlines_leave_a_hung_leader() {
    for (deadline_ms, max_failures) in [(100, 10), (300, 4), (600, 2), (1500, 0)] {
        let fake = Fake::three();
        let client = fake.client(&["n0", "n1", "n2"]).with_deadline(Duration::from_millis(deadline_ms));
        client.put(b"k", b"v").await.unwrap();
        fake.state().leader = Some(1);
        fake.hang(true);
        let failures = failures_before_success(&client).await;
        assert!(failures <= max_failures, "{failures} calls of {deadline_ms} ms failed");
    }
}

/// The node `n0` answers no requests, for example because its disk hangs. However, it keeps sending a
/// keep-alive frame every [`SIGN_OF_LIFE`](kv_client::protocol::SIGN_OF_LIFE). The client must switch to
/// another node despite these frames.
#[tokio::test(start_paused = true)]
async fn a_client_leaves_a_node_that_only_sends_keepalives() {
    for (deadline_ms, max_failures) in [(500, 4), (1000, 2), (5000, 0)] {
        let fake = Fake::three();
        let client = fake.client(&["n0", "n1", "n2"]).with_deadline(Duration::from_millis(deadline_ms));
        client.put(b"k", b"v").await.unwrap();
        fake.state().leader = Some(1);
        fake.script(|seen| if seen.node == 0 { Action::Ignore } else { Action::Serve });
        let failures = failures_before_success(&client).await;
        assert!(failures <= max_failures, "{failures} calls of {deadline_ms} ms failed");
        let began = Instant::now();
        client.get(b"k").await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO, "the client remembers the node that has served it");
    }
}

/// The node reads 4 KiB in 4 ms, so 1 MiB takes a second. While the node reads the value, it sends
/// no reply. The client must wait, and must not send the value again.
#[tokio::test(start_paused = true)]
async fn a_large_value_over_a_slow_link_is_sent_once() {
    let fake = Fake::three();
    let client = fake.client(&["n0", "n1", "n2"]).with_deadline(Duration::from_secs(20));
    client.put(b"k", b"v").await.unwrap();
    fake.set_read_delay(4);
    let began = Instant::now();
    client.put(b"large", &vec![0; 1 << 20]).await.unwrap();
    assert!(began.elapsed() > Duration::from_secs(1), "{:?}", began.elapsed());
    assert_eq!(fake.state().dials, [0]);
}

/// Over a high-latency link, a healthy node can seem silent for one round trip plus the keepalive
/// interval `SIGN_OF_LIFE`. The client must not close the connection during that time.
#[tokio::test(start_paused = true)]
async fn a_distant_node_is_not_taken_for_a_hung_one() {
    for latency in [1, 250, 400, 1000].map(Duration::from_millis) {
        let fake = Fake::three();
        let options = Options {
            deadline: Duration::from_secs(60),
            attempt_timeout: Duration::from_secs(20),
            connect_timeout: Duration::from_secs(10),
            ..Options::default()
        };
        let link = Link { fake: fake.clone(), latency, byte_time: Duration::ZERO };
        let client = Client::with_connector(["n0"], options, link).unwrap();
        for _ in 0..10 {
            client.put(b"k", b"v").await.unwrap();
        }
        assert_eq!(fake.state().dials, [0], "the client keeps its connection");
    }
}

/// The machine of the leader `n0` has failed, and `n1` becomes leader a second later. Callers that
/// still try to connect to `n0` must also find the new leader.
#[tokio::test(start_paused = true)]
async fn callers_that_connect_to_a_lost_node_learn_of_the_next_leader() {
    for callers in [1, 16] {
        let fake = Fake::three();
        let client = fake.client(&["n0", "n1", "n2"]);
        client.increment(b"n", 1).await.unwrap();
        fake.state().nodes[0].reachability = Reachability::BlackHole;
        fake.close_connections();
        let began = Instant::now();
        let mut writers = JoinSet::new();
        for _ in 0..callers {
            let client = client.clone();
            writers.spawn(async move { client.increment(b"n", 1).await });
        }
        sleep(Duration::from_secs(1)).await;
        fake.state().leader = Some(1);
        while let Some(joined) = writers.join_next().await {
            joined.unwrap().unwrap();
        }
        let max_ms = if callers == 1 { 2100 } else { 1200 };
        assert!(began.elapsed() < Duration::from_millis(max_ms), "{callers} callers: {:?}", began.elapsed());
    }
}

/// The old leader `n0` has failed. The new leader `n1` refuses the first request, because it does not know
/// yet that it leads. `n2` then redirects to `n1`. The client must retry `n1` before it tries `n0`.
#[tokio::test(start_paused = true)]
async fn a_node_that_was_named_as_leader_is_tried_again_before_a_failed_one() {
    let fake = Fake::three();
    let client = fake.client(&["n0", "n1", "n2"]);
    client.increment(b"n", 1).await.unwrap();
    fake.state().nodes[0].reachability = Reachability::BlackHole;
    fake.state().leader = Some(1);
    let mut knows_it_leads = false;
    fake.script(move |seen| match std::mem::replace(&mut knows_it_leads, true) {
        false if seen.node == 1 => Action::Refuse(Refusal::NoLeader),
        _ => Action::Serve,
    });
    fake.close_connections();
    let began = Instant::now();
    client.increment(b"n", 1).await.unwrap();
    assert!(began.elapsed() < Duration::from_millis(10), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_unrepeatable_write_waits_for_a_silent_node_while_a_read_leaves_it() {
    for (endpoints_only, resumes) in [(false, true), (true, true), (false, false)] {
        let fake = Fake::three();
        let options = Options { exactly_once: false, endpoints_only, ..Options::default() };
        let deadline = options.deadline;
        let client = fake.client_with(&["n0", "n1", "n2"], options);
        client.put(b"k", b"v").await.unwrap();
        fake.state().leader = Some(1);
        fake.hang(true);
        let began = Instant::now();
        let read_and_resume = async {
            client.get(b"k").await.unwrap();
            assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
            sleep(Duration::from_secs(3)).await;
            fake.state().leader = Some(0);
            fake.hang(!resumes);
        };
        let (written, ()) = tokio::join!(client.increment(b"n", 1), read_and_resume);
        assert_eq!(written.is_ok(), resumes, "{written:?}");
        assert!(resumes || began.elapsed() == deadline, "{:?}", began.elapsed());
        assert_eq!(fake.seen().iter().filter(|seen| seen.is_write()).count(), 1 + usize::from(resumes));
    }
}
