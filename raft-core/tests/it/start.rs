//! Tests that a node refuses to start if its log and its snapshot contradict each other, or if one of them
//! has lost data.

use std::assert_matches;

use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::Recovered;
use raft_core::testing::sim_log::SimLog;
use raft_core::{LogIndex, Raft, StartError, Term, Time};

use std::sync::Arc;

use crate::support::{Disk, entry, id, options, voters};

/// Starts a node. `terms` has the terms of its log entries, and `current_term` is the term in its hard state.
fn start(terms: &[u64], current_term: u64, snapshot: SnapshotMeta) -> Result<Raft, StartError> {
    let mut log = Disk::with_log(&voters(1..=3), terms).log;
    log.hard_state.current_term = Term(current_term);
    let (_, recovered) = SimLog::open(log, Arc::new(|_| {}));
    start_from(recovered, snapshot)
}

fn start_from(recovered: Recovered, snapshot: SnapshotMeta) -> Result<Raft, StartError> {
    Raft::new(id(1), options(), 1, Time::ZERO, recovered, snapshot)
}

fn snapshot(term: u64, index: u64) -> SnapshotMeta {
    let configuration = Some(Arc::new(voters(1..=3)));
    SnapshotMeta { last: entry(term, index), configuration_index: LogIndex(1), configuration }
}

/// A node starts if its log contains the last entry of the snapshot, at any position.
#[test]
fn a_log_with_the_last_entry_of_the_snapshot_is_accepted() {
    for (term, index) in [(1, 1), (1, 2), (3, 3), (3, 4)] {
        let raft = start(&[1, 1, 3, 3], 3, snapshot(term, index)).expect("the log has the entry");
        assert_eq!((raft.commit_index(), raft.last_entry()), (LogIndex(index), entry(3, 4)));
    }
}

/// A node refuses to start if its log does not contain the last entry of the snapshot. Either entries are
/// missing at the end of the log, or the log and the snapshot have different histories.
#[test]
fn a_log_without_the_last_entry_of_the_snapshot_is_refused() {
    for (snapshot_last, expected_term) in
        [(entry(3, 5), None), (entry(2, 3), Some(Term(3))), (entry(3, 2), Some(Term(1)))]
    {
        let error = start(&[1, 1, 3, 3], 3, snapshot(snapshot_last.term.0, snapshot_last.index.0))
            .expect_err("the log lacks the entry");
        let StartError::SnapshotNotInLog { snapshot, found: actual_term, .. } = error else {
            panic!("{error}")
        };
        assert_eq!((snapshot, actual_term), (snapshot_last, expected_term));
    }
    let log_after_snapshot = Recovered { base: entry(2, 9), last: entry(2, 9), ..Recovered::default() };
    assert_matches!(
        start_from(log_after_snapshot, snapshot(3, 7)),
        Err(StartError::SnapshotNotInLog { found: None, .. })
    );
}

/// Regression test from openraft's document `io_ordering.md`: a node refuses to start if its stored term is
/// earlier than the term of a log entry. Such a node has lost its term and its vote, so it could vote twice.
#[test]
fn a_stored_term_before_the_last_entry_is_refused() {
    let error = start(&[1, 1, 3, 3], 2, SnapshotMeta::NONE).expect_err("the term was lost");
    let StartError::TermLost { current_term, entry: last } = error else { panic!("{error}") };
    assert_eq!((current_term, last), (Term(2), entry(3, 4)));
    let empty = Recovered { base: entry(3, 7), last: entry(3, 7), ..Recovered::default() };
    assert_matches!(
        start_from(empty, snapshot(3, 7)),
        Err(StartError::TermLost { .. }),
        "the same holds for the last entry of a snapshot"
    );
}
