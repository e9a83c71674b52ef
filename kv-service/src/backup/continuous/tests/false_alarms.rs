//! Tests that correct operation raises no alarm, and that the fault which resembles it still does.

use super::selection::RestorePoint;
use super::*;
use crate::config::time::Time;
use crate::store::MIN_SKIPPED;

const HOUR_MS: u64 = 3_600_000;

fn open(place: &Place, ahead_ms: u64) -> ContinuousBackup {
    let now_ms = place.chains().last().unwrap().end().time_ms + ahead_ms;
    ContinuousBackup::open(place.directory.path()).unwrap().unwrap().with_clock(Arc::new(move || now_ms))
}

fn warning(place: &Place, leader: &Node) -> Option<String> {
    let catalog = place.catalog();
    let own = catalog.chain(&leader.position.as_ref().unwrap().path).unwrap();
    divergence::describe(&divergence::find(&*place.target, &catalog, &own).unwrap(), &own)
}

#[test]
fn a_late_mark_is_a_fork_only_if_the_next_term_had_begun_before_it() {
    for (mark_ms, is_fork) in [(HOUR_MS / 4, false), (HOUR_MS, true)] {
        let place = Place::new();
        let old = Node::leading(&place, 5);
        let journal = Journal::new(WallClock::new(Arc::new(|| system_ms() + HOUR_MS / 2), Clock::new()));
        let store = old.store.clone().with_journal(Some(journal.clone()));
        let mut new = Node { store, journal, position: None, cluster: CLUSTER };
        let mut builder = BlockBuilder::new();
        builder.push(EntryKind::NoOp, &[]);
        new.follow(&builder.finish(old.store.stats().applied_index.next(), Term(2)).unwrap());
        new.ship(&place);
        let at = Moment::of(&old.store, system_ms() + mark_ms);
        let mark = Object::new(&old.position.unwrap().path, Kind::Mark { cluster_ms: 0 }, at, 0);
        fs::write(place.path(&mark), "").unwrap();
        assert_eq!(warning(&place, &new).is_some(), is_fork);
        assert_eq!(place.newest().is_err(), is_fork);
    }
}

#[test]
fn the_advice_spares_the_directory_with_the_only_full_backup() {
    let place = Place::new();
    let mut original = Node::leading(&place, 5);
    let mut copy = Node::from(&original.store);
    copy.put(1, b"other");
    copy.ship(&place);
    original.grow(&place, 1);
    assert!(warning(&place, &copy).unwrap().contains("Leave that directory in place"));
    copy.full(&place);
    assert!(warning(&place, &copy).unwrap().contains("move that directory"));
    fs::remove_dir_all(place.directory.path().join(original.position.unwrap().path)).unwrap();
    assert_eq!(place.newest().unwrap().store.checkpoint(), copy.store.checkpoint());
}

#[test]
fn a_restored_cluster_supersedes_only_a_parent_that_had_ended() {
    let chain = |cluster: &str, skipped: u64, [first, last]: [u64; 2], has_marks: bool| {
        let since = Time(first * 1000).in_name();
        let suffix = if has_marks { format!("_since-{since}") } else { String::new() };
        let directory = format!("{cluster}/{since}_1{suffix}");
        let end =
            |step, second| Moment { index: skipped + step, revision: skipped + step, time_ms: second * 1000 };
        let objects = [(Kind::Full, end(1, first)), (Kind::Entries { first: skipped + 2 }, end(2, last))];
        Catalog::of(objects.into_iter().map(|(kind, end)| Object::new(&directory, kind, end, 0)))
            .ends()
            .remove(0)
    };
    for (case, skipped, parent_end, has_marks, asks) in [
        ("a disaster", MIN_SKIPPED, 99, true, [false, false]),
        ("a drill", MIN_SKIPPED, 101, true, [true, true]),
        ("an empty start", 5, 99, true, [true, false]),
        ("a disaster in format 1", MIN_SKIPPED, 99, false, [true, false]),
        ("a drill in format 1", MIN_SKIPPED, 101, false, [true, true]),
    ] {
        let all = [chain("a", 0, [10, parent_end], has_marks), chain("b", skipped, [100, 300], true)];
        let competes = |wanted| selection::competes(&all[0], &all[1], &all, wanted, 400_000);
        assert_eq!([RestorePoint::Newest, RestorePoint::Time(200_000)].map(competes), asks, "{case}");
    }
}

#[test]
fn objects_that_expire_after_the_list_are_not_lost() {
    let place = Place::new();
    let mut node = Node::leading(&place, 5);
    node.grow(&place, 2);
    let before_full = open(&place, HOUR_MS);
    node.full(&place);
    node.grow(&place, 1);
    let after_full = open(&place, HOUR_MS);
    place.retain_from(u64::MAX);
    for listed in [&before_full, &after_full] {
        let (text, is_intact) = listed.verify(&|_| {});
        assert!(is_intact && text.contains("from revision 22 "), "{text}");
        let expired = MomentArgs { to_revision: Some(5), ..MomentArgs::default() };
        assert!(matches!(listed.read(&expired, &|_| {}), Err(BackupError::Options { .. })));
    }
}

#[test]
fn a_last_object_that_disappears_after_the_list_is_lost() {
    let place = Place::new();
    Node::leading(&place, 5).grow(&place, 2);
    let listed = open(&place, HOUR_MS);
    fs::remove_file(place.path(&place.entries()[2])).unwrap();
    assert!(!listed.verify(&|_| {}).1);
    assert!(listed.read(&MomentArgs::default(), &|_| {}).is_err());
}

#[test]
fn unfinished_and_foreign_objects_are_not_corruption() {
    let place = Place::new();
    let verdict = |ahead_ms| {
        let findings = open(&place, ahead_ms).report(Listing::Contents, None, &|_| {}).unwrap();
        (findings.is_intact, findings.is_inconclusive)
    };
    let mut first = Node::from(&empty_store(5));
    first.grow(&place, 1);
    assert_eq!([0, HOUR_MS].map(verdict), [(false, true), (false, false)]);
    let overdue = open(&place, 2000).report(Listing::Names, Some(Duration::from_secs(1)), &|_| {}).unwrap();
    assert!(!overdue.is_intact && !overdue.is_inconclusive);
    first.put(1, b"in the gap");
    let mut next = Node::from(&first.store);
    next.grow(&place, 1);
    let full = place.path(&next.full(&place));
    fs::write(full.with_file_name("saved.kvd"), "foreign").unwrap();
    let unfinished = full.with_extension("kvd.0.kvd-unfinished");
    let file = fs::File::create(&unfinished).unwrap();
    assert_eq!(verdict(HOUR_MS), (true, false));

    place.target.remove_unfinished(CLUSTER).unwrap();
    assert!(unfinished.exists(), "the previous leader may still write it");
    file.set_modified(UNIX_EPOCH).unwrap();
    place.target.remove_unfinished(CLUSTER).unwrap();
    assert!(!unfinished.exists());
}

#[test]
fn only_a_backup_with_marks_is_known_to_be_too_old() {
    for (cluster_version, is_inconclusive) in [(4, true), (5, false)] {
        let place = Place::new();
        Node::leading(&place, cluster_version);
        let max_age = Some(Duration::from_secs(60));
        let findings = open(&place, HOUR_MS).report(Listing::Names, max_age, &|_| {}).unwrap();
        assert_eq!((findings.is_recent, findings.is_inconclusive), (false, is_inconclusive));
    }
}

#[test]
fn a_follower_finds_the_newest_object_across_leaders() {
    for cluster_version in [4, 5] {
        let place = Place::new();
        let target = &*place.target;
        let mut old = Node::leading(&place, cluster_version);
        old.grow(&place, 3);
        let last = old.journal.last();
        let directories = tail::directories(target, CLUSTER).unwrap();
        let found = [1, last, last + 5000]
            .map(|near| tail::search(target, &directories, near, near).unwrap().unwrap());
        assert!(found.iter().all(|object| object.end.index == last), "{found:?}");
        let follow = || tail::follow(target, CLUSTER, &found[0]).unwrap().map(|object| object.end.index);
        assert_eq!(follow(), Some(last));
        Node::from(&old.store).grow(&place, 1);
        assert_eq!(follow(), Some(last + 10));
        fs::remove_dir_all(place.directory.path().join(CLUSTER)).unwrap();
        assert_eq!(follow(), None);
    }
}
