use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Duration;
use std::{fs, io};

use kv_client::command::{AccessChange, Command, Operation, PasswordHash, ROOT, Transaction};
use raft_core::state_machine::StateMachine;
use tempfile::TempDir;

use super::catalog::arrange;
use super::catalog::{Chain, Object, chains};
use super::full::{self, Checks, Need};
use super::replay::Replayed;
use super::replay::{Goal, Reader, Stopped, Survey};
use super::shipping::Position;
use super::target::Target;
use super::*;
use crate::store::journal::{Journal, Moment, decode, now_ms};
use crate::store::tests::next_block;
use crate::store::{Activity, Checkpoint, Store};

const CLUSTER: &str = "c1";

struct Place {
    folder: TempDir,
    location: Location,
    target: Box<dyn Target>,
}

impl Place {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let location = Location::parse(folder.path()).expect("a path");
        Self { target: location.open(None).expect("a folder opens"), location, folder }
    }

    fn chains(&self) -> Vec<Chain> {
        chains(&*self.target, CLUSTER).expect("the folder exists")
    }

    fn reader(&self) -> Reader<'_> {
        Reader { location: &self.location, target: &*self.target, progress: &|_, _| {} }
    }

    fn restore(&self, goal: Goal) -> Result<Replayed, Stopped> {
        self.reader().restore(&self.chains(), goal)
    }

    fn ranges(&self) -> (Vec<(u64, u64)>, Vec<String>) {
        let Survey { ranges, problems } = self.reader().survey(&self.chains());
        (ranges.iter().map(|(first, last)| (first.revision, last.revision)).collect(), problems)
    }

    fn path(&self, object: &Object) -> PathBuf {
        self.folder.path().join(&object.key)
    }

    fn damage(&self, object: &Object) {
        let mut bytes = fs::read(self.path(object)).expect("the object exists");
        bytes[40] ^= 1;
        fs::write(self.path(object), bytes).expect("the object is writable");
    }

    fn retain_from(&self, cutoff_ms: u64) {
        retention::apply(&*self.target, &mut Checks::default(), &self.chains(), None, cutoff_ms)
            .expect("the folder exists");
    }
}

/// The store of a node with its journal.
struct Node {
    store: Store,
    journal: Journal,
    position: Option<Position>,
}

impl Node {
    fn from(store: &Store) -> Self {
        let journal = Journal::default();
        Self { store: store.clone().with_journal(Some(journal.clone())), journal, position: None }
    }

    /// A leader at revision 2, with a full backup.
    fn leading(place: &Place) -> Self {
        let mut node = Self::from(&Store::new());
        node.put(1, b"first");
        node.ship(place);
        node.full(place);
        node
    }

    fn apply(&mut self, commands: &[Command<'_>]) {
        self.store.apply(&[next_block(&self.store, commands)], &mut Vec::new()).expect("known commands");
    }

    /// Creates `count` revisions in one batch.
    fn put(&mut self, count: u64, value: &[u8]) {
        let revision = self.store.stats().revision;
        let keys: Vec<_> = (revision..revision + count).map(|number| (number % 7).to_string()).collect();
        let put = |key| Command::Transaction(Transaction::of(Operation::put(key, value)));
        self.apply(&keys.iter().map(|key| put(key.as_bytes())).collect::<Vec<_>>());
    }

    fn ship(&mut self, place: &Place) {
        let find =
            || Position::find(&*place.target, CLUSTER, &place.chains(), &self.journal).expect("a position");
        let position = self.position.get_or_insert_with(find);
        position.ship(&*place.target, &self.journal, self.journal.last()).expect("the target works");
        // Each step has its own time.
        sleep(Duration::from_millis(2));
    }

    fn full(&self, place: &Place) -> Object {
        let chain = &self.position.as_ref().expect("the node leads").chain;
        let copy = (self.store.clone(), Moment::now(&self.store));
        let full = full::store(&*place.target, chain, copy, place.folder.path());
        sleep(Duration::from_millis(2));
        full.expect("the target works")
    }

    /// Stores `objects` objects with 10 revisions each.
    fn grow(&mut self, place: &Place, objects: usize) {
        for _ in 0..objects {
            self.put(10, b"value");
            self.ship(place);
        }
    }
}

#[test]
fn each_revision_and_time_is_restored_across_two_leaders() {
    let place = Place::new();
    let (mut old, mut new, mut single) =
        (Node::leading(&place), Node::from(&Store::new()), Node::from(&Store::new()));
    new.put(1, b"first");
    single.put(1, b"first");
    let mut states: Vec<Checkpoint> = vec![single.store.checkpoint()];
    let mut times = Vec::new();
    for round in 0..6 {
        [&mut old, &mut new].into_iter().for_each(|node| node.put(5, b"value"));
        for _ in 0..5 {
            single.put(1, b"value");
            states.push(single.store.checkpoint());
        }
        times.push((now_ms(), single.store.checkpoint()));
        // The old leader still writes after the new one has started.
        for (node, rounds) in [(&mut old, [0, 1, 4]), (&mut new, [2, 3, 5])] {
            if rounds.contains(&round) {
                node.ship(&place);
            }
        }
    }
    assert_eq!(place.ranges(), (vec![(2, 32)], Vec::new()));
    for (revision, state) in (2..).zip(states) {
        assert_eq!(place.restore(Goal::Revision(revision)).unwrap().store.checkpoint(), state, "{revision}");
    }
    for (time, state) in &times[..5] {
        assert_eq!(place.restore(Goal::Time(*time)).unwrap().store.checkpoint(), *state);
    }
    let beyond = place.restore(Goal::Revision(33)).err().unwrap();
    assert_eq!((beyond.problems.len(), beyond.newest.unwrap().revision), (0, 32));
    assert!(place.restore(Goal::Revision(1)).err().unwrap().newest.is_none());
}

#[test]
fn a_time_before_entries_that_a_node_has_applied_again_is_not_exact() {
    let place = Place::new();
    let mut node = Node::leading(&place);
    let before = now_ms();
    sleep(Duration::from_millis(2));
    node.put(3, b"late");
    let after = now_ms();
    sleep(Duration::from_millis(2));
    node.journal.set_caught_up();
    node.grow(&place, 1);
    let restore = |goal| place.restore(goal).map(|at| (at.moment.revision, at.undated)).unwrap();
    assert_eq!(
        [Goal::Time(before), Goal::Time(after), Goal::Revision(3)].map(restore),
        [(2, Some(5)), (5, None), (3, None)]
    );
}

#[test]
fn the_target_is_private_and_has_no_secret_of_the_tokens() {
    let (place, secret) = (Place::new(), *b"0123456789abcdefghijklmnopqrstuv");
    let mut node = Node::leading(&place);
    let password = Some(PasswordHash { iterations: 1, salt: [1; 16], hash: [2; 32] });
    for change in [
        AccessChange::AddUser { name: ROOT.to_owned(), password },
        AccessChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() },
        AccessChange::Enable,
    ] {
        node.apply(&[Command::ChangeAccess { secret: Box::new(secret), change: Box::new(change) }]);
    }
    assert_eq!(node.store.access().secret(), Some(&secret));
    node.ship(&place);
    node.full(&place);
    node.apply(&[Command::SkipRevisions { to: 5 }]);
    node.ship(&place);
    assert_eq!(place.ranges().1, Vec::<String>::new());
    let restored = place.reader().restore_newest(&place.chains()).unwrap().store;
    assert_eq!(restored.checkpoint(), node.store.clone().without_secret().checkpoint());
    for path in place.chains()[0].objects().map(|object| place.path(object)) {
        assert!(!fs::read(&path).unwrap().windows(32).any(|bytes| bytes == secret), "{path:?}");
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&path), mode(path.parent().unwrap())), (0o600, 0o700));
    }
}

#[test]
fn an_unusable_object_is_named_with_the_newest_moment_before_it() {
    let other = Place::new();
    let mut stranger = Node::leading(&other);
    stranger.put(9, b"other");
    stranger.apply(&[Command::SkipRevisions { to: 12 }]);
    stranger.ship(&other);
    stranger.put(10, b"value");
    stranger.ship(&other);
    let foreign = other.path(&other.chains()[0].entries[2]);
    type Fault<'a> = &'a dyn Fn(&Place, &Object);
    let faults: [(&str, Fault<'_>); 5] = [
        ("is missing", &|place, object| fs::remove_file(place.path(object)).unwrap()),
        ("checksum", &|place, object| place.damage(object)),
        ("too short", &|place, object| fs::write(place.path(object), "").unwrap()),
        ("another history", &|place, object| _ = fs::copy(&foreign, place.path(object)).unwrap()),
        ("its name", &|place, object| {
            _ = fs::copy(place.path(&place.chains()[0].entries[1]), place.path(object)).unwrap()
        }),
    ];
    for (words, fault) in faults {
        let place = Place::new();
        let mut node = Node::leading(&place);
        node.grow(&place, 3);
        let object = place.chains()[0].entries[2].clone();
        fault(&place, &object);
        let Stopped { problems, newest } = place.reader().restore_newest(&place.chains()).err().unwrap();
        let name = object.key.split_once("_r").unwrap().0;
        assert!(
            matches!(&problems[..], [problem] if problem.contains(name) && problem.contains(words)),
            "{problems:?}"
        );
        let newest = newest.unwrap();
        for goal in [Goal::Revision(12), Goal::Time(newest.time_ms)] {
            assert_eq!(place.restore(goal).unwrap().moment, newest);
        }
        assert!(place.restore(Goal::Revision(13)).is_err());
        node.full(&place);
        node.grow(&place, 1);
        assert_eq!(place.ranges(), (vec![(2, 12), (32, 42)], problems));
    }
}

#[test]
fn an_older_full_backup_replaces_a_damaged_one() {
    let place = Place::new();
    let mut node = Node::leading(&place);
    node.grow(&place, 1);
    let second = node.full(&place);
    node.grow(&place, 1);
    assert_eq!(place.ranges(), (vec![(2, 22)], Vec::new()));
    place.damage(&second);
    let Replayed { store, problems, .. } = place.reader().restore_newest(&place.chains()).unwrap();
    assert_eq!(store.checkpoint(), node.store.checkpoint());
    assert!(problems[0].contains(&second.key), "{problems:?}");
    assert_eq!(place.ranges(), (vec![(2, 22)], problems));
}

#[test]
fn a_leader_that_lacks_the_end_of_the_chain_starts_a_new_one() {
    let place = Place::new();
    let mut old = Node::leading(&place);
    let copy = old.store.clone();
    old.grow(&place, 2);
    // The disks return to an old copy, and the cluster uses the same indexes again.
    let mut new = Node::from(&copy);
    new.put(25, b"again");
    new.ship(&place);
    let unfinished = place.reader().restore_newest(&place.chains()).err().unwrap();
    assert!(unfinished.problems[0].contains("not finished"), "{unfinished:?}");
    assert_eq!(unfinished.newest.unwrap().revision, 22);
    new.full(&place);

    // The journal drops entries while the target is away.
    let large = vec![7; 1 << 20];
    (0..10).for_each(|_| new.put(7, &large));
    let shipped = new.position.take().unwrap().ship(&*place.target, &new.journal, new.journal.last());
    assert!(shipped.unwrap_err().to_string().contains("slower"));
    new.put(7, b"small");
    new.ship(&place);
    new.full(&place);
    assert_eq!(place.ranges(), (vec![(2, 22), (27, 27), (104, 104)], Vec::new()));
    let between = place.restore(Goal::Revision(50)).err().unwrap();
    assert_eq!((between.problems.len(), between.newest.unwrap().revision), (0, 27));
    fs::remove_file(place.path(&place.chains()[0].fulls[0])).unwrap();
    assert_eq!(place.restore(Goal::Revision(5)).err().unwrap().problems, place.ranges().1);
    assert_eq!(place.ranges().1.len(), 1);
}

#[test]
fn the_retention_keeps_an_intact_full_backup_from_before_its_time() {
    let place = Place::new();
    let mut node = Node::leading(&place);
    let mut fulls = place.chains()[0].fulls.clone();
    for _ in 0..3 {
        node.grow(&place, 2);
        fulls.push(node.full(&place));
    }
    node.grow(&place, 1);
    let chain = place.path(&fulls[0]).with_file_name("");
    let strangers = [chain.join("backup.kvd"), place.folder.path().join(fulls[0].key.replace(CLUSTER, "c2"))];
    for path in &strangers {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "not ours").unwrap();
    }
    place.retain_from(fulls[1].end.time_ms - 1);
    assert_eq!(place.ranges().0, [(2, 72)]);
    place.retain_from(fulls[1].end.time_ms);
    assert_eq!(place.ranges(), (vec![(22, 72)], Vec::new()));
    place.damage(&fulls[3]);
    place.retain_from(u64::MAX);
    assert_eq!(place.ranges().0, [(42, 72)]);
    assert_eq!(place.chains()[0].entries.len(), 4);

    // The old chain stays until the new one has a full backup.
    let mut next = Node::from(&node.store);
    next.grow(&place, 1);
    place.retain_from(u64::MAX);
    assert_eq!(place.ranges().0, [(42, 72)]);
    next.full(&place);
    place.retain_from(u64::MAX);
    assert_eq!(place.ranges(), (vec![(82, 82)], Vec::new()));
    assert!(strangers.iter().all(|path| path.exists()));
}

#[test]
fn a_full_backup_is_due_after_a_gap_or_much_time_or_many_entries() {
    let object =
        |first, index, bytes| Object::new("c/a", first, Moment { index, revision: 1, time_ms: 1000 }, bytes);
    let need = |objects: &[Object], now_ms| {
        let chains = arrange(objects.iter().map(|object| (object.key.as_str(), object.bytes)));
        full::need(&chains[0], now_ms, Duration::from_secs(30))
    };
    let (full, limit) = (object(0, 5, 1 << 30), 2 << 30);
    assert_eq!(need(&[object(1, 5, 1)], 0), Need::First);
    assert_eq!(need(&[full.clone(), object(7, 9, 1)], 0), Need::First);
    assert_eq!(need(&[full.clone(), object(1, 5, 1)], 99_000), Need::After(limit));
    assert_eq!(need(&[full.clone(), object(2, 7, 1), object(8, 9, 1)], 10_999), Need::After(limit - 2));
    assert_eq!(need(&[full.clone(), object(6, 9, 1)], 11_000), Need::Next);
    assert_eq!(need(&[full, object(6, 9, limit)], 0), Need::Next);
}

#[test]
fn a_mistyped_bucket_does_not_become_a_folder() {
    for text in
        ["", "s3:/bucket", "S3://bucket", "gs://bucket", "s3://", "s3://key:secret@bucket", "s3://b/../x"]
    {
        assert!(Location::parse(Path::new(text)).is_err(), "{text}");
    }
    #[cfg(feature = "s3")]
    assert_eq!(Location::parse(Path::new("s3://b//x/y/")).unwrap().to_string(), "s3://b/x/y");
}

#[test]
fn a_target_that_hangs_keeps_no_copy_of_the_store() {
    /// Replaces all values of the store and takes an object only after its copy of the store has ended.
    struct Late<'a>(&'a dyn Target, Mutex<&'a mut Node>, &'a Activity);

    impl Target for Late<'_> {
        fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
            self.0.list(folder)
        }

        fn exists(&self, key: &str) -> io::Result<bool> {
            self.0.exists(key)
        }

        fn open(&self, key: &str) -> io::Result<Box<dyn io::Read + '_>> {
            self.0.open(key)
        }

        fn create(&self, key: &str, bytes: u64, contents: target::Contents<'_>) -> io::Result<()> {
            let mut node = self.1.lock().expect("no panic");
            node.put(7, b"short");
            let revision = node.store.stats().revision;
            (0..3).for_each(|_| node.apply(&[Command::Compact { revision }]));
            let has_ended = (0..3000).any(|_| {
                sleep(Duration::from_millis(10));
                self.2.copies.kept() == 0
            });
            assert!(has_ended, "the copy keeps {} bytes", self.2.copies.kept());
            self.0.create(key, bytes, contents)
        }

        fn remove(&self, keys: &[&str]) -> io::Result<()> {
            self.0.remove(keys)
        }
    }

    let (place, activity) = (Place::new(), Arc::<Activity>::default());
    activity.copies.set_limit(10_000);
    let mut node = Node::from(&Store::new().with_activity(Arc::clone(&activity)));
    node.put(7, &vec![0; 500_000]);
    node.ship(&place);
    let chain = node.position.as_ref().expect("the node leads").chain.clone();
    let copy = (node.store.clone(), Moment::now(&node.store));
    let late = Late(&*place.target, Mutex::new(&mut node), &activity);
    let full = full::store(&late, &chain, copy, place.folder.path()).expect("the target works");
    assert!(full.bytes > 3_500_000 && Checks::default().is_intact(&*place.target, &full).expect("it exists"));
}

#[test]
fn a_record_that_skips_to_the_end_of_the_revisions_is_damaged() {
    let mut node = Node::from(&Store::new());
    node.apply(&[Command::SkipRevisions { to: 1 << 62 }]);
    let mut records = node.journal.segment(1).unwrap().unwrap().records.to_vec();
    assert!(decode(records.clone().into()).is_ok());
    *records.last_chunk_mut().unwrap() = u64::MAX.to_le_bytes();
    assert!(decode(records.into()).unwrap_err().to_string().contains("skips to revision"));
}
