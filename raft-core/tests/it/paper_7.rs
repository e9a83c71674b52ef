//! Tests log compaction `[Raft §7]`: which entries a node removes after a snapshot, and when a leader
//! sends a snapshot.

use std::assert_matches;

use raft_core::{Effect, Halt, Input, LogIndex, Message, Options, Term};

use crate::support::{
    HEARTBEAT, Network, Peer, append, conflict, entry, heartbeat_response, id, matched, options,
};

/// A follower that has committed and applied its whole log, `[1, 2, 2, 2]`.
pub(crate) fn node_with_four_entries() -> Peer {
    let mut node = Peer::with_log(&[1]);
    node.receives(2, append(2, entry(1, 1), &[2, 2, 2], 4));
    node.sent();
    node.effects();
    node
}

/// Creates a network whose leader, node 1, has removed the log entries through 5. Follower 2 has all entries,
/// and follower 3 has only entries 1 and 2.
pub(crate) fn net_with_an_outdated_follower() -> Network {
    outdated_follower_with_options(&options(), ["a", "b", "c"])
}

fn outdated_follower_with_options(options: &Options, commands: [&str; 3]) -> Network {
    let mut net = Network::with_options(options, &[&[1][..]; 3]);
    net.elect(1);
    net.isolate(3);
    for command in commands {
        net.node(1).proposes(command).unwrap();
        net.deliver();
    }
    net.heartbeats(1, 6);
    for number in [1, 2] {
        net.node(number).takes_snapshot();
        assert_eq!(net.node(number).raft.status().base, entry(2, 5));
    }
    net.heal();
    net
}

/// `[Raft §7]` After a snapshot, the node removes the log entries that the snapshot covers. The node keeps
/// the index and term of the last removed entry, to check that new entries follow it.
#[test]
fn entries_that_a_snapshot_covers_are_removed() {
    let mut node = node_with_four_entries();
    node.takes_snapshot();
    assert_eq!((node.raft.status().base, node.last(), node.log()), (entry(2, 4), entry(2, 4), vec![]));
    node.receives(2, append(2, entry(2, 4), &[2], 5));
    assert_eq!((node.log(), node.commit()), (vec![2], 5));
    node.receives(3, append(3, entry(3, 4), &[3], 5));
    assert!(node.halt().is_some(), "another term at this index contradicts a committed entry");
}

/// The option `retained_entries` keeps some log entries that the snapshot covers. A follower that lacks only
/// a few entries then needs no snapshot.
#[test]
fn some_entries_before_a_snapshot_are_kept() {
    let mut node = Peer::with_log(&[1]).with_options(Options { retained_entries: 2, ..options() });
    node.receives(2, append(2, entry(1, 1), &[2, 2, 2], 4));
    node.takes_snapshot();
    assert_eq!((node.raft.status().base, node.log()), (entry(2, 2), vec![2, 2]));
    assert_eq!(node.raft.snapshot().last, entry(2, 4));
}

/// Appends and commits 10,000 entries on a follower, which is more than the default `retained_entries`. Then takes a
/// snapshot, and returns the index before the first retained entry.
fn base_after_next_snapshot(node: &mut Peer) -> u64 {
    let last = node.last();
    node.receives(2, append(2, last, &[2; 10_000], last.index.0 + 10_000));
    node.takes_snapshot();
    node.raft.status().base.index.0
}

#[test]
fn any_other_number_of_retained_entries_is_exact() {
    let mut node = Peer::with_log(&[1]).with_options(Options { retained_entries: 9000, ..options() });
    assert_eq!(base_after_next_snapshot(&mut node), 1001);
}

/// A snapshot covers only applied entries. The entries after it stay in the log.
#[test]
fn entries_after_a_snapshot_are_kept() {
    let mut node = Peer::with_log(&[1]);
    node.receives(2, append(2, entry(1, 1), &[2, 2, 2], 2));
    node.takes_snapshot();
    assert_eq!((node.raft.status().base, node.log()), (entry(2, 2), vec![2, 2]));
    node.receives(3, append(3, entry(2, 2), &[3], 3));
    assert_eq!((node.log(), node.commit()), (vec![3], 3), "the leader can still replace them");
}

/// A node starts with its snapshot. Entries that the snapshot covers are committed, and are not applied
/// again.
#[test]
fn a_restarted_node_starts_with_its_snapshot() {
    let mut node = Peer::with_log(&[1]);
    node.receives(2, append(2, entry(1, 1), &[2, 2, 2], 3));
    node.takes_snapshot();
    node.restarts();
    assert_eq!((node.commit(), node.last(), node.applied()), (3, entry(2, 4), &[entry(2, 3)][..]));
    node.receives(2, append(2, entry(2, 4), &[], 4));
    assert_eq!(node.applied(), [entry(2, 3), entry(2, 4)]);
}

/// A node skips received entries that its snapshot covers, and accepts the later ones.
#[test]
fn entries_that_a_snapshot_covers_are_skipped_in_a_message() {
    let mut node = node_with_four_entries();
    node.takes_snapshot();
    node.receives(2, append(2, entry(1, 1), &[2, 2, 2, 2, 2], 6));
    assert_eq!((node.log(), node.commit()), (vec![2, 2], 6));
    node.receives(2, append(2, entry(1, 1), &[2], 6));
    assert_eq!(node.log(), [2, 2]);
    assert_eq!(node.sent_to(2).last(), Some(&matched(2, 6)));
}

/// The last entry that compaction has removed is committed. A node therefore stops if a leader has a
/// different entry at that index.
#[test]
fn a_node_stops_when_a_leader_contradicts_the_last_entry_before_the_log() {
    let mut node = node_with_four_entries();
    node.takes_snapshot();
    let base = node.raft.status().base;
    node.receives(3, append(3, entry(1, base.index.0 - 1), &[1, 1, 1], 0));
    let Some(Halt::CommittedEntryContradicted { committed, found, .. }) = node.halt() else {
        panic!("{:?}", node.halt())
    };
    assert_eq!((*committed, *found), (base, Term(1)));
}

/// `[Raft §7]` If a follower needs entries that the leader has removed, the leader sends its snapshot, and
/// then the later entries.
#[test]
fn a_follower_that_needs_a_removed_entry_gets_a_snapshot() {
    let mut net = net_with_an_outdated_follower();
    net.node(1).proposes("d").unwrap();
    net.heartbeats(1, 1);
    assert_eq!(net.node(1).take_snapshot_targets(), [3]);
    assert_eq!(net.node(1).progress(3).state, "snapshot");
    net.transfer_snapshot(1, 3);
    net.deliver();
    net.heartbeats(1, 1);
    assert_eq!(net.node(1).progress(3).state, "replicate");
    assert_eq!(net.commits(), [6, 6, 6]);
    assert_eq!(
        net.node(3).applied(),
        [entry(2, 5), entry(2, 6)],
        "the state comes from the snapshot and the entry after it"
    );
    assert_eq!(net.node(3).disk.log.base(), entry(2, 5));
}

/// Regression test for etcd/raft#31, openraft#1828 and braft#292: a leader that has removed its whole log
/// notices that a follower needs its snapshot, even without new proposals.
#[test]
fn an_idle_leader_with_an_empty_log_sends_its_snapshot() {
    let mut net = net_with_an_outdated_follower();
    assert_eq!(net.node(1).log(), [0; 0]);
    net.heartbeats(1, 2);
    assert_eq!(net.node(1).take_snapshot_targets(), [3]);
    net.transfer_snapshot(1, 3);
    net.deliver();
    net.heartbeats(1, 1);
    assert_eq!(net.commits(), [5, 5, 5]);
    net.node(1).proposes("next").unwrap();
    net.deliver();
    assert_eq!(net.node(3).log(), [2]);
}

/// A new leader does not know which entries its followers have. The new leader must find out which followers
/// need a snapshot.
#[test]
fn a_new_leader_finds_out_that_a_follower_needs_a_snapshot() {
    let mut net = net_with_an_outdated_follower();
    net.elect(2);
    assert_eq!(net.node(2).take_snapshot_targets(), [3]);
}

/// While a follower receives a snapshot, the leader sends it heartbeats, but no entries.
#[test]
fn a_follower_that_receives_a_snapshot_gets_no_entries() {
    let mut net = net_with_an_outdated_follower();
    net.heartbeats(1, 2);
    net.lose_messages();
    net.node(1).proposes("d").unwrap();
    net.node(1).receives(3, conflict(2, 5, entry(2, 2)));
    net.node(1).step(Input::Unreachable(id(3)));
    net.node(1).heartbeats();
    let sent = net.node(1).sent_to(3);
    assert_matches!(sent[..], [Message::Heartbeat(_)], "{sent:?}");
    assert_eq!(net.node(1).take_snapshot_targets(), [3], "the leader sends the snapshot once");
}

/// If the transfer of a snapshot fails, the leader repeats it after an election timeout.
#[test]
fn a_failed_transfer_is_repeated_after_an_election_timeout() {
    let mut net = net_with_an_outdated_follower();
    net.heartbeats(1, 2);
    net.node(1).take_snapshot_targets();
    net.isolate(3);
    net.node(1).step(Input::SnapshotSent { to: id(3), complete: false });
    net.heartbeats(1, 3);
    assert_eq!(net.node(1).take_snapshot_targets(), [0; 0]);
    net.heal();
    net.heartbeats(1, 6);
    assert_eq!(net.node(1).take_snapshot_targets(), [3]);
}

/// If a follower never acknowledges a transferred snapshot, the leader sends it again.
#[test]
fn a_transfer_without_acknowledgement_is_repeated() {
    let mut net = net_with_an_outdated_follower();
    net.heartbeats(1, 2);
    net.node(1).take_snapshot_targets();
    net.node(1).step(Input::SnapshotSent { to: id(3), complete: true });
    net.heartbeats(1, 8);
    assert_eq!(net.node(1).take_snapshot_targets(), [0; 0]);
    net.heartbeats(1, 4);
    assert_eq!(net.node(1).take_snapshot_targets(), [3]);
}

/// Like `snapshot_succeed_via_app_resp_behind.txt` of etcd/raft: a follower that waits for the leader's
/// snapshot catches up from another node. As soon as the follower acknowledges the entries that the snapshot
/// covers, the leader sends the next entries.
#[test]
fn an_acknowledgement_can_make_a_snapshot_unnecessary() {
    let mut net = net_with_an_outdated_follower();
    net.heartbeats(1, 2);
    assert_eq!(net.node(1).progress(3).state, "snapshot");
    net.node(1).proposes("d").unwrap();
    net.lose_messages();
    // The follower has received the snapshot from another node.
    net.node(1).receives(3, matched(2, 5));
    let [append] = &net.node(1).appends_to(3)[..] else { panic!("one message") };
    assert_eq!((append.prev_entry, append.last_index()), (entry(2, 5), LogIndex(6)));
}

/// If a follower acknowledges more entries, but still lacks some that the leader has removed, it still needs
/// the snapshot.
#[test]
fn a_follower_that_still_lacks_removed_entries_gets_a_snapshot() {
    let mut net = net_with_an_outdated_follower();
    net.heartbeats(1, 2);
    net.node(1).take_snapshot_targets();
    net.node(1).receives(3, matched(2, 4));
    assert_eq!(net.node(1).take_snapshot_targets(), [3]);
    assert_eq!(net.node(1).progress(3).match_index, LogIndex(4));
}

/// If a leader removes entries from its log, followers that already have these entries need no snapshot.
#[test]
fn up_to_date_followers_need_no_snapshot_after_compaction() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    for round in 0..5 {
        net.node(1).proposes("x").unwrap();
        net.deliver();
        net.time_passes(HEARTBEAT);
        net.heartbeats(1, 1);
        net.node(1).takes_snapshot();
        assert_eq!(net.node(1).raft.status().base, entry(2, 3 + round));
    }
    assert_eq!(net.commits(), [7, 7, 7]);
    let sends =
        net.node(1).effects().into_iter().filter(|effect| matches!(effect, Effect::SendSnapshot { .. }));
    assert_eq!(sends.count(), 0);
    net.node(1).receives(2, heartbeat_response(2, 0));
}

/// While a follower receives a snapshot, the leader keeps all log entries after that snapshot. The follower
/// can then continue with these entries, and needs no second snapshot. `max_lag_bytes` limits the total size
/// of the kept entries. Entries that the snapshot covers do not count towards this limit.
#[test]
fn a_peer_needs_only_one_snapshot_while_writes_continue() {
    let options = Options { max_lag_bytes: 1 << 20, ..options() };
    for first in ["a", &"a".repeat(2 << 20)] {
        let mut net = outdated_follower_with_options(&options, [first, "b", "c"]);
        net.heartbeats(1, 2);
        assert_eq!(net.node(1).take_snapshot_targets(), [3]);
        let offer = net.node(1).snapshot_offer();
        assert!(net.node(3).accepts_snapshot(1, &offer));
        for _ in 0..3 {
            net.node(1).proposes("more").unwrap();
            net.heartbeats(1, 1);
            net.node(1).takes_snapshot();
        }
        net.node(3).transfer_ends(&offer, true);
        net.node(1).step(Input::SnapshotSent { to: id(3), complete: true });
        net.heartbeats(1, 2);
        assert_eq!((net.node(1).take_snapshot_targets(), net.node(3).commit()), (vec![], 8));
    }
}

/// Node 1 sends its snapshot to node 3, and keeps up to 1 MiB of later log entries for node 3.
fn transfer_to_node_3() -> Network {
    let options = Options { max_lag_bytes: 1 << 20, ..options() };
    let mut net = outdated_follower_with_options(&options, ["a", "b", "c"]);
    net.heartbeats(1, 2);
    assert_eq!(net.node(1).take_snapshot_targets(), [3]);
    net
}

/// Entries after the previous snapshot do not count towards `max_lag_bytes`. In a large store they exceed that limit,
/// so a peer that needs a whole snapshot interval to catch up would otherwise never succeed.
#[test]
fn a_leader_keeps_at_most_max_lag_bytes_before_the_previous_snapshot() {
    let mut net = transfer_to_node_3();
    for base in [5, 7] {
        net.node(1).proposes(&"a".repeat(2 << 20)).unwrap();
        net.heartbeats(1, 1);
        net.node(1).takes_snapshot();
        assert_eq!(net.node(1).raft.status().base, entry(2, base));
    }
}

#[test]
fn the_status_shows_a_transfer_until_it_fails_or_the_peer_has_installed_the_snapshot() {
    let shows_transfer = |net: &mut Network| net.node(1).progress(3).is_getting_snapshot;
    for complete in [false, true] {
        let mut net = transfer_to_node_3();
        assert!(shows_transfer(&mut net));
        net.node(1).step(Input::SnapshotSent { to: id(3), complete });
        assert_eq!(shows_transfer(&mut net), complete);
        net.node(1).receives(3, matched(2, 5));
        assert!(!shows_transfer(&mut net));
    }
}

#[test]
fn the_retained_entries_take_at_most_about_max_lag_bytes() {
    let options = Options { retained_entries: 100, max_lag_bytes: 3 << 20, ..options() };
    let mut net = Network::with_options(&options, &[&[1]]);
    net.elect(1);
    for _ in 3..=12 {
        net.node(1).proposes(&"a".repeat(1 << 20)).unwrap();
        net.deliver();
    }
    net.node(1).takes_snapshot();
    assert_eq!(net.node(1).raft.status().base, entry(2, 9));
}

/// If a follower stops answering during a snapshot transfer, the leader keeps the entries after the snapshot
/// until the transfer fails. The transport may still resume the transfer after a short outage.
#[test]
fn a_leader_keeps_entries_for_a_silent_peer_until_its_transfer_fails() {
    let mut net = transfer_to_node_3();
    net.isolate(3);
    for (has_failed, base) in [(false, 5), (true, 7)] {
        net.node(1).proposes("more").unwrap();
        net.heartbeats(1, 6);
        if has_failed {
            net.node(1).step(Input::SnapshotSent { to: id(3), complete: false });
        }
        net.node(1).takes_snapshot();
        assert_eq!(net.node(1).raft.status().base, entry(2, base));
    }
}

/// While a follower slowly installs a snapshot, it refuses newer ones. The leader keeps all log entries after
/// the first snapshot, so the follower needs no second one.
#[test]
fn a_peer_that_installs_a_snapshot_slowly_needs_no_other_one() {
    let options = Options { max_lag_bytes: 1 << 20, ..options() };
    let mut net = outdated_follower_with_options(&options, ["a", "b", "c"]);
    net.heartbeats(1, 2);
    net.node(1).take_snapshot_targets();
    let offer = net.node(1).snapshot_offer();
    net.node(3).publishing_stalls();
    net.node(3).installs_snapshot(1, &offer);
    net.node(1).step(Input::SnapshotSent { to: id(3), complete: true });
    let mut refused = 0;
    for _ in 0..40 {
        net.node(1).proposes("more").unwrap();
        net.heartbeats(1, 1);
        net.node(1).takes_snapshot();
        for _ in net.node(1).take_snapshot_targets() {
            let newer = net.node(1).snapshot_offer();
            assert!(!net.node(3).accepts_snapshot(1, &newer));
            net.node(1).step(Input::SnapshotSent { to: id(3), complete: false });
            refused += 1;
        }
    }
    assert!(refused > 1, "the leader offers snapshots again");
    net.node(3).publishing_ends(true);
    net.heartbeats(1, 2);
    assert_eq!((net.node(1).take_snapshot_targets(), net.node(3).commit()), (vec![], 45));
}

/// If a follower refuses each snapshot, for example because its disk is full, the leader offers snapshots
/// less and less often.
#[test]
fn a_leader_backs_off_when_a_peer_refuses_snapshots() {
    let mut net = net_with_an_outdated_follower();
    let mut offers = 0;
    for _ in 0..200 {
        net.heartbeats(1, 1);
        if !net.node(1).take_snapshot_targets().is_empty() {
            offers += 1;
            net.node(1).step(Input::SnapshotSent { to: id(3), complete: false });
        }
    }
    assert!((4..=7).contains(&offers), "{offers} offers in 40 election timeouts");
}

/// The leader also backs off while a follower is down, but the backoff ends when the follower returns.
#[test]
fn a_peer_that_returns_gets_a_snapshot_at_the_next_heartbeat() {
    let mut net = net_with_an_outdated_follower();
    net.heartbeats(1, 2);
    net.isolate(3);
    for _ in 0..100 {
        if !net.node(1).take_snapshot_targets().is_empty() {
            net.node(1).step(Input::SnapshotSent { to: id(3), complete: false });
        }
        net.heartbeats(1, 1);
    }
    assert_eq!(net.node(1).take_snapshot_targets(), [0; 0]);
    net.heal();
    net.heartbeats(1, 2);
    assert_eq!(net.node(1).take_snapshot_targets(), [3]);
}
