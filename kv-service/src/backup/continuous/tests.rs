//! Tests backup formats and restores without a running node. The whole-node simulation covers the background tasks.

mod chains;
mod compression;
mod damage;
mod false_alarms;
mod revived;
mod times;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use kv_client::command::{AccessChange, Command, Envelope, Operation, PasswordHash, ROOT, Transaction};
use parking_lot::Mutex;
use raft_core::block::{Block, BlockBuilder, EntryKind};
use raft_core::node::Clock;
use raft_core::state_machine::StateMachine;
use raft_core::types::Term;
use tempfile::TempDir;

use super::catalog::{Catalog, Chain};
use super::full::{self, FullBackupDue, IntegrityCache};
use super::names::{Kind, Object};
use super::replay::{Problem, Reader};
use super::report::Coverage;
use super::target::Target;
use super::upload_cursor::{Position, Writer};
use super::*;
use crate::backup::{Backup, BackupError};
use crate::config::{Location, RestorePointArgs};
use crate::store::journal::{HistoryPoint, Journal, decode};
use crate::store::wall_clock::{WallClock, system_ms};
use crate::store::{Activity, Store, VERSION_5, encode_header};

const CLUSTER: &str = "c1";

struct Fixture {
    directory: TempDir,
    location: Location,
    target: Box<dyn Target>,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let location = Location::parse(directory.path()).expect("a path");
        Self { target: location.open(None).expect("a directory opens"), location, directory }
    }

    fn catalog(&self) -> Catalog {
        Catalog::list(&*self.target, CLUSTER).expect("the directory exists")
    }

    fn chains(&self) -> Vec<Chain> {
        self.catalog().merged(&*self.target).expect("the directory exists")
    }

    fn entries(&self) -> Vec<Object> {
        self.chains()[0].entry_objects().cloned().collect()
    }

    /// Restores from a subdirectory of the target, with the clock set an hour ahead.
    fn restore_from(&self, subdirectory: &str, moment: &RestorePointArgs) -> Result<Backup, BackupError> {
        let opened =
            ContinuousBackup::open(&self.directory.path().join(subdirectory))?.expect("it has objects");
        opened.with_clock(Arc::new(|| system_ms() + 3_600_000)).read(moment, &|_| {})
    }

    fn restore_revision(&self, revision: u64) -> Result<Backup, BackupError> {
        self.restore_from(
            "",
            &RestorePointArgs { to_revision: Some(revision), ..RestorePointArgs::default() },
        )
    }

    /// Returns the restored revision, or the error.
    fn revision_at_time(&self, time_ms: u64) -> Result<u64, String> {
        let to_time = Some(UNIX_EPOCH + Duration::from_millis(time_ms));
        let read = self.restore_from("", &RestorePointArgs { to_time, ..RestorePointArgs::default() });
        read.map(|backup| backup.store.stats().revision).map_err(|error| error.to_string())
    }

    fn restore_latest(&self) -> Result<Backup, BackupError> {
        self.restore_from("", &RestorePointArgs::default())
    }

    fn coverage(&self, listing: Listing) -> (Vec<(u64, u64)>, Vec<String>) {
        let reader = Reader {
            location: &self.location,
            target: &*self.target,
            progress: &|_, _| {},
            allowance: crate::memory::Allowance::new(0),
        };
        let mut found = (Vec::new(), Vec::new());
        for chain in self.chains() {
            let Coverage { ranges, problems, .. } =
                Coverage::for_chain(&reader, &chain, &self.chains(), listing).expect("the directory exists");
            found.0.extend(ranges.iter().map(|(first, last)| (first.revision, last.revision)));
            found.1.extend(reader.describe_missing_full(&chain).map(|problem| problem.text));
            found.1.extend(Problem::texts(problems));
        }
        found
    }

    fn ranges(&self) -> (Vec<(u64, u64)>, Vec<String>) {
        self.coverage(Listing::Contents)
    }

    fn path(&self, object: &Object) -> PathBuf {
        self.directory.path().join(&object.key)
    }

    fn corrupt(&self, object: &Object) {
        let mut bytes = fs::read(self.path(object)).expect("the object exists");
        bytes[100] ^= 1;
        fs::write(self.path(object), bytes).expect("the object is writable");
    }

    fn apply_retention(&self, cutoff: u64) {
        retention::apply(&*self.target, &mut IntegrityCache::default(), &self.catalog(), None, Some(cutoff))
            .expect("the directory exists");
    }
}

/// Builds the store's next log block.
fn block(store: &Store, commands: &[Command<'_>], cluster_time_micros: u64, wall_ms: Option<u64>) -> Block {
    let mut builder = BlockBuilder::new();
    for command in commands {
        let mut payload =
            encode_header(&Envelope { cluster_time_micros, ..Envelope::default() }, false, wall_ms).to_vec();
        command.encode(&mut payload).expect("a short command");
        builder.push(EntryKind::Normal, &[&payload]);
    }
    builder.finish(store.stats().applied_index.next(), Term(1)).expect("a command")
}

fn empty_store(cluster_version: u32) -> Store {
    crate::store::fuzz::empty_store(cluster_version)
}

/// A store and its journal, standing in for a node.
struct Node {
    store: Store,
    journal: Journal,
    position: Option<Position>,
    cluster: &'static str,
}

impl Node {
    fn from_store(store: &Store) -> Self {
        let journal = Journal::new(WallClock::new(Arc::new(system_ms), Clock::new()));
        journal.set_caught_up();
        Self {
            store: store.clone().with_journal(Some(journal.clone())),
            journal,
            position: None,
            cluster: CLUSTER,
        }
    }

    /// A leader at revision 2, with a full backup.
    fn leader(fixture: &Fixture, cluster_version: u32) -> Self {
        let mut node = Self::from_store(&empty_store(cluster_version));
        node.put(1, b"first");
        node.ship(fixture);
        node.full_backup(fixture);
        node
    }

    /// Uses the resulting revision as the cluster time, so that tests can give retention cutoffs as revisions.
    fn next_block(&self, commands: &[Command<'_>]) -> Block {
        let wall_ms = (self.store.cluster_version() >= VERSION_5).then(system_ms);
        block(&self.store, commands, self.store.stats().revision + commands.len() as u64, wall_ms)
    }

    fn apply(&mut self, commands: &[Command<'_>]) -> Block {
        let block = self.next_block(commands);
        self.apply_block(&block);
        block
    }

    fn apply_block(&mut self, block: &Block) {
        self.store.apply(std::slice::from_ref(block), &mut Vec::new()).expect("known commands");
    }

    /// Creates `count` revisions in one batch.
    fn put(&mut self, count: u64, value: &[u8]) -> Block {
        let revision = self.store.stats().revision;
        let keys: Vec<_> = (revision..revision + count).map(|number| (number % 7).to_string()).collect();
        let put = |key| Command::Transaction(Transaction::of(Operation::put(key, value)));
        self.apply(&keys.iter().map(|key| put(key.as_bytes())).collect::<Vec<_>>())
    }

    fn try_ship(&mut self, fixture: &Fixture, has_mark: bool) -> io::Result<()> {
        let clock = self.journal.clock();
        let writer =
            Writer { target: &*fixture.target, journal: &self.journal, clock, random: &rand::random };
        let position = match &mut self.position {
            Some(position) => position,
            none => {
                let catalog = Catalog::list(writer.target, self.cluster)?;
                let found = Position::find(writer, self.cluster, &catalog)?;
                none.insert(found.unwrap_or_else(|| Position::new_chain(writer, self.cluster, &catalog)))
            }
        };
        let mark = has_mark
            .then(|| entries::Mark { at: HistoryPoint::from_store(&self.store, system_ms()), cluster_ms: 0 });
        position.ship(writer, self.journal.last_index(), mark)?;
        // Give each step a distinct timestamp.
        sleep(Duration::from_millis(2));
        Ok(())
    }

    fn ship(&mut self, fixture: &Fixture) {
        self.try_ship(fixture, false).expect("the target works");
    }

    fn full_backup(&self, fixture: &Fixture) -> Object {
        self.full_backup_to(&*fixture.target, fixture, self.store.clone())
    }

    fn full_backup_to(&self, target: &dyn Target, fixture: &Fixture, copy: Store) -> Object {
        let directory = &self.position.as_ref().expect("the node leads").path;
        let full = full::upload_and_verify(
            target,
            &mut IntegrityCache::default(),
            directory,
            copy,
            system_ms(),
            fixture.directory.path(),
        );
        sleep(Duration::from_millis(2));
        full.expect("the target works")
    }

    /// Stores `objects` objects with 10 revisions each.
    fn grow(&mut self, fixture: &Fixture, objects: usize) {
        for _ in 0..objects {
            self.put(10, b"value");
            self.ship(fixture);
        }
    }
}

#[test]
fn each_revision_and_time_is_restored_across_two_leaders() {
    for (cluster_version, directories) in [(4, 1), (5, 2), (6, 2)] {
        let fixture = Fixture::new();
        let mut old = Node::from_store(&empty_store(cluster_version));
        let mut new = Node::from_store(&old.store);
        let mut reference = Node::from_store(&old.store);
        let first = old.put(1, b"first");
        [&mut new, &mut reference].into_iter().for_each(|node| node.apply_block(&first));
        old.ship(&fixture);
        old.full_backup(&fixture);
        let mut states = vec![reference.store.checkpoint()];
        let mut times = Vec::new();
        for round in 0..6 {
            let block = old.put(5, b"value");
            new.apply_block(&block);
            for index in block.entries().map(|entry| entry.id.index) {
                reference.apply_block(&block.slice(index, index));
                states.push(reference.store.checkpoint());
            }
            times.push((system_ms(), reference.store.stats().revision));
            // The old leader still writes after the new one has started.
            for (node, rounds) in [(&mut old, [0, 1, 4]), (&mut new, [2, 3, 5])] {
                if rounds.contains(&round) {
                    node.ship(&fixture);
                }
            }
        }
        assert_eq!(fixture.catalog().directories(CLUSTER).count(), directories);
        assert_eq!(
            [fixture.ranges(), fixture.coverage(Listing::Names)],
            [0; 2].map(|_| (vec![(2, 32)], Vec::new()))
        );
        for (revision, state) in (2..).zip(states) {
            assert_eq!(fixture.restore_revision(revision).unwrap().store.checkpoint(), state, "{revision}");
        }
        for (time, revision) in &times[..5] {
            assert_eq!(fixture.revision_at_time(*time), Ok(*revision));
        }
        assert!(fixture.restore_revision(33).unwrap_err().to_string().contains("use --to-revision 32"));
        assert!(fixture.restore_revision(1).unwrap_err().to_string().contains("the oldest restore point"));
    }
}

#[test]
fn objects_are_private_and_omit_the_token_secret() {
    let (fixture, secret) = (Fixture::new(), *b"0123456789abcdefghijklmnopqrstuv");
    let mut node = Node::leader(&fixture, 6);
    let password = Some(PasswordHash { iterations: 1, salt: [1; 16], hash: [2; 32] });
    for change in [
        AccessChange::AddUser { name: ROOT.to_owned(), password },
        AccessChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() },
        AccessChange::Enable,
    ] {
        node.apply(&[Command::ChangeAccess { secret: Box::new(secret), change: Box::new(change) }]);
    }
    assert_eq!(node.store.access().secret(), Some(&secret));
    node.ship(&fixture);
    node.full_backup(&fixture);
    node.apply(&[Command::SkipRevisions { to: 5 }]);
    node.ship(&fixture);
    assert_eq!(fixture.ranges().1, Vec::<String>::new());
    let restored = fixture.restore_latest().unwrap().store;
    assert_eq!(restored.checkpoint(), node.store.clone().without_secret().checkpoint());
    for path in fixture.catalog().objects().map(|object| fixture.path(object)) {
        assert!(!fs::read(&path).unwrap().windows(32).any(|bytes| bytes == secret), "{path:?}");
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&path), mode(path.parent().unwrap())), (0o600, 0o700));
    }
}

#[test]
fn error_names_the_bad_object_and_the_last_good_revision() {
    let other = Fixture::new();
    let mut other_node = Node::leader(&other, 5);
    other_node.put(9, b"other");
    other_node.apply(&[Command::SkipRevisions { to: 12 }]);
    other_node.ship(&other);
    other_node.grow(&other, 1);
    let foreign = other.path(&other.entries()[2]);
    type Fault<'a> = &'a dyn Fn(&Fixture, &Object);
    let faults: [(&str, Fault<'_>); 5] = [
        ("is missing", &|fixture, object| fs::remove_file(fixture.path(object)).unwrap()),
        ("checksum", &|fixture, object| fixture.corrupt(object)),
        ("too short", &|fixture, object| fs::write(fixture.path(object), "").unwrap()),
        ("a different backup chain", &|fixture, object| {
            _ = fs::copy(&foreign, fixture.path(object)).unwrap()
        }),
        ("its name", &|fixture, object| {
            _ = fs::copy(fixture.path(&fixture.entries()[1]), fixture.path(object)).unwrap()
        }),
    ];
    for (message, fault) in faults {
        let fixture = Fixture::new();
        let mut node = Node::leader(&fixture, 6);
        node.grow(&fixture, 3);
        let object = fixture.entries()[2].clone();
        fault(&fixture, &object);
        let error = fixture.restore_latest().unwrap_err();
        let name = object.key.rsplit_once("_r").unwrap().0;
        let is_named =
            [name, message, "use --to-revision 12"].iter().all(|part| error.to_string().contains(part));
        assert!(is_named && matches!(error, BackupError::Incomplete { .. }), "{error}");
        assert_eq!(fixture.restore_revision(12).unwrap().store.stats().revision, 12);
        assert!(
            fixture.restore_revision(13).is_err() && fixture.revision_at_time(object.end.time_ms).is_err()
        );
        node.full_backup(&fixture);
        node.grow(&fixture, 1);
        let (ranges, problems) = fixture.ranges();
        assert_eq!((ranges, problems.len()), (vec![(2, 12), (32, 42)], 1));
        assert_eq!(fixture.coverage(Listing::Names).1.len(), usize::from(message == "is missing"));
    }
}

#[test]
fn corrupt_full_backup_falls_back_to_an_older_one() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 6);
    node.grow(&fixture, 1);
    let second = node.full_backup(&fixture);
    node.grow(&fixture, 1);
    assert_eq!(fixture.ranges(), (vec![(2, 22)], Vec::new()));
    fixture.corrupt(&second);
    let Backup { store, warnings, .. } = fixture.restore_latest().unwrap();
    assert_eq!(store.checkpoint(), node.store.checkpoint());
    assert!(warnings[0].contains(&second.key), "{warnings:?}");
    assert_eq!((fixture.ranges().0, fixture.ranges().1.len()), (vec![(2, 22)], 1));
}

#[test]
fn retention_keeps_an_intact_full_backup_before_the_cutoff() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 6);
    let mut fulls: Vec<_> = fixture.chains()[0].full_backups().cloned().collect();
    for _ in 0..3 {
        node.grow(&fixture, 2);
        fulls.push(node.full_backup(&fixture));
    }
    node.grow(&fixture, 1);
    let directory = fixture.path(&fulls[0]).with_file_name("");
    let foreign_files = [
        directory.join("backup.kvd"),
        fixture.directory.path().join(fulls[0].key.replacen(CLUSTER, "c2", 1)),
    ];
    for path in &foreign_files {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "not ours").unwrap();
    }
    fixture.apply_retention(21);
    assert_eq!(fixture.ranges().0, [(2, 72)]);
    fixture.apply_retention(22);
    assert_eq!(fixture.ranges(), (vec![(22, 72)], Vec::new()));
    fixture.corrupt(&fulls[3]);
    fixture.apply_retention(u64::MAX);
    assert_eq!(fixture.ranges().0, [(42, 72)]);
    assert_eq!(fixture.entries().len(), 4);

    // The old chain stays until the new one has a full backup.
    node.put(1, b"lost");
    let mut next = Node::from_store(&node.store);
    next.put(9, b"value");
    next.ship(&fixture);
    fixture.apply_retention(u64::MAX);
    assert_eq!(fixture.ranges().0, [(42, 72)]);
    next.full_backup(&fixture);
    fixture.apply_retention(u64::MAX);
    assert_eq!(fixture.ranges(), (vec![(82, 82)], Vec::new()));
    assert!(foreign_files.iter().all(|path| path.exists()));
}

#[test]
fn an_idle_cluster_keeps_two_marks() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 6);
    let idle_since_ms = system_ms();
    (0..5).for_each(|_| node.try_ship(&fixture, true).unwrap());
    fixture.apply_retention(0);
    assert_eq!(fixture.catalog().objects().filter(|object| object.is_mark()).count(), 2);
    assert_eq!(fixture.revision_at_time(idle_since_ms + 4), Ok(2));
}

#[test]
fn a_full_backup_is_due_after_a_gap_or_at_the_age_or_replay_limit() {
    let object = |kind, index, bytes| {
        Object::new("c/a", kind, HistoryPoint { index, revision: 1, time_ms: 1000 }, bytes)
    };
    let entries = |first, index, bytes| object(Kind::Entries { first }, index, bytes);
    let fixture = Fixture::new();
    let due = |objects: &[Object], stale_cutoff_ms| {
        let chain = &Catalog::from_objects(objects.iter().cloned()).leaf_chains()[0];
        full::due(&*fixture.target, &mut IntegrityCache::default(), chain, Some(stale_cutoff_ms))
    };
    let full = object(Kind::Full, 5, 1 << 30);
    let limit = 2 << 30;
    assert_eq!(due(&[entries(1, 5, 1)], 0), FullBackupDue::Missing);
    assert_eq!(due(&[full.clone(), entries(7, 9, 1)], 0), FullBackupDue::Missing);
    assert_eq!(due(&[full.clone(), entries(1, 5, 1)], 99_000), FullBackupDue::After(limit));
    assert_eq!(
        due(&[full.clone(), entries(2, 7, 1), entries(8, 9, 1)], 999),
        FullBackupDue::After(limit - 2)
    );
    assert_eq!(due(&[full.clone(), entries(6, 9, 1)], 1000), FullBackupDue::Stale);
    assert_eq!(due(&[full, entries(6, 9, limit)], 0), FullBackupDue::Stale);
}

#[test]
fn a_mistyped_bucket_does_not_become_a_directory() {
    for text in
        ["", "s3:/bucket", "S3://bucket", "gs://bucket", "s3://", "s3://key:secret@bucket", "s3://b/../x"]
    {
        assert!(Location::parse(Path::new(text)).is_err(), "{text}");
    }
    #[cfg(feature = "s3")]
    assert_eq!(Location::parse(Path::new("s3://b//x/y/")).unwrap().to_string(), "s3://b/x/y");
}

#[test]
fn a_hung_upload_releases_its_store_copy() {
    /// On upload, overwrites all of the node's values, then blocks until the backup has released its copy of the store.
    struct StalledTarget<'a>(&'a dyn Target, Mutex<&'a mut Node>, &'a Activity);

    impl Target for StalledTarget<'_> {
        fn list(&self, directory: &str, after: &str) -> io::Result<Vec<(String, u64)>> {
            self.0.list(directory, after)
        }

        fn now_ms(&self) -> io::Result<Option<u64>> {
            self.0.now_ms()
        }

        fn exists(&self, key: &str) -> io::Result<bool> {
            self.0.exists(key)
        }

        fn open(&self, key: &str) -> io::Result<Box<dyn io::Read + '_>> {
            self.0.open(key)
        }

        fn create(&self, key: &str, bytes: u64, contents: target::Contents<'_>) -> io::Result<()> {
            let mut node = self.1.lock();
            node.put(7, b"short");
            let revision = node.store.stats().revision;
            (0..3).for_each(|_| _ = node.apply(&[Command::Compact { revision }]));
            let is_released = (0..3000).any(|_| {
                sleep(Duration::from_millis(10));
                self.2.copies.pinned_bytes() == 0
            });
            assert!(is_released, "the store copy still pins {} bytes", self.2.copies.pinned_bytes());
            self.0.create(key, bytes, contents)
        }

        fn remove(&self, keys: &[&str]) -> io::Result<()> {
            self.0.remove(keys)
        }
    }

    let (fixture, activity) = (Fixture::new(), Arc::<Activity>::default());
    activity.copies.set_quota_share(10_000);
    let mut node = Node::from_store(&Store::new().with_activity(Arc::clone(&activity)));
    node.put(7, &vec![0; 500_000]);
    node.ship(&fixture);
    let writer = Node { position: node.position.clone(), ..Node::from_store(&Store::new()) };
    let copy = node.store.clone();
    let stalled = StalledTarget(&*fixture.target, Mutex::new(&mut node), &activity);
    assert!(writer.full_backup_to(&stalled, &fixture, copy).bytes > 3_500_000);
}

#[test]
fn a_skip_to_the_max_revision_is_rejected() {
    let mut node = Node::from_store(&Store::new());
    node.apply(&[Command::SkipRevisions { to: 1 << 62 }]);
    let mut records = node.journal.segment(1).unwrap().unwrap().records.to_vec();
    assert!(decode(records.clone().into()).is_ok());
    *records.last_chunk_mut().unwrap() = u64::MAX.to_le_bytes();
    assert!(decode(records.into()).unwrap_err().to_string().contains("skips to revision"));
}
