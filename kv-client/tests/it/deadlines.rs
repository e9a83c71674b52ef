//! Tests the errors of calls that exceed their deadline. The error of a write states whether the write may have been
//! applied.

use std::assert_matches;
use std::time::Duration;

use kv_client::protocol::{Body, Reason, Refusal};
use kv_client::{Cause, Client, Error, Options, Response};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::fake::{Action, Fake, Reachability, SeenRequest};

/// Returns the error of a put in an open session, and the duration of the call. `script` determines
/// how the nodes handle the put.
async fn failing_put(script: impl FnMut(&SeenRequest) -> Action + Send + 'static) -> (Error, Duration) {
    let fake = Fake::three();
    let client = fake.client(&["n0", "n1", "n2"]);
    client.put(b"k", b"v").await.unwrap();
    fake.script(script);
    let started = Instant::now();
    let error = client.put(b"k", b"w").await.unwrap_err();
    (error, started.elapsed())
}

#[tokio::test(start_paused = true)]
async fn a_write_that_every_node_refused_is_not_applied() {
    for refusal in [
        Refusal::NotLeader { leader: None },
        Refusal::NoLeader,
        Refusal::Busy,
        Refusal::NotApplied(Reason::LeadershipLost),
    ] {
        let (error, took) = failing_put(move |_| Action::Refuse(refusal.clone())).await;
        let Error::NotApplied(Cause::DeadlinePassed { deadline, last }) = error else { panic!("{error}") };
        assert_eq!((deadline, took), (Duration::from_secs(5), Duration::from_secs(5)));
        assert!(last.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_was_never_sent_is_not_applied() {
    let fake = Fake::three();
    for node in &mut fake.state().nodes {
        node.reachability = Reachability::Down;
    }
    let error = fake.client(&["n0", "n1"]).put(b"k", b"v").await.unwrap_err();
    assert_matches!(error, Error::NotApplied(Cause::DeadlinePassed { .. }));
    let text = error.to_string();
    let [n0, n1] = ["n0", "n1"]
        .map(|node| format!("not applied: no answer within 5s: {node}: cannot connect: connection refused"));
    assert!(text == n0 || text == n1, "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_write_that_was_sent_and_never_answered_has_an_unknown_outcome() {
    let (error, took) = failing_put(|_| Action::Ignore).await;
    assert_matches!(error, Error::Unknown(Cause::DeadlinePassed { .. }));
    assert_eq!(took, Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn an_error_contains_the_timeout_and_the_last_useful_reason() {
    let fake = Fake::new(["n0"]);
    let client = fake.client(&["n0"]).with_deadline(Duration::from_millis(300));
    fake.script(|_| Action::Ignore);
    let error = client.get(b"k").await.unwrap_err();
    assert_eq!(error.to_string(), "not applied: no answer within 300ms: n0: no reply within 300ms");
    let began = Instant::now();
    fake.script(move |_| match began.elapsed() < Duration::from_millis(200) {
        true => Action::Refuse(Refusal::Busy),
        false => Action::Ignore,
    });
    let error = client.get(b"k").await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "not applied: no answer within 300ms: n0: the node is busy; try again later"
    );
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_stays_unknown_after_later_refusals() {
    let mut first = true;
    let (error, _) = failing_put(move |_| match std::mem::replace(&mut first, false) {
        true => Action::Refuse(Refusal::Unknown(Reason::LeadershipLost)),
        false => Action::Refuse(Refusal::NoLeader),
    })
    .await;
    assert_matches!(error, Error::Unknown(Cause::DeadlinePassed { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_read_never_has_an_unknown_outcome() {
    let fake = Fake::three();
    fake.script(|_| Action::Ignore);
    let error = fake.client(&["n0"]).get(b"k").await.unwrap_err();
    assert_matches!(error, Error::NotApplied(Cause::DeadlinePassed { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_session_that_could_not_be_opened_leaves_the_write_not_applied() {
    let fake = Fake::three();
    fake.script(|_| Action::Ignore);
    let error = fake.client(&["n0"]).put(b"k", b"v").await.unwrap_err();
    assert_matches!(error, Error::NotApplied(Cause::DeadlinePassed { .. }));
}

/// Returns a client whose send buffer is full, so that the client cannot send its next write. Also
/// returns the large write that fills the buffer.
async fn stalled_client(fake: &Fake) -> (Client, JoinHandle<Result<Response<()>, Error>>) {
    let options = Options { attempt_timeout: Duration::from_secs(60), ..Options::default() };
    let client = fake.client_with(&["n0"], options).with_deadline(Duration::from_secs(20));
    client.put(b"k", b"v").await.unwrap();
    fake.hang(true);
    let big = tokio::spawn({
        let client = client.clone();
        async move { client.put(b"big", &vec![0; 1 << 20]).await }
    });
    tokio::task::yield_now().await;
    (client, big)
}

#[tokio::test(start_paused = true)]
async fn a_write_that_expired_before_it_was_sent_is_never_sent() {
    let fake = Fake::new(["n0"]);
    let (client, big) = stalled_client(&fake).await;
    let error = client.clone().with_deadline(Duration::from_secs(1)).put(b"k", b"late").await.unwrap_err();
    assert_matches!(error, Error::NotApplied(Cause::DeadlinePassed { .. }));
    timeout(Duration::from_secs(1), client.put(b"k", b"dropped")).await.unwrap_err();
    fake.hang(false);
    big.await.unwrap().unwrap();
    client.put(b"k", b"after").await.unwrap();
    let written = fake.seen().iter().filter(|seen| seen.is_tagged()).count();
    assert_eq!(written, 3, "the first write, the large one, and the last one");
}

#[tokio::test(start_paused = true)]
async fn unsent_writes_on_a_broken_connection_are_not_applied() {
    let fake = Fake::new(["n0"]);
    let (client, big) = stalled_client(&fake).await;
    let unsent = tokio::spawn(async move { client.put(b"k", b"unsent").await });
    tokio::task::yield_now().await;
    fake.state().nodes[0].reachability = Reachability::Down;
    fake.close_connections();
    let error = unsent.await.unwrap().unwrap_err();
    assert_matches!(error, Error::NotApplied(Cause::DeadlinePassed { .. }));
    let error = big.await.unwrap().unwrap_err();
    assert_matches!(error, Error::Unknown(Cause::DeadlinePassed { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_request_has_a_slightly_shorter_deadline_than_its_caller() {
    let fake = Fake::three();
    let client = fake.client(&["n0"]);
    for (deadline, sent) in [(5000, 1900), (300, 270), (10, 9), (1, 1)] {
        let client = client.clone().with_deadline(Duration::from_millis(deadline));
        client.get(b"k").await.unwrap();
        assert_eq!(fake.seen().last().unwrap().request.deadline_ms, sent);
    }
}

#[tokio::test(start_paused = true)]
async fn all_callers_leave_a_hung_node_after_one_attempt() {
    let fake = Fake::three();
    let client = fake.client(&["n0", "n1"]);
    client.put(b"k", b"v").await.unwrap();
    fake.state().leader = Some(1);
    fake.script(|seen| if seen.node == 0 { Action::Ignore } else { Action::Serve });
    let started = Instant::now();
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..50 {
        let client = client.clone();
        callers.spawn(async move { client.increment(b"n", 1).await });
    }
    while let Some(joined) = callers.join_next().await {
        joined.unwrap().unwrap();
    }
    let took = started.elapsed();
    assert!((Duration::from_secs(2)..Duration::from_millis(2100)).contains(&took), "{took:?}");
    assert_eq!(fake.state().store.value(b"n"), Some(&b"50"[..]));
}

#[tokio::test(start_paused = true)]
async fn the_client_reconnects_only_if_the_node_is_hung() {
    for hangs in [true, false] {
        let fake = Fake::new(["n0"]);
        let client = fake.client(&["n0"]);
        client.get(b"k").await.unwrap();
        fake.hang(hangs);
        fake.script(|_| Action::Ignore);
        client.clone().with_deadline(Duration::from_millis(1500)).get(b"k").await.unwrap_err();
        fake.hang(false);
        fake.script(|_| Action::Serve);
        client.get(b"k").await.unwrap();
        assert_eq!(fake.state().dials.len() > 1, hangs, "{:?}", fake.state().dials);
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_reply_does_not_answer_another_request() {
    let fake = Fake::new(["n0"]);
    let client = fake.client(&["n0"]);
    for (key, value) in [(b"a", b"1"), (b"b", b"2")] {
        client.put(key, value).await.unwrap();
    }
    fake.script({
        let mut first = true;
        move |seen| match (&seen.request.body, std::mem::replace(&mut first, false)) {
            (Body::Read { .. }, true) => Action::Hold,
            _ => Action::Serve,
        }
    });
    let short = client.clone().with_deadline(Duration::from_millis(50));
    short.get(b"a").await.unwrap_err();
    fake.release();
    assert_eq!(client.get(b"b").await.unwrap().value.unwrap().bytes, "2");
    assert_eq!(fake.state().dials, [0]);
}
