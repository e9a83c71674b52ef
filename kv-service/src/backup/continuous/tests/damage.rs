//! Objects that are unreadable or gone while the target works, and what the scrub downloads.

use std::os::unix::fs::symlink;

use tokio::time::advance;

use super::*;
use crate::backup::continuous::scrub::Scrub;

/// Replaces an object by a symlink to itself, which not even root can examine or open. Returns its contents.
fn make_unreadable(fixture: &Fixture, object: &Object) -> Vec<u8> {
    let path = fixture.path(object);
    let contents = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    symlink(&path, &path).unwrap();
    contents
}

fn our_chain(fixture: &Fixture, node: &Node) -> Chain {
    fixture.catalog().chain(&node.position.as_ref().unwrap().path).unwrap()
}

/// Records the keys of the objects that are opened, and returns none if `refuses_reads` is set.
struct Observed<'a> {
    inner: &'a dyn Target,
    opened: Mutex<Vec<String>>,
    refuses_reads: bool,
}

impl Target for Observed<'_> {
    fn list(&self, directory: &str, after: &str) -> io::Result<Vec<(String, u64)>> {
        self.inner.list(directory, after)
    }

    fn exists(&self, key: &str) -> io::Result<bool> {
        self.inner.exists(key)
    }

    fn open(&self, key: &str) -> io::Result<Box<dyn io::Read + '_>> {
        self.opened.lock().push(key.to_owned());
        if self.refuses_reads { Err(io::ErrorKind::PermissionDenied.into()) } else { self.inner.open(key) }
    }

    fn create(&self, key: &str, bytes: u64, contents: target::Contents<'_>) -> io::Result<()> {
        self.inner.create(key, bytes, contents)
    }

    fn remove(&self, keys: &[&str]) -> io::Result<()> {
        self.inner.remove(keys)
    }

    fn now_ms(&self) -> io::Result<Option<u64>> {
        self.inner.now_ms()
    }
}

#[test]
fn unreadable_entries_stop_no_upload_and_are_named_until_they_can_be_read() {
    let fixture = Fixture::new();
    let target = &*fixture.target;
    let mut node = Node::leader(&fixture, 7);
    node.grow(&fixture, 1);
    let object = fixture.entries().pop().unwrap();
    let contents = make_unreadable(&fixture, &object);
    node.grow(&fixture, 1);
    let mut integrity = IntegrityCache::default();
    let mut scrub = Scrub::new();
    assert!(!scrub.run(target, &mut integrity, &our_chain(&fixture, &node)).unwrap());
    node.full_backup(&fixture);
    assert!(scrub.run(target, &mut integrity, &our_chain(&fixture, &node)).unwrap());
    assert!(integrity.damages.warning().unwrap().contains(&format!("unreadable object {}", object.key)));
    assert_eq!(fixture.restore_latest().unwrap().store.checkpoint(), node.store.checkpoint());

    fs::remove_file(fixture.path(&object)).unwrap();
    fs::write(fixture.path(&object), contents).unwrap();
    integrity.refresh(target, &fixture.catalog());
    assert_eq!(integrity.damages.warning(), None);
}

#[test]
fn an_outage_is_not_blamed_on_an_object() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 7);
    node.grow(&fixture, 1);
    let chain = our_chain(&fixture, &node);
    fs::remove_dir_all(fixture.directory.path()).unwrap();
    let mut integrity = IntegrityCache::default();
    assert!(Scrub::new().run(&*fixture.target, &mut integrity, &chain).is_err());
    assert_eq!(integrity.damages.warning(), None);
}

#[test]
fn an_unreadable_full_backup_stops_neither_a_restore_nor_retention() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 7);
    node.grow(&fixture, 1);
    let unreadable = node.full_backup(&fixture);
    make_unreadable(&fixture, &unreadable);
    let restored = fixture.restore_latest().unwrap();
    assert_eq!(restored.store.checkpoint(), node.store.checkpoint());
    assert!(restored.warnings[0].contains(&unreadable.key), "{:?}", restored.warnings);
    assert!(!IntegrityCache::default().is_newest_intact(&*fixture.target, &unreadable).unwrap());
    fixture.apply_retention(u64::MAX);
    assert_eq!(fixture.chains()[0].full_backups().count(), 2);

    // The cluster is idle, so the replacement has the same log index.
    let replacement = node.full_backup(&fixture);
    fixture.apply_retention(u64::MAX);
    assert_eq!(Vec::from_iter(fixture.chains()[0].full_backups()), [&replacement]);
}

#[test]
fn a_chain_that_cannot_be_compared_is_kept_and_stops_nothing() {
    let fixture = Fixture::new();
    let target = &*fixture.target;
    let mut old = Node::leader(&fixture, 7);
    let mut new = Node::from_store(&old.store);
    new.apply_block(&old.put(1, b"value"));
    new.ship(&fixture);
    old.ship(&fixture);
    let late = our_chain(&fixture, &old).entry_objects().next_back().unwrap().clone();
    make_unreadable(&fixture, &late);
    new.grow(&fixture, 2);
    new.full_backup(&fixture);
    let chain = our_chain(&fixture, &new);
    let unmatched =
        divergence::find(target, &mut IntegrityCache::default(), &fixture.catalog(), &chain).unwrap();
    assert!(unmatched.diverged.is_empty() && unmatched.describe_undecided().unwrap().contains(&late.key));
    assert_eq!(fixture.restore_latest().unwrap().store.checkpoint(), new.store.checkpoint());
    fixture.apply_retention(u64::MAX);
    assert!(fixture.catalog().objects().any(|object| object.key == late.key));
    let chain_after = our_chain(&fixture, &new);
    assert_eq!(chain_after.objects.len(), chain.objects.len() - 2);
    assert_eq!(scrub::describe_gap(&fixture.catalog(), &chain_after, u64::MAX), None);
}

#[test]
fn a_target_that_returns_nothing_gets_ever_fewer_full_backups() {
    let fixture = Fixture::new();
    let node = Node::leader(&fixture, 7);
    let target = Observed { inner: &*fixture.target, opened: Mutex::default(), refuses_reads: true };
    let directory = &node.position.as_ref().unwrap().path;
    let mut integrity = IntegrityCache::default();
    for time_ms in 1..=12 {
        let store = node.store.clone();
        full::upload_and_verify(&target, &mut integrity, directory, store, time_ms, fixture.directory.path())
            .unwrap_err();
    }
    assert!(integrity.check_upload_pause().unwrap_err().to_string().contains("cannot read back"));
    let chain = our_chain(&fixture, &node);
    assert!(integrity.is_newest_intact(&*fixture.target, full::newest(&chain).unwrap()).unwrap());
    integrity.check_upload_pause().unwrap();
}

#[test]
fn vanished_entries_are_reported_until_they_would_have_expired() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 7);
    node.grow(&fixture, 3);
    let gap = |uploaded| scrub::describe_gap(&fixture.catalog(), &our_chain(&fixture, &node), uploaded);
    assert_eq!(gap(u64::MAX), None);
    let lost = fixture.entries()[2].clone();
    let first = lost.first_index().unwrap();
    fs::remove_file(fixture.path(&lost)).unwrap();
    assert_eq!(gap(first - 1), None, "a listing may skip an object that is being uploaded");
    node.full_backup(&fixture);
    assert!(gap(u64::MAX).unwrap().contains(&format!("log entry {first} ")));
    fixture.apply_retention(u64::MAX);
    assert_eq!(gap(u64::MAX), None);
}

#[test]
fn retention_spares_the_copies_that_an_operator_keeps_in_the_target() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 7);
    let first = fixture.chains()[0].full_backups().next().unwrap().clone();
    let copies = [CLUSTER.to_owned(), format!("{CLUSTER}/keep"), format!("{}.bak", first.directory())]
        .map(|directory| fixture.directory.path().join(first.key.replace(first.directory(), &directory)));
    for copy in &copies {
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::copy(fixture.path(&first), copy).unwrap();
    }
    for _ in 0..2 {
        node.grow(&fixture, 2);
        node.full_backup(&fixture);
    }
    // Once the entries of its time have expired, a copy no longer counts as a diverged chain.
    for object in our_chain(&fixture, &node).entries_between(0, first.end.index) {
        fs::remove_file(fixture.path(object)).unwrap();
    }
    fixture.apply_retention(u64::MAX);
    assert!(!fixture.path(&first).exists() && copies.iter().all(|copy| copy.exists()));
}

#[test]
fn new_entries_are_read_once_and_the_whole_backup_once_a_day() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 7);
    let target = Observed { inner: &*fixture.target, opened: Mutex::default(), refuses_reads: false };
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let mut integrity = IntegrityCache::default();
    let mut scrub = runtime.block_on(async { Scrub::new() });
    let mut downloads_in = |hours: u32, chain: &Chain| {
        runtime.block_on(async {
            for _ in 0..hours * 6 {
                assert!(scrub.run(&target, &mut integrity, chain).unwrap());
                assert!(integrity.is_newest_intact(&target, full::newest(chain).unwrap()).unwrap());
                advance(Duration::from_mins(10)).await;
            }
        });
        std::mem::take(&mut *target.opened.lock()).len()
    };
    node.grow(&fixture, 2);
    assert_eq!(downloads_in(12, &our_chain(&fixture, &node)), 3);
    node.grow(&fixture, 1);
    assert_eq!(downloads_in(12, &our_chain(&fixture, &node)), 1);
    assert_eq!(downloads_in(48, &our_chain(&fixture, &node)), 2 * 4);
}

#[test]
fn only_a_missing_directory_under_an_existing_parent_is_absent() {
    let fixture = Fixture::new();
    let root = fixture.directory.path();
    let open = |name: &str| Location::parse(&root.join(name)).unwrap().open(Some(root)).unwrap();
    fs::write(root.join("file"), "").unwrap();
    symlink("unmounted/kvd", root.join("link")).unwrap();
    assert!(open("new").is_absent().unwrap() && !root.join("new").exists());
    assert!(open("unmounted/kvd").is_absent().unwrap_err().to_string().contains("its parent directory"));
    assert!(open("file/kvd").is_absent().is_err());
    for name in ["link", "file"] {
        assert!(!open(name).is_absent().unwrap() && open(name).check_available().is_err(), "{name}");
    }
}
