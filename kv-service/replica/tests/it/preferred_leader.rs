//! Tests a preferred leader among replicas. The whole-node simulation tests its back-off and its refusals.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::{Node, TestSite, leader, sum};

/// Starts three replicas, of which the first is preferred, and makes the second one lead.
async fn start(site: &TestSite) -> Vec<Node> {
    let starts = (0..3).map(|at| site.start(at, "", move |_, extra| extra.preferred_leader = at == 0));
    let replicas = join_all(starts).await;
    let second = replicas[1].node().status().await.expect("the replica runs").raft.id;
    loop {
        match leader(&replicas).await {
            1 => return replicas,
            other => drop(replicas[other].node().transfer_leadership(Some(second)).await),
        }
    }
}

#[tokio::test]
async fn a_preferred_replica_takes_over_without_failing_a_command() {
    let site = TestSite::new(3);
    let replicas = start(&site).await;
    let mut commands = 0;
    let takeover = async {
        while leader(&replicas).await != 0 {
            let results = join_all(replicas.iter().map(|replica| replica.execute(&1))).await;
            assert!(results.iter().all(Result::is_ok), "{results:?}");
            commands += 3;
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_mins(2), takeover).await.expect("the preferred replica leads");
    assert_eq!(sum(&replicas[2]).await, commands);
    assert!(replicas.iter().all(|replica| replica.problem().is_none()));
}
