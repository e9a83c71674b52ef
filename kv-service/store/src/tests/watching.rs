use kv_client::command::{Delete, Keys};
use kv_client::protocol::WatchQuery;
use raft_core::rng::Rng;

use super::*;
use crate::{Feed, Position};

/// Reads to the end of the history. Returns the records, and the number of reads.
fn etcd_events(feed: &Feed, query: &WatchQuery) -> (Vec<u8>, usize) {
    let mut query = query.clone();
    let mut records = Vec::new();
    let mut visited = 0;
    let mut reads = 0;
    while query.revision <= feed.revision() {
        let events = feed.events(&query, visited, 0).unwrap();
        records.extend(events.records);
        (query.revision, visited) = (events.next, events.visited);
        reads += 1;
    }
    (records, reads)
}

/// Like [`etcd_events`], for a native watch.
fn native_changes(feed: &Feed, query: &WatchQuery) -> (Vec<u8>, usize) {
    let mut query = query.clone();
    let mut records = Vec::new();
    let mut reads = 0;
    while query.revision <= feed.revision() {
        let changed = feed.changes(&query).unwrap();
        records.extend(changed.records);
        Position { revision: query.revision, after: query.after } = changed.next;
        reads += 1;
    }
    (records, reads)
}

#[test]
fn a_watch_of_one_key_reads_only_the_revisions_around_its_changes() {
    let mut store = Store::new();
    for number in 0..9000 {
        let key: &[u8] = if [3000, 6000].contains(&number) { b"rare" } else { b"hot" };
        apply(&mut store, &put(key, b"value"));
    }
    let query = WatchQuery { revision: 1, ..WatchQuery::key(b"rare") };
    for read in [etcd_events, native_changes] {
        let (records, reads) = read(&store.feed(), &query);
        assert_eq!(records, read(&store.history_feed(), &query).0);
        assert_eq!(reads, 2);
    }
}

/// A history-only feed cannot look up keys, so it skips nothing.
#[test]
fn skipping_revisions_loses_no_change() {
    let mut rng = Rng::new(1);
    let mut store = store_of_version_2();
    for round in 0..4 {
        for _ in 0..300 {
            // Low keys change more often, and the last key fills the history.
            let keys: Vec<_> =
                (0..12_u8).filter(|key| rng.below(4 << (key / 2)) == 0).map(|key| [key]).collect();
            let write = |key| match rng.below(3) {
                0 => Operation::Delete(Delete { keys: Keys::One(key), previous: false }),
                _ => Operation::put(key, b"value"),
            };
            let then =
                keys.iter().map(|key| &key[..]).map(write).chain([Operation::put(b"last", b"")]).collect();
            apply(&mut store, &Command::Transaction(Transaction { then, ..Transaction::default() }));
        }
        let (feed, history) = (store.feed(), store.history_feed());
        for _ in 0..100 {
            let start = rng.below(12) as u8;
            let query = WatchQuery {
                start: vec![start],
                end: vec![start + 1 + rng.below(3) as u8],
                revision: feed.oldest_watchable() + rng.below(150),
                previous: true,
                ..WatchQuery::default()
            };
            for read in [etcd_events, native_changes] {
                assert_eq!(read(&feed, &query).0, read(&history, &query).0, "{query:?}");
            }
        }
        assert_eq!(apply(&mut store, &Command::Compact { revision: 200 * (round + 1) }), Outcome::Done);
    }
}
