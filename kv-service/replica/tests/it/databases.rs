//! Tests replicas of a `DiskApplication`. Each test uses a single-threaded runtime, so it hangs if a callback blocks
//! the runtime.

mod conformance;
mod ledger;

use std::fs;
use std::path::PathBuf;

use futures_util::future::join_all;
use kv_service_replica::Consistency::Linearizable;
use kv_service_replica::{
    CompareError, DiskReplica, ExtraOptions, Options, ProposeError, StartError, restore_backup,
};
use tokio::sync::oneshot;

use super::TestSite;
use crate::builder;
use crate::waiting::{WAIT_TIMEOUT, eventually};
use ledger::Command::{Clear, Push};
use ledger::{Ledger, Quirk};

fn replica_dir(site: &TestSite, at: usize) -> PathBuf {
    site.dir.path().join(at.to_string())
}

fn options(site: &TestSite, at: usize) -> (Options, ExtraOptions) {
    let address = site.addresses[at].parse().expect("an address");
    let mut extra = ExtraOptions::default();
    extra.timeout = WAIT_TIMEOUT;
    extra.log.segment_bytes = 1 << 20;
    extra.create_at_once = true;
    (Options::new(replica_dir(site, at).join("raft"), address, &site.addresses), extra)
}

async fn start<const VERSION: u32>(site: &TestSite, at: usize, quirk: Quirk) -> DiskReplica<Ledger<VERSION>> {
    let (options, extra) = options(site, at);
    builder(options, extra)
        .start_on_disk(Ledger::open(&replica_dir(site, at), quirk))
        .await
        .expect("the replica starts")
}

async fn rows<const VERSION: u32>(replica: &DiskReplica<Ledger<VERSION>>) -> Vec<u64> {
    let loaded = replica.read(Linearizable, Ledger::load).await.expect("a leader confirms the read");
    loaded.expect("the database is readable").1
}

/// Changes the rows behind the replica's back.
fn corrupt(site: &TestSite, at: usize) {
    let ledger = Ledger::<1>::open(&replica_dir(site, at), Quirk::None);
    ledger.load().and_then(|(applied, _)| ledger.commit(applied, &[666])).expect("the database is writable");
}

#[tokio::test]
async fn a_new_command_and_a_new_rule_wait_for_the_last_upgrade() {
    let site = TestSite::new(3);
    let mut new = join_all((0..2).map(|at| start::<2>(&site, at, Quirk::Async))).await;
    let old = start::<1>(&site, 2, Quirk::Async).await;
    assert_eq!(old.execute(&Push(5)).await, Ok(1));
    assert_eq!(new[0].execute(&Push(6)).await, Ok(2));
    assert_eq!(new[0].execute(&Clear).await, Err(ProposeError::TooNew { version: 1 }));
    assert_eq!(rows(&new[1]).await, [5, 6]);
    assert_eq!(new[1].save_backup(site.dir.path().join("backup")).await.unwrap().version, 1);
    old.stop().await.unwrap();

    new.push(start(&site, 2, Quirk::Async).await);
    eventually("version 2", async || new[0].execute(&Clear).await.ok()).await;
    new[1].execute(&Push(7)).await.unwrap();
    for replica in &new {
        assert_eq!(rows(replica).await, [14]);
        assert_eq!(replica.compared().await, Ok(()));
    }
}

#[tokio::test]
async fn an_undecodable_command_stops_the_replica_and_leaves_the_database_unchanged() {
    let site = TestSite::new(1);
    let replica = start::<1>(&site, 0, Quirk::None).await;
    replica.execute(&Push(5)).await.unwrap();
    let stored = || Ledger::<1>::open(&replica_dir(&site, 0), Quirk::None).load().unwrap();
    let before = stored();
    assert!(replica.propose(vec![9]).await.is_err());
    let reason = replica.stopped().await.reason;
    assert!(reason.contains("does not decode as version 1"), "{reason}");
    assert_eq!(stored(), before);
}

#[tokio::test]
async fn a_restore_replaces_a_database_at_or_after_the_backup() {
    for later_commands in [0, 3] {
        let site = TestSite::new(1);
        let backup = site.dir.path().join("backup");
        let replica = start::<1>(&site, 0, Quirk::Async).await;
        replica.execute(&Push(5)).await.unwrap();
        replica.save_backup(&backup).await.unwrap();
        for _ in 0..later_commands {
            replica.execute(&Push(6)).await.unwrap();
        }
        replica.stop().await.unwrap();
        corrupt(&site, 0);
        let (options, extra) = options(&site, 0);
        fs::remove_dir_all(&options.dir).unwrap();
        restore_backup(&backup, &options, &extra).await.unwrap();

        let replica = start::<1>(&site, 0, Quirk::Async).await;
        assert_eq!(rows(&replica).await, [5]);
        replica.execute(&Push(7)).await.unwrap();
        replica.stop().await.unwrap();
        // A restart must not restore again. If it did, `RestoreAppends` would duplicate the rows.
        assert_eq!(rows(&start::<1>(&site, 0, Quirk::RestoreAppends).await).await, [5, 7]);
    }
}

#[tokio::test]
async fn a_database_from_before_a_restore_is_refused_later() {
    let site = TestSite::new(1);
    let [backup, aside, database] =
        ["backup", "aside", "ledger"].map(|name| replica_dir(&site, 0).join(name));
    let push = async |row| {
        let replica = start::<1>(&site, 0, Quirk::None).await;
        replica.execute(&Push(row)).await.unwrap();
        replica
    };
    let replica = push(5).await;
    replica.save_backup(&backup).await.unwrap();
    replica.stop().await.unwrap();
    push(666).await.stop().await.unwrap();
    fs::rename(&database, &aside).unwrap();
    let (options, extra) = options(&site, 0);
    fs::remove_dir_all(&options.dir).unwrap();
    restore_backup(&backup, &options, &extra).await.unwrap();
    push(7).await.stop().await.unwrap();

    fs::rename(&aside, &database).unwrap();
    let started =
        builder(options, extra).start_on_disk(Ledger::<1>::open(&replica_dir(&site, 0), Quirk::None)).await;
    assert!(matches!(started, Err(StartError::Node(raft_core::StartError::StateNotInLog { .. }))));
}

#[tokio::test]
async fn a_database_of_another_cluster_is_refused_and_its_own_is_not() {
    let sites = [TestSite::new(1), TestSite::new(1)];
    for (site, row) in sites.iter().zip([1, 2]) {
        let replica = start::<1>(site, 0, Quirk::Uncompared).await;
        replica.execute(&Push(row)).await.unwrap();
        replica.stop().await.unwrap();
    }
    let (options, extra) = options(&sites[0], 0);
    let foreign = Ledger::<1>::open(&replica_dir(&sites[1], 0), Quirk::Uncompared);
    let error = builder(options, extra).start_on_disk(foreign).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("which is not in the log"), "{error}");
    assert_eq!(rows(&start::<1>(&sites[0], 0, Quirk::Uncompared).await).await, [1]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_leader_whose_database_hangs_gives_way() {
    let site = TestSite::new(2);
    let replicas = join_all((0..2).map(|at| start::<1>(&site, at, Quirk::None))).await;
    let leader = usize::from(replicas[1].is_leader().await.unwrap());
    let (began, has_begun) = oneshot::channel();
    let (finish, may_finish) = oneshot::channel();
    let hang = replicas[leader].read(Linearizable, |_| {
        began.send(()).unwrap();
        may_finish.blocking_recv().unwrap()
    });
    let other = async {
        has_begun.await.unwrap();
        let follower = &replicas[1 - leader];
        follower.execute(&Push(5)).await.unwrap();
        eventually("a new leader", async || follower.is_leader().await.ok().filter(|leads| *leads)).await;
        finish.send(()).unwrap();
    };
    tokio::join!(hang, other).0.unwrap();
}

#[tokio::test]
async fn states_are_compared_only_on_request() {
    for quirk in [Quirk::Uncompared, Quirk::None] {
        let site = TestSite::new(2);
        let replicas = join_all((0..2).map(|at| start::<1>(&site, at, quirk))).await;
        replicas[1].execute(&Push(5)).await.unwrap();
        let lose_rows = |ledger: &Ledger| ledger.commit(ledger.load()?.0, &[]);
        replicas[1].read(Linearizable, lose_rows).await.unwrap().unwrap();
        replicas[1].execute(&Push(6)).await.unwrap();
        let is_different = matches!(replicas[0].compared().await, Err(CompareError::Different(_)));
        assert_eq!(is_different, quirk == Quirk::None);
    }
}

#[tokio::test]
async fn a_replica_keeps_replicating_during_a_query() {
    let site = TestSite::new(2);
    let replicas = join_all((0..2).map(|at| start::<1>(&site, at, Quirk::None))).await;
    let leader = usize::from(replicas[1].is_leader().await.unwrap());
    let (began, has_begun) = oneshot::channel();
    let (finish, may_finish) = oneshot::channel();
    let query = replicas[leader].read(Linearizable, |_| {
        began.send(()).unwrap();
        may_finish.blocking_recv().unwrap()
    });
    let other = async {
        has_begun.await.unwrap();
        let replica = &replicas[1 - leader];
        let is_applied = eventually("the command", async || (rows(replica).await == [5]).then_some(()));
        let release = async {
            is_applied.await;
            finish.send("done").unwrap();
        };
        tokio::join!(replica.execute(&Push(5)), release).0
    };
    assert_eq!(tokio::join!(query, other), (Ok("done"), Ok(1)));
}

#[tokio::test]
async fn a_replica_stops_while_an_async_driver_writes_its_snapshot() {
    let site = TestSite::new(1);
    let replica = start::<1>(&site, 0, Quirk::EndlessView).await;
    replica.execute(&Push(5)).await.unwrap();
    replica.node().trigger_snapshot().await;
    eventually("the export", async || replica_dir(&site, 0).join("ledger.exporting").exists().then_some(()))
        .await;
    replica.stop().await.unwrap();
    assert_eq!(rows(&start::<1>(&site, 0, Quirk::None).await).await, [5]);
}

#[tokio::test]
async fn a_slow_query_delays_no_command_of_another_replica() {
    let site = TestSite::new(3);
    let replicas = join_all((0..3).map(|at| start::<1>(&site, at, Quirk::None))).await;
    // One of the three rounds blocks the leader.
    for (round, busy) in replicas.iter().enumerate() {
        let (started, has_started) = oneshot::channel();
        let (finish, finished) = std::sync::mpsc::channel::<()>();
        let query = busy.read(Linearizable, move |_| {
            started.send(()).unwrap();
            finished.recv().unwrap_err();
        });
        let command = async {
            has_started.await.unwrap();
            let reply =
                tokio::time::timeout(WAIT_TIMEOUT / 2, replicas[(round + 1) % 3].execute(&Push(5))).await;
            drop(finish);
            reply.expect("the command does not wait for the query").unwrap();
        };
        tokio::join!(query, command).0.unwrap();
    }
    assert_eq!(rows(&replicas[0]).await, [5; 3]);
}

#[tokio::test]
async fn a_database_that_blocks_when_dropped_does_not_hide_its_error() {
    let site = TestSite::new(1);
    let replica = start::<1>(&site, 0, Quirk::AsyncDrop).await;
    replica.execute(&Push(5)).await.unwrap();
    fs::remove_file(replica_dir(&site, 0).join("ledger")).unwrap();
    replica.execute(&Push(6)).await.unwrap_err();
    let reason = replica.stopped().await.reason;
    assert!(reason.contains("does not follow the stored entry"), "{reason}");
}

#[tokio::test]
async fn a_database_that_fails_its_replay_check_needs_no_leader_to_refuse_reads() {
    let site = TestSite::new(3);
    let replicas = join_all((0..3).map(|at| start::<1>(&site, at, Quirk::None))).await;
    replicas[0].execute(&Push(5)).await.unwrap();
    // A change of leader would add an entry after the stored digest.
    let mut leads = Vec::new();
    for replica in &replicas {
        replica.compared().await.unwrap();
        leads.push(replica.is_leader().await.unwrap());
    }
    let follower = leads.iter().position(|leads| !leads).unwrap();
    replicas[follower].stop_shared().await.unwrap();
    for replica in replicas {
        replica.stop().await.unwrap();
    }
    corrupt(&site, follower);
    let alone = start::<1>(&site, follower, Quirk::None).await;
    eventually("the alarm", async || alone.problem().filter(|text| text.contains("had agreed"))).await;
    assert_eq!(alone.execute(&Push(1)).await, Err(ProposeError::Diverged));
}
