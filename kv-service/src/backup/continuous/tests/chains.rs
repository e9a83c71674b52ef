//! Tests backup targets that hold several backup chains: after a gap, after a cluster's disks were cloned or rolled
//! back, or because several clusters share the target.

use super::*;

#[test]
#[ignore = "slow"]
fn journal_overflow_starts_a_new_chain() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 6);
    node.grow(&fixture, 1);
    // The journal drops entries while the target is unavailable.
    let large = vec![7; 1 << 20];
    (0..10).for_each(|_| _ = node.put(7, &large));
    assert!(node.try_ship(&fixture, false).unwrap_err().to_string().contains("cannot keep up"));
    node.position = None;
    node.put(7, b"small");
    node.ship(&fixture);
    let unfinished = fixture.restore_latest().unwrap_err().to_string();
    assert!(
        unfinished.contains("not finished") && unfinished.contains("use --to-revision 12"),
        "{unfinished}"
    );
    node.full_backup(&fixture);
    assert_eq!(fixture.ranges(), (vec![(2, 12), (89, 89)], Vec::new()));
    assert!(fixture.restore_revision(50).unwrap_err().to_string().contains("use --to-revision 12"));
    assert_eq!(fixture.restore_latest().unwrap().warnings, [""; 0]);
    let listed = ContinuousBackup::open(fixture.directory.path()).unwrap().unwrap().verify(&|_| {});
    assert!(listed.1 && listed.0.contains("gap between"), "{listed:?}");
}

/// Writes about 4 MiB in 32 segments, to a journal whose usual size is 1 MiB.
fn write_during_an_outage(node: &mut Node) {
    node.journal.clone().with_max_bytes(1 << 20);
    for _ in 0..32 {
        node.put(1, &[7; 120 << 10]);
        node.journal.segment(node.journal.last_index()).unwrap();
    }
}

#[test]
fn the_journal_keeps_entries_beyond_its_usual_size_until_they_are_uploaded() {
    let fixture = Fixture::new();
    let mut leader = Node::leader(&fixture, 6);
    let mut successor = Node::from_store(&leader.store);
    successor.journal.allow(8 << 20);
    let block = leader.put(1, b"uploaded");
    leader.ship(&fixture);
    successor.apply_block(&block);
    successor.journal.set_uploaded(block.last_index().0);
    write_during_an_outage(&mut successor);
    assert!(successor.journal.surplus_bytes() > 2 << 20);
    successor.ship(&fixture);
    assert_eq!(fixture.ranges(), (vec![(2, 35)], Vec::new()));
    successor.journal.set_uploaded(successor.journal.last_index());
    assert_eq!(successor.journal.surplus_bytes(), 0);
}

#[test]
fn the_journal_drops_its_surplus_when_the_memory_is_needed() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 6);
    node.journal.allow(3 << 20);
    write_during_an_outage(&mut node);
    assert!((1 << 20..=2 << 20).contains(&node.journal.surplus_bytes()));
    node.journal.allow(0);
    assert_eq!(node.journal.surplus_bytes(), 0);
    assert!(node.try_ship(&fixture, false).unwrap_err().to_string().contains("cannot keep up"));
}

#[test]
fn restart_from_a_snapshot_at_the_end_of_the_backup_leaves_no_gap() {
    let fixture = Fixture::new();
    let mut restarted = Node::from_store(&Node::leader(&fixture, 6).store);
    restarted.grow(&fixture, 1);
    assert_eq!(fixture.ranges(), (vec![(2, 12)], Vec::new()));
}

/// Expects revision 7 to be ambiguous. Restores it from each path that the error suggests, and returns the sorted
/// values of key `6`.
fn restore_each_candidate(fixture: &Fixture) -> Vec<Vec<u8>> {
    let error = fixture.restore_revision(7).unwrap_err().to_string();
    let root = format!("{}/", fixture.location);
    let paths = error.split(' ').filter_map(|word| word.strip_prefix(&root));
    let moment = RestorePointArgs { to_revision: Some(7), ..RestorePointArgs::default() };
    let value = |path| fixture.restore_from(path, &moment).unwrap().store.get(b"6").unwrap().value.to_vec();
    let mut values: Vec<_> = paths.map(value).collect();
    values.sort();
    values
}

#[test]
fn restore_is_ambiguous_after_a_disk_rollback() {
    for cluster_version in [4, 5, 6] {
        let fixture = Fixture::new();
        let mut old = Node::leader(&fixture, cluster_version);
        let mut new = Node::from_store(&old.store);
        old.grow(&fixture, 2);
        new.put(1, b"again");
        new.ship(&fixture);
        new.full_backup(&fixture);
        new.put(9, b"again");
        new.ship(&fixture);
        assert_eq!(restore_each_candidate(&fixture), [b"again", b"value"]);
        assert!(fixture.restore_latest().unwrap_err().to_string().contains("several backup chains"));
        // Only the chain from before the rollback has revision 20.
        assert!(fixture.restore_revision(20).unwrap().warnings[0].contains("also has"));
    }
}

#[test]
fn clones_write_separate_chains() {
    let fixture = Fixture::new();
    let mut original = Node::leader(&fixture, 6);
    let mut clone = Node::from_store(&original.store);
    for _ in 0..2 {
        clone.put(4, b"other");
        clone.ship(&fixture);
        original.put(3, b"value");
        original.ship(&fixture);
    }
    assert_eq!(restore_each_candidate(&fixture), [b"other", b"value"]);
    assert_eq!(fixture.ranges(), (vec![(2, 8), (2, 10)], Vec::new()));
    assert_eq!(fixture.restore_revision(2).unwrap().store.stats().revision, 2);
}

#[test]
fn restore_is_ambiguous_if_two_clusters_have_the_revision() {
    let fixture = Fixture::new();
    Node::leader(&fixture, 6).grow(&fixture, 1);
    let mut staging = Node { cluster: "c2", ..Node::from_store(&empty_store(5)) };
    staging.put(1, b"other");
    staging.ship(&fixture);
    staging.full_backup(&fixture);
    staging.put(6, b"other");
    staging.ship(&fixture);
    assert_eq!(restore_each_candidate(&fixture), [b"other", b"value"]);
    assert!(fixture.restore_latest().unwrap_err().to_string().contains("several clusters"));
    let restored = fixture.restore_from("c2", &RestorePointArgs::default()).unwrap();
    assert!(restored.to_string().contains("of the cluster c2"), "{restored}");
    assert_eq!(restored.origin.unwrap().floor.highest_used, 12);
}

#[test]
fn restore_by_time_is_ambiguous_only_if_the_other_cluster_may_be_production() {
    const DAY: u64 = 86_400;
    let chain = |cluster: &str, [first, last]: [u64; 2], has_marks: bool| {
        let since = crate::config::time::Time(first * 1000).to_file_name();
        let directory = format!(
            "{cluster}/{since}_1{}",
            if has_marks { format!("_since-{since}") } else { String::new() }
        );
        let end = |index, second| HistoryPoint { index, revision: 1, time_ms: second * 1000 };
        let objects = [(Kind::Full, end(1, first)), (Kind::Entries { first: 2 }, end(2, last))];
        Catalog::from_objects(objects.into_iter().map(|(kind, end)| Object::new(&directory, kind, end, 0)))
            .leaf_chains()
            .remove(0)
    };
    // Each case describes cluster "b". A drill is a test restore that runs alongside production.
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

/// Flags diverged chains and expires everything possible, like a maintenance pass. Returns the diverged chains.
fn run_retention(fixture: &Fixture, node: &Node) -> Vec<Chain> {
    let target = &*fixture.target;
    let catalog = fixture.catalog();
    let our_chain = catalog.chain(&node.position.as_ref().unwrap().path).unwrap();
    let unmatched = divergence::find(target, &mut IntegrityCache::default(), &catalog, &our_chain).unwrap();
    divergence::update_flags(target, &catalog, &unmatched);
    retention::apply(target, &mut IntegrityCache::default(), &catalog, Some(&our_chain), Some(u64::MAX))
        .unwrap();
    unmatched.diverged
}

#[test]
fn retention_keeps_diverged_chains() {
    for is_rollback in [false, true] {
        let fixture = Fixture::new();
        let mut original = Node::leader(&fixture, 6);
        let mut clone = Node::from_store(&original.store);
        original.put(4, b"value");
        if is_rollback {
            original.ship(&fixture);
        }
        clone.put(1, b"other");
        clone.ship(&fixture);
        original.ship(&fixture);
        let path = original.position.unwrap().path;
        for _ in 0..4 {
            clone.put(9, b"other");
            clone.ship(&fixture);
            clone.full_backup(&fixture);
            let diverged = run_retention(&fixture, &clone);
            let our_chain = fixture.catalog().chain(&clone.position.as_ref().unwrap().path).unwrap();
            assert!(divergence::describe(&diverged, &our_chain).unwrap().contains(&path));
        }
        let kept = fixture.restore_from(&path, &RestorePointArgs::default()).unwrap();
        assert_eq!(kept.store.get(b"5").unwrap().value, &b"value"[..]);
        for listing in [Listing::Names, Listing::Contents] {
            let (ranges, problems) = fixture.coverage(listing);
            assert_eq!((ranges[0], ranges.last(), problems), ((2, 6), Some(&(39, 39)), Vec::new()));
        }

        fs::remove_dir_all(fixture.directory.path().join(path)).unwrap();
        assert!(run_retention(&fixture, &clone).is_empty());
    }
}

#[test]
fn make_space_deletes_entries_only_if_they_are_expired_and_large_enough() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 6);
    for _ in 0..3 {
        node.put(1, &rand::random::<[u8; 10_000]>());
        node.ship(&fixture);
    }
    let chain = &fixture.chains()[0];
    let make_space = |bytes, cutoff| retention::make_space(&*fixture.target, chain, bytes, cutoff).unwrap();
    assert!(!make_space(40_000, Some(u64::MAX)) && !make_space(15_000, Some(4)) && !make_space(15_000, None));
    assert_eq!(fixture.ranges().0, [(2, 5)]);
    assert!(make_space(15_000, Some(5)));
    assert_eq!(fixture.ranges(), (vec![(2, 3)], Vec::new()));
}

#[test]
fn late_uploads_of_the_same_log_do_not_count_as_divergence() {
    let fixture = Fixture::new();
    let mut old = Node::leader(&fixture, 6);
    let mut new = Node::from_store(&old.store);
    new.apply_block(&old.put(1, b"value"));
    new.ship(&fixture);
    new.apply_block(&old.put(2, b"value"));
    let diverged = |new: &Node| {
        let (target, catalog) = (&*fixture.target, fixture.catalog());
        let our_chain = catalog.chain(&new.position.as_ref().unwrap().path).unwrap();
        let found = divergence::find(target, &mut IntegrityCache::default(), &catalog, &our_chain).unwrap();
        assert_eq!(found.diverged.len(), 1);
        let writer =
            Writer { target, journal: &new.journal, clock: new.journal.clock(), random: &rand::random };
        divergence::without_predecessors(writer, our_chain.end().index, found).unwrap().diverged.len()
    };
    old.ship(&fixture);
    assert_eq!(diverged(&new), 0);
    old.put(3, b"of a copy");
    old.ship(&fixture);
    assert_eq!(diverged(&new), 1);
}

/// Uploads the node's entries, followed by a mark (idle heartbeat) if `has_mark` is set. Uses a clock that is fast by
/// `ahead_ms`.
fn ship_later(node: &mut Node, fixture: &Fixture, ahead_ms: u64, has_mark: bool) {
    let clock = WallClock::new(Arc::new(move || system_ms() + ahead_ms), Clock::new());
    let writer =
        Writer { target: &*fixture.target, journal: &node.journal, clock: &clock, random: &rand::random };
    let mark =
        entries::Mark { at: HistoryPoint::from_store(&node.store, system_ms() + ahead_ms), cluster_ms: 0 };
    node.position
        .as_mut()
        .unwrap()
        .ship(writer, node.journal.last_index(), has_mark.then_some(mark))
        .unwrap();
}

#[test]
fn entries_without_timestamps_diverge_only_after_a_mark() {
    for (has_late_entry, has_mark) in [(true, false), (true, true), (false, true)] {
        let fixture = Fixture::new();
        let mut old = Node::leader(&fixture, 6);
        let mut new = Node::from_store(&old.store);
        let put = [Command::Transaction(Transaction::of(Operation::put(b"k", b"")))];
        if has_late_entry {
            let entry = block(&old.store, &put, 3, Some(system_ms() + 10_000));
            old.apply_block(&entry);
            new.apply_block(&entry);
            new.ship(&fixture);
        }
        // Future timestamps are ignored, so the new leader's object names reuse an earlier time.
        new.apply_block(&block(&new.store, &put, 4, Some(system_ms() + 3_600_000)));
        new.ship(&fixture);
        ship_later(&mut old, &fixture, 10_000, has_mark);

        let catalog = fixture.catalog();
        let our_chain = catalog.chain(&new.position.as_ref().unwrap().path).unwrap();
        let diverged =
            divergence::find(&*fixture.target, &mut IntegrityCache::default(), &catalog, &our_chain)
                .unwrap()
                .diverged;
        assert_eq!(diverged.len(), usize::from(has_mark), "{has_late_entry}");
        // With a mark, the new leader could be a clone of an idle cluster, so the restore must not pick it.
        let newest = fixture.restore_latest().map(|backup| backup.store.stats().revision).ok();
        assert_eq!(newest, (!has_mark).then_some(4), "{has_late_entry}");
    }
}
