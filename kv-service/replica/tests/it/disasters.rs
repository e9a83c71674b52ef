//! Tests backups, recoveries, learners and metrics.

use std::assert_matches;

use futures_util::future::join_all;
use kv_service_replica::{
    Application, BackupError, Consistency, ExtraOptions, MemberError, MemberRole, OldVersion, Options,
    RecoverError, Simple, Survivor, restore_backup,
};

use super::{TestSite, leader, sum};
use crate::waiting::eventually;

fn options(site: &TestSite, at: usize, directory: &str) -> (Options, ExtraOptions) {
    let dir = site.dir.path().join(format!("{directory}{at}"));
    let mut extra = ExtraOptions::default();
    extra.log.segment_bytes = 1 << 20;
    (Options::new(dir, site.addresses[at].parse().expect("an address"), &site.addresses[..3]), extra)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_starts_one_new_cluster() {
    let site = TestSite::new(3);
    let replicas = site.start_three().await;
    let path = site.dir.path().join("backup");
    replicas[0].execute(&5).await.unwrap();
    let saved = replicas[(leader(&replicas).await + 1) % 3].save_backup(&path).await.unwrap();
    replicas[0].execute(&1).await.unwrap();
    let restore = async |at, directory| {
        let (options, extra) = options(&site, at, directory);
        restore_backup(&path, &options, &extra).await.map_err(|error| error.to_string())
    };
    assert!(restore(0, "new").await.unwrap_err().contains("belongs to a cluster"));
    assert_matches!(replicas[0].save_backup(path.join("below")).await, Err(BackupError::File { .. }));
    for replica in replicas {
        replica.stop().await.unwrap();
    }
    assert!(restore(0, "").await.unwrap_err().contains("already contains data"));
    assert!(restore(1, "new").await.unwrap_err().contains("only the first"));
    assert_eq!(restore(0, "new").await, Ok(saved));

    let first = site.start(0, "new", |_, _| {}).await;
    let old = site.start(1, "", |_, _| {}).await;
    let waits = async || first.problem().filter(|text| text.contains("still runs with other data"));
    eventually("the restored replica to wait", waits).await;
    old.stop().await.unwrap();
    assert_eq!(first.execute(&0).await, Ok(5));
    let (old, extra) = options(&site, 1, "");
    let returned = super::builder(old, extra).start(super::Counter::default()).await;
    assert!(returned.map(drop).unwrap_err().to_string().contains("was restored from a backup"));
    let others = [site.start(1, "new", |_, _| {}).await, site.start(2, "new", |_, _| {}).await];
    for (other, address) in others.iter().zip(&site.addresses[1..]) {
        first.add_member(address).await.unwrap();
        assert_eq!((sum(other).await, other.compared().await), (5, Ok(())));
    }
    first.stop().await.unwrap();
    assert_eq!(others[0].execute(&2).await, Ok(7));

    let lost_term = others[0].node().observe().borrow().term;
    for other in others {
        other.stop().await.unwrap();
    }
    restore(0, "again").await.unwrap();
    assert!(site.start(0, "again", |_, _| {}).await.node().observe().borrow().term > lost_term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_replica_that_has_executed_nothing_gives_way_to_the_old_quorum() {
    let site = TestSite::new(3);
    let replicas = site.start_three().await;
    let path = site.dir.path().join("backup");
    replicas[0].execute(&5).await.unwrap();
    replicas[0].save_backup(&path).await.unwrap();
    replicas[0].execute(&1).await.unwrap();
    for replica in &replicas {
        assert_eq!(sum(replica).await, 6);
    }
    for replica in replicas {
        replica.stop().await.unwrap();
    }
    let (new, extra) = options(&site, 0, "new");
    restore_backup(&path, &new, &extra).await.unwrap();
    let restored = site.start(0, "new", |_, _| {}).await;
    assert_eq!(sum(&restored).await, 5);

    let old = [site.start(1, "", |_, _| {}).await, site.start(2, "", |_, _| {}).await];
    assert!(restored.stopped().await.reason.contains("must not serve as a second cluster"));
    assert_eq!(old[0].execute(&1).await, Ok(7));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_stopped_replica_continues_after_a_lost_majority() {
    let site = TestSite::new(3);
    let mut replicas = site.start_three().await;
    replicas[0].execute(&5).await.unwrap();
    let examine = async |at| {
        let (options, extra) = options(&site, at, "");
        Survivor::examine(&options, &extra).await
    };
    assert_matches!(examine(0).await, Err(RecoverError::DataDir(_)));
    replicas.remove(0).stop().await.unwrap();
    assert!(examine(0).await.unwrap_err().to_string().contains("is still running"));
    replicas.remove(0).stop().await.unwrap();
    let names_both = |text: &String| {
        let absent = text.split_once("no connection to").map_or("", |(_, absent)| absent);
        site.addresses[..2].iter().all(|address| absent.contains(address))
    };
    eventually("the absent members", async || replicas[0].problem().filter(names_both)).await;
    replicas.remove(0).stop().await.unwrap();

    assert_eq!(examine(0).await.unwrap().recover().unwrap().dropped.len(), 2);
    let survivor = site.start(0, "", |_, _| {}).await;
    assert_eq!((survivor.execute(&1).await, survivor.compared().await), (Ok(6), Ok(())));
    assert!(
        survivor.node().observe().borrow().term.0 > 1 << 50,
        "the term passes those of the lost majority"
    );
    assert!(examine(1).await.unwrap_err().to_string().contains("already recovered"));
    let rejoined = site.start(1, "new", |_, _| {}).await;
    survivor.add_member(&site.addresses[1]).await.unwrap();
    assert_eq!(sum(&rejoined).await, 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_serves_without_a_vote_and_has_metrics() {
    let site = TestSite::new(4);
    let replicas = site.start_three().await;
    let learner = site.start(3, "", |_, _| {}).await;
    let leader_index = leader(&replicas).await;
    let follower = &replicas[(leader_index + 1) % 3];
    let role = async || {
        let members = follower.members().await.ok()?;
        members.iter().find(|member| member.name == site.addresses[3]).map(|member| member.role)
    };
    follower.add_learner(&site.addresses[3]).await.unwrap();
    assert_eq!((learner.execute(&5).await, role().await), (Ok(5), Some(MemberRole::Learner)));

    learner.stop().await.unwrap();
    let _wiped = site.start(3, "new", |_, _| {}).await;
    follower.replace_member(&site.addresses[3], &site.addresses[3]).await.unwrap();
    assert_eq!(role().await, Some(MemberRole::Learner));

    let page = replicas[leader_index].prometheus_text().await;
    let lag = format!("\nkv_peer_lag_entries{{peer=\"{}\"}} ", site.addresses[3]);
    for line in ["\nkv_replica_has_problem 0\n", "\nkv_log_sync_seconds_bucket{le=\"+Inf\"} ", &lag] {
        assert!(page.contains(line), "{line} is missing in {page}");
    }

    follower.add_member(&site.addresses[3]).await.unwrap();
    assert_eq!(role().await, Some(MemberRole::Voter));
    assert_matches!(follower.add_learner(&site.addresses[3]).await, Err(MemberError::Refused(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_recovered_replicas_report_each_other() {
    let site = TestSite::new(3);
    let replicas = site.start_three().await;
    for replica in &replicas {
        replica.execute(&1).await.unwrap();
    }
    for replica in replicas {
        replica.stop().await.unwrap();
    }
    for at in 0..2 {
        let (options, extra) = options(&site, at, "");
        Survivor::examine(&options, &extra).await.unwrap().recover().unwrap();
    }
    for twin in [site.start(0, "", |_, _| {}).await, site.start(1, "", |_, _| {}).await].each_ref() {
        eventually("a report", async || twin.problem().filter(|text| text.contains("recovered too"))).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_and_a_recovery_keep_the_version() {
    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Program<const V: u32>(u8);
    impl<const V: u32> Application for Program<V> {
        type Command = ();
        type Reply = ();
        const VERSION: u32 = V;

        fn apply(&mut self, (): ()) {}

        fn old_version(_: u32) -> Option<OldVersion<Self>> {
            Some(OldVersion::commands(|(): ()| (), |()| Some(())))
        }
    }
    let site = TestSite::new(3);
    let path = site.dir.path().join("backup");
    let replicas = join_all((0..3).map(|at| super::versions::start::<Program<2>>(&site, at, None))).await;
    let replicas: Vec<_> = replicas.into_iter().map(Result::unwrap).collect();
    eventually("version 2", async || (replicas[1].version().await == Ok(2)).then_some(())).await;
    assert_eq!(replicas[1].save_backup(&path).await.unwrap().version, 2);
    for replica in replicas {
        replica.stop().await.unwrap();
    }
    std::fs::remove_dir_all(site.dir.path().join("0")).unwrap();
    let [(first, extra), (second, _)] = [0, 1].map(|at| options(&site, at, ""));
    restore_backup(&path, &first, &extra).await.unwrap();
    Survivor::examine(&second, &extra).await.unwrap().recover().unwrap();
    for at in 0..2 {
        let held = super::versions::start::<Program<3>>(&site, at, Some(2)).await.unwrap();
        assert_eq!(held.version().await, Ok(2));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_hanging_node_is_a_problem_and_still_has_metrics() {
    let site = TestSite::new(1);
    let replica = super::failures::start_alone(&site, Simple(super::Counter(0))).await;
    replica.execute(&1).await.unwrap();
    let (release, released) = std::sync::mpsc::channel::<()>();
    // `block_in_place` moves this thread's other tasks to another worker, so only the node hangs.
    let hang = move |_: &_| _ = tokio::task::block_in_place(|| released.recv());
    let report = async {
        eventually("a report", async || replica.problem().filter(|text| text.contains("hung"))).await;
        assert!(replica.prometheus_text().await.contains("\nkv_replica_has_problem 1\n"));
        drop(release);
    };
    tokio::join!(replica.read(Consistency::Serializable, hang), report).0.unwrap();
    eventually("no problem", async || replica.problem().is_none().then_some(())).await;
}
