//! Tests nodes whose log entries become corrupt after they were acknowledged. Such an unreadable entry is a "hole".
//! Invariant (no-ack-over-hole): a node acknowledges only the entries before its first hole.

use std::assert_matches;

use raft_core::message::{AppendEntriesResponse, AppendOutcome};
use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::{Recovered, VoteFloor};
use raft_core::testing::sim_log::SimLog;
use raft_core::{Effect, Input, LogIndex, Message, Options, Raft, RoleName, StartError, Term, Time};

use std::sync::Arc;

use crate::support::{
    Disk, ELECTION_TIMEOUT, HEARTBEAT, Network, Peer, append, append_blocks, configuration_block, conflict,
    entry, heartbeat, id, last_ack, matched, options, pre_vote, pre_vote_response, request_vote, timeout_now,
    unavailable_response, vote, voters,
};

/// Creates node 1 with a damaged entry at `index`. The node had acknowledged the entry before the damage, so
/// the entry may be committed.
fn node_with_hole(terms: &[u64], index: u64) -> Peer {
    let mut node = Peer::with_log(terms);
    assert!(node.disk.log.damage(LogIndex(index)));
    node.restarts();
    node.time_passes(ELECTION_TIMEOUT);
    node
}

/// A follower acknowledges and applies only the entries before the first damaged one. The follower reports
/// the index of the damaged entry to the leader.
#[test]
fn nothing_after_a_damaged_entry_is_acknowledged_or_applied() {
    let mut node = node_with_hole(&[1, 1, 1, 1], 3).following_2_in_term(2);
    node.receives(2, append(2, entry(1, 4), &[2], 5));
    assert_eq!(last_ack(&node.sent_to(2)), Some((2, Some(3))));
    assert_eq!(node.raft.status().first_hole, Some(LogIndex(3)));
    assert_eq!((node.commit(), node.last_applied()), (5, LogIndex(2)));
}

/// The leader sends a damaged entry again. When the entry is durable, the follower also acknowledges all
/// entries after it.
#[test]
fn a_damaged_entry_is_repaired_when_it_arrives_again() {
    let mut node = node_with_hole(&[1, 1, 1, 1], 3).following_2_in_term(2);
    node.receives(2, append(2, entry(1, 4), &[2], 5));
    node.sent();
    node.disk_stalls();
    node.receives(2, append(2, entry(1, 2), &[1, 1], 5));
    assert_eq!(last_ack(&node.sent_to(2)), None, "the repaired entry is not durable yet");
    node.disk_recovers();
    assert_eq!(last_ack(&node.sent_to(2)), Some((5, None)));
    assert_eq!((node.log_on_disk(), node.last_applied()), (vec![1, 1, 1, 1, 2], LogIndex(5)));
    assert_eq!(node.raft.status().first_hole, None);
    node.restarts();
    assert_eq!(node.raft.durable().1, LogIndex(5));
}

/// A node with a damaged entry cannot lead, so it neither campaigns nor accepts leadership. Such a node still
/// votes, and includes the damaged and later entries when it compares logs with a candidate.
#[test]
fn a_node_with_a_damaged_entry_votes_but_does_not_campaign() {
    let mut node = node_with_hole(&[1, 1, 1, 1], 2);
    node.times_out();
    assert_eq!(node.role(), RoleName::Follower);
    assert_matches!(node.sent()[..], [(2, Message::Repair(_)), (3, Message::Repair(_))]);
    node.receives(2, heartbeat(2, 0));
    node.receives(2, timeout_now(2));
    assert_eq!((node.role(), node.term()), (RoleName::Follower, 2));
    node.time_passes(ELECTION_TIMEOUT);
    node.sent();
    node.receives(3, request_vote(3, entry(1, 3)));
    node.receives(3, request_vote(4, entry(1, 4)));
    assert_eq!(node.sent_to(3), [vote(3, false), vote(4, true)]);
}

/// A node has lost the last entries of its log, but still knows the id of the last one. The node votes only
/// for candidates that have all the lost entries, because those entries may be committed.
#[test]
fn a_node_with_a_lost_tail_votes_only_for_candidates_that_have_it() {
    let (_, recovered) = SimLog::open(Disk::with_log(&voters(1..=3), &[1, 1]).log, Arc::new(|_| {}));
    let lost = Recovered { floor: VoteFloor::Entry(entry(1, 4)), ..recovered };
    let mut node = Peer::with_log(&[1, 1]);
    node.boots_from(lost);
    node.times_out();
    assert_eq!(node.role(), RoleName::Follower);
    let status = node.raft.status();
    assert_eq!((status.first_hole, status.may_vote), (Some(LogIndex(3)), true));
    node.receives(2, pre_vote(2, entry(1, 3)));
    node.receives(2, pre_vote(2, entry(1, 4)));
    assert_eq!(node.sent_to(2), [pre_vote_response(1, false), pre_vote_response(2, true)]);
    node.receives(2, append(2, entry(1, 2), &[], 0));
    assert_eq!(last_ack(&node.sent_to(2)), Some((2, Some(3))), "the follower requests the lost entries");
    node.receives(2, append(2, entry(1, 2), &[1, 1], 0));
    assert_eq!(last_ack(&node.sent_to(2)), Some((4, None)));
    node.time_passes(ELECTION_TIMEOUT);
    node.times_out();
    assert_eq!(node.role(), RoleName::PreCandidate);
}

/// A node that has lost an unknown number of acknowledged entries grants no votes. With its vote, a candidate
/// without those entries could win.
#[test]
fn a_node_that_does_not_know_what_it_acknowledged_does_not_vote() {
    let (_, recovered) = SimLog::open(Disk::with_log(&voters(1..=3), &[1, 1]).log, Arc::new(|_| {}));
    let mut node = Peer::with_log(&[1, 1]);
    node.boots_from(Recovered { floor: VoteFloor::Unknown, ..recovered });
    node.receives(2, pre_vote(9, entry(8, 99)));
    node.receives(2, request_vote(9, entry(8, 99)));
    assert_eq!(node.sent_to(2), [pre_vote_response(1, false), vote(9, false)]);
    assert!(!node.raft.status().may_vote);
    node.times_out();
    assert_eq!(node.role(), RoleName::Follower);
}

/// The leader sends damaged entries again, even if the follower acknowledged them before.
#[test]
fn the_leader_repairs_damaged_entries_of_a_follower() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.node(1).proposes_all(&["a", "b", "c", "d"]).unwrap();
    net.deliver();
    let before = net.node(1).progress(2).match_index;
    for index in [3, 5] {
        assert!(net.node(2).disk.log.damage(LogIndex(index)));
    }
    net.restart(2);
    net.heartbeats(1, 8);
    assert_eq!(
        net.node(1).progress(2).match_index,
        before,
        "an acknowledgement never lowers the match index"
    );
    let repaired = net.node(2).disk.log.clone();
    assert_eq!(repaired, net.node(3).disk.log);
    assert_eq!(net.node(2).applied().len(), net.node(1).applied().len());
}

/// If a follower has lost the last entries of its log, the leader sends them again. The follower need not
/// know how many entries it has lost.
#[test]
fn the_leader_sends_a_lost_tail_again() {
    for knows_last_entry in [true, false] {
        let mut net = Network::with_voters(3);
        net.elect(1);
        net.node(1).proposes_all(&["a", "b", "c", "d"]).unwrap();
        net.deliver();
        let log = net.node(2).log_on_disk();
        assert!(net.node(2).disk.log.lose_tail(3, knows_last_entry));
        net.restart(2);
        net.heartbeats(1, 3);
        assert_eq!(net.node(2).log_on_disk(), log, "known: {knows_last_entry}");
        assert_eq!(net.node(2).raft.status().may_vote, knows_last_entry);
        assert_eq!(
            net.node(1).progress(2).has_hole,
            !knows_last_entry,
            "a node that cannot vote must not lead"
        );
    }
}

/// A node keeps its term and its cluster id even if it detects that all its log entries are lost. A node
/// discards its term and cluster id only if a crash interrupted the creation of its cluster.
#[test]
fn a_node_that_has_lost_all_entries_keeps_its_term_and_cluster() {
    let mut net = Network::with_voters(3);
    net.node(2).receives(1, heartbeat(1, 0));
    let last = net.node(2).disk.log.last().index.0;
    assert!(net.node(2).disk.log.lose_tail(last, true));
    net.restart(2);
    assert_eq!(net.node(2).term(), 1);
    assert!(net.node(2).raft.hard_state().cluster_id.is_some());
}

/// If a follower's damaged entry is already compacted on the leader, the leader's snapshot replaces the
/// entry. The entries after the snapshot remain in the follower's log.
#[test]
fn a_snapshot_replaces_a_damaged_entry_that_the_leader_has_removed() {
    let mut node = node_with_hole(&[1, 1, 1, 1], 2).following_2_in_term(2);
    node.receives(2, append(2, entry(1, 4), &[2], 4));
    node.sent();
    let offer = crate::support::offer(2, node.snapshot_meta_at(entry(1, 3)));
    node.installs_snapshot(2, &offer);
    assert_eq!((node.log(), node.last_applied()), (vec![1, 2], LogIndex(4)));
    assert_eq!(last_ack(&node.sent_to(2)), Some((5, None)));
}

/// A follower installs a snapshot while conflicting entries are still on its disk, because their truncation
/// is pending. The compaction after the snapshot must not make a conflicting entry the log's base (the last
/// compacted entry), even if the power fails.
#[test]
fn a_snapshot_does_not_move_the_start_of_the_log_to_an_entry_that_will_be_truncated() {
    for power_fails in [false, true] {
        let mut node = node_with_hole(&[1, 1, 1, 1, 1], 3).following_2_in_term(2);
        node.disk_stalls();
        node.receives(2, append(2, entry(1, 3), &[2, 2, 2], 5));
        let offer = crate::support::offer(2, node.snapshot_meta_at(entry(2, 5)));
        node.installs_snapshot(2, &offer);
        assert!(node.disk.log.base() < entry(1, 4), "{:?}", node.disk.log.base());
        if power_fails {
            node.restarts();
            let mut node = node.following_2_in_term(2);
            node.receives(2, append(2, entry(2, 5), &[2], 6));
            assert_eq!((node.last(), node.last_applied()), (entry(2, 6), LogIndex(6)));
            continue;
        }
        node.disk_recovers();
        assert_eq!((node.last(), node.last_applied()), (entry(2, 6), LogIndex(5)));
        assert_eq!(last_ack(&node.sent_to(2)), Some((6, None)));
    }
}

/// The only node of a cluster refuses to start with a damaged entry, because there is no other copy of the
/// entry.
#[test]
fn a_single_node_with_a_damaged_entry_does_not_start() {
    let mut log = Disk::with_log(&voters([1]), &[1, 1]).log;
    assert!(log.damage(LogIndex(2)));
    let (_, recovered) = SimLog::open(log, Arc::new(|_| {}));
    let refused = Raft::new(id(1), options(), 1, Time::ZERO, recovered, SnapshotMeta::NONE);
    let Err(StartError::DamagedAlone { index }) = refused else { panic!("{refused:?}") };
    assert_eq!(index, LogIndex(2));
}

/// If a leader finds that one of its own entries is damaged, it transfers leadership. The new leader then
/// repairs the entry.
#[test]
fn a_damaged_entry_of_the_leader_is_repaired_by_its_successor() {
    let options = Options { cache_bytes: 1, ..options() };
    let mut net = Network::with_options(&options, &[&[1][..]; 3]);
    net.elect(1);
    net.isolate(3);
    for command in ["a", "b", "c"] {
        net.node(1).proposes(command).unwrap();
        net.deliver();
    }
    assert!(net.node(1).disk.log.damage(LogIndex(4)));
    net.heal();
    for _ in 0..5 {
        if net.node(1).role() == RoleName::Leader {
            net.heartbeats(1, 1);
        }
    }
    assert_eq!(net.node(1).role(), RoleName::Follower);
    let leader = net.node(1).leader().expect("a successor");
    assert_eq!(leader, 2, "node 3 lacks entries");
    net.heartbeats(2, 5);
    let intact = net.node(2).disk_ids();
    assert_eq!([1, 3].map(|number| net.node(number).disk_ids()), [intact.clone(), intact]);
    net.restart(1);
    net.time_passes(ELECTION_TIMEOUT);
    net.node(1).times_out();
    assert_eq!(net.node(1).role(), RoleName::PreCandidate, "it may lead again");
}

#[test]
fn an_overwritten_entry_is_not_damaged_any_more() {
    let mut node = node_with_hole(&[1, 1, 1, 1], 4).following_2_in_term(2);
    node.receives(2, append(2, entry(1, 2), &[2, 2, 2], 0));
    assert_eq!(last_ack(&node.sent_to(2)), Some((5, None)));
    assert_eq!(node.log_on_disk(), [1, 1, 2, 2, 2]);
}

#[test]
fn an_entry_stays_damaged_if_the_node_crashes_before_its_repair_is_durable() {
    let mut node = node_with_hole(&[1, 1, 1, 1], 3).following_2_in_term(2);
    node.disk_stalls();
    node.receives(2, append(2, entry(1, 2), &[1, 1], 4));
    node.restarts();
    let mut node = node.following_2_in_term(2);
    node.receives(2, append(2, entry(1, 4), &[], 4));
    assert_eq!(last_ack(&node.sent_to(2)), Some((2, Some(3))));
    node.receives(2, append(2, entry(1, 2), &[1, 1], 4));
    assert_eq!(last_ack(&node.sent_to(2)), Some((4, None)));
}

/// If a damaged entry holds a new configuration, the node uses the previous configuration until the entry is
/// repaired. The node does not campaign during this time.
#[test]
fn a_damaged_configuration_takes_effect_when_it_is_repaired() {
    let grown = configuration_block(entry(1, 2), &voters(1..=5));
    let log = vec![configuration_block(entry(1, 1), &voters(1..=3)), grown.clone()];
    let mut node = Peer::start(1, options(), Disk::with_blocks(&voters(1..=3), log));
    assert_eq!(node.voters(), [1, 2, 3, 4, 5]);
    assert!(node.disk.log.damage(LogIndex(2)));
    node.restarts();
    node.time_passes(ELECTION_TIMEOUT);
    assert_eq!(node.voters(), [1, 2, 3]);
    node.times_out();
    assert_eq!(node.role(), RoleName::Follower, "a node does not campaign with outdated members");
    assert_matches!(node.sent()[..], [(2, Message::Repair(_)), (3, Message::Repair(_))]);
    let mut node = node.following_2_in_term(2);
    node.receives(2, append_blocks(2, entry(1, 1), vec![grown], 2));
    assert_eq!((node.voters(), node.commit()), (vec![1, 2, 3, 4, 5], 2));
    node.time_passes(ELECTION_TIMEOUT);
    node.times_out();
    assert_eq!(node.sent_to(5), [pre_vote(3, entry(1, 2))]);
}

/// If two of three nodes have damaged entries at different indexes, the third node becomes the leader and
/// repairs both logs.
#[test]
fn damaged_entries_on_two_nodes_are_repaired_by_the_third() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.node(1).proposes_all(&["a", "b", "c", "d"]).unwrap();
    net.heartbeats(1, 2);
    for (number, index) in [(1, 3), (2, 5)] {
        assert!(net.node(number).disk.log.damage(LogIndex(index)));
        net.restart(number);
    }
    net.restart(3);
    assert_eq!(net.run_until_a_leader_emerges(), 3, "nodes with damaged entries do not campaign");
    net.heartbeats(3, 6);
    let intact = net.node(3).disk.log.clone();
    for number in [1, 2] {
        assert_eq!(net.node(number).disk.log.blocks().count(), intact.blocks().count());
        assert_eq!(net.node(number).applied().len(), 7, "node {number}");
    }
}

/// A leader with 21 entries. Only the last entry is in memory, so the leader reads all other entries from
/// disk.
fn leader_with_a_small_cache() -> Peer {
    let options = Options { cache_bytes: 1, max_message_bytes: 64, ..options() };
    Peer::with_log(&[1; 20]).with_options(options).elected()
}

/// When a leader counts replicas to advance the commit index, it excludes its own copy of a damaged entry or
/// of any later entry.
#[test]
fn a_leader_does_not_count_itself_for_entries_after_a_damaged_one() {
    let mut node = leader_with_a_small_cache();
    assert!(node.disk.log.damage(LogIndex(6)));
    node.receives(3, conflict(2, 20, entry(1, 5)));
    node.receives(2, matched(2, 21));
    assert_eq!(node.commit(), 0);
    node.receives(3, matched(2, 21));
    assert_eq!(node.commit(), 21, "both followers have the entries");
}

/// If an applied entry is damaged, a received snapshot that covers the entry repairs the log. The node does
/// not load the snapshot if it has already applied entries after the snapshot.
#[test]
fn a_snapshot_that_repairs_the_log_does_not_reset_the_state() {
    let mut node = leader_with_a_small_cache();
    node.receives(2, matched(2, 21));
    assert!(node.disk.log.damage(LogIndex(6)));
    node.receives(3, conflict(2, 20, entry(1, 5)));
    node.receives(2, append(3, entry(2, 21), &[3], 22));
    node.effects();
    let applied = node.last_applied();
    assert_eq!(applied, LogIndex(21), "entries after a damaged one are not applied");
    let offer = crate::support::offer(3, node.snapshot_meta_at(entry(1, 10)));
    node.installs_snapshot(2, &offer);
    assert!(!node.effects().iter().any(|effect| matches!(effect, Effect::Restore(_))));
    assert_eq!(node.last_applied(), LogIndex(22));
}

/// A read of the log can report damage in an entry that was removed while the read was in progress. The node
/// ignores this damage.
#[test]
fn damage_in_a_removed_entry_is_ignored() {
    let mut node = leader_with_a_small_cache();
    node.receives(2, matched(2, 21));
    node.reads_stall();
    node.receives(3, conflict(2, 20, entry(1, 5)));
    let read = node.pending_reads()[0];
    assert!(node.disk.log.damage(read.from));
    let answer = node.disk.log.read(&read);
    node.takes_snapshot();
    node.step(Input::LogRead { id: read.id, answer });
    node.receives(2, append(3, entry(2, 21), &[3], 22));
    assert_eq!(last_ack(&node.sent_to(2)), Some((22, None)));
    assert_eq!(node.last_applied(), LogIndex(22));
}

/// If a follower has a damaged entry and a slow disk, the leader may send the intact entry several times. The
/// follower writes the entry only once.
#[test]
fn a_damaged_entry_is_written_only_once() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.node(1).proposes_all(&["a", "b", "c", "d"]).unwrap();
    net.deliver();
    assert!(net.node(2).disk.log.damage(LogIndex(4)));
    net.restart(2);
    net.node(2).disk_stalls();
    net.heartbeats(1, 5);
    assert_eq!(net.node(2).pending_writes().iter().filter(|write| !write.fill.is_empty()).count(), 1);
    net.node(2).disk_recovers();
    net.heartbeats(1, 2);
    let intact = net.node(3).disk.log.clone();
    assert_eq!(net.node(2).disk.log, intact);
}

/// One message repairs an entry, and the next message of the same batch truncates it. The resulting log write
/// must not contain the repaired entry.
#[test]
fn a_truncated_entry_is_not_repaired() {
    let mut node = node_with_hole(&[1, 1, 1, 1], 3).following_2_in_term(2);
    node.disk_stalls();
    node.step_without_effects(Input::Message { from: id(2), message: append(2, entry(1, 2), &[1, 1], 1) });
    node.step_without_effects(Input::Message { from: id(3), message: append(3, entry(1, 2), &[3], 1) });
    node.settles();
    let writes = node.pending_writes();
    let truncation = writes.iter().find(|write| write.truncate_from.is_some()).expect("a truncation");
    assert!(truncation.fill.is_empty(), "{truncation:?}");
    node.disk_recovers();
    assert_eq!(node.log_on_disk(), [1, 1, 3]);
}

/// A leader does not transfer leadership to a node with a damaged entry, because that node would not
/// campaign.
#[test]
fn leadership_is_not_transferred_to_a_node_with_a_hole() {
    let mut node = Peer::with_log(&[1, 1, 1, 1]).elected();
    node.receives(2, matched(2, 5));
    let outcome = AppendOutcome::Matched { match_index: LogIndex(5) };
    let (read_seq, sent_at, term) = (0, Time::ZERO, Term(2));
    let hole = Some(LogIndex(3));
    node.receives(3, matched(2, 5));
    node.receives(
        3,
        Message::AppendEntriesResponse(AppendEntriesResponse { term, outcome, hole, read_seq, sent_at }),
    );
    node.receives(3, unavailable_response(2));
    assert_eq!(node.transfers_to(None), Ok(id(2)));
}

/// A node refuses to start if its stored current term is earlier than the term of an entry that it has
/// acknowledged. The disk has lost the later term, in which the node may have voted.
#[test]
fn a_node_that_has_lost_its_term_does_not_start() {
    let (_, recovered) = SimLog::open(Disk::with_log(&voters(1..=3), &[1, 1]).log, Arc::new(|_| {}));
    let lost = Recovered { floor: VoteFloor::Entry(entry(7, 9)), ..recovered };
    let refused = Raft::new(id(1), options(), 1, Time::ZERO, lost, SnapshotMeta::NONE);
    assert_matches!(refused, Err(StartError::TermLost { .. }));
}

/// Creates a network in which only node 1, the leader, has all committed entries. One of these entries is
/// damaged on its disk. Node 2 lacks the damaged entry and all later ones. Node 3 is down.
fn led_by_the_only_complete_log() -> Network {
    let small_cache = Options { cache_bytes: 0, ..options() };
    let mut net = Network::with_options(&small_cache, &[&[1], &[1], &[1]]);
    net.elect(1);
    net.heartbeats(1, 1);
    net.isolate(2);
    for command in ["a", "b", "c", "d"] {
        net.node(1).proposes(command).unwrap();
        net.deliver();
    }
    net.crash(3);
    assert!(net.node(1).disk.log.damage(LogIndex(4)));
    net.heal();
    net.heartbeats(1, 30);
    net
}

/// If an operator transfers leadership to a node that lacks committed entries, the leader continues to lead,
/// because that node cannot win an election.
#[test]
fn an_operator_cannot_depose_the_only_node_that_can_lead() {
    let mut net = led_by_the_only_complete_log();
    net.node(1).transfers_to(Some(2)).unwrap();
    net.heartbeats(1, 30);
    assert_eq!((net.node(1).role(), net.node(1).term()), (RoleName::Leader, 2));
}

/// A leader finds a damaged entry that it has already applied. The only other running voter lacks this entry
/// and cannot win an election, so the leader keeps its leadership. The leader takes a snapshot, which
/// replaces the damaged entry, and sends the snapshot to the follower.
#[test]
fn a_leader_stays_and_repairs_an_applied_entry_with_a_snapshot() {
    let mut net = led_by_the_only_complete_log();
    assert_eq!(net.node(1).raft.status().first_hole, Some(LogIndex(4)));
    assert_eq!((net.node(1).role(), net.node(1).raft.transferring_to()), (RoleName::Leader, None));
    net.node(1).takes_snapshot();
    net.heartbeats(1, 2);
    assert_eq!(net.node(1).take_snapshot_targets(), [2]);
    net.transfer_snapshot(1, 2);
    net.deliver();
    net.node(1).proposes("e").unwrap();
    net.heartbeats(1, 2);
    assert_eq!((net.node(1).commit(), net.node(2).commit()), (7, 7));
}

/// An uncommitted entry in the middle of the leader's log is damaged, so the only running follower cannot
/// catch up. That follower could win an election only with the leader's vote, which the leader would refuse.
/// The leader therefore keeps its leadership and serves reads.
#[test]
fn a_leader_whose_uncommitted_entries_are_damaged_stays_while_its_vote_is_needed() {
    let small_cache = Options { cache_bytes: 0, max_message_bytes: 1, ..options() };
    let mut net = Network::with_options(&small_cache, &[&[1], &[1], &[1]]);
    net.elect(1);
    net.heartbeats(1, 2);
    net.crash(3);
    net.heartbeats(1, 7);
    net.cut(1, 2);
    for _ in 0..4 {
        net.node(1).proposes("x").unwrap();
        net.node(1).sent();
    }
    assert!(net.node(1).disk.log.damage(LogIndex(4)));
    net.heal();
    net.heartbeats(1, 60);
    assert_eq!(net.node(1).raft.status().first_hole, Some(LogIndex(4)));
    let read = net.node(1).is_asked_to_read();
    net.deliver();
    assert_matches!(net.node(1).outcome(read), Some(Ok(_)));
}

/// Committed entries of the leader are damaged. Node 3 has these entries, but its acknowledgements were lost,
/// and node 2 is down. The leader probes node 3, finds that it has all entries, and transfers leadership to
/// it. The new leader repairs the log of the old one.
#[test]
fn a_leader_finds_a_successor_that_has_the_damaged_entries() {
    for count in [1, 2, 3, 50] {
        let small_cache = Options { cache_bytes: 0, max_message_bytes: 1, ..options() };
        let mut net = Network::with_options(&small_cache, &[&[1], &[1], &[1]]);
        net.elect(1);
        net.heartbeats(1, 1);
        net.cut(3, 1);
        for _ in 0..count + 1 {
            net.node(1).proposes("a").unwrap();
            net.deliver();
        }
        net.crash(2);
        for damaged in 3..3 + count {
            assert!(net.node(1).disk.log.damage(LogIndex(damaged)));
        }
        // A delayed refusal makes the leader read the damaged entries.
        net.node(1).receives(3, conflict(2, 3, entry(2, 2)));
        net.isolate(3);
        net.heal();
        for _ in 0..10 {
            if net.node(1).role() == RoleName::Leader {
                net.heartbeats(1, 1);
            }
        }
        assert_eq!(net.node(3).role(), RoleName::Leader, "{count} damaged entries");
        net.heartbeats(3, 3);
        assert_eq!(net.node(1).raft.status().first_hole, None);
        assert_eq!(net.node(1).commit(), net.node(3).commit());
    }
}

/// Only the leader has the last entry, and the entry is damaged. The followers have all earlier entries. The
/// leader can therefore transfer leadership, and the cluster still accepts writes.
#[test]
fn losing_an_entry_that_only_the_leader_has_does_not_block_writes() {
    let mut net = Network::with_logs(&[&[1, 1, 1], &[1, 1], &[1, 1]]);
    assert!(net.node(1).disk.log.damage(LogIndex(3)));
    net.elect(1);
    assert!(commits_within(&mut net, 10));
}

/// The leader cannot read entry 4, so it cannot replace the conflicting entries at the end of node 2's log.
/// Node 2 can still take over as leader, and the cluster accepts writes.
#[test]
fn a_successor_may_have_old_entries_after_the_damaged_one() {
    let mut net = Network::with_logs(&[&[1, 1, 1, 2, 2], &[1, 1, 1, 1, 1, 1, 1], &[1, 1, 1]]);
    assert!(net.node(1).disk.log.damage(LogIndex(4)));
    net.elect(1);
    assert!(commits_within(&mut net, 10));
}

/// Proposes a command before each of `heartbeats` heartbeats. Returns whether the commit index advances.
fn commits_within(net: &mut Network, heartbeats: usize) -> bool {
    let before = net.commits().into_iter().max();
    for _ in 0..heartbeats {
        let leader = net.numbers().find(|&number| net.node(number).role() == RoleName::Leader);
        let Some(leader) = leader else { return false };
        // Ignore errors, because the leader refuses proposals while it transfers leadership.
        let _ = net.node(leader).proposes("x");
        net.heartbeats(leader, 1);
    }
    net.commits().into_iter().max() > before
}

/// If the leader and its only running follower have lost the same entry, neither can repair it. The two nodes
/// must not retry in a tight loop: they exchange only a few messages per heartbeat.
#[test]
fn two_nodes_that_have_lost_the_same_entry_do_not_busy_loop() {
    let small_cache = Options { cache_bytes: 0, ..options() };
    let mut net = Network::with_options(&small_cache, &[&[1; 8], &[1; 8], &[1; 8]]);
    net.elect(1);
    net.heartbeats(1, 2);
    net.crash(3);
    for number in [1, 2] {
        assert!(net.node(number).disk.log.damage(LogIndex(5)));
    }
    net.restart(2);
    for _ in 0..20 {
        net.time_passes(HEARTBEAT);
        net.node(1).heartbeats();
        assert!(net.deliver_between(1, 2).len() <= 4);
    }
}
