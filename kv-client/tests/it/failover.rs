//! Tests how many requests clients send after the leader has failed. The tests count requests instead of
//! measuring time, because the simulated clock does not advance while a request is running.

use std::time::Duration;

use kv_client::protocol::Refusal;
use kv_client::{Client, Error, Options, Response};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::fake::{Action, Fake, Reachability};

const CALLERS: usize = 256;

/// Starts [`CALLERS`] writers, and waits until the leader `n0` has received their requests. The
/// leader does not answer yet.
async fn waiting_writers(fake: &Fake, client: &Client) -> JoinSet<Result<Response<i64>, Error>> {
    client.increment(b"n", 0).await.unwrap();
    fake.script(|_| Action::Hold);
    let before = fake.seen().len();
    let mut writers = JoinSet::new();
    for _ in 0..CALLERS {
        let client = client.clone();
        writers.spawn(async move { client.increment(b"n", 1).await });
    }
    fake.wait_for(before + CALLERS).await;
    writers
}

async fn all_succeed(mut writers: JoinSet<Result<Response<i64>, Error>>) {
    while let Some(joined) = writers.join_next().await {
        joined.unwrap().unwrap();
    }
}

fn kill_the_leader(fake: &Fake) {
    fake.state().nodes[0].reachability = Reachability::Down;
    fake.close_connections();
}

#[tokio::test(start_paused = true)]
async fn after_a_broken_connection_the_client_tries_the_other_nodes_at_once() {
    let fake = Fake::three();
    let client = fake.client(&["n0", "n1", "n2"]);
    client.increment(b"n", 1).await.unwrap();
    fake.state().leader = Some(2);
    kill_the_leader(&fake);
    let began = Instant::now();
    assert_eq!(client.increment(b"n", 1).await.unwrap().value, 2);
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_many_callers_send_as_few_requests_as_one() {
    let fake = Fake::three();
    let client = fake.client(&["n0", "n1", "n2"]);
    let writers = waiting_writers(&fake, &client).await;
    let before = fake.seen().len();
    // The remaining two nodes refuse 10 requests. Then `n1` becomes leader.
    let refusals = 10;
    fake.state().leader = Some(1);
    let mut left = refusals;
    fake.script(move |_| match left {
        0 => Action::Serve,
        _ => {
            left -= 1;
            Action::Refuse(Refusal::NoLeader)
        }
    });
    let began = Instant::now();
    kill_the_leader(&fake);
    all_succeed(writers).await;
    let requests = fake.seen().len() - before - refusals;
    assert!((CALLERS..CALLERS + 4).contains(&requests), "{requests} requests after the election");
    // The client searches for the leader in rounds. Each round asks both nodes, so 10 refusals take five
    // rounds, and the sixth round succeeds. The pauses between the rounds add up to at most 2 + 4 + 8 + 16 +
    // 32 = 62 ms.
    assert!(began.elapsed() <= Duration::from_millis(62), "{:?}", began.elapsed());
    assert_eq!(fake.state().store.value(b"n"), Some(CALLERS.to_string().as_bytes()));
}

#[tokio::test(start_paused = true)]
async fn after_a_transfer_one_caller_tries_the_new_leader_before_the_others() {
    let fake = Fake::three();
    let client = fake.client(&["n0", "n1", "n2"]);
    let writers = waiting_writers(&fake, &client).await;
    let before = fake.seen().len();
    fake.state().leader = Some(1);
    // `n1` refuses two requests, because it does not know yet that it is the leader.
    let mut refusals_left = 2;
    fake.script(move |seen| match (seen.node, refusals_left) {
        (1, 1..) => {
            refusals_left -= 1;
            Action::Refuse(Refusal::NoLeader)
        }
        _ => Action::Serve,
    });
    fake.release();
    all_succeed(writers).await;
    let requests = fake.seen().len() - before;
    assert!((CALLERS..CALLERS + 10).contains(&requests), "{requests} requests");
}

#[tokio::test(start_paused = true)]
async fn a_call_with_a_short_deadline_does_not_trigger_failover() {
    let fake = Fake::three();
    let client = fake.client(&["n0", "n1", "n2"]);
    client.increment(b"n", 1).await.unwrap();
    fake.script(|_| Action::Ignore);
    let short_deadline = client.clone().with_deadline(Duration::from_millis(10));
    short_deadline.increment(b"n", 1).await.unwrap_err();
    fake.script(|_| Action::Serve);
    client.increment(b"n", 1).await.unwrap();
    assert!(fake.seen().iter().all(|seen| seen.node == 0));
}

#[tokio::test(start_paused = true)]
async fn a_blackholed_node_does_not_use_up_the_deadline() {
    let fake = Fake::three();
    fake.state().nodes[1].reachability = Reachability::BlackHole;
    let client = fake.client(&["n1", "n0"]).with_deadline(Duration::from_millis(1500));
    client.increment(b"n", 1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_write_without_a_session_waits_for_a_slow_leader() {
    let fake = Fake::three();
    let options = Options { exactly_once: false, ..Options::default() };
    let slow = (options.attempt_timeout + options.deadline) / 2;
    let client = fake.client_with(&["n0"], options);
    fake.script(|seen| if seen.is_write() { Action::Hold } else { Action::Serve });
    let (written, ()) = tokio::join!(client.put(b"k", b"v"), async {
        tokio::time::sleep(slow).await;
        fake.release();
    });
    written.unwrap();
}
