//! Tests the state digests with which replicas detect divergence.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use kv_service_replica::{Application, ExtraOptions, OldVersion, Options, Replica, Simple};
use serde::{Deserialize, Serialize};

use super::TestSite;
use crate::builder;
use crate::waiting::{WAIT_TIMEOUT, eventually};

/// With `UNIQUE`, the queue has a rule that refuses a repeated job.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Queue<const UNIQUE: bool>(Vec<u64>, HashMap<u64, HashSet<usize>>);

impl<const UNIQUE: bool> Application for Queue<UNIQUE> {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, job: u64) {
        if !(UNIQUE && self.1.contains_key(&job)) {
            self.0.push(job);
            self.1.entry(job).or_default().insert(self.0.len());
        }
    }
}

pub(super) async fn start<A: Application>(site: &TestSite, at: usize, state: A) -> Replica<Simple<A>> {
    let (dir, address) = (site.dir.path().join(at.to_string()), &site.addresses[at]);
    let options = Options::new(dir, address.parse().expect("an address"), &site.addresses);
    let mut extra = ExtraOptions::default();
    (extra.timeout, extra.log.segment_bytes) = (WAIT_TIMEOUT, 1 << 20);
    extra.compare_interval = Some(Duration::from_millis(20));
    builder(options, extra).start(state).await.expect("the replica starts")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_rule_is_reported_in_an_idle_cluster_until_the_binary_is_rolled_back() {
    let site = TestSite::new(3);
    let mut old = join_all((0..3).map(|at| start(&site, at, Queue::<false>::default()))).await;
    for job in 0..60 {
        old[0].execute(&(job % 20)).await.unwrap();
    }
    old.pop().unwrap().stop().await.unwrap();
    let new = start(&site, 2, Queue::<true>::default()).await;
    let mut majority = site.addresses[..2].to_vec();
    majority.sort();
    let groups = [majority, site.addresses[2..].to_vec()];
    eventually("a difference", async || new.difference().filter(|found| found.groups == groups)).await;
    for replica in &old {
        eventually("a report", async || replica.problem().filter(|text| text.contains("different states")))
            .await;
    }
    assert_eq!(old[0].execute(&7).await, Ok(()), "the majority goes on");

    new.stop().await.unwrap();
    old.push(start(&site, 2, Queue::<false>::default()).await);
    eventually("equal states", async || old.iter().all(|replica| replica.problem().is_none()).then_some(()))
        .await;
}

/// Replicas compare digests at startup, and divergence blocks the upgrade to version 2.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_starting_replica_compares_at_once_and_a_difference_holds_the_version() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Second(usize);
    impl Application for Second {
        type Command = ();
        type Reply = ();
        const VERSION: u32 = 2;

        fn apply(&mut self, (): ()) {}

        fn old_version(_: u32) -> Option<OldVersion<Self>> {
            Some(OldVersion::commands(|(): ()| (), |()| None))
        }
    }
    let site = TestSite::new(3);
    let start = async |at: usize, hold_version| {
        let options = Options::new(
            site.dir.path().join(at.to_string()),
            site.addresses[at].parse().unwrap(),
            &site.addresses,
        );
        let mut extra = ExtraOptions::default();
        (extra.timeout, extra.log.segment_bytes) = (WAIT_TIMEOUT, 1 << 20);
        (extra.compare_interval, extra.hold_version) = (Some(Duration::from_hours(1)), hold_version);
        builder(options, extra).start(Second(at)).await.unwrap()
    };
    let mut replicas = join_all((0..3).map(|at| start(at, (at == 2).then_some(1)))).await;
    eventually("a difference", async || {
        replicas[..2].iter().all(|one| one.difference().is_some()).then_some(())
    })
    .await;
    replicas.pop().unwrap().stop().await.unwrap();
    replicas.push(start(2, None).await);
    eventually("the same difference", async || replicas[2].difference()).await;
    assert_eq!(replicas[2].execute(&()).await, Err(kv_service_replica::ProposeError::TooNew { version: 1 }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_difference_is_found_under_constant_load() {
    let site = TestSite::new(3);
    let replicas = join_all((0..3).map(|at| start(&site, at, super::Counter(i64::from(at == 1))))).await;
    let load =
        join_all((0..32).map(async |client| while replicas[client % 2 * 2].execute(&1).await.is_ok() {}));
    let found = async {
        replicas[0].node().wait_applied(kv_service_replica::LogIndex(500)).await.unwrap();
        eventually("a difference", async || {
            replicas[0].difference().filter(|found| found.groups[0].len() == 2)
        })
        .await
    };
    tokio::select! {
        found = found => assert_eq!(found.groups[1], site.addresses[1..2]),
        _ = load => panic!("the commands fail"),
    }
}

/// A new version reproduces the old version's digest, and an application can override `state_digest`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_program_has_the_digest_of_the_old_one_and_an_application_can_replace_it() {
    static DIGESTS: AtomicU64 = AtomicU64::new(0);
    #[derive(Clone, Serialize, Deserialize)]
    struct Second {
        local: usize,
        sum: i64,
    }
    impl Application for Second {
        type Command = i64;
        type Reply = ();
        const VERSION: u32 = 2;

        fn apply(&mut self, delta: i64) {
            self.sum += delta;
        }

        fn old_version(_: u32) -> Option<OldVersion<Self>> {
            let commands = OldVersion::commands(|delta: i64| delta, |delta| Some(*delta));
            Some(commands.state(|sum: i64| Self { local: 0, sum }, |state: &Self| state.sum))
        }
    }
    let second = Second { local: 9, sum: 5 };
    assert_eq!(second.state_digest(1), super::Counter(5).state_digest(1));
    assert_ne!(second.state_digest(2), second.state_digest(1));

    #[derive(Clone, Serialize, Deserialize)]
    struct Own(Second);
    impl Application for Own {
        type Command = i64;
        type Reply = ();

        fn apply(&mut self, delta: i64) {
            self.0.apply(delta);
        }

        fn state_digest(&self, _: u32) -> Option<u64> {
            DIGESTS.fetch_add(1, Ordering::Relaxed);
            kv_service_replica::digest_of(&self.0.sum)
        }
    }
    let site = TestSite::new(3);
    let replicas = join_all((0..3).map(|local| start(&site, local, Own(Second { local, sum: 0 })))).await;
    eventually("several comparisons", async || {
        replicas[0].execute(&1).await.unwrap();
        assert_eq!(replicas[0].difference(), None);
        (DIGESTS.load(Ordering::Relaxed) >= 15).then_some(())
    })
    .await;
}

#[tokio::test]
async fn replacing_text_with_bytes_raises_no_alarm_during_or_after_the_upgrade() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Pages<T>(Vec<(T, Vec<u8>)>);
    impl<T: From<String> + Clone + Serialize + serde::de::DeserializeOwned + Send + 'static> Application
        for Pages<T>
    {
        type Command = String;
        type Reply = ();

        fn apply(&mut self, text: String) {
            self.0.push((text.clone().into(), text.into()));
        }
    }
    let site = TestSite::new(3);
    let old = join_all((0..3).map(|at| start(&site, at, Pages::<String>::default()))).await;
    old[0].execute(&"more than a word".to_owned()).await.unwrap();
    old[0].compared().await.unwrap();
    let mut new = Vec::new();
    for (at, replica) in old.into_iter().enumerate() {
        replica.stop().await.unwrap();
        new.push(start(&site, at, Pages::<Vec<u8>>::default()).await);
        assert_eq!(new[at].compared().await, Ok(()));
    }
}

#[tokio::test]
async fn replacing_text_with_bytes_leaves_no_alarm_about_a_digest_that_tells_them_apart() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Page<T>(T);
    impl<T: From<String> + Clone + Serialize + serde::de::DeserializeOwned + Send + 'static> Application
        for Page<T>
    {
        type Command = String;
        type Reply = ();

        fn apply(&mut self, text: String) {
            self.0 = text.into();
        }

        fn state_digest(&self, _: u32) -> Option<u64> {
            kv_service_replica::digest_of(self)
        }
    }
    let site = TestSite::new(1);
    let old = start(&site, 0, Page(String::new())).await;
    old.execute(&"text".to_owned()).await.unwrap();
    old.compared().await.unwrap();
    old.stop().await.unwrap();
    assert_eq!(start(&site, 0, Page(Vec::<u8>::new())).await.compared().await, Ok(()));
}
