//! Tests that [`Raft::fingerprint`](raft_core::Raft::fingerprint) is equal for two nodes if and only if they
//! will behave the same.

use std::collections::BTreeMap;

use raft_core::configuration::{MemberChange, MemberRole};
use raft_core::snapshot::SnapshotMeta;
use raft_core::transport::TransferId;
use raft_core::{Input, LogIndex};

use crate::support::{
    ELECTION_TIMEOUT, HEARTBEAT, Peer, append, append_blocks, blocks, entry, heartbeat, heartbeat_response,
    id, matched, member, offer, request_vote, vote,
};

/// Tells `Raft` the current time, by passing an input that changes nothing else.
fn sync_clock(peer: &mut Peer) {
    peer.step(Input::DiskFull(false));
}

#[test]
fn the_time_of_day_does_not_change_the_fingerprint() {
    let early = Peer::with_log(&[1, 1]).elected();
    let mut late = Peer::with_log(&[1, 1]);
    late.time_passes(ELECTION_TIMEOUT * 1_000);
    let late = late.elected();
    assert_ne!(early.now, late.now);
    assert_eq!(early.raft.fingerprint(), late.raft.fingerprint());
}

#[test]
fn the_number_of_writes_and_elections_does_not_change_the_fingerprint() {
    let mut at_once = Peer::with_log(&[1]);
    at_once.receives(2, heartbeat(5, 0));
    at_once.receives(2, append_blocks(5, entry(1, 1), [blocks(2, &[5]), blocks(3, &[5])].concat(), 0));
    let mut step_by_step = Peer::with_log(&[1]);
    for term in 2..=5 {
        step_by_step.receives(2, heartbeat(term, 0));
    }
    step_by_step.receives(2, append(5, entry(1, 1), &[5], 0));
    step_by_step.receives(2, append(5, entry(5, 2), &[5], 0));
    assert_eq!(at_once.raft.fingerprint(), step_by_step.raft.fingerprint());
}

#[test]
fn a_message_without_new_information_does_not_change_the_fingerprint() {
    let mut peer = Peer::with_log(&[1]).following_2_in_term(2);
    peer.receives(2, append(2, entry(1, 1), &[2], 1));
    let before = peer.raft.fingerprint();
    peer.time_passes(HEARTBEAT);
    peer.receives(2, append(2, entry(1, 1), &[2], 1));
    peer.receives(3, vote(1, true));
    assert_eq!(peer.raft.fingerprint(), before);
}

/// By responding to a heartbeat, a follower promises not to vote for another node for one election timeout.
#[test]
fn the_fingerprint_changes_when_a_promise_expires_but_not_when_it_is_renewed() {
    let mut peer = Peer::with_log(&[1]).following_2_in_term(2);
    let promised = peer.raft.fingerprint();
    peer.time_passes(ELECTION_TIMEOUT - HEARTBEAT);
    sync_clock(&mut peer);
    assert_eq!(peer.raft.fingerprint(), promised);
    peer.time_passes(HEARTBEAT);
    sync_clock(&mut peer);
    assert_ne!(peer.raft.fingerprint(), promised, "the node may vote for others now");
    peer.receives(2, heartbeat(2, 0));
    assert_eq!(peer.raft.fingerprint(), promised);
}

#[test]
fn the_fingerprint_changes_when_a_probe_may_be_repeated() {
    let mut peer = Peer::with_log(&[1]).elected();
    for follower in [2, 3] {
        peer.receives(follower, heartbeat_response(2, 0));
    }
    let waiting = peer.raft.fingerprint();
    peer.time_passes(ELECTION_TIMEOUT);
    peer.step_without_effects(Input::DiskFull(false));
    assert_ne!(peer.raft.fingerprint(), waiting);
}

/// A description of a node, and a function that creates the node. The description completes the sentence "a
/// node that …".
type Case = (&'static str, fn() -> Peer);

fn following() -> Peer {
    Peer::with_log(&[1, 1]).following_2_in_term(2)
}

fn leading() -> Peer {
    let mut peer = Peer::with_log(&[1, 1]).elected();
    peer.receives(2, matched(2, 3));
    peer
}

fn with(mut peer: Peer, change: impl FnOnce(&mut Peer)) -> Peer {
    change(&mut peer);
    peer
}

const CASES: [Case; 24] = [
    ("starts", || Peer::with_log(&[1, 1])),
    ("has one more entry", || Peer::with_log(&[1, 1, 1])),
    ("has a later term", || Peer::with_log(&[1, 1]).in_term(2)),
    ("has voted", || with(Peer::with_log(&[1, 1]), |peer| peer.receives(3, request_vote(2, entry(1, 2))))),
    ("is about to vote", || {
        with(Peer::with_log(&[1, 1]), |peer| {
            peer.disk_stalls();
            peer.receives(3, request_vote(2, entry(1, 2)));
        })
    }),
    ("follows", following),
    ("matches", || with(following(), |peer| peer.receives(2, append(2, entry(1, 2), &[], 0)))),
    ("has appended", || with(following(), |peer| peer.receives(2, append(2, entry(1, 2), &[2], 0)))),
    ("has appended and not synced", || {
        with(following(), |peer| {
            peer.disk_stalls();
            peer.receives(2, append(2, entry(1, 2), &[2], 0));
        })
    }),
    ("has committed", || with(following(), |peer| peer.receives(2, append(2, entry(1, 2), &[2], 3)))),
    ("has committed and not applied", || {
        with(following(), |peer| {
            peer.applying_stalls();
            peer.receives(2, append(2, entry(1, 2), &[2], 3));
        })
    }),
    ("waits for a read index from its leader", || {
        with(following(), |peer| {
            peer.is_asked_to_read();
        })
    }),
    ("is offered a snapshot", || with(following(), offer_snapshot)),
    ("has a full disk", || with(following(), |peer| peer.step(Input::DiskFull(true)))),
    ("requests pre-votes", || with(Peer::with_log(&[1, 1]), Peer::times_out)),
    ("campaigns", || Peer::with_log(&[1, 1]).campaigning()),
    ("leads", || Peer::with_log(&[1, 1]).elected()),
    ("has committed in its term", leading),
    ("has a follower with the same log", || with(leading(), |peer| peer.receives(3, matched(2, 3)))),
    ("has proposed", || {
        with(leading(), |peer| {
            peer.proposes("x").unwrap();
        })
    }),
    ("confirms a read", || {
        with(leading(), |peer| {
            peer.is_asked_to_read();
        })
    }),
    ("transfers leadership", || {
        with(leading(), |peer| {
            peer.transfers_to(Some(3)).unwrap();
        })
    }),
    ("adds a member", || {
        with(leading(), |peer| {
            peer.changes_members(&[MemberChange::Put(member(4, MemberRole::Learner))]).unwrap();
        })
    }),
    ("has a snapshot", || {
        with(leading(), |peer| {
            let last = entry(2, 3);
            let configuration = peer.raft.configuration().cloned();
            let meta = SnapshotMeta { last, configuration_index: LogIndex(1), configuration };
            peer.step(Input::SnapshotCreated(meta));
        })
    }),
];

#[test]
fn nodes_that_will_behave_differently_have_different_fingerprints() {
    let mut seen = BTreeMap::new();
    for (name, case) in CASES {
        let fingerprint = case().raft.fingerprint();
        assert_eq!(fingerprint, case().raft.fingerprint(), "{name}: equal nodes have equal fingerprints");
        if let Some(other) = seen.insert(fingerprint, name) {
            panic!("a node that {name} has the same fingerprint as one that {other}");
        }
    }
}

fn offer_snapshot(peer: &mut Peer) {
    let configuration = peer.raft.configuration().cloned();
    let meta = SnapshotMeta { last: entry(2, 9), configuration_index: LogIndex(1), configuration };
    peer.step_without_effects(Input::SnapshotOffered {
        from: id(2),
        transfer: TransferId(1),
        offer: offer(2, meta),
    });
    peer.raft.drain(&mut Vec::new());
}
