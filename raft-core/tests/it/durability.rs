//! Tests which effects (actions that `Raft` asks its caller to perform) wait for the disk, and which do not.
//!
//! The paper requires that term, vote and log are "updated on stable storage before responding to RPCs"
//! `[Raft Figure 2, State]`. In this library each effect is safe to carry out as soon as `Raft` returns it.
//! `Raft` holds back every message that depends on an unfinished write.

use raft_core::message::AppendEntries;
use raft_core::storage::Write;
use raft_core::testing::sim_log::Part;
use raft_core::{
    Effect, HardState, Input, LogIndex, Message, Options, ReadProof, RoleName, Term, Ticket, WriteId,
};

use crate::support::{
    Disk, ELECTION_TIMEOUT, Network, Peer, append, conflict, entry, heartbeat, heartbeat_response, id,
    matched, options, pre_vote, pre_vote_response, request_vote, timeout_now, vote, voters,
};

// The following tests check votes.

/// Regression test for etcd#12589. Invariant (one-vote): a node sends its vote only after the vote is
/// durable. Otherwise the node could forget the vote in a crash, and vote for another candidate in the same
/// term.
#[test]
fn a_vote_is_granted_only_when_it_is_durable() {
    let mut node = Peer::with_log(&[1]);
    node.disk_stalls();
    node.receives(2, request_vote(2, entry(1, 1)));
    assert_eq!((node.voted_for(), node.sent()), (Some(2), vec![]));
    node.disk_recovers();
    assert_eq!(node.sent(), [(2, vote(2, true))]);
}

/// If a candidate repeats its request while the vote is being written, the node still answers only once,
/// after the write.
#[test]
fn a_repeated_vote_request_is_answered_only_after_the_write() {
    let mut node = Peer::with_log(&[1]);
    node.disk_stalls();
    for _ in 0..3 {
        node.receives(2, request_vote(2, entry(1, 1)));
        assert_eq!(node.sent(), []);
    }
    node.receives(3, request_vote(2, entry(1, 1)));
    assert_eq!(node.sent(), [(3, vote(2, false))], "a refusal does not depend on the disk");
    node.disk_recovers();
    assert_eq!(node.sent(), [(2, vote(2, true))], "three requests get one answer");
}

/// If the power fails while a new cluster is being stored, the disk can hold the id of the cluster without
/// its members. No other node knows this cluster yet, so an operator can create the cluster again.
#[test]
fn a_cluster_whose_creation_was_interrupted_can_be_created_again() {
    let configuration = voters(1..=3);
    let mut disk = Disk::blank();
    let cluster_id = Some(configuration.cluster_id());
    let hard_state = Some(HardState { cluster_id, current_term: Term(1), voted_for: None });
    disk.log.apply(&Write { hard_state, ..Write::default() });
    let mut node = Peer::start(1, options(), disk);
    assert_eq!((node.term(), node.raft.durable().0.cluster_id), (0, None));
    assert_eq!(node.bootstraps(configuration), Ok(entry(1, 1)));
    node.restarts();
    assert_eq!(node.voters(), [1, 2, 3]);
}

/// If a node crashes before its vote is durable, the candidate has never received the vote. The node can
/// therefore vote for another candidate in the same term.
#[test]
fn a_vote_that_is_lost_in_a_crash_was_never_sent() {
    let mut node = Peer::with_log(&[1]);
    node.disk_stalls();
    node.receives(2, request_vote(2, entry(1, 1)));
    node.restarts();
    node.time_passes(ELECTION_TIMEOUT);
    assert_eq!((node.term(), node.voted_for(), node.sent()), (1, None, vec![]));
    node.receives(3, request_vote(2, entry(1, 1)));
    assert_eq!(node.sent(), [(3, vote(2, true))]);
}

/// Regression test for tikv#8381: a new node with an empty log stores the id of its cluster and its vote
/// before it answers a candidate.
#[test]
fn a_new_node_stores_its_cluster_and_its_vote_before_it_votes() {
    let cluster_id = voters(1..=3).cluster_id();
    let mut node = Peer::start(2, options(), Disk::blank());
    node.disk_stalls();
    node.step_without_effects(Input::Greeted(cluster_id));
    node.receives(1, request_vote(2, entry(1, 1)));
    assert_eq!((node.sent(), node.disk.log.hard_state), (vec![], HardState::default()));
    node.disk_recovers();
    assert_eq!(node.sent(), [(1, vote(2, true))]);
    let stored = HardState { cluster_id: Some(cluster_id), current_term: Term(2), voted_for: Some(id(1)) };
    assert_eq!(node.disk.log.hard_state, stored);
    node.restarts();
    node.time_passes(ELECTION_TIMEOUT);
    node.receives(3, request_vote(2, entry(1, 1)));
    assert_eq!(node.sent(), [(3, vote(2, false))]);
}

/// Regression test for a hazard of etcd's asynchronous storage writes. Invariant (vote-requests-are-durable):
/// a candidate sends vote requests only after its own vote is durable. Otherwise the candidate could win,
/// crash, and vote for another candidate in the same term. That term would then have two leaders.
#[test]
fn a_candidate_sends_vote_requests_only_after_its_own_vote_is_durable() {
    let mut node = Peer::with_log(&[1]);
    node.times_out();
    node.sent();
    node.disk_stalls();
    node.receives(2, pre_vote_response(2, true));
    assert_eq!((node.role(), node.sent()), (RoleName::Candidate, vec![]));
    node.disk_recovers();
    let request = request_vote(2, entry(1, 1));
    assert_eq!(node.sent(), [(2, request.clone()), (3, request)]);
    assert_eq!(
        (node.disk.log.hard_state.current_term, node.disk.log.hard_state.voted_for),
        (Term(2), Some(id(1)))
    );
}

/// If a candidate crashes before its own vote is durable, it has sent no vote requests. After a restart, the
/// node can therefore vote for another candidate in the same term.
#[test]
fn a_candidate_that_crashes_before_its_vote_is_durable_has_sent_no_requests() {
    let mut node = Peer::with_log(&[1]);
    node.times_out();
    node.sent();
    node.disk_stalls();
    node.receives(2, pre_vote_response(2, true));
    node.restarts();
    node.time_passes(ELECTION_TIMEOUT);
    node.receives(3, request_vote(2, entry(1, 1)));
    assert_eq!(node.sent(), [(3, vote(2, true))]);
}

/// Regression test for etcd#14370: a candidate counts its own vote only after the vote is durable.
#[test]
fn a_candidates_own_vote_counts_only_when_it_is_durable() {
    let mut node = Peer::member_of(&voters([1]), &[1]);
    node.disk_stalls();
    node.times_out();
    assert_eq!((node.role(), node.term()), (RoleName::Candidate, 2), "its own vote is not durable yet");
    node.disk_completes_one();
    assert_eq!(node.role(), RoleName::Leader);
}

/// Like `TestCandidateSelfVoteAfterLostElection` of etcd/raft: a candidate loses the election before its own
/// vote is durable. When the write of that vote completes, the vote does not count.
#[test]
fn a_self_vote_that_becomes_durable_after_a_lost_election_does_not_count() {
    let mut node = Peer::member_of(&voters([1, 2]), &[1]);
    node.times_out();
    node.disk_stalls();
    node.receives(2, pre_vote_response(2, true));
    node.receives(2, heartbeat(3, 0));
    node.disk_completes_one();
    assert_eq!((node.role(), node.leader(), node.term()), (RoleName::Follower, Some(2), 3));
    node.disk_recovers();
    assert_eq!((node.role(), node.leader(), node.term()), (RoleName::Follower, Some(2), 3));
}

/// A node starts a second campaign before its vote for itself in the first one is durable. When that old vote
/// becomes durable, it does not count in the second campaign.
#[test]
fn a_self_vote_from_an_earlier_campaign_does_not_count() {
    let mut node = Peer::member_of(&voters([1]), &[1]);
    node.disk_stalls();
    node.times_out();
    node.receives(2, heartbeat(3, 0));
    node.receives(2, timeout_now(3));
    assert_eq!((node.role(), node.term()), (RoleName::Candidate, 4));
    node.disk_completes_one();
    node.disk_completes_one();
    assert_eq!(node.role(), RoleName::Candidate, "only the writes of terms 2 and 3 are complete");
    node.disk_completes_one();
    assert_eq!((node.role(), node.term()), (RoleName::Leader, 4));
}

/// Regression test for openraft commit 558e1b94: a candidate waits for the write of its own vote, even beyond
/// the election timeout. A new campaign would not help, because it needs another write.
#[test]
fn a_candidate_whose_disk_is_slow_does_not_campaign_again() {
    let mut node = Peer::with_log(&[1]);
    node.times_out();
    node.disk_stalls();
    node.receives(2, pre_vote_response(2, true));
    node.sent();
    for _ in 0..5 {
        node.times_out();
        assert_eq!((node.role(), node.term(), node.sent()), (RoleName::Candidate, 2, vec![]));
    }
    node.disk_recovers();
    assert_eq!(node.sent().len(), 2, "the requests of one campaign");
    node.times_out();
    assert_eq!(node.role(), RoleName::PreCandidate, "the disk works again, so the node campaigns again");
}

/// If a node enters a later term before its vote is durable, it never sends that outdated vote.
#[test]
fn a_waiting_message_is_dropped_when_the_term_changes() {
    let mut node = Peer::with_log(&[1]);
    node.disk_stalls();
    node.receives(2, request_vote(2, entry(1, 1)));
    node.receives(3, request_vote(3, entry(1, 1)));
    node.disk_recovers();
    assert_eq!(node.sent(), [(3, vote(3, true))]);
}

// The following tests check acknowledgements.

/// Regression test for openraft commit ee460f37. Invariant (ack-durable): a follower acknowledges entries
/// only after they are durable, because the leader counts each acknowledgement as a stored copy.
#[test]
fn entries_are_acknowledged_only_when_they_are_durable() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.receives(2, append(2, entry(1, 1), &[2], 0));
    node.sent();
    node.disk_stalls();
    node.receives(2, append(2, entry(2, 2), &[2, 2], 0));
    assert_eq!((node.log(), node.sent()), (vec![1, 2, 2, 2], vec![]));
    node.disk_recovers();
    assert_eq!(node.sent(), [(2, matched(2, 4))]);
}

/// Invariant (ack-durable): a follower acknowledges no entries before the leader's new term is durable, even
/// if it already has these entries. Otherwise the follower could forget the new term in a crash, and then
/// accept conflicting entries from the leader of an earlier term.
#[test]
fn nothing_is_acknowledged_before_the_leaders_term_is_durable() {
    let mut node = Peer::with_log(&[1, 1, 1]);
    node.disk_stalls();
    node.receives(2, append(2, entry(1, 3), &[], 0));
    assert_eq!(node.sent(), [], "the entries are durable, but the term is not");
    node.disk_recovers();
    assert_eq!(node.sent(), [(2, matched(2, 3))]);
}

/// If several writes are waiting, the follower acknowledges after each write only the entries that are
/// durable so far.
#[test]
fn an_acknowledgement_covers_only_durable_entries() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.disk_stalls();
    for index in 2..=4 {
        node.receives(2, append(2, entry(if index == 2 { 1 } else { 2 }, index - 1), &[2], 0));
    }
    node.sent();
    for index in 2..=4 {
        node.disk_completes_one();
        assert_eq!(node.sent(), [(2, matched(2, index))]);
    }
}

/// If one fsync stores several batches of entries, the follower acknowledges all of them with one message.
#[test]
fn one_fsync_produces_one_acknowledgement() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.receives(2, append(2, entry(1, 1), &[2], 0));
    node.sent();
    node.disk_stalls();
    for index in 3..=9 {
        node.receives(2, append(2, entry(2, index - 1), &[2], 0));
    }
    node.disk_recovers();
    assert_eq!(node.sent(), [(2, matched(2, 9))]);
}

/// Responses that depend on no write are sent even if the disk hangs. Otherwise a node with a slow disk would
/// look like a node that is down.
#[test]
fn refusals_heartbeats_and_pre_votes_are_answered_while_the_disk_is_stuck() {
    let mut node = Peer::with_log(&[1]);
    node.disk_stalls();
    node.receives(2, pre_vote(2, entry(1, 1)));
    node.receives(2, request_vote(5, entry(0, 0)));
    node.receives(2, heartbeat(6, 0));
    node.receives(2, append(6, entry(6, 9), &[6], 0));
    let responses = [
        (2, pre_vote_response(2, true)),
        (2, vote(5, false)),
        (2, heartbeat_response(6, 0)),
        (2, conflict(6, 9, entry(1, 1))),
    ];
    assert_eq!(node.sent_normalized(), responses);
    node.receives(3, append(3, entry(1, 1), &[3], 0));
    assert_eq!(node.sent_normalized(), [], "a term that is not durable yet must not depose a leader");
    node.disk_recovers();
    node.sent_normalized();
    node.receives(3, append(3, entry(1, 1), &[3], 0));
    assert_eq!(node.sent_normalized(), [(3, heartbeat_response(6, 0))]);
}

/// Regression test for etcd/raft#8: a follower overwrites entries whose write is still running. When that old
/// write completes, the follower does not acknowledge the new entries, because they are not durable yet.
#[test]
fn the_write_of_overwritten_entries_does_not_acknowledge_the_new_ones() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.disk_stalls();
    node.receives(2, append(2, entry(1, 1), &[2, 2, 2], 0));
    node.receives(3, append(3, entry(1, 1), &[3, 3, 3], 0));
    node.sent();
    node.disk_completes_one();
    assert_eq!((node.log_on_disk(), node.raft.durable().1), (vec![1, 2, 2, 2], LogIndex(1)));
    assert_eq!(node.sent(), []);
    node.disk_completes_one();
    assert_eq!((node.log_on_disk(), node.sent()), (vec![1, 3, 3, 3], vec![(3, matched(3, 4))]));
}

/// If an entry is written, overwritten, and written again, it is durable only after the last of these three
/// writes.
#[test]
fn an_entry_that_is_written_twice_is_durable_after_its_last_write() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.disk_stalls();
    node.receives(2, append(2, entry(1, 1), &[2, 2], 0));
    node.receives(3, append(3, entry(1, 1), &[3], 0));
    node.receives(2, append(4, entry(1, 1), &[2, 2], 0));
    node.sent();
    for durable in [1, 1, 3] {
        node.disk_completes_one();
        assert_eq!(node.raft.durable().1, LogIndex(durable));
    }
    assert_eq!(node.sent(), [(2, matched(4, 3))]);
}

/// Regression test for openraft#1960: a completed write implies that all earlier writes are complete. The
/// node ignores a completion report for a write that is already complete or was never requested.
#[test]
fn completions_are_cumulative_and_never_go_back() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.disk_stalls();
    for index in 2..=4 {
        node.receives(2, append(2, entry(if index == 2 { 1 } else { 2 }, index - 1), &[2], 0));
    }
    node.sent();
    let writes: Vec<WriteId> = node.pending_writes().iter().map(|write| write.id).collect();
    node.step(Input::Durable(WriteId(writes[2].0 + 1)));
    assert_eq!(node.sent(), [], "the node has issued no such write");
    node.step(Input::Durable(writes[2]));
    assert_eq!(node.sent(), [(2, matched(2, 4))]);
    node.step(Input::Durable(writes[0]));
    node.step(Input::Durable(writes[1]));
    assert_eq!((node.raft.durable().1, node.sent()), (LogIndex(4), vec![]));
}

/// Regression test from openraft's document `io_ordering.md`: a node stores a new current term before the
/// entries of that term, or in the same write. So after a crash, the stored term is never earlier than the
/// term of a stored entry.
#[test]
fn a_write_never_contains_an_entry_of_a_term_that_is_not_stored() {
    let mut net = Network::with_voters(3);
    for number in 1..=3 {
        net.node(number).effects();
    }
    for leader in [1, 2, 3, 1] {
        net.elect(leader);
        net.node(leader).proposes("x").unwrap();
        net.deliver();
    }
    for number in 1..=3 {
        let mut stored = Term(1);
        let mut written = 0;
        for effect in net.node(number).effects() {
            let Effect::Write(write) = effect else { continue };
            stored = write.hard_state.map_or(stored, |hard_state| hard_state.current_term);
            for block in &write.append {
                assert!(
                    block.last_id().term <= stored,
                    "node {number}: {} in term {stored}",
                    block.last_id()
                );
                written += block.entry_count();
            }
        }
        assert_eq!(written, 8, "four terms with a no-op and a command each");
    }
}

/// A crash can leave a new term on the disk without its entries. After the restart, the node refuses entries
/// from leaders of earlier terms.
#[test]
fn a_restart_in_a_later_term_refuses_the_leader_of_an_earlier_one() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(1);
    node.disk_stalls();
    node.receives(3, append(5, entry(1, 1), &[5], 0));
    let [write] = &node.pending_writes()[..] else { panic!("one write holds both") };
    assert_eq!((write.hard_state.map(|stored| stored.current_term), write.append.len()), (Some(Term(5)), 1));
    let mut partial_image = node.disk.log.clone();
    partial_image.apply_part(write, Part::HardState);
    node.disk.log = partial_image;
    node.restarts();
    node.receives(2, append(1, entry(1, 1), &[1], 2));
    assert_eq!((node.log(), node.sent_normalized()), (vec![1], vec![(2, heartbeat_response(5, 0))]));
}

// The following tests check when entries are committed and applied.

/// Regression test for etcd#14370: a cluster of one node commits an entry only after the entry is durable.
#[test]
fn a_lone_voter_commits_only_what_is_durable() {
    let mut node = Peer::member_of(&voters([1]), &[1]);
    node.times_out();
    node.disk_stalls();
    node.proposes("x").unwrap();
    assert_eq!((node.commit(), node.last_applied()), (2, LogIndex(2)));
    node.disk_recovers();
    assert_eq!((node.commit(), node.last_applied()), (3, LogIndex(3)));
}

#[test]
fn a_leader_counts_its_own_copy_only_when_it_is_durable() {
    let mut node = Peer::member_of(&voters(1..=5), &[1]).elected();
    for follower in 2..=5 {
        node.receives(follower, matched(2, 2));
    }
    node.disk_stalls();
    node.proposes("x").unwrap();
    node.receives(2, matched(2, 3));
    node.receives(3, matched(2, 3));
    assert_eq!(node.commit(), 2, "two of five disks hold the entry");
    node.disk_recovers();
    assert_eq!(node.commit(), 3);
}

/// Invariant (apply-durable): a leader applies a committed entry only after the entry is durable on its own
/// disk. Otherwise a crash could leave a state that is newer than the log.
#[test]
fn an_entry_is_applied_only_when_it_is_committed_and_durable_locally() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    node.disk_stalls();
    node.proposes("x").unwrap();
    node.receives(2, matched(2, 3));
    node.receives(3, matched(2, 3));
    assert_eq!((node.commit(), node.last_applied()), (3, LogIndex(2)));
    node.disk_recovers();
    assert_eq!(node.last_applied(), LogIndex(3));
}

#[test]
fn a_follower_applies_only_entries_that_are_durable_locally() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.receives(2, append(2, entry(1, 1), &[], 1));
    node.disk_stalls();
    node.receives(2, append(2, entry(1, 1), &[2, 2], 3));
    assert_eq!((node.commit(), node.last_applied()), (3, LogIndex(1)));
    node.disk_recovers();
    assert_eq!(node.last_applied(), LogIndex(3));
}

/// Like `TestLeaderMsgAppSelfAckAfterTermChange` of etcd/raft: a node loses its leadership and wins it again.
/// Log writes from its first term as leader complete late. These writes must not make the entries of the
/// later term count as durable.
#[test]
fn a_late_write_from_an_earlier_term_commits_nothing_in_a_later_one() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    node.disk_stalls();
    node.proposes_all(&["a", "b", "c"]).unwrap();
    node.receives(3, append(3, entry(2, 2), &[3], 2));
    node.receives(3, timeout_now(3));
    // The oldest pending write holds "a", "b" and "c". The second one holds the entry of term 3 that
    // overwrote these entries.
    node.disk_completes_one();
    assert_eq!(node.raft.durable().1, LogIndex(2));
    node.disk_completes_one();
    // The third write holds the node's own vote in term 4, which must be durable before the node can win.
    node.disk_completes_one();
    node.receives(2, vote(4, true));
    assert_eq!((node.role(), node.log()), (RoleName::Leader, vec![1, 2, 3, 4]));
    node.receives(2, matched(4, 3));
    assert_eq!(
        (node.commit(), node.raft.durable().1),
        (2, LogIndex(3)),
        "the leader's no-op is not durable yet"
    );
    node.disk_recovers();
    node.receives(2, matched(4, 4));
    assert_eq!(node.commit(), 4);
}

/// Entries that are not durable stay in memory, even if the cache is full, because the leader cannot read
/// them from disk.
#[test]
fn entries_that_are_not_durable_stay_in_memory() {
    let mut node = Peer::with_log(&[1]).with_options(Options { cache_bytes: 0, ..options() }).elected();
    node.receives(2, matched(2, 2));
    node.receives(3, matched(2, 2));
    node.disk_stalls();
    node.sent();
    for command in ["a", "b", "c"] {
        node.proposes(command).unwrap();
    }
    node.step(Input::Unreachable(id(3)));
    node.heartbeats();
    let sent: Vec<LogIndex> = node.appends_to(3).iter().map(AppendEntries::last_index).collect();
    assert_eq!(sent.last(), Some(&LogIndex(5)), "the entries come from memory");
    let reads = node
        .effects()
        .into_iter()
        .filter(|effect| matches!(effect, Effect::Read(request) if request.through > LogIndex(2)));
    assert_eq!(reads.count(), 0);
}

// The following tests check the order of effects.

/// Invariant (safe-when-emitted): a power failure between two effects of a batch must not undo a vote or an
/// acknowledgement that was already sent. So a message that precedes a write in the batch must not depend on
/// that write.
#[test]
fn effects_of_a_batch_are_emitted_in_a_safe_order() {
    let mut node = Peer::with_log(&[1, 1]).elected();
    node.receives(2, matched(2, 3));
    node.effects();
    node.step_without_effects(Input::Read { ticket: Ticket(9), proof: ReadProof::Quorum });
    node.proposes("x").unwrap();
    let order: Vec<&str> = node.effects().iter().map(effect_name).collect();
    assert_eq!(order, ["write", "heartbeat", "heartbeat", "append"], "the leader still probes one follower");
}

fn effect_name(effect: &Effect) -> &'static str {
    match effect {
        Effect::Write(_) => "write",
        Effect::Send { message: Message::AppendEntries(_), .. } => "append",
        Effect::Send { message: Message::Heartbeat(_), .. } => "heartbeat",
        _ => "other",
    }
}

/// A node that has to stop returns one `Halt` effect, and no effects afterwards.
#[test]
fn a_stopped_node_is_silent() {
    let mut node = Peer::with_log(&[1]);
    node.receives(2, append(2, entry(1, 1), &[2, 2], 3));
    node.effects();
    node.receives(3, append(3, entry(1, 1), &[3, 3], 3));
    let halts = node.effects().iter().filter(|effect| matches!(effect, Effect::Halt(_))).count();
    assert_eq!(halts, 1);
    node.sent();
    for message in [heartbeat(9, 3), request_vote(9, entry(8, 8)), append(9, entry(2, 3), &[9], 9)] {
        node.receives(2, message);
    }
    node.times_out();
    node.step(Input::Read { ticket: Ticket(77), proof: ReadProof::Quorum });
    assert_eq!((node.effects().len(), node.sent(), node.term()), (0, vec![], 3));
}
