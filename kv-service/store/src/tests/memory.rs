//! Tests that a memory shortage can delay entries and omit results, but never changes the replicated state.

use std::sync::Arc;

use kv_client::command::{
    Command, Delete, Envelope, KeyRange, Keys, Operation, Outcome, Put, Query, RangeQuery, SessionTag,
    Transaction,
};
use raft_core::block::{Block, BlockBuilder, EntryKind};
use raft_core::state_machine::StateMachine;
use raft_core::types::Term;

use crate::{Activity, Applied, AwaitedResult, Store, encode_header};

fn block(store: &Store, tag: Option<SessionTag>, command: &Command<'_>) -> Block {
    let mut body = Vec::new();
    command.encode(&mut body).expect("the command is valid");
    let mut block = BlockBuilder::new();
    block.push(
        EntryKind::Normal,
        &[&encode_header(&Envelope { tag, ..Envelope::default() }, true, None), &body],
    );
    block.finish(store.stats().applied_index.next(), Term(1)).expect("the block has an entry")
}

fn apply(store: &mut Store, tag: Option<SessionTag>, command: &Command<'_>) -> Applied {
    let mut replies = Vec::new();
    store.apply(&[block(store, tag, command)], &mut replies).expect("the store can apply the entry");
    replies.remove(0)
}

fn put<'a>(key: &'a [u8], value: &'a [u8]) -> Command<'a> {
    Command::Transaction(Transaction::of(Operation::Put(Put {
        key,
        value: Some(value),
        lease: Some(0),
        previous: false,
    })))
}

fn delete_all() -> Operation<'static> {
    Operation::Delete(Delete { keys: Keys::Range(KeyRange::default()), previous: true })
}

#[test]
fn a_node_builds_large_results_only_for_a_waiting_client() {
    let read = || Operation::Read(Query::Range(RangeQuery::default()));
    for then in [vec![delete_all()], vec![read(), delete_all()]] {
        let command = Command::Transaction(Transaction { then, ..Transaction::default() });
        let run = |awaited| {
            let activity = Arc::<Activity>::default();
            activity.memory.build_only_awaited();
            let mut store = Store::new().with_activity(Arc::clone(&activity));
            apply(&mut store, None, &Command::OpenSession);
            (0..5).for_each(|key| _ = apply(&mut store, None, &put(&[key], &vec![key; 1 << 20])));
            let _client = AwaitedResult::new(&activity, awaited);
            let tag = SessionTag { session: 1, sequence: 1, lowest_unacknowledged: 1 };
            (apply(&mut store, Some(tag), &command), store.checkpoint())
        };
        let ((leader_reply, leader), (follower_reply, follower)) = (run(16 << 20), run(0));
        assert!(leader_reply.results.len() > 5 << 20 && follower_reply.results.is_empty());
        assert_eq!(follower_reply.outcome, Outcome::Ran { succeeded: true, dropped: true });
        assert_eq!((leader_reply.revision, leader), (follower_reply.revision, follower));
    }
}

#[test]
fn a_memory_shortage_defers_only_puts_and_large_deletions() {
    let activity = Arc::<Activity>::default();
    let mut store = Store::new().with_activity(Arc::clone(&activity));
    (0..3000_u32).for_each(|key| _ = apply(&mut store, None, &put(&key.to_be_bytes(), b"")));
    let delete_one = Operation::Delete(Delete { keys: Keys::One(b"key"), previous: false });
    let commands = [
        put(b"key", b""),
        Command::Transaction(Transaction::of(delete_all())),
        Command::Transaction(Transaction::of(delete_one)),
        Command::Compact { revision: 2 },
    ];
    let deferred = |free| {
        activity.memory.set_free(free);
        commands
            .each_ref()
            .map(|command| block(&store, None, command).entries().any(|entry| store.defers(&entry)))
    };
    assert_eq!(deferred(-1), [true, true, false, false]);
    assert_eq!(deferred(1000), [false, true, false, false]);
    assert_eq!(deferred(1 << 20), [false; 4]);
}

#[test]
fn a_copy_without_history_pins_only_versions_replaced_later() {
    let activity = Arc::<Activity>::default();
    let mut store = Store::new().with_activity(Arc::clone(&activity));
    let overwrite =
        |store: &mut Store| (0..100).for_each(|_| _ = apply(store, None, &put(b"key", &[0; 1000])));
    let pinned_after_compaction = |store: &mut Store| {
        store.compact_to_newest();
        while store.release_compacted() {}
        activity.copies.pinned_bytes()
    };
    overwrite(&mut store);
    let mut copy = store.clone();
    copy.forget_history();
    let _guard = copy.register_copy();
    assert_eq!(pinned_after_compaction(&mut store), 0);
    overwrite(&mut store);
    assert!((1000..2000).contains(&pinned_after_compaction(&mut store)));
    assert_eq!(copy.get_at(b"key", 101).unwrap().meta.version, 100);
}
