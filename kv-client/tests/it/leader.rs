//! Tests how a client finds the leader, also after a change of the leader.

use std::assert_matches;
use std::time::Duration;

use kv_client::protocol::{Answer, HelloRefusal, Leader, Reason, Refusal};
use kv_client::{Cause, Error, NoEndpoints, Options, Problem};
use tokio::time::Instant;

use crate::fake::{Action, Fake, Reachability};

/// Returns the node that has received each request, in the order of the requests.
fn contacted_nodes(fake: &Fake) -> Vec<usize> {
    fake.seen().iter().map(|seen| seen.node).collect()
}

#[tokio::test(start_paused = true)]
async fn one_endpoint_is_enough_to_find_the_leader_and_the_client_stays_with_it() {
    let fake = Fake::three();
    fake.state().leader = Some(2);
    let client = fake.client(&["n1"]);
    let written = client.put(b"k", b"v").await.unwrap();
    assert_eq!((written.revision, written.term, written.index), (2, 1, 3));
    assert_eq!(client.get(b"k").await.unwrap().value.unwrap().bytes, "v");
    assert_eq!(
        contacted_nodes(&fake),
        [1, 2, 2, 2],
        "a redirect, then the session, the put and the get at the leader"
    );
}

#[tokio::test(start_paused = true)]
async fn a_hint_is_followed_at_once() {
    let fake = Fake::three();
    let started = Instant::now();
    fake.client(&["n1"]).get(b"k").await.unwrap();
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn without_a_hint_each_round_tries_every_node_once() {
    let fake = Fake::three();
    fake.state().leader = Some(2);
    let mut refusals_left = 2;
    fake.script(move |seen| match (seen.node, refusals_left) {
        (2, 0) => Action::Serve,
        (node, _) => {
            refusals_left -= i32::from(node == 2);
            Action::Refuse(Refusal::NotLeader { leader: None })
        }
    });
    let started = Instant::now();
    fake.client(&["n0", "n1", "n2"]).get(b"k").await.unwrap();
    assert_eq!(contacted_nodes(&fake), [0, 1, 2, 1, 2, 0, 2]);
    let pauses = started.elapsed();
    assert!((Duration::from_millis(3)..=Duration::from_millis(7)).contains(&pauses), "{pauses:?}");
}

#[tokio::test(start_paused = true)]
async fn the_next_leader_is_found_even_if_it_is_not_an_endpoint() {
    let fake = Fake::three();
    let client = fake.client(&["n0"]);
    client.increment(b"n", 1).await.unwrap();
    fake.script(|seen| if seen.node == 0 { Action::Close } else { Action::Serve });
    fake.state().leader = Some(2);
    fake.state().nodes[0].reachability = Reachability::Down;
    assert_eq!(client.increment(b"n", 1).await.unwrap().value, 2);
    assert_eq!(*contacted_nodes(&fake).last().unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_node_with_two_addresses_gets_only_one_connection() {
    let fake = Fake::three();
    fake.script(|seen| match seen.node {
        1 => {
            let leader = Leader { id: 1, client_address: "an address from another network".to_owned() };
            Action::Refuse(Refusal::NotLeader { leader: Some(leader) })
        }
        _ => Action::Serve,
    });
    let client = fake.client(&["n0", "n1"]);
    client.get(b"k").await.unwrap();
    fake.script({
        let mut refused = false;
        move |seen| match (seen.node, std::mem::replace(&mut refused, true)) {
            (0, false) => Action::Refuse(Refusal::NotLeader { leader: None }),
            (1, _) => {
                let leader = Leader { id: 1, client_address: "an address from another network".to_owned() };
                Action::Refuse(Refusal::NotLeader { leader: Some(leader) })
            }
            _ => Action::Serve,
        }
    });
    client.get(b"k").await.unwrap();
    assert_eq!(contacted_nodes(&fake), [0, 0, 1, 0]);
    assert_eq!(fake.state().dials, [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_name_each_other_as_leader_get_few_requests() {
    let fake = Fake::three();
    fake.script(|seen| {
        let other = (seen.node + 1) % 3;
        let leader = Leader { id: other as u64 + 1, client_address: format!("n{other}") };
        Action::Refuse(Refusal::NotLeader { leader: Some(leader) })
    });
    let error = fake.client(&["n0"]).get(b"k").await.unwrap_err();
    assert_matches!(error, Error::NotApplied(Cause::DeadlinePassed { .. }));
    let requests = contacted_nodes(&fake).len();
    assert!((150..=330).contains(&requests), "{requests} requests in 5 s");
}

#[tokio::test(start_paused = true)]
async fn a_busy_leader_gets_the_request_again() {
    let fake = Fake::three();
    fake.script({
        let mut left = 3;
        move |_| match left {
            0 => Action::Serve,
            _ => {
                left -= 1;
                Action::Refuse(Refusal::Busy)
            }
        }
    });
    fake.client(&["n0"]).get(b"k").await.unwrap();
    assert_eq!(contacted_nodes(&fake), [0, 0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_blackholed_node_delays_no_caller() {
    let fake = Fake::three();
    fake.state().nodes[1].reachability = Reachability::BlackHole;
    let client = fake.client(&["n1", "n0"]);
    let started = Instant::now();
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..100 {
        let client = client.clone();
        callers.spawn(async move { client.get(b"k").await });
    }
    while let Some(joined) = callers.join_next().await {
        joined.unwrap().unwrap();
    }
    let took = started.elapsed();
    assert!(took < Duration::from_millis(10), "{took:?}");
    assert_eq!(fake.state().dials, [1, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_node_of_another_cluster_is_ignored() {
    let fake = Fake::three();
    fake.state().nodes[1].cluster_id = 0xbad;
    fake.state().leader = None;
    let client = fake.client(&["n0", "n1"]).with_deadline(Duration::from_millis(250));
    client.get(b"k").await.unwrap_err();
    let error = client.status("n1").await.unwrap_err().to_string();
    assert!(error.contains("n1: the node belongs to cluster 00000000000000000000000000000bad"), "{error}");
    assert!(contacted_nodes(&fake).iter().all(|&node| node != 1));
}

#[tokio::test(start_paused = true)]
async fn a_status_request_to_another_cluster_does_not_redirect_writes() {
    let fake = Fake::three();
    {
        let mut state = fake.state();
        state.nodes[1].reachability = Reachability::Down;
        state.nodes[2].cluster_id = 0xbad;
        state.leader = Some(2);
    }
    let client = fake.client(&["n1"]).with_deadline(Duration::from_millis(250));
    client.status("n2").await.unwrap();
    client.put(b"k", b"v").await.unwrap_err();
    assert_eq!(contacted_nodes(&fake), [2], "only the request for the status");
}

#[tokio::test(start_paused = true)]
async fn refused_credentials_end_the_call_at_once_and_a_full_node_is_skipped() {
    let fake = Fake::three();
    let name = || "n1".to_owned();
    fake.state().nodes[1].refusal = Some(HelloRefusal::TooManyConnections { name: name(), most: 1 });
    fake.client(&["n1", "n0"]).get(b"k").await.unwrap();
    fake.state().nodes[1].refusal =
        Some(HelloRefusal::Credentials { name: name(), reason: "no certificate".to_owned() });
    let started = Instant::now();
    let error = fake.client(&["n1", "n0"]).put(b"k", b"v").await.unwrap_err();
    assert_eq!(error.to_string(), "not applied: n1: node n1 does not accept the client: no certificate");
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn another_service_behind_an_address_is_reported_and_skipped() {
    let fake = Fake::three();
    fake.state().nodes[1].reachability = Reachability::WebServer;
    let client = fake.client(&["n1", "n0"]);
    client.get(b"k").await.unwrap();
    let error = client.status("n1").await.unwrap_err().to_string();
    assert!(error.starts_with("n1: not a node's client port: the stream starts with \"HTTP\""), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_answer_of_the_wrong_kind_ends_the_call() {
    let fake = Fake::three();
    fake.script(|_| Action::Respond(Answer::Members(Vec::new())));
    let client = fake.client(&["n0"]);
    let error = client.get(b"k").await.unwrap_err();
    let Error::NotApplied(Cause::Refused(refused)) = &error else { panic!("{error}") };
    assert_matches!(refused.problem, Problem::Unexpected { expected: "value" });
    fake.script(|seen| match seen.is_tagged() {
        true => Action::Respond(Answer::Members(Vec::new())),
        false => Action::Serve,
    });
    let error = client.put(b"k", b"v").await.unwrap_err();
    assert_matches!(error, Error::Unknown(Cause::Refused(_)));
}

#[tokio::test(start_paused = true)]
async fn a_client_leaves_a_node_that_stops() {
    let fake = Fake::three();
    fake.state().leader = Some(1);
    fake.script(|seen| match seen.node {
        0 => Action::Refuse(Refusal::NotApplied(Reason::Stopping)),
        _ => Action::Serve,
    });
    fake.client(&["n0"]).put(b"k", b"v").await.unwrap();
}

#[test]
fn a_client_without_endpoints_is_an_error() {
    let none: [&str; 0] = [];
    assert_eq!(kv_client::Client::new(none, Options::default()).unwrap_err(), NoEndpoints);
}

/// The refusal identifies the leader. If the leader search went on, each put would wait for another round.
#[tokio::test(start_paused = true)]
async fn a_no_space_refusal_ends_the_leader_search() {
    let fake = Fake::three();
    fake.script(|_| Action::Refuse(Refusal::NoRoom));
    let (client, began) = (fake.client(&["n0"]), Instant::now());
    for _ in 0..20 {
        assert!(client.put(b"k", b"v").await.unwrap_err().is_retryable());
    }
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_refused_read_ends_the_leader_search() {
    let fake = Fake::three();
    fake.script(|_| Action::Refuse(Refusal::RevisionNotReached { wanted: 9, found: 4 }));
    let (client, began) = (fake.client(&["n0"]), Instant::now());
    for _ in 0..20 {
        client.get(b"k").await.unwrap_err();
    }
    assert_eq!(began.elapsed(), Duration::ZERO);
}

/// An isolated node does not learn that the cluster version has changed.
#[tokio::test(start_paused = true)]
async fn a_possibly_stale_refusal_does_not_end_the_leader_search() {
    let fake = Fake::three();
    fake.state().leader = Some(1);
    fake.script(|seen| match seen.node {
        0 => Action::Refuse(Refusal::NotSupportedYet { needed: 3, found: 2 }),
        _ => Action::Serve,
    });
    let client = fake.client(&["n0", "n1", "n2"]);
    client.get(b"k").await.unwrap_err();
    client.get(b"k").await.unwrap();
}
