use kv_service_node::recovery_check::{Objection, Peer, Progress, check_peer, check_together};
use raft_core::lone_survivor::Report;
use raft_core::types::{ClusterId, EntryId, LogIndex, Term};

use crate::{id, voter, voters};

const OLD: ClusterId = ClusterId(7);

/// Member 1 survives, with a log that ends at entry 7 of term 2.
fn report() -> Report {
    Report {
        survivor: voter(1),
        dropped: Vec::new(),
        old_cluster: Some(OLD),
        new_cluster: ClusterId(8),
        known_committed: EntryId::ZERO,
        last: EntryId::new(Term(2), LogIndex(7)),
        configuration: EntryId::ZERO,
        removed_by: None,
    }
}

fn peer(cluster_id: ClusterId, progress: Option<Progress>) -> Peer {
    Peer { label: "n2".to_owned(), id: id(2), cluster_id: Some(cluster_id), ancestors: Vec::new(), progress }
}

fn leaderless(log: EntryId, commit_index: u64) -> Option<Progress> {
    let members = vec![id(1), id(2)];
    Some(Progress {
        leader: None,
        members,
        commit_index: LogIndex(commit_index),
        can_vote: true,
        usable_log: Some(log),
    })
}

#[test]
fn a_member_that_tells_nothing_forbids_a_recovery_but_a_stranger_does_not() {
    let by = "n2".to_owned();
    assert_eq!(check_peer(&peer(OLD, None), &report()), Some(Objection::Running { by: by.clone() }));
    let stranger = peer(ClusterId(9), None);
    assert_eq!(check_peer(&stranger, &report()), None);
    let recovered = Peer { ancestors: vec![OLD], ..stranger };
    assert_eq!(
        check_peer(&recovered, &report()),
        Some(Objection::AlreadyRecovered { by, cluster_id: ClusterId(9) })
    );
}

#[test]
fn a_second_survivor_forbids_a_recovery_only_with_a_majority_or_a_newer_log() {
    let objection = |cluster_id, progress, count| {
        let peer = peer(cluster_id, progress);
        assert_eq!(check_peer(&peer, &report()), None);
        check_together(&[peer], &report(), Some(&voters(count)))
    };
    let same = report().last;
    let majority = Objection::Majority { voters: vec!["n1".to_owned(), "n2".to_owned()] };
    assert_eq!(objection(OLD, leaderless(same, 7), 3), Some(majority));
    assert_eq!(objection(ClusterId(9), leaderless(same, 7), 3), None);
    assert_eq!(objection(OLD, leaderless(same, 7), 5), None);

    let longer_but_older = EntryId::new(Term(1), LogIndex(9));
    assert_eq!(objection(OLD, leaderless(longer_but_older, 5), 5), None);
    let longer = EntryId::new(Term(2), LogIndex(9));
    let newer = Objection::NewerLog { by: "n2".to_owned(), last_index: LogIndex(9) };
    assert_eq!(objection(OLD, leaderless(longer, 7), 5), Some(newer));
}
