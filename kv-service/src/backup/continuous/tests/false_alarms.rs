//! Tests that backup checks distinguish real faults from harmless states that look similar. A *mark* is an idle
//! heartbeat in the backup.

use std::assert_matches;

use super::selection::RestorePoint;
use super::*;
use crate::config::time::Time;
use crate::store::MIN_BUMP;

const HOUR_MS: u64 = 3_600_000;

fn open(fixture: &Fixture, ahead_ms: u64) -> ContinuousBackup {
    let now_ms = fixture.chains().last().unwrap().end().time_ms + ahead_ms;
    ContinuousBackup::open(fixture.directory.path()).unwrap().unwrap().with_clock(Arc::new(move || now_ms))
}

fn divergence_warning(fixture: &Fixture, leader: &Node) -> Option<String> {
    let catalog = fixture.catalog();
    let our_chain = catalog.chain(&leader.position.as_ref().unwrap().path).unwrap();
    let unmatched = divergence::find(&*fixture.target, &mut IntegrityCache::default(), &catalog, &our_chain);
    divergence::describe(&unmatched.unwrap().diverged, &our_chain)
}

#[test]
fn an_old_leaders_mark_diverges_only_if_taken_after_the_next_term_began() {
    for (mark_ms, is_fork) in [(HOUR_MS / 4, false), (HOUR_MS, true)] {
        let fixture = Fixture::new();
        let old = Node::leader(&fixture, 6);
        let journal = Journal::new(WallClock::new(Arc::new(|| system_ms() + HOUR_MS / 2), Clock::new()));
        let store = old.store.clone().with_journal(Some(journal.clone()));
        let mut new = Node { store, journal, position: None, cluster: CLUSTER };
        let mut builder = BlockBuilder::new();
        builder.push(EntryKind::NoOp, &[]);
        new.apply_block(&builder.finish(old.store.stats().applied_index.next(), Term(2)).unwrap());
        new.ship(&fixture);
        let at = HistoryPoint::from_store(&old.store, system_ms() + mark_ms);
        let mark = Object::new(&old.position.unwrap().path, Kind::Mark { cluster_ms: 0 }, at, 0);
        fs::write(fixture.path(&mark), "").unwrap();
        assert_eq!(divergence_warning(&fixture, &new).is_some(), is_fork);
        assert_eq!(fixture.restore_latest().is_err(), is_fork);
    }
}

#[test]
fn warning_says_to_keep_the_only_full_backup() {
    let fixture = Fixture::new();
    let mut original = Node::leader(&fixture, 6);
    let mut copy = Node::from_store(&original.store);
    copy.put(1, b"other");
    copy.ship(&fixture);
    original.grow(&fixture, 1);
    assert!(divergence_warning(&fixture, &copy).unwrap().contains("Leave that directory in place"));
    copy.full_backup(&fixture);
    assert!(divergence_warning(&fixture, &copy).unwrap().contains("move that directory"));
    fs::remove_dir_all(fixture.directory.path().join(original.position.unwrap().path)).unwrap();
    assert_eq!(fixture.restore_latest().unwrap().store.checkpoint(), copy.store.checkpoint());
}

#[test]
fn a_restored_cluster_supersedes_the_original_only_if_the_original_stopped_first() {
    let chain = |cluster: &str, skipped: u64, [first, last]: [u64; 2], has_marks: bool| {
        let since = Time(first * 1000).to_file_name();
        let suffix = if has_marks { format!("_since-{since}") } else { String::new() };
        let directory = format!("{cluster}/{since}_1{suffix}");
        let end = |step, second| HistoryPoint {
            index: skipped + step,
            revision: skipped + step,
            time_ms: second * 1000,
        };
        let objects = [(Kind::Full, end(1, first)), (Kind::Entries { first: skipped + 2 }, end(2, last))];
        Catalog::from_objects(objects.into_iter().map(|(kind, end)| Object::new(&directory, kind, end, 0)))
            .leaf_chains()
            .remove(0)
    };
    for (case, skipped, parent_end, has_marks, is_ambiguous) in [
        ("a disaster", MIN_BUMP, 99, true, [false, false]),
        ("a drill", MIN_BUMP, 101, true, [true, true]),
        ("an empty start", 5, 99, true, [true, false]),
        ("a disaster in format 1", MIN_BUMP, 99, false, [true, false]),
        ("a drill in format 1", MIN_BUMP, 101, false, [true, true]),
    ] {
        let all = [chain("a", 0, [10, parent_end], has_marks), chain("b", skipped, [100, 300], true)];
        let competes = |point| selection::competes(&all[0], &all[1], &all, point, 400_000);
        assert_eq!([RestorePoint::Newest, RestorePoint::Time(200_000)].map(competes), is_ambiguous, "{case}");
    }
}

#[test]
fn objects_expired_after_listing_are_not_reported_missing() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 6);
    node.grow(&fixture, 2);
    let before_full = open(&fixture, HOUR_MS);
    node.full_backup(&fixture);
    node.grow(&fixture, 1);
    let after_full = open(&fixture, HOUR_MS);
    fixture.apply_retention(u64::MAX);
    for listed in [&before_full, &after_full] {
        let (text, is_intact) = listed.verify(&|_| {});
        assert!(is_intact && text.contains("from revision 22 "), "{text}");
        let expired = RestorePointArgs { to_revision: Some(5), ..RestorePointArgs::default() };
        assert_matches!(listed.read(&expired, &|_| {}), Err(BackupError::Options { .. }));
    }
}

#[test]
fn last_object_deleted_after_listing_is_reported_missing() {
    let fixture = Fixture::new();
    Node::leader(&fixture, 6).grow(&fixture, 2);
    let listed = open(&fixture, HOUR_MS);
    fs::remove_file(fixture.path(&fixture.entries()[2])).unwrap();
    assert!(!listed.verify(&|_| {}).1);
    assert!(listed.read(&RestorePointArgs::default(), &|_| {}).is_err());
}

#[test]
fn unfinished_and_foreign_objects_are_not_corruption() {
    let fixture = Fixture::new();
    let verdict = |ahead_ms| {
        let findings = open(&fixture, ahead_ms).report(Listing::Contents, None, &|_| {}).unwrap();
        (findings.is_intact, findings.is_inconclusive)
    };
    let mut first = Node::from_store(&empty_store(5));
    first.grow(&fixture, 1);
    assert_eq!([0, HOUR_MS].map(verdict), [(false, true), (false, false)]);
    let overdue = open(&fixture, 2000).report(Listing::Names, Some(Duration::from_secs(1)), &|_| {}).unwrap();
    assert!(!overdue.is_intact && !overdue.is_inconclusive);
    first.put(1, b"in the gap");
    let mut next = Node::from_store(&first.store);
    next.grow(&fixture, 1);
    let full = fixture.path(&next.full_backup(&fixture));
    fs::write(full.with_file_name("saved.kvd"), "foreign").unwrap();
    let unfinished = full.with_extension("kvd.0.kvd-unfinished");
    let file = fs::File::create(&unfinished).unwrap();
    assert_eq!(verdict(HOUR_MS), (true, false));

    fixture.target.remove_unfinished(CLUSTER).unwrap();
    assert!(unfinished.exists(), "the previous leader may still be writing the file");
    file.set_modified(UNIX_EPOCH).unwrap();
    fixture.target.remove_unfinished(CLUSTER).unwrap();
    assert!(!unfinished.exists());
}

#[test]
fn the_max_age_check_is_inconclusive_without_marks() {
    for (cluster_version, is_inconclusive) in [(4, true), (5, false)] {
        let fixture = Fixture::new();
        Node::leader(&fixture, cluster_version);
        let max_age = Some(Duration::from_secs(60));
        let findings = open(&fixture, HOUR_MS).report(Listing::Names, max_age, &|_| {}).unwrap();
        assert_eq!((findings.is_recent, findings.is_inconclusive), (false, is_inconclusive));
    }
}

#[test]
fn a_follower_finds_the_newest_object_across_leaders() {
    for cluster_version in [4, 5, 6] {
        let fixture = Fixture::new();
        let target = &*fixture.target;
        let mut old = Node::leader(&fixture, cluster_version);
        old.grow(&fixture, 3);
        let last = old.journal.last_index();
        let directories = tail::directories(target, CLUSTER).unwrap();
        let found = [1, last, last + 5000]
            .map(|near| tail::search(target, &directories, near, near).unwrap().unwrap());
        assert!(found.iter().all(|object| object.end.index == last), "{found:?}");
        let follow =
            || tail::newest_since(target, CLUSTER, &found[0]).unwrap().map(|object| object.end.index);
        assert_eq!(follow(), Some(last));
        Node::from_store(&old.store).grow(&fixture, 1);
        assert_eq!(follow(), Some(last + 10));
        fs::remove_dir_all(fixture.directory.path().join(CLUSTER)).unwrap();
        assert_eq!(follow(), None);
    }
}
