//! Tests that replicas detect common application bugs, and raise no alarm for a correct application.
//!
//! A replica raises the "replay alarm" if replaying its log does not reproduce the state digest that the members had
//! agreed on.

use std::assert_matches;
use std::collections::HashSet;
use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use kv_service_replica::{
    Application, ApplyError, Block, CompareError, EntryId, ExtraOptions, LogIndex, MemberError, OldVersion,
    Options, ProposeError, Replica, ReplicaBuilder, Simple, SnapshotView, StartError, StateMachine, Term,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::TestSite;
use super::failures::start_alone;
use super::versions::{start, state, take_snapshot};
use crate::builder;
use crate::waiting::{WAIT_TIMEOUT, eventually};

#[derive(Clone, Serialize, Deserialize)]
struct List<T>(Vec<T>);

impl<T> Default for List<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Clone + Serialize + DeserializeOwned + Send + 'static> Application for List<T> {
    type Command = T;
    type Reply = ();

    fn apply(&mut self, command: T) {
        self.0.push(command);
    }
}

async fn start_three<A: Application + Default>(site: &TestSite) -> Vec<Replica<Simple<A>>> {
    join_all((0..3).map(async |at| start::<A>(site, at, None).await.expect("the replica starts"))).await
}

async fn stop_all<M: StateMachine>(replicas: Vec<Replica<M>>) {
    for replica in replicas {
        replica.stop().await.expect("the replica runs");
    }
}

async fn wait_for_problem<M: StateMachine>(replica: &Replica<M>, phrase: &str) -> String {
    eventually(phrase, async || replica.problem().filter(|text| text.contains(phrase))).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_binary_with_incompatible_types_cannot_start_join_or_write() {
    let site = TestSite::new(4);
    let mut old = start_three::<List<u64>>(&site).await;
    old[0].execute(&100).await.unwrap();
    old.pop().unwrap().stop().await.unwrap();
    let refusal = start::<List<i64>>(&site, 2, None).await.err().unwrap();
    assert_matches!(refusal, StartError::ChangedTypes { .. });
    assert!(refusal.to_string().contains("`command` was u64, but is now i64; `state[]` was"), "{refusal}");

    let _newcomer = start::<List<i64>>(&site, 3, None).await.unwrap();
    let refusal = old[0].add_member(&site.addresses[3]).await;
    assert_matches!(&refusal, Err(MemberError::Refused(text)) if text.contains("is now i64"));

    // Without its `types` file, the replica learns the types from the other members.
    std::fs::remove_file(site.dir.path().join("2/types")).unwrap();
    let wrong = start::<List<i64>>(&site, 2, None).await.unwrap();
    assert_eq!(wrong.execute(&1).await, Err(ProposeError::Misread));
    assert_matches!(wrong.compared().await, Err(CompareError::Different(_)));
    assert!(wait_for_problem(&old[0], "different types").await.contains(&site.addresses[2]));
    assert_eq!(old[0].execute(&1).await, Ok(()), "the majority keeps working");

    wrong.stop().await.unwrap();
    let right = start::<List<u64>>(&site, 2, None).await.unwrap();
    assert_eq!((right.compared().await, state(&right).await.0), (Ok(()), vec![100, 1]));
    eventually("no problem", async || old[0].problem().is_none().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_appended_command_works_when_each_member_has_it() {
    #[derive(Clone, Serialize, Deserialize)]
    enum Old {
        Add(u32),
    }
    #[derive(Clone, Serialize, Deserialize)]
    enum New {
        Renamed(u64),
        Clear,
    }
    let site = TestSite::new(4);
    let mut old = start_three::<List<Old>>(&site).await;
    old[0].execute(&Old::Add(1)).await.unwrap();
    let mut new = Vec::new();
    for at in [2, 1] {
        old.pop().unwrap().stop().await.unwrap();
        new.push(start::<List<New>>(&site, at, None).await.unwrap());
        assert_eq!(new[0].execute(&New::Renamed(2)).await, Ok(()));
        assert_eq!(new.last().unwrap().compared().await, Ok(()));
    }
    let assert_too_new = async |replica: &Replica<_>| {
        for command in [New::Clear, New::Renamed(1 << 32)] {
            assert_eq!(
                Replica::<Simple<List<New>>>::execute(replica, &command).await,
                Err(ProposeError::TooNew { version: 1 })
            );
        }
    };
    assert_too_new(&new[0]).await;
    assert_eq!((new[0].problem(), old[0].problem()), (None, None));

    // A replica remembers the types of a member that is down, even across its own restart.
    old.pop().unwrap().stop().await.unwrap();
    new.remove(0).stop().await.unwrap();
    new.push(start(&site, 2, None).await.unwrap());
    assert_too_new(&new[1]).await;
    new.push(start(&site, 0, None).await.unwrap());
    assert_eq!(new[2].compared().await, Ok(()));
    assert_eq!(new[0].execute(&New::Clear).await, Ok(()));
    let _outdated = start::<List<Old>>(&site, 3, None).await.unwrap();
    let refusal = new[0].add_member(&site.addresses[3]).await;
    assert_matches!(&refusal, Err(MemberError::Refused(text)) if text.contains("`Clear`"));
}

#[derive(Clone, Serialize, Deserialize)]
enum Skipping {
    #[serde(skip)]
    #[expect(dead_code, reason = "only its position matters")]
    Tick,
    Deposit,
    Withdraw,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_skipped_variant_changes_neither_a_command_nor_a_snapshot() {
    let site = TestSite::new(1);
    let replica = start_alone(&site, Simple(List(vec![Skipping::Deposit]))).await;
    assert_eq!(replica.execute(&Skipping::Deposit).await, Err(ProposeError::Misread));
    assert_eq!(state(&replica).await.0.len(), 1);
    replica.node().trigger_snapshot().await;
    assert!(wait_for_problem(&replica, "cannot take a snapshot").await.contains("#[serde(skip)]"));
    let refusal = replica.save_backup(site.dir.path().join("backup")).await.unwrap_err();
    assert!(refusal.to_string().contains("#[serde(skip)]"), "{refusal}");
}

/// With `LIMITED`, the account ignores deposits above 1000.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Account<const LIMITED: bool>(u64);

impl<const LIMITED: bool> Application for Account<LIMITED> {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, sum: u64) {
        self.0 += if LIMITED && sum > 1000 { 0 } else { sum };
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_that_changes_on_all_replicas_is_reported_until_the_old_state_returns() {
    let site = TestSite::new(3);
    let old = start_three::<Account<false>>(&site).await;
    old[0].execute(&5000).await.unwrap();
    assert_eq!(old[0].compared().await, Ok(()));
    stop_all(old).await;
    let new = start_three::<Account<true>>(&site).await;
    for replica in &new {
        let found = replica.compared().await;
        assert_matches!(&found, Err(CompareError::Different(text)) if text.contains("agreed"));
    }
    let backup = site.dir.path().join("backup");
    assert!(new[0].save_backup(&backup).await.is_err() && !backup.exists());
    assert_eq!(new[0].execute(&1).await, Err(ProposeError::Diverged));
    take_snapshot(&new[2]).await;
    stop_all(new).await;

    let old = start_three::<Account<false>>(&site).await;
    assert_eq!(state(&old[0]).await.0, 5000);
    assert!(old[0].compared().await.is_err() && old[2].compared().await.is_err());
    let save_backup = |at: usize| old[at].save_backup(site.dir.path().join(format!("backup{at}")));
    assert!(save_backup(0).await.is_ok());
    assert!(save_backup(0).await.is_err(), "no file is replaced while the replicas differ");
    assert!(save_backup(2).await.is_err());
    stop_all(old).await;

    // Without the other members, only the replay alarm remains.
    for (at, has_wrong_snapshot) in [(0, false), (2, true)] {
        let replica = start::<Account<false>>(&site, at, None).await.unwrap();
        assert_eq!(replica.problem().unwrap().contains("had agreed"), has_wrong_snapshot);
        replica.stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_replica_answers_its_first_read_although_it_cannot_repeat_the_replay_check() {
    let site = TestSite::new(3);
    let mut right = start_three::<Account<false>>(&site).await;
    right[2].execute(&5000).await.unwrap();
    assert_eq!(right[2].compared().await, Ok(()));
    right.pop().unwrap().stop().await.unwrap();
    let wrong = start::<Account<true>>(&site, 2, None).await.unwrap();
    assert_eq!(wrong.execute(&1).await, Err(ProposeError::Diverged));
    wrong.stop().await.unwrap();
    for _ in 0..200 {
        join_all((0..50).map(|_| right[0].execute(&1))).await;
    }
    join_all(right.iter().map(take_snapshot)).await;
    let rolled_back = start::<Account<false>>(&site, 2, None).await.unwrap();
    assert_eq!(state(&rolled_back).await.0, 15_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_alarm_ends_when_the_state_equals_that_of_a_majority_without_the_alarm() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Last<const LIMIT: u8>(u8);
    impl<const LIMIT: u8> Application for Last<LIMIT> {
        type Command = u8;
        type Reply = ();

        fn apply(&mut self, value: u8) {
            self.0 = value.min(LIMIT);
        }
    }
    let site = TestSite::new(3);
    let mut right = start_three::<Last<99>>(&site).await;
    right[2].execute(&50).await.unwrap();
    assert_eq!(right[2].compared().await, Ok(()));
    right.pop().unwrap().stop().await.unwrap();
    let wrong = start::<Last<9>>(&site, 2, None).await.unwrap();
    assert_matches!(wrong.compared().await, Err(CompareError::Different(_)));
    assert_eq!(wrong.execute(&60).await, Err(ProposeError::Diverged));
    right[0].execute(&60).await.unwrap();
    take_snapshot(&wrong).await;
    wrong.stop().await.unwrap();

    let rolled_back = start::<Last<99>>(&site, 2, None).await.unwrap();
    wait_for_problem(&rolled_back, "different states").await;
    right[0].execute(&70).await.unwrap();
    eventually("no problem", async || rolled_back.problem().is_none().then_some(())).await;
    rolled_back.execute(&80).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_type_check_a_type_decodes_only_real_data() {
    static SAW_PROBE: AtomicBool = AtomicBool::new(false);
    #[derive(Clone, Serialize)]
    struct Watched(u64);
    impl<'de> Deserialize<'de> for Watched {
        fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            u64::deserialize(from).map(Self).inspect_err(|_| SAW_PROBE.store(true, Ordering::Relaxed))
        }
    }
    let site = TestSite::new(3);
    let mut checking = start_three::<List<u64>>(&site).await;
    checking[2].execute(&5).await.unwrap();
    checking.pop().unwrap().stop().await.unwrap();
    let options =
        Options::new(site.dir.path().join("2"), site.addresses[2].parse().unwrap(), &site.addresses);
    let mut extra = ExtraOptions::default();
    extra.timeout = WAIT_TIMEOUT;
    extra.log.segment_bytes = 1 << 20;
    extra.check_types = false;
    let replica = builder(options, extra).start(List::<Watched>::default()).await.unwrap();
    replica.execute(&Watched(6)).await.unwrap();
    assert_eq!(replica.compared().await, Ok(()));
    replica.save_backup(site.dir.path().join("backup")).await.unwrap();
    assert!(!SAW_PROBE.load(Ordering::Relaxed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_majority_that_has_seen_the_difference_keeps_no_digest() {
    let site = TestSite::new(3);
    let right = start::<Account<false>>(&site, 0, None).await.unwrap();
    let wrong = join_all((1..3).map(async |at| start::<Account<true>>(&site, at, None).await.unwrap())).await;
    right.execute(&5000).await.unwrap();
    assert!(right.compared().await.is_err());
    right.stop().await.unwrap();
    assert!(wrong[0].compared().await.is_err());
    stop_all(wrong).await;
    for replica in &start_three::<Account<false>>(&site).await {
        assert_eq!(replica.compared().await, Ok(()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_replica_verifies_its_replay() {
    let site = TestSite::new(1);
    let old = start_alone(&site, Simple(Account::<false>::default())).await;
    old.execute(&5000).await.unwrap();
    assert_eq!(old.compared().await, Ok(()));
    old.stop().await.unwrap();
    let new = start_alone(&site, Simple(Account::<true>::default())).await;
    wait_for_problem(&new, "did not reproduce the state").await;
    new.stop().await.unwrap();
    std::fs::remove_file(site.dir.path().join("digest")).unwrap();
    assert_eq!(start_alone(&site, Simple(Account::<true>::default())).await.compared().await, Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_order_of_bytes_is_no_problem_between_members_or_after_a_restart() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Letters(HashSet<u8>, Vec<u8>);
    impl Application for Letters {
        type Command = bool;
        type Reply = ();

        fn apply(&mut self, iterates: bool) {
            self.0.extend(b'a'..=b'z');
            self.1.extend(self.0.iter().filter(|_| iterates));
        }
    }
    let site = TestSite::new(3);
    let replicas = start_three::<Letters>(&site).await;
    replicas[0].execute(&false).await.unwrap();
    assert_eq!(replicas[0].compared().await, Ok(()));
    replicas[0].execute(&true).await.unwrap();
    assert_eq!(replicas[0].compared().await, Ok(()));
    stop_all(replicas).await;
    for replica in &start_three::<Letters>(&site).await {
        assert_eq!(replica.compared().await, Ok(()));
    }
}

/// Version 2 of `Account`, which adds a command counter. `COUNTS_ALL` is a bug: version 1 commands are counted too.
/// `CONVERTS` provides the conversions from version 1.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Counting<const COUNTS_ALL: bool, const CONVERTS: bool>(u64, u64);

impl<const COUNTS_ALL: bool, const CONVERTS: bool> Application for Counting<COUNTS_ALL, CONVERTS> {
    type Command = u64;
    type Reply = ();
    const VERSION: u32 = 2;

    fn apply(&mut self, sum: u64) {
        self.apply_at(2, sum);
    }

    fn apply_at(&mut self, version: u32, sum: u64) {
        self.0 += sum;
        self.1 += u64::from(COUNTS_ALL || version == 2);
    }

    fn old_version(_: u32) -> Option<OldVersion<Self>> {
        let old = OldVersion::commands(|sum: u64| sum, |sum| Some(*sum));
        CONVERTS.then(|| old.state(|sum| Self(sum, 0), |state| state.0))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_field_that_differs_holds_the_version_and_a_new_member_needs_no_conversion() {
    let site = TestSite::new(4);
    let old = start_three::<Account<false>>(&site).await;
    old[0].execute(&5).await.unwrap();
    take_snapshot(&old[2]).await;
    stop_all(old).await;
    let wrong = start_three::<Counting<true, true>>(&site).await;
    for replica in &wrong {
        assert!(wait_for_problem(replica, "cannot upgrade to version 2").await.contains(&site.addresses[2]));
        assert_eq!((replica.execute(&1).await, replica.version().await), (Ok(()), Ok(1)));
    }
    stop_all(wrong).await;

    let right = start_three::<Counting<false, true>>(&site).await;
    eventually("version 2", async || (right[0].version().await == Ok(2)).then_some(())).await;
    right[0].execute(&1).await.unwrap();
    for replica in &right {
        let upgrade_index = replica.node().observe().borrow().configuration_index;
        eventually("a snapshot", async || {
            (replica.node().status().await?.raft.snapshot.index >= upgrade_index).then_some(())
        })
        .await;
    }
    let newcomer = start::<Counting<false, false>>(&site, 3, None).await.unwrap();
    right[0].add_member(&site.addresses[3]).await.unwrap();
    let Counting(sum, count) = state(&newcomer).await;
    assert_eq!((sum, count, newcomer.compared().await), (9, 1, Ok(())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_whose_view_begins_late_is_refused() {
    /// Writes a snapshot that is one entry ahead of the point at which `freeze` was called.
    #[derive(Clone, Default)]
    struct Late(Arc<Mutex<[u64; 2]>>);
    impl StateMachine for Late {
        type Reply = ();

        fn durably_applied(&self) -> Option<EntryId> {
            let [term, index] = *self.0.lock().ok()?;
            Some(EntryId::new(Term(term), LogIndex(index)))
        }

        fn apply(&mut self, batch: &[Block], replies: &mut Vec<()>) -> Result<(), ApplyError> {
            for entry in batch.iter().flat_map(Block::entries) {
                *self.0.lock().expect("no panic") = [entry.id.term.0, entry.id.index.0];
                replies.push(());
            }
            Ok(())
        }

        fn freeze(&self) -> Box<dyn SnapshotView> {
            Box::new(self.clone())
        }

        fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
            let mut bytes = [[0; 8]; 2];
            reader.read_exact(bytes.as_flattened_mut())?;
            *self.0.lock().expect("no panic") = bytes.map(u64::from_le_bytes);
            Ok(())
        }
    }
    impl SnapshotView for Late {
        fn write_to(&self, out: &mut dyn Write) -> std::io::Result<()> {
            let [term, index] = *self.0.lock().expect("no panic");
            out.write_all([term, index + 1].map(u64::to_le_bytes).as_flattened())
        }
    }
    let site = TestSite::new(1);
    let replica = start_alone(&site, Late::default()).await;
    replica.propose("one").await.unwrap();
    replica.node().trigger_snapshot().await;
    eventually("a snapshot", async || (replica.node().status().await?.snapshot_bytes > 0).then_some(()))
        .await;
    replica.stop().await.unwrap();
    let options = Options::new(site.dir.path(), site.addresses[0].parse().unwrap(), &site.addresses);
    let refusal =
        ReplicaBuilder::new(options).start_state_machine(Late::default()).await.err().unwrap().to_string();
    assert!(refusal.contains("`freeze` must capture the state"), "{refusal}");
}
