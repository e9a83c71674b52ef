//! Tests gaps, copies of a cluster's disks, and several clusters in one target.

use super::*;

#[test]
fn a_leader_that_lacks_the_end_of_the_history_starts_a_new_one() {
    let place = Place::new();
    let mut node = Node::leading(&place, 5);
    node.grow(&place, 1);
    // The journal drops entries while the target is away.
    let large = vec![7; 1 << 20];
    (0..10).for_each(|_| _ = node.put(7, &large));
    assert!(node.try_ship(&place, false).unwrap_err().to_string().contains("cannot keep up"));
    node.position = None;
    node.put(7, b"small");
    node.ship(&place);
    let unfinished = place.newest().unwrap_err().to_string();
    assert!(
        unfinished.contains("not finished") && unfinished.contains("use --to-revision 12"),
        "{unfinished}"
    );
    node.full(&place);
    assert_eq!(place.ranges(), (vec![(2, 12), (89, 89)], Vec::new()));
    assert!(place.revision(50).unwrap_err().to_string().contains("use --to-revision 12"));
    assert_eq!(place.newest().unwrap().warnings, [""; 0]);
    let listed = ContinuousBackup::open(place.directory.path()).unwrap().unwrap().verify(&|_| {});
    assert!(listed.1 && listed.0.contains("gap between"), "{listed:?}");
}

#[test]
fn a_node_that_starts_from_a_snapshot_of_the_last_stored_entry_leaves_no_gap() {
    let place = Place::new();
    let mut restarted = Node::from(&Node::leading(&place, 5).store);
    restarted.grow(&place, 1);
    assert_eq!(place.ranges(), (vec![(2, 12)], Vec::new()));
}

/// Restores revision 7 from each choice in the error, and returns the values of a key.
fn choices(place: &Place) -> Vec<Vec<u8>> {
    let error = place.revision(7).unwrap_err().to_string();
    let root = format!("{}/", place.location);
    let paths = error.split(' ').filter_map(|word| word.strip_prefix(&root));
    let moment = MomentArgs { to_revision: Some(7), ..MomentArgs::default() };
    let value = |path| place.read_from(path, &moment).unwrap().store.get(b"6").unwrap().value.to_vec();
    let mut values: Vec<_> = paths.map(value).collect();
    values.sort();
    values
}

#[test]
fn the_two_sides_of_a_rollback_are_choices() {
    for cluster_version in [4, 5] {
        let place = Place::new();
        let mut old = Node::leading(&place, cluster_version);
        let mut new = Node::from(&old.store);
        old.grow(&place, 2);
        new.put(1, b"again");
        new.ship(&place);
        new.full(&place);
        new.put(9, b"again");
        new.ship(&place);
        assert_eq!(choices(&place), [b"again", b"value"]);
        assert!(place.newest().unwrap_err().to_string().contains("several backup chains"));
        // Only one side has these revisions.
        assert!(place.revision(20).unwrap().warnings[0].contains("also has"));
    }
}

#[test]
fn two_copies_that_continue_the_same_entry_keep_their_entries_apart() {
    let place = Place::new();
    let mut original = Node::leading(&place, 5);
    let mut copy = Node::from(&original.store);
    for _ in 0..2 {
        copy.put(4, b"other");
        copy.ship(&place);
        original.put(3, b"value");
        original.ship(&place);
    }
    assert_eq!(choices(&place), [b"other", b"value"]);
    assert_eq!(place.ranges(), (vec![(2, 8), (2, 10)], Vec::new()));
    assert_eq!(place.revision(2).unwrap().store.stats().revision, 2);
}

#[test]
fn clusters_with_the_same_revision_are_choices() {
    let place = Place::new();
    Node::leading(&place, 5).grow(&place, 1);
    let mut staging = Node { cluster: "c2", ..Node::from(&empty_store(5)) };
    staging.put(1, b"other");
    staging.ship(&place);
    staging.full(&place);
    staging.put(6, b"other");
    staging.ship(&place);
    assert_eq!(choices(&place), [b"other", b"value"]);
    assert!(place.newest().unwrap_err().to_string().contains("several clusters"));
    let restored = place.read_from("c2", &MomentArgs::default()).unwrap();
    assert!(restored.to_string().contains("of the cluster c2"), "{restored}");
    assert_eq!(restored.origin.unwrap().floor.after, 12);
}

#[test]
fn a_cluster_competes_for_a_time_only_if_it_may_be_the_original() {
    const DAY: u64 = 86_400;
    let chain = |cluster: &str, [first, last]: [u64; 2], has_marks: bool| {
        let since = crate::config::time::Time(first * 1000).in_name();
        let directory = format!(
            "{cluster}/{since}_1{}",
            if has_marks { format!("_since-{since}") } else { String::new() }
        );
        let end = |index, second| Moment { index, revision: 1, time_ms: second * 1000 };
        let objects = [(Kind::Full, end(1, first)), (Kind::Entries { first: 2 }, end(2, last))];
        Catalog::of(objects.into_iter().map(|(kind, end)| Object::new(&directory, kind, end, 0)))
            .ends()
            .remove(0)
    };
    for (case, other, has_marks, second, competes) in [
        ("it was lost, and then restored", [10, 99], true, 200, false),
        ("the same, but it may only have been quiet", [10, 99], false, 200, true),
        ("it has run beside a drill", [10, 150], true, 900, true),
        ("the same, long ago", [10, 150], true, 4 * DAY, false),
        ("it is a drill that has ended", [120, 150], true, 200, false),
        ("it is a drill that may still run", [120, 198], true, 200, true),
        ("it has begun later", [300, 400], true, 200, false),
    ] {
        let all = [chain("a", [100, 5 * DAY], true), chain("b", other, has_marks)];
        let wanted = selection::RestorePoint::Time(second * 1000);
        assert_eq!(selection::competes(&all[1], &all[0], &all, wanted, 5 * DAY * 1000), competes, "{case}");
    }
}

/// Lets the retention of a leader remove all that it can, as its review does.
fn review(place: &Place, node: &Node) -> Vec<Chain> {
    let target = &*place.target;
    let catalog = place.catalog();
    let own = catalog.chain(&node.position.as_ref().unwrap().path).unwrap();
    let diverged = divergence::find(target, &catalog, &own).unwrap();
    divergence::update_flags(target, &catalog, &diverged);
    retention::apply(target, &mut IntegrityCache::default(), &catalog, Some(&own), Some(u64::MAX)).unwrap();
    diverged
}

#[test]
fn the_retention_keeps_the_history_of_a_copy_and_that_from_before_a_rollback() {
    for is_rollback in [false, true] {
        let place = Place::new();
        let mut original = Node::leading(&place, 5);
        let mut copy = Node::from(&original.store);
        original.put(4, b"value");
        if is_rollback {
            original.ship(&place);
        }
        copy.put(1, b"other");
        copy.ship(&place);
        original.ship(&place);
        let path = original.position.unwrap().path;
        for _ in 0..4 {
            copy.put(9, b"other");
            copy.ship(&place);
            copy.full(&place);
            let diverged = review(&place, &copy);
            let own = place.catalog().chain(&copy.position.as_ref().unwrap().path).unwrap();
            assert!(divergence::describe(&diverged, &own).unwrap().contains(&path));
        }
        let kept = place.read_from(&path, &MomentArgs::default()).unwrap();
        assert_eq!(kept.store.get(b"5").unwrap().value, &b"value"[..]);
        for listing in [Listing::Names, Listing::Contents] {
            let (ranges, problems) = place.survey(listing);
            assert_eq!((ranges[0], ranges.last(), problems), ((2, 6), Some(&(39, 39)), Vec::new()));
        }

        fs::remove_dir_all(place.directory.path().join(path)).unwrap();
        assert!(review(&place, &copy).is_empty());
    }
}

#[test]
fn a_full_target_loses_entries_only_if_they_have_expired_and_make_space_for_a_full_backup() {
    let place = Place::new();
    let mut node = Node::leading(&place, 5);
    for _ in 0..3 {
        node.put(1, &[0; 10_000]);
        node.ship(&place);
    }
    let chain = &place.chains()[0];
    let make_space = |bytes, cutoff| retention::make_space(&*place.target, chain, bytes, cutoff).unwrap();
    assert!(!make_space(40_000, Some(u64::MAX)) && !make_space(15_000, Some(4)) && !make_space(15_000, None));
    assert_eq!(place.ranges().0, [(2, 5)]);
    assert!(make_space(15_000, Some(5)));
    assert_eq!(place.ranges(), (vec![(2, 3)], Vec::new()));
}

#[test]
fn an_earlier_leader_that_has_stored_more_of_the_same_log_has_not_diverged() {
    let place = Place::new();
    let mut old = Node::leading(&place, 5);
    let mut new = Node::from(&old.store);
    new.follow(&old.put(1, b"value"));
    new.ship(&place);
    new.follow(&old.put(2, b"value"));
    let diverged = |new: &Node| {
        let (target, catalog) = (&*place.target, place.catalog());
        let own = catalog.chain(&new.position.as_ref().unwrap().path).unwrap();
        let found = divergence::find(target, &catalog, &own).unwrap();
        assert_eq!(found.len(), 1);
        let writer =
            Writer { target, journal: &new.journal, clock: new.journal.clock(), random: &rand::random };
        divergence::without_predecessors(writer, own.end().index, found).unwrap().len()
    };
    old.ship(&place);
    assert_eq!(diverged(&new), 0);
    old.put(3, b"of a copy");
    old.ship(&place);
    assert_eq!(diverged(&new), 1);
}

/// Stores the entries of a leader whose clock is `ahead_ms` ahead of that of the test, with or without a mark.
fn ship_later(node: &mut Node, place: &Place, ahead_ms: u64, has_mark: bool) {
    let clock = WallClock::new(Arc::new(move || system_ms() + ahead_ms), Clock::new());
    let writer =
        Writer { target: &*place.target, journal: &node.journal, clock: &clock, random: &rand::random };
    let mark = entries::Mark { at: Moment::of(&node.store, system_ms() + ahead_ms), cluster_ms: 0 };
    node.position.as_mut().unwrap().ship(writer, node.journal.last(), has_mark.then_some(mark)).unwrap();
}

#[test]
fn only_a_mark_contradicts_the_entries_of_a_leader_without_a_time() {
    for (has_late_entry, has_mark) in [(true, false), (true, true), (false, true)] {
        let place = Place::new();
        let mut old = Node::leading(&place, 5);
        let mut new = Node::from(&old.store);
        let put = [Command::Transaction(Transaction::of(Operation::put(b"k", b"")))];
        if has_late_entry {
            let entry = block(&old.store, &put, 3, Some(system_ms() + 10_000));
            old.follow(&entry);
            new.follow(&entry);
            new.ship(&place);
        }
        // The entries from the future get no time, so the names of the new leader repeat an earlier one.
        new.follow(&block(&new.store, &put, 4, Some(system_ms() + 3_600_000)));
        new.ship(&place);
        ship_later(&mut old, &place, 10_000, has_mark);

        let catalog = place.catalog();
        let own = catalog.chain(&new.position.as_ref().unwrap().path).unwrap();
        let diverged = divergence::find(&*place.target, &catalog, &own).unwrap();
        assert_eq!(diverged.len(), usize::from(has_mark), "{has_late_entry}");
        // After a mark, the new leader can be a copy beside an idle cluster, so the restore must not choose it.
        let newest = place.newest().map(|backup| backup.store.stats().revision).ok();
        assert_eq!(newest, (!has_mark).then_some(4), "{has_late_entry}");
    }
}
