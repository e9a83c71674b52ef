//! Tests applications whose equal states have different digests, and those whose clones share mutable data.

use std::assert_matches;
use std::collections::{BTreeSet, HashSet};
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use kv_service_replica::Consistency::Linearizable;
use kv_service_replica::{Application, CompareError, OldVersion, ReadError, Replica, Simple, digest_of};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::TestSite;
use super::digests::start;
use crate::waiting::eventually;

/// Longer than a digest that is checked without a mismatch.
const SLOW: Duration = Duration::from_millis(20);

/// A hash set that is stored as text. Version 2 has a digest that ignores the order.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
struct Labels<const VERSION: u32, const IS_SLOW: bool>(HashSet<String>);

impl<const VERSION: u32, const IS_SLOW: bool> From<Labels<VERSION, IS_SLOW>> for String {
    fn from(labels: Labels<VERSION, IS_SLOW>) -> Self {
        Vec::from_iter(labels.0).join(",")
    }
}

impl<const VERSION: u32, const IS_SLOW: bool> From<String> for Labels<VERSION, IS_SLOW> {
    fn from(text: String) -> Self {
        Self(text.split_terminator(',').map(Into::into).collect())
    }
}

impl<const VERSION: u32, const IS_SLOW: bool> Application for Labels<VERSION, IS_SLOW> {
    type Command = Vec<String>;
    type Reply = usize;
    const VERSION: u32 = VERSION;

    fn apply(&mut self, labels: Vec<String>) -> usize {
        self.0.extend(labels);
        self.0.len()
    }

    fn old_version(_: u32) -> Option<OldVersion<Self>> {
        Some(OldVersion::commands(|labels| labels, |labels: &Vec<String>| Some(labels.clone())))
    }

    fn state_digest(&self, version: u32) -> Option<u64> {
        if IS_SLOW {
            std::thread::sleep(SLOW);
        }
        if version == 1 { digest_of(self) } else { digest_of(&BTreeSet::from_iter(&self.0)) }
    }
}

fn labels(count: usize) -> Vec<String> {
    (0..count).map(|label| label.to_string()).collect()
}

async fn wait_for_the_cure<A: Application>(replica: &Replica<Simple<A>>) {
    eventually("a report", async || {
        let compared = replica.compared().await;
        assert!(!matches!(compared, Err(CompareError::Different(_))), "{compared:?}");
        replica.problem().filter(|text| text.contains("proves nothing") && text.contains("BTreeSet"))
    })
    .await;
    assert_matches!(replica.compared().await, Err(CompareError::Incomplete(text)) if text.contains("state_digest"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mismatch_of_equal_states_stops_nobody_and_a_new_version_cures_it() {
    let site = TestSite::new(3);
    let old = join_all((0..3).map(|at| start(&site, at, Labels::<1, true>::default()))).await;
    old[0].execute(&labels(20)).await.unwrap();
    for replica in &old {
        wait_for_the_cure(replica).await;
        assert_eq!(replica.execute(&Vec::new()).await, Ok(20));
    }
    let mut new = Vec::new();
    for (at, replica) in old.into_iter().enumerate() {
        replica.stop().await.unwrap();
        new.push(start(&site, at, Labels::<2, true>::default()).await);
        assert_eq!(new[at].execute(&Vec::new()).await, Ok(20));
    }
    for replica in &new {
        eventually("version 2", async || (replica.version().await == Ok(2)).then_some(())).await;
        assert_eq!((replica.compared().await, replica.problem()), (Ok(()), None));
    }
}

#[tokio::test]
async fn a_stored_digest_that_equal_states_do_not_reproduce_raises_no_alarm() {
    let site = TestSite::new(1);
    let replica = start(&site, 0, Labels::<1, true>::default()).await;
    replica.execute(&labels(20)).await.unwrap();
    assert_eq!(replica.compared().await, Ok(()));
    replica.stop().await.unwrap();
    let replica = start(&site, 0, Labels::<1, true>::default()).await;
    assert_eq!(replica.execute(&Vec::new()).await, Ok(20));
    wait_for_the_cure(&replica).await;
}

#[tokio::test]
async fn a_fast_digest_is_reported_before_any_mismatch() {
    let site = TestSite::new(1);
    let replica = start(&site, 0, Labels::<1, false>::default()).await;
    eventually("a report", async || {
        replica.execute(&labels(2)).await.unwrap();
        replica.problem().filter(|text| text.contains("proves nothing"))
    })
    .await;
}

#[tokio::test]
async fn an_order_that_depends_on_the_history_of_a_set_is_reported() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Survivors(HashSet<u32, BuildHasherDefault<DefaultHasher>>);
    impl Application for Survivors {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, (): ()) {
            self.0.extend(0..1000);
            self.0.retain(|number| *number < 20);
        }

        fn state_digest(&self, _: u32) -> Option<u64> {
            digest_of(&format!("{:?}", self.0))
        }
    }
    let site = TestSite::new(1);
    let replica = start(&site, 0, Survivors::default()).await;
    eventually("a report", async || {
        replica.execute(&()).await.unwrap();
        replica.problem().filter(|text| text.contains("proves nothing"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_difference_in_data_that_a_snapshot_loses_is_still_outvoted() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Derived(#[serde(skip)] bool, u8);
    impl Application for Derived {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, (): ()) {}

        fn state_digest(&self, _: u32) -> Option<u64> {
            digest_of(&(self.0, self.1))
        }
    }
    for majority in [false, true] {
        let site = TestSite::new(3);
        let replicas = join_all((0..3).map(|at| start(&site, at, Derived(majority ^ (at == 2), 0)))).await;
        let is_refused = async || replicas[2].read(Linearizable, |_| ()).await == Err(ReadError::Diverged);
        eventually("a refused read", async || is_refused().await.then_some(())).await;
    }
}

/// A counter that all its clones share. `DECLARED` claims the opposite.
#[derive(Clone, Default)]
struct Shared<const DECLARED: bool>(Arc<Mutex<u64>>);

impl<const DECLARED: bool> Shared<DECLARED> {
    fn count(&self) -> u64 {
        *self.0.lock().expect("no panic holds the lock")
    }
}

impl<const DECLARED: bool> Serialize for Shared<DECLARED> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        std::thread::sleep(SLOW);
        self.count().serialize(serializer)
    }
}

impl<'de, const DECLARED: bool> Deserialize<'de> for Shared<DECLARED> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        u64::deserialize(from).map(|count| Self(Arc::new(Mutex::new(count))))
    }
}

impl<const DECLARED: bool> Application for Shared<DECLARED> {
    type Command = ();
    type Reply = u64;
    const CLONES_ARE_INDEPENDENT: bool = DECLARED;

    fn apply(&mut self, (): ()) -> u64 {
        *self.0.lock().expect("no panic holds the lock") += 1;
        self.count()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shared_state_counts_each_command_once_after_a_snapshot_and_a_restart() {
    let site = TestSite::new(3);
    let replicas = join_all((0..3).map(|at| start(&site, at, Shared::<false>::default()))).await;
    let mut count = replicas[0].execute(&()).await.unwrap();
    for replica in &replicas {
        replica.node().trigger_snapshot().await;
        while replica.node().status().await.unwrap().snapshot_bytes == 0 {
            count = replica.execute(&()).await.unwrap();
            replica.node().trigger_snapshot().await;
        }
    }
    for replica in replicas {
        replica.stop().await.unwrap();
    }
    for replica in &join_all((0..3).map(|at| start(&site, at, Shared::<false>::default()))).await {
        assert_eq!(replica.read(Linearizable, Shared::count).await, Ok(count));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_that_changes_despite_its_declaration_is_discarded() {
    let site = TestSite::new(1);
    let replica = start(&site, 0, Shared::<true>::default()).await;
    let load = async { while replica.execute(&()).await.is_ok() {} };
    let refused =
        eventually("a refusal", async || replica.save_backup(site.dir.path().join("backup")).await.err());
    tokio::select! {
        error = refused => assert!(error.to_string().contains("shares mutable data"), "{error}"),
        () = load => panic!("the commands fail"),
    }
}
