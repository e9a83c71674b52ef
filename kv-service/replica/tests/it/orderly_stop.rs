//! Tests what an orderly stop does to calls, and the timeout of reads that wait for their turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use kv_service_replica::Consistency::{Linearizable, Serializable};
use kv_service_replica::{MemberError, ProposeError, ReadError, with_call_timeout};
use tokio::time::timeout;

use super::{Node, TestSite, leader, sum};
use crate::waiting::{WAIT_TIMEOUT, eventually};

/// Adds 1 until the replica stops. Even-numbered writers send untagged commands, which are never retried in doubt.
async fn write_until_stopped(replica: &Node, writer: usize, acknowledged: &AtomicI64) {
    loop {
        let result = match writer % 2 {
            0 => replica.propose(postcard::to_vec(&1_i64).expect("a number")).await.map(drop),
            _ => replica.execute(&1).await.map(drop),
        };
        match result {
            Ok(()) => _ = acknowledged.fetch_add(1, Ordering::Relaxed),
            Err(error) => return assert_eq!(error, ProposeError::Stopped),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_of_a_follower_or_the_leader_leaves_no_outcome_unknown() {
    let site = TestSite::new(3);
    let mut replicas = site.start_three().await;
    let acknowledged = AtomicI64::new(0);
    for distance_from_leader in [1, 0] {
        join_all(replicas.iter().map(sum)).await;
        let at = (leader(&replicas).await + distance_from_leader) % 3;
        let before = acknowledged.load(Ordering::Relaxed);
        let writers =
            join_all((0..32).map(|writer| write_until_stopped(&replicas[at], writer, &acknowledged)));
        let stop = async {
            eventually("writes", async || {
                (acknowledged.load(Ordering::Relaxed) > before + 100).then_some(())
            })
            .await;
            replicas[at].stop_shared().await.unwrap();
        };
        tokio::join!(writers, stop);
        replicas[at] = site.start(at, "", |_, _| {}).await;
        assert_eq!(sum(&replicas[at]).await, acknowledged.load(Ordering::Relaxed));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_leader_answers_the_untagged_commands_of_other_replicas_before_it_hands_over() {
    let site = TestSite::new(3);
    let replicas = site.start_three().await;
    join_all(replicas.iter().map(sum)).await;
    let at = leader(&replicas).await;
    let (begun, has_begun) = tokio::sync::oneshot::channel();
    // Outlasts the two election timeouts for which a follower waits after a transfer. The stop does not count this read.
    let slow = replicas[at].node().read_in_background(Default::default(), move |_, _| {
        begun.send(()).unwrap();
        std::thread::sleep(Duration::from_secs(3));
    });
    let stop_under_load = async {
        has_begun.await.unwrap();
        let logged = async || Some(replicas[at].node().status().await?.raft.last);
        let before = logged().await;
        let stop = async {
            eventually("the entry", async || (logged().await > before).then_some(())).await;
            replicas[at].stop_shared().await.unwrap();
        };
        tokio::join!(replicas[(at + 1) % 3].propose(postcard::to_vec(&1_i64).unwrap()), stop).0
    };
    let (_, applied) = tokio::join!(slow, stop_under_load);
    assert_eq!(applied.unwrap().reply, Some(1));
}

#[tokio::test]
async fn a_stop_refuses_new_calls_at_once_and_waits_only_so_long_for_a_lost_quorum() {
    let site = TestSite::new(3);
    let mut replicas = site.start_three().await;
    let at = leader(&replicas).await;
    let last = replicas.remove(at);
    last.execute(&1).await.unwrap();
    let logged = last.node().status().await.unwrap().raft.last;
    drop(replicas);
    let stop = async {
        eventually("the entry", async || (last.node().status().await?.raft.last > logged).then_some(()))
            .await;
        assert!(with_call_timeout(Duration::from_millis(200), last.stop_shared()).now_or_never().is_none());
        assert_eq!(last.execute(&1).now_or_never(), Some(Err(ProposeError::Stopped)));
        assert_eq!(last.read(Serializable, |_| ()).now_or_never(), Some(Err(ReadError::Stopped)));
        assert_eq!(
            last.remove_member("any").now_or_never(),
            Some(Err(MemberError::Unavailable(ReadError::Stopped)))
        );
        last.stopped().await
    };
    let in_doubt = with_call_timeout(Duration::MAX, last.execute(&1));
    let (result, stopped) = timeout(WAIT_TIMEOUT, async { tokio::join!(in_doubt, stop) }).await.unwrap();
    assert!(stopped.is_orderly && result == Err(ProposeError::Unknown), "{result:?}");
}

#[tokio::test]
async fn a_node_that_the_application_shuts_down_has_not_stopped_in_order() {
    let site = TestSite::new(3);
    let replica = site.start(0, "", |_, _| {}).await;
    replica.node().shutdown().await;
    assert!(!timeout(WAIT_TIMEOUT, replica.stopped()).await.unwrap().is_orderly);
}

#[tokio::test]
async fn a_queued_read_times_out_and_never_runs_but_one_that_has_begun_finishes() {
    let site = TestSite::new(3);
    let replicas = site.start_three().await;
    let replica = &replicas[0];
    sum(replica).await;
    let (release, released) = channel::<()>();
    let has_run = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&has_run);
    let running = replica.read_state_in_background(Serializable, move |_| released.recv().is_err());
    let queued = async {
        let result = replica
            .read_state_in_background(Serializable, move |_| flag.store(true, Ordering::Relaxed))
            .await;
        drop(release);
        result
    };
    let both = with_call_timeout(Duration::from_secs(2), async { tokio::join!(biased; running, queued) });
    let (running, queued) = timeout(WAIT_TIMEOUT, both).await.unwrap();
    assert_eq!(running, Ok(true));
    assert!(queued.is_err());
    replica.read_state_in_background(Linearizable, |_| ()).await.unwrap();
    assert!(!has_run.load(Ordering::Relaxed));
}
