//! Tests followers whose disk has lost entries that they had acknowledged. In most tests, the follower is
//! unaware of the loss.

use raft_core::{Effect, Input, LogIndex, Message, Options, RoleName};

use crate::support::{
    ELECTION_TIMEOUT, HEARTBEAT, Network, Peer, Settings, conflict, entry, heartbeat_response, id, matched,
    options, voters,
};

/// A leader of term 2 with the entries 1 to 4. Node 2 has acknowledged all of them. After a broken
/// connection, the leader has sent node 2 a probe: an AppendEntries that checks where the two logs match.
fn probing_leader(members: u64) -> Peer {
    let mut node = Peer::member_of(&voters(1..=members), &[1]).elected();
    node.proposes_all(&["a", "b"]).expect("a leader accepts proposals");
    node.receives(2, matched(2, 4));
    node.step_without_effects(Input::Unreachable(id(2)));
    node.sent();
    node.time_passes(HEARTBEAT);
    node.heartbeats();
    assert_eq!(probes(&mut node), [4]);
    node
}

/// The index of `prev_entry` in each AppendEntries to node 2.
fn probes(node: &mut Peer) -> Vec<u64> {
    node.appends_to(2).iter().map(|append| append.prev_entry.index.0).collect()
}

fn with_hole(index: u64, mut message: Message) -> Message {
    let Message::AppendEntriesResponse(response) = &mut message else { panic!("{message:?}") };
    response.hole = Some(LogIndex(index));
    message
}

fn loss_reports(node: &mut Peer) -> usize {
    let is_report =
        |effect: &&Effect| matches!(effect, Effect::PeerLostEntries { peer, .. } if *peer == id(2));
    node.effects().iter().filter(is_report).count()
}

#[test]
fn the_leader_reports_the_loss_once_and_sends_the_entries_again() {
    let mut node = probing_leader(3);
    node.receives(2, conflict(2, 4, entry(2, 2)));
    assert_eq!((probes(&mut node), loss_reports(&mut node), node.commit()), (vec![2], 1, 4));
    node.receives(2, matched(2, 3));
    assert!(node.progress(2).lost_acknowledged && !node.progress(3).lost_acknowledged);
    node.step_without_effects(Input::Unreachable(id(2)));
    node.receives(2, conflict(2, 3, entry(2, 2)));
    node.receives(2, matched(2, 3));
    assert_eq!(loss_reports(&mut node), 0);
    assert!(node.progress(2).lost_acknowledged, "entry 4 is still missing");
    node.receives(2, matched(2, 4));
    assert!(!node.progress(2).lost_acknowledged);
}

#[test]
fn a_lost_copy_does_not_count_for_a_commit() {
    let mut node = probing_leader(5);
    node.receives(2, conflict(2, 4, entry(2, 2)));
    node.receives(3, matched(2, 4));
    assert!(node.commit() < 4, "only the leader and node 3 have entry 4");
    node.receives(2, matched(2, 4));
    assert_eq!(node.commit(), 4);
}

/// A delayed copy of an old refusal makes the leader wrongly conclude that the follower has lost entries. The
/// follower's next acknowledgement restores the match index.
#[test]
fn a_late_refusal_costs_one_more_probe_and_a_false_report() {
    let mut node = probing_leader(3);
    node.receives(2, conflict(2, 4, entry(1, 1)));
    node.receives(2, matched(2, 4));
    let progress = node.progress(2);
    assert_eq!((progress.match_index, progress.state), (LogIndex(4), "replicate"));
    assert_eq!((progress.lost_acknowledged, probes(&mut node), loss_reports(&mut node)), (false, vec![1], 1));
}

#[test]
fn a_follower_that_refuses_everything_is_probed_slowly() {
    let mut node = probing_leader(3);
    node.receives(2, conflict(2, 4, entry(0, 0)));
    assert_eq!(probes(&mut node), [0]);
    node.receives(2, conflict(2, 0, entry(0, 0)));
    assert_eq!(probes(&mut node), []);
    for _ in 0..ELECTION_TIMEOUT.div_duration_f32(HEARTBEAT).ceil() as u32 {
        node.receives(3, heartbeat_response(2, 0));
        node.time_passes(HEARTBEAT);
        node.heartbeats();
    }
    assert_eq!(probes(&mut node), [4], "one empty probe in each election timeout");
}

/// The follower reports that it has lost the entries from index 3 on, so the leader resends only these
/// entries. The second response, to a heartbeat, has match index 0 because the follower has not yet compared
/// its log with the leader's.
#[test]
fn a_follower_that_knows_its_loss_gets_only_the_lost_entries() {
    let mut node = probing_leader(3);
    for response in [conflict(2, 4, entry(2, 2)), matched(2, 0)] {
        node.step_without_effects(Input::Message { from: id(2), message: with_hole(3, response) });
    }
    node.settles();
    assert_eq!((probes(&mut node), node.progress(2).match_index), (vec![2], LogIndex(4)));
}

/// The follower has lost a write that replaced entries of term 1, so its log contains these old entries
/// again. One of the old entries is damaged. The leader must still detect the lost write.
#[test]
fn a_damaged_entry_does_not_hide_a_loss_before_it() {
    for (hole, expected) in [(6, vec![1]), (4, vec![3, 1])] {
        let mut node = probing_leader(3);
        let (mut refused, mut sent) = (4, Vec::new());
        while refused > 1 && sent.len() < 5 {
            node.receives(2, with_hole(hole, conflict(2, refused, entry(1, refused))));
            sent.extend(probes(&mut node));
            refused = *sent.last().expect("the leader probes again");
        }
        assert_eq!((sent, loss_reports(&mut node)), (expected, 1), "hole {hole}");
    }
}

/// Node 3 starts from an old copy of its disk. If the leader has compacted its log, node 3 needs a snapshot.
#[test]
fn a_follower_with_an_old_disk_catches_up_under_the_same_leader() {
    for compacts in [false, true] {
        let options = Options { retained_entries: 0, ..options() };
        let mut cluster = Network::with_settings(3, Settings { options, ..Settings::default() });
        cluster.elect(1);
        let old_disk = cluster.node(3).crashes();
        cluster.restart_from(3, old_disk.clone());
        for command in ["a", "b", "c"] {
            cluster.node(1).proposes(command);
            cluster.heartbeats(1, 2);
            if compacts {
                cluster.node(1).driver.trigger_snapshot();
                cluster.deliver();
            }
        }
        assert_eq!(cluster.node(1).driver.raft().status().base.index > LogIndex(2), compacts);
        cluster.restart_from(3, old_disk);
        cluster.heartbeats(1, 3);
        assert_eq!(cluster.node(3).commands(), ["a", "b", "c"], "compacts: {compacts}");
        assert_eq!(cluster.node(1).role(), RoleName::Leader);
        assert_eq!(cluster.node(1).driver.take_peer_loss(), Some((id(3), LogIndex(5))));
    }
}
