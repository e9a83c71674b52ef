//! Tests which entries a node keeps in memory, and which it reads from its log.

use raft_core::{BlockBuilder, EntryKind, Input, LogIndex, Options, Term};

use crate::paper_5_3_flow_control::leader;
use crate::support::{
    HEARTBEAT, Peer, append_blocks, blocks, conflict, entry, heartbeat, id, matched, options,
};

/// The cache holds the newest entries up to its size limit. Entries that are not durable stay in memory even
/// if they exceed the limit.
#[test]
fn the_cache_holds_only_the_newest_entries() {
    let entry_bytes = blocks(3, &[2])[0].encoded_bytes();
    let mut node = leader(Options { cache_bytes: 3 * entry_bytes, ..options() });
    node.reads_stall();
    for _ in 0..8 {
        node.proposes("3@2").unwrap();
    }
    node.receives(2, matched(2, 7));
    node.sent();
    node.receives(2, conflict(2, 9, entry(2, 7)));
    node.receives(3, conflict(2, 9, entry(2, 2)));
    let [append] = &node.appends_to(2)[..] else { panic!("one message") };
    assert_eq!(
        (append.prev_entry.index, append.last_index()),
        (LogIndex(7), LogIndex(10)),
        "these entries come from the cache"
    );
    assert_eq!(node.appends_to(3), []);
    let reads = node.pending_reads();
    let ranges: Vec<_> = reads.iter().map(|request| (request.from.0, request.through.0)).collect();
    assert_eq!(ranges, [(3, 7), (3, 10)], "one read to apply entries, one for follower 3");
}

/// A leader that has committed the entries 3 to 12. They have 3 MB together, which is far below the size limit
/// of the cache. Follower 3 has acknowledged the entries through `acknowledged`.
fn leader_with_long_entries(acknowledged: u64) -> Peer {
    let mut node = leader(options());
    node.reads_stall();
    for _ in 0..10 {
        node.proposes(&"x".repeat(300_000)).unwrap();
    }
    node.receives(2, matched(2, 12));
    node.receives(3, matched(2, acknowledged));
    node.step(Input::Unreachable(id(3)));
    node.sent();
    node
}

#[test]
fn the_cache_keeps_applied_entries_for_a_follower_that_lacks_them() {
    let mut node = leader_with_long_entries(2);
    node.time_passes(HEARTBEAT);
    node.ticks();
    node.sent();
    node.receives(3, conflict(2, 12, entry(2, 2)));
    assert_eq!(node.appends_to(3)[0].prev_entry.index, LogIndex(2));
}

#[test]
fn the_cache_keeps_only_the_newest_of_the_entries_that_all_followers_have() {
    // The follower loses the entries after `last_kept`, so the leader must send them again.
    for (last_kept, reads) in [(2, 1), (10, 0)] {
        let mut node = leader_with_long_entries(12);
        node.receives(3, conflict(2, 12, entry(2, last_kept)));
        assert_eq!((node.pending_reads().len(), node.appends_to(3).len()), (reads, 1 - reads), "{last_kept}");
    }
}

#[test]
fn a_follower_keeps_the_entries_that_it_has_not_applied_in_its_cache() {
    let mut node = Peer::with_log(&[1]);
    node.receives(2, append_blocks(2, entry(1, 1), Vec::new(), 1));
    node.reads_stall();
    for index in 2..=10 {
        let mut block = BlockBuilder::new();
        block.push(EntryKind::Normal, &[&vec![0; 300_000]]);
        let block = block.finish(LogIndex(index), Term(2)).unwrap();
        node.receives(2, append_blocks(2, node.raft.last_entry(), vec![block], 0));
    }
    node.receives(2, heartbeat(2, 10));
    assert_eq!((node.raft.commit_index(), node.pending_reads().len()), (LogIndex(10), 0));
}
