//! Uses the names of the first release, as an old program does.

#![expect(deprecated, reason = "the tests cover the deprecated names")]

use raft_core::fs::StdFs;
use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::{LogStore, Write};
use raft_core::{EntryId, LogIndex, Term, WriteId};
use raft_log::Counter;

use crate::support::{SMALL, open_or_create};
use crate::world::block;

#[test]
fn the_old_counters_follow_each_sync() {
    let dir = tempfile::tempdir().unwrap();
    let mut opening = open_or_create(&StdFs, &dir.path().join("log"), &SMALL, &SnapshotMeta::NONE).unwrap();
    for id in 1..=2 {
        let before = opening.log.stats().total_sync_micros.get();
        let append = vec![block(EntryId::new(Term(0), LogIndex(id - 1)), Term(0), 1, 50)].into();
        opening.log.submit(Write { id: WriteId(id), append, ..Write::default() });
        opening.run();
        let stats = opening.log.stats();
        let syncs: &Counter = &stats.log_syncs;
        assert_eq!((syncs.get(), stats.syncs.read().count()), (id, id));
        assert_eq!(stats.last_sync_micros.get(), stats.total_sync_micros.get() - before);
        assert!(stats.syncs.read().total.as_micros().abs_diff(stats.total_sync_micros.get().into()) <= 2);
    }
}
