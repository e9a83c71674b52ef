use kv_client::command::{Command, Operation, Transaction};

use super::*;
use crate::store::testing::{apply_at, store_of_version_2};

fn put(store: &mut Store, key: &[u8]) {
    apply_at(store, 0, &Command::Transaction(Transaction::of(Operation::put(key, b""))));
}

#[test]
fn changes_compacted_before_matching_wake_only_their_watches() {
    let (notifier, inbox) = (Notifier::default(), Arc::<Inbox>::default());
    let mut store = store_of_version_2().with_backlog(notifier.backlog());
    let register =
        |key, label| notifier.register(&notifier.follow(&store), &WatchQuery::key(key), &inbox, label);
    let [idle, compacted, later] = [register(b"idle", 1), register(b"passed", 2), register(b"later", 3)];
    assert!([&idle, &compacted, &later].iter().all(|watch| watch.wait_from(2)));
    for (key, revision) in [(&b"other"[..], 2), (b"passed", 3), (b"other", 4), (b"later", 5)] {
        put(&mut store, key);
        apply_at(&mut store, 0, &Command::Compact { revision });
    }
    while !notifier.match_next_changes(&store.history_feed()) {}
    assert_eq!(inbox.take(9), [2, 3]);
    assert_eq!([idle.skip_quiet(2), compacted.skip_quiet(2), later.skip_quiet(2)], [6, 3, 5]);
}

#[test]
fn a_watch_with_an_unread_change_is_queued_instead_of_waiting() {
    let (notifier, inbox, mut store) = (Notifier::default(), Arc::<Inbox>::default(), Store::new());
    put(&mut store, b"a");
    let watch = notifier.register(&notifier.follow(&store), &WatchQuery::key(b"a"), &inbox, 7);
    assert!(!watch.wait_from(2), "the change came before the registration");
    put(&mut store, b"a");
    notifier.match_next_changes(&store.history_feed());
    assert!(!watch.wait_from(3) && watch.wait_from(4));
    assert_eq!(inbox.take(9), [7, 7]);
}

#[test]
fn the_oldest_unread_revision_follows_the_slowest_watch() {
    let notifier = Notifier::default();
    let inbox = Arc::<Inbox>::default();
    let mut store = Store::new();
    assert_eq!(notifier.oldest_unread(1), None);
    let register = |key| notifier.register(&notifier.follow(&store), &WatchQuery::key(key), &inbox, 0);
    let [idle, busy] = [register(b"idle"), register(b"busy")];
    assert!(idle.wait_from(2) && busy.wait_from(2));
    put(&mut store, b"busy");
    put(&mut store, b"busy");
    notifier.match_next_changes(&store.history_feed());
    assert_eq!(notifier.oldest_unread(2), Some(2));
    assert_eq!(notifier.oldest_unread(3), Some(4), "the busy watch has been overtaken");
    assert!(!busy.wait_from(3));
    assert_eq!(notifier.oldest_unread(1), Some(3));
    assert!(busy.wait_from(4));
    assert_eq!(notifier.oldest_unread(1), Some(4));
}

#[tokio::test(start_paused = true)]
async fn a_compacted_history_is_kept_briefly_and_only_for_a_watch_that_keeps_up() {
    let (notifier, inbox) = (Notifier::default(), Arc::<Inbox>::default());
    let mut store = store_of_version_2().with_backlog(notifier.backlog());
    let register = |key| notifier.register(&notifier.follow(&store), &WatchQuery::key(key), &inbox, 0);
    let [live, catching_up] = [register(b"key"), register(b"key")];
    assert!(live.wait_from(2));
    let mut write_and_compact = || {
        put(&mut store, b"key");
        put(&mut store, b"key");
        let revision = store.stats().revision;
        apply_at(&mut store, 0, &Command::Compact { revision });
        while !notifier.match_next_changes(&store.history_feed()) {}
        store.history_feed()
    };
    let feed = write_and_compact();
    assert!(feed.oldest_watchable() > 2 && live.compacted_history(&feed, 2).is_some());
    assert!(catching_up.compacted_history(&feed, 2).is_none());

    tokio::time::advance(COMPACTION_GRACE).await;
    let feed = write_and_compact();
    assert!(live.compacted_history(&feed, 2).is_none() && notifier.state().retained.is_empty());
}

#[tokio::test(start_paused = true)]
async fn compacted_histories_are_limited_by_their_size_and_not_by_their_number() {
    const COMPACTIONS: u64 = 40;
    for (value_bytes, is_spared) in [(10, true), (100_000, false)] {
        let (notifier, inbox) = (Notifier::with_max_retained_bytes(1 << 20), Arc::<Inbox>::default());
        let mut store = store_of_version_2().with_backlog(notifier.backlog());
        let watch = notifier.register(&notifier.follow(&store), &WatchQuery::key(b"key"), &inbox, 0);
        assert!(watch.wait_from(2));
        let value = vec![7; value_bytes];
        for revision in 2..2 + COMPACTIONS {
            apply_at(&mut store, 0, &Command::Transaction(Transaction::of(Operation::put(b"key", &value))));
            apply_at(&mut store, 0, &Command::Compact { revision });
        }
        let feed = store.history_feed();
        while !notifier.match_next_changes(&feed) {}
        let has_all = (2..=COMPACTIONS).all(|revision| watch.compacted_history(&feed, revision).is_some());
        assert_eq!(has_all, is_spared, "{value_bytes} bytes");
    }
}
