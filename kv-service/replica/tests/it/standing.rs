//! Tests when a replica answers, and when it leaves leadership to others.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use kv_service_replica::Consistency::{Linearizable, Serializable};
use kv_service_replica::{
    Event, ExtraOptions, LogIndex, Options, ProposeError, ReadError, ReplicaBuilder, Survivor,
    with_call_timeout,
};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::timeout;

use super::digests::start;
use super::{Counter, Node, TestSite, leader, proxy, sum};
use crate::waiting::{WAIT_TIMEOUT, eventually};

const MOMENT: Duration = Duration::from_millis(300);

async fn wait_until_silent(replica: &Node) {
    let is_refused = async || replica.read(Linearizable, |_| ()).await == Err(ReadError::Diverged);
    eventually("a refused read", async || is_refused().await.then_some(())).await;
    assert_eq!(replica.execute(&1).await, Err(ProposeError::Diverged));
    assert!(timeout(MOMENT, replica.events().next()).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_reads_and_events_wait_for_the_first_catch_up_and_then_need_no_leader() {
    let site = TestSite::new(3);
    let replicas = site.start_three().await;
    replicas[0].execute(&5).await.unwrap();
    for replica in replicas {
        replica.stop().await.unwrap();
    }
    let first = site.start(0, "", |_, _| {}).await;
    let local_read = || first.read(Serializable, |counter| counter.0);
    assert_eq!(with_call_timeout(MOMENT, local_read()).await, Err(ReadError::NotLeader { leader: None }));
    let mut events = first.events();
    assert!(timeout(MOMENT, events.next()).await.is_err());

    let second = site.start(1, "", |_, _| {}).await;
    assert_matches!(timeout(WAIT_TIMEOUT, events.next()).await, Ok(Some(Event::State(_, Counter(5)))));
    drop(second);
    eventually("no leader", async || first.leaders().next().await.filter(|now| now.leader.is_none())).await;
    assert_eq!(local_read().await, Ok(5));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outvoted_replica_is_silent_gives_up_leadership_and_serves_again_once_repaired() {
    let site = TestSite::new(3);
    let mut replicas = join_all((0..3).map(|at| start(&site, at, Counter(i64::from(at == 2))))).await;
    wait_until_silent(&replicas[2]).await;
    let id = replicas[2].node().status().await.unwrap().raft.id;
    eventually("a transfer", async || {
        replicas[leader(&replicas).await].node().transfer_leadership(Some(id)).await.ok()
    })
    .await;
    eventually("a sound leader", async || (leader(&replicas).await != 2).then_some(())).await;
    let backup = site.dir.path().join("backup");
    assert!(replicas[2].save_backup(&backup).await.is_err() && !backup.exists());
    replicas[0].save_backup(&backup).await.unwrap();
    assert!(replicas[2].problem().unwrap().contains("serves no reads or commands"));
    assert_eq!(replicas[2].members().await.unwrap().len(), 3);

    // The replica still votes and stores commands. Without the second replica, nothing can outvote it again.
    replicas.remove(1).stop().await.unwrap();
    assert_eq!(replicas[0].execute(&5).await, Ok(5));
    replicas.remove(1).stop().await.unwrap();
    let unrepaired = start(&site, 2, Counter(1)).await;
    assert_eq!(sum(&replicas[0]).await, 5);
    wait_until_silent(&unrepaired).await;
    unrepaired.stop().await.unwrap();
    replicas[0].stop_shared().await.unwrap();
    let repaired = join_all((0..3).map(|at| start(&site, at, Counter(0)))).await;
    assert_eq!(sum(&repaired[2]).await, 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_state_that_spreads_outvotes_nobody_and_is_not_recovered_unasked() {
    let site = TestSite::new(3);
    let mut replicas = join_all((0..3).map(|at| start(&site, at, Counter(i64::from(at == 2))))).await;
    wait_until_silent(&replicas[2]).await;
    let dir = |at: usize| site.dir.path().join(at.to_string());
    replicas[1].stop_shared().await.unwrap();
    // As if the faulty rule had not applied to any entry that the replay check covers.
    _ = std::fs::remove_file(dir(1).join("digest"));
    replicas[1] = start(&site, 1, Counter(1)).await;
    for at in [1, 2, 0] {
        assert!(replicas[at].compared().await.is_err());
    }
    assert_eq!(sum(&replicas[0]).await, 0);
    wait_until_silent(&replicas[2]).await;

    for replica in replicas.into_iter().rev() {
        replica.stop().await.unwrap();
    }
    let options = |at: usize| Options::new(dir(at), site.addresses[at].parse().unwrap(), &site.addresses);
    let examine = async |at| Survivor::examine(&options(at), &ExtraOptions::default()).await.map(drop);
    assert!(examine(2).await.unwrap_err().to_string().contains("outvoted"));
    examine(0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_fail_their_replay_check_are_silent_and_do_not_outvote_the_sound_one() {
    let site = TestSite::new(3);
    let mut replicas = join_all((0..3).map(|at| start(&site, at, Counter(0)))).await;
    replicas[0].execute(&5).await.unwrap();
    for replica in &replicas {
        replica.compared().await.unwrap();
    }
    for at in [1, 2] {
        replicas[at].stop_shared().await.unwrap();
        replicas[at] = start(&site, at, Counter(100)).await;
        wait_until_silent(&replicas[at]).await;
    }
    eventually("the sound leader", async || (leader(&replicas).await == 0).then_some(())).await;
    assert!(replicas[0].compared().await.is_err());
    assert_eq!(replicas[0].execute(&1).await, Ok(6));

    replicas[1].stop_shared().await.unwrap();
    assert_eq!(sum(&start(&site, 1, Counter(0)).await).await, 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_task_panics_gives_way_until_no_replica_is_better() {
    let site = TestSite::new(3);
    let replicas: Vec<_> = site.start_three().await.into_iter().map(Arc::new).collect();
    let (sender, mut starts) = unbounded_channel();
    let fails = Arc::new(AtomicBool::new(true));
    let spawn_task = |replica: &Arc<Node>| {
        let (replica, sender, fails) = (Arc::clone(replica), sender.clone(), Arc::clone(&fails));
        tokio::spawn(async move {
            let task = async |_| {
                sender.send(()).unwrap();
                assert!(!fails.load(Ordering::SeqCst), "the task fails");
            };
            replica.while_leading(task).await
        })
    };
    let ends = timeout(WAIT_TIMEOUT, join_all(replicas.iter().map(spawn_task))).await;
    let ends = ends.expect("each replica leads once");
    assert!(ends.iter().all(|end| end.as_ref().is_err_and(|error| error.is_panic())));
    assert_eq!(starts.recv_many(&mut Vec::new(), 9).await, 3);
    assert_eq!(replicas[0].execute(&1).await, Ok(1));
    assert!(timeout(MOMENT, replicas[0].while_leading(async |_| ())).await.is_err());
    for replica in &replicas {
        let problem = replica.problem().expect("another task hides no panic");
        assert!(problem.contains("has panicked (it::standing::a_leader_whose_task"), "{problem}");
    }

    fails.store(false, Ordering::SeqCst);
    spawn_task(&replicas[0]);
    assert_eq!(timeout(WAIT_TIMEOUT, starts.recv()).await, Ok(Some(())));
    assert_eq!(replicas[0].problem(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outvoted_leader_sends_no_snapshot_even_after_its_restart() {
    let site = TestSite::new(3);
    let start = async |at: usize| {
        let address = site.addresses[at].parse().unwrap();
        let mut options = Options::new(site.dir.path().join(at.to_string()), address, &site.addresses);
        (options.raft.retained_entries, options.raft.max_lag_bytes) = (1, 0);
        let mut builder = ReplicaBuilder::new(options);
        builder.extra.log.segment_bytes = 256 << 10;
        builder.start(Counter(i64::from(at == 2))).await.unwrap()
    };
    let [good, absent, wrong] = [0, 1, 2].map(start);
    let (good, absent, mut wrong) = tokio::join!(good, absent, wrong);
    wait_until_silent(&wrong).await;
    absent.stop().await.unwrap();
    // The log keeps whole segments, and all entries after the second-newest snapshot.
    let mut last = LogIndex::ZERO;
    for commands in [199, 1] {
        for _ in 0..commands {
            good.execute(&1).await.unwrap();
        }
        last = good.node().applied_index();
        eventually("a snapshot", async || {
            wrong.node().trigger_snapshot().await;
            wrong.node().status().await.filter(|status| status.raft.snapshot.index >= last)
        })
        .await;
    }
    good.stop().await.unwrap();

    let absent = start(1).await;
    for _ in 0..2 {
        let leads = async || wrong.leaders().next().await.filter(|now| now.is_leader);
        eventually("the outvoted leader", leads).await;
        assert!(timeout(3 * MOMENT, absent.node().wait_applied(last)).await.is_err());
        wrong.stop().await.unwrap();
        wrong = start(2).await;
    }
    let _good = start(0).await;
    let read = async || absent.read(Linearizable, |counter| counter.0).await.ok();
    assert_eq!(eventually("a read", read).await, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_replica_answers_no_reads_even_if_the_leader_could_not_tell_it() {
    for is_reachable in [true, false] {
        let site = TestSite::new(4);
        let disconnect = Arc::new(Notify::new());
        let listener = TcpListener::bind(&site.addresses[2]).await.unwrap();
        let proxy = tokio::spawn(proxy(listener, site.addresses[3].clone(), Arc::clone(&disconnect)));
        let listen = |at| (at == 2).then(|| site.addresses[3].parse().unwrap());
        let replicas =
            join_all((0..3).map(|at| site.start(at, "", move |_, extra| extra.listen = listen(at)))).await;
        replicas[2].execute(&5).await.unwrap();
        let successor = replicas[0].node().status().await.unwrap().raft.id;
        _ = replicas[2].node().transfer_leadership(Some(successor)).await;
        if !is_reachable {
            proxy.abort();
            _ = proxy.await;
            disconnect.notify_waiters();
        }
        eventually("the removal", async || replicas[0].remove_member(&site.addresses[2]).await.ok()).await;
        let read = async || with_call_timeout(MOMENT, replicas[2].read(Serializable, |_| ())).await;
        eventually("a refused read", async || (read().await == Err(ReadError::Removed)).then_some(())).await;
        assert!(timeout(MOMENT, replicas[2].events().next()).await.is_err());
        assert!(replicas[2].problem().unwrap().contains("is not a member"));
    }
}
