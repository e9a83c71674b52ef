//! Tests membership changes while messages are lost, nodes crash and leaders change `[Raft §6]`,
//! `[Ongaro §4]`.

use std::assert_matches;
use std::sync::Arc;

use raft_core::configuration::MemberRole::{Incoming, Learner, Outgoing, Promotable, Voter};
use raft_core::configuration::{ChangeError, Member, MemberChange};
use raft_core::snapshot::SnapshotMeta;
use raft_core::{Input, LogIndex, ProposeError, RoleName, Term, TransferError};

use crate::support::{
    Disk, ELECTION_TIMEOUT, HEARTBEAT, Network, Peer, append, append_blocks, configuration_block, entry,
    forced_request_vote, heartbeat_response, id, is_timeout_now, matched, member, members, offer, options,
    pre_vote_response, put, remove, timeout_now, vote, voters,
};

/// Node 1 as the leader of nodes 1, 2 and 3. The leader has appended a joint configuration that replaces
/// nodes 2 and 3 with nodes 4 and 5. This entry has index 3 and is not committed.
fn leader_in_a_joint_configuration() -> Peer {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    node.changes_members(&[put(4, Voter), put(5, Voter), remove(2), remove(3)]).unwrap();
    node.sent();
    node
}

// The following tests check changes that fail.

/// Creates `count` nodes, of which the first `initial_members` form a cluster led by node 1. All members know the
/// commit index.
fn cluster(initial_members: u64, count: u64) -> Network {
    let mut net = Network::bootstrapped(initial_members, count);
    net.heartbeats(1, 1);
    net
}

/// Regression test for openraft#1808: a partitioned leader appends a membership change that reaches no other
/// node. The next leader overwrites this entry, and the old members are in effect again.
#[test]
fn an_uncommitted_change_is_rolled_back_by_the_next_leader() {
    let mut net = cluster(3, 5);
    net.isolate(1);
    net.node(1).changes_members(&[put(4, Voter), put(5, Voter), remove(2)]).unwrap();
    assert!(net.node(1).raft.configuration().unwrap().is_joint());
    net.elect(2);
    net.node(2).proposes("x").unwrap();
    net.deliver();
    net.heal();
    net.heartbeats(2, 3);
    assert_eq!((net.node(1).voters(), net.node(1).log()), (vec![1, 2, 3], vec![1, 2, 3, 3]));
    net.restart(1);
    assert_eq!(net.node(1).voters(), [1, 2, 3], "the change is removed from the disk too");
    assert_eq!(net.node(4).log(), Vec::<u64>::new(), "no other node received the change");
    net.node(2).changes_members(&[put(4, Voter)]).unwrap();
    net.heartbeats(2, 3);
    assert_eq!(net.node(1).voters(), [1, 2, 3, 4], "a new change is possible");
}

/// Regression test for etcd#7280 and openraft#1808: if a message overwrites an uncommitted membership change,
/// the node reverts to the previous configuration at once. In an election, the node needs only a majority of
/// the previous members.
#[test]
fn a_node_that_rolls_back_a_change_uses_the_previous_members() {
    let mut node = Peer::with_log(&[1]);
    let grown = configuration_block(entry(2, 2), &voters(1..=5));
    node.receives(2, append_blocks(2, entry(1, 1), vec![grown], 0));
    node.receives(3, append(3, entry(1, 1), &[3], 0));
    node.time_passes(ELECTION_TIMEOUT);
    let mut node = node.campaigning();
    node.receives(2, vote(4, true));
    assert_eq!(node.role(), RoleName::Leader, "two votes of three are a majority");
}

/// A leader without a majority cannot remove the other nodes, because the change also needs a majority of the
/// old members. The old members that the leader cannot reach elect another leader.
#[test]
fn a_change_by_a_leader_without_majority_commits_nothing() {
    let mut net = cluster(5, 5);
    for other in [3, 4, 5] {
        for one in [1, 2] {
            net.cut(one, other);
            net.cut(other, one);
        }
    }
    net.node(1).changes_members(&[remove(3), remove(4), remove(5)]).unwrap();
    net.deliver();
    assert_eq!(
        (net.node(1).commit(), net.node(2).commit()),
        (2, 2),
        "a majority of the new members, but not of the old ones"
    );
    net.elect(3);
    net.node(3).proposes("x").unwrap();
    net.deliver();
    assert_eq!(net.node(3).commit(), 4);
    net.heartbeats(1, 2);
    assert_eq!(net.node(1).role(), RoleName::Follower, "the leader has lost its old majority");
    net.heal();
    net.heartbeats(3, 3);
    assert_eq!(net.logs(), vec![vec![1, 2, 3, 3]; 5]);
}

/// Regression test for openraft commit cd7ff90e: a node that belongs to no cluster refuses a membership
/// change.
#[test]
fn a_node_without_a_cluster_changes_no_members() {
    let mut blank = Peer::start(1, options(), Disk::blank());
    assert_eq!(blank.changes_members(&[put(1, Voter)]), Err(ProposeError::NotLeader { leader: None }));
    assert_eq!(blank.log(), Vec::<u64>::new());
}

/// Regression test for the bug in single-server changes that Ongaro reported in 2015. A new leader starts no
/// change before it has committed an entry of its own term. Here the old leader adds node 5, and the new one
/// removes node 1. If the new leader did not wait for that commit, two disjoint majorities could commit.
/// One is nodes 1, 4 and 5 out of {1, 2, 3, 4, 5}. The other is nodes 2 and 3 out of {2, 3, 4}.
#[test]
fn a_new_leader_changes_no_members_before_its_first_commit() {
    let mut net = cluster(4, 5);
    net.isolate(1);
    net.node(1).changes_members(&[put(5, Voter)]).unwrap();
    net.time_passes(ELECTION_TIMEOUT);
    net.node(2).times_out();
    net.deliver_from(2, 3);
    net.deliver_from(2, 4);
    net.deliver_from(3, 2);
    net.deliver_from(4, 2);
    net.deliver_from(2, 3);
    net.deliver_from(2, 4);
    net.deliver_from(3, 2);
    net.deliver_from(4, 2);
    assert_eq!(net.node(2).role(), RoleName::Leader);
    let too_early = Err(ProposeError::Change(ChangeError::TooEarly));
    assert_eq!(net.node(2).changes_members(&[remove(1)]), too_early);
    net.deliver();
    assert!(net.node(2).changes_members(&[remove(1)]).is_ok());
    net.heartbeats(2, 2);
    assert_eq!((net.node(2).voters(), net.node(2).commit()), (vec![2, 3, 4], 4));
    net.heal();
    for _ in 0..3 {
        net.node(1).timer_fires();
        net.heartbeats(2, 1);
    }
    assert_eq!(net.node(1).voters(), [1, 2, 3, 4, 5], "the removed node keeps its uncommitted change");
    assert_ne!(net.node(1).role(), RoleName::Leader);
}

// The following tests check joint configurations.

/// Regression test for etcd#12136: if the leader crashes during a change of several members, the next leader
/// completes the change. The next leader does so even if the joint configuration is not committed yet.
#[test]
fn the_next_leader_completes_a_joint_change() {
    for committed in [false, true] {
        let mut net = cluster(3, 5);
        net.node(1).changes_members(&[put(4, Voter), put(5, Voter), remove(1), remove(2)]).unwrap();
        for follower in [2, 3] {
            net.deliver_from(1, follower);
        }
        if committed {
            // Node 1 commits the joint configuration. The entry that ends the joint configuration is not
            // delivered.
            net.deliver_between(1, 4);
            net.deliver_from(2, 1);
        }
        net.lose_messages();
        net.crash(1);
        net.elect(3);
        net.heartbeats(3, 3);
        assert_eq!(net.node(3).voters(), [3, 4, 5], "committed: {committed}");
        assert_eq!(net.node(5).commit(), net.node(3).commit());
        assert!(!net.node(3).raft.configuration().unwrap().is_joint());
    }
}

/// Regression test for etcd#12359: only one node knows that the joint configuration is committed, and that
/// node crashes. The other nodes can still elect a leader, because a configuration is in effect as soon as it
/// is appended.
#[test]
fn a_joint_change_does_not_prevent_an_election_after_a_crash() {
    let mut net = cluster(4, 4);
    net.node(1).changes_members(&[remove(1), remove(2)]).unwrap();
    for follower in [2, 3, 4] {
        net.deliver_from(1, follower);
        net.deliver_from(follower, 1);
    }
    assert!(net.node(1).commit() >= 3, "node 1 has committed the joint configuration");
    net.deliver_from(1, 4);
    net.lose_messages();
    assert_eq!((net.node(3).commit(), net.node(3).log().len(), net.node(4).log().len()), (2, 3, 4));
    net.crash(1);
    let leader = net.run_until_a_leader_emerges();
    net.heartbeats(leader, 4);
    assert_eq!((net.node(3).voters(), net.node(4).voters()), (vec![3, 4], vec![3, 4]));
}

/// `[Raft §6]` In a joint configuration, a candidate needs a majority of the old members and a majority of
/// the new ones.
#[test]
fn one_majority_of_a_joint_configuration_elects_no_leader() {
    let joint = members(&[(1, Voter), (2, Outgoing), (3, Outgoing), (4, Incoming), (5, Incoming)]);
    for (granting, wins) in [(vec![2, 3], false), (vec![4, 5], false), (vec![3, 4], true)] {
        let mut node = Peer::member_of(&joint, &[1]);
        node.times_out();
        for &voter in &granting {
            node.receives(voter, pre_vote_response(2, true));
        }
        let expected = if wins { RoleName::Candidate } else { RoleName::PreCandidate };
        assert_eq!(node.role(), expected, "{granting:?}");
    }
}

/// In a joint configuration, learners count neither towards the majority of the old members nor towards that
/// of the new ones.
#[test]
fn a_learner_counts_on_neither_side_of_a_joint_change() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    node.changes_members(&[put(4, Learner), put(5, Promotable), remove(3)]).unwrap();
    for learner in [4, 5] {
        node.receives(learner, matched(2, 3));
    }
    assert_eq!(node.commit(), 2);
    node.receives(2, matched(2, 3));
    assert_eq!(node.commit(), 3, "nodes 1 and 2 are a majority before and after the change");
}

/// Regression test for etcd#11038 and etcd/raft#77: if a change removes the leader, the leader accepts
/// proposals until the change is committed. The leader does not count itself among the new members.
#[test]
fn a_leader_that_is_removed_by_a_joint_change_leads_until_the_commit() {
    let mut net = cluster(3, 5);
    net.node(1).changes_members(&[put(4, Voter), put(5, Voter), remove(1), remove(2)]).unwrap();
    net.node(1).proposes("meanwhile").unwrap();
    net.isolate(4);
    net.isolate(5);
    net.deliver();
    assert_eq!(
        (net.node(1).commit(), net.node(1).role()),
        (2, RoleName::Leader),
        "node 3 is the only new member with the entries"
    );
    net.heal();
    for _ in 0..4 {
        if net.node(1).role() == RoleName::Leader {
            net.heartbeats(1, 1);
        }
    }
    assert_eq!(net.node(1).role(), RoleName::Follower);
    let leader = net.node(3).leader().expect("another node has become leader");
    assert!([3, 4, 5].contains(&leader));
    assert_eq!(net.node(3).log()[..4], [1, 2, 2, 2], "the joint configuration, then the proposal");
    assert_eq!(net.node(leader).voters(), [3, 4, 5]);
}

/// In a joint configuration, a majority of the old voters and a majority of the new voters must confirm a
/// read.
#[test]
fn a_read_in_a_joint_configuration_needs_both_majorities() {
    let mut node = leader_in_a_joint_configuration();
    let read = node.is_asked_to_read();
    let ack_heartbeat = |node: &mut Peer, from| node.receives(from, heartbeat_response(2, 1));
    ack_heartbeat(&mut node, 4);
    ack_heartbeat(&mut node, 5);
    assert_eq!(node.outcome(read), None, "only the new majority has answered");
    ack_heartbeat(&mut node, 2);
    assert_eq!(node.outcome(read), Some(Ok(LogIndex(2))));
}

/// Like `test_read_when_quorum_becomes_less` of raft-rs: two of four voters have confirmed a read, which is
/// not enough. A change then removes one voter. Two of three voters are a majority, so the leader serves the
/// read.
#[test]
fn a_change_to_fewer_voters_can_complete_a_waiting_read() {
    let mut node = Peer::member_of(&voters(1..=4), &[1]).elected();
    node.receives(2, matched(2, 2));
    node.receives(3, matched(2, 2));
    let read = node.is_asked_to_read();
    node.receives(2, heartbeat_response(2, 1));
    assert_eq!(node.outcome(read), None, "two of four are no majority");
    node.changes_members(&[remove(4)]).unwrap();
    assert_eq!(node.outcome(read), Some(Ok(LogIndex(2))), "two of three are a majority");
}

/// Regression test for matrixone#23281: a snapshot taken while a joint configuration is in effect contains
/// that configuration. A node that starts from the snapshot also needs a majority of both the old and the new
/// voters.
#[test]
fn a_snapshot_can_contain_a_joint_configuration() {
    let mut node = leader_in_a_joint_configuration();
    for voter in [2, 4] {
        node.receives(voter, matched(2, 3));
    }
    assert_eq!(
        (node.commit(), node.log()),
        (3, vec![1, 2, 2, 2]),
        "the entry that ends the joint configuration is not committed"
    );
    node.takes_snapshot();
    let meta = node.disk.snapshot.clone();
    assert_eq!((meta.last, meta.configuration_index), (entry(2, 3), LogIndex(3)));
    assert!(meta.configuration.as_ref().unwrap().is_joint());
    let mut other = Peer::start(5, options(), Disk::blank());
    other.step(Input::Greeted(voters(1..=3).cluster_id()));
    other.installs_snapshot(1, &offer(2, meta));
    assert_eq!(other.voters(), [1, 2, 3, 4, 5]);
    assert!(other.raft.configuration().unwrap().is_joint());
    other.restarts();
    assert!(other.raft.configuration().unwrap().is_joint(), "the restarted node has the joint configuration");
    other.receives(
        1,
        append_blocks(2, entry(2, 3), vec![configuration_block(entry(2, 4), &voters([1, 4, 5]))], 4),
    );
    assert_eq!(other.voters(), [1, 4, 5]);
}

/// A leader that restarts during a joint configuration needs a majority of both the old and the new voters to
/// be elected again. The leader then completes the change.
#[test]
fn a_restarted_leader_completes_its_joint_change() {
    let mut node = leader_in_a_joint_configuration();
    node.restarts();
    node.time_passes(ELECTION_TIMEOUT);
    let mut node = node.campaigning();
    for voter in [2, 4] {
        node.receives(voter, vote(3, true));
    }
    assert_eq!(node.role(), RoleName::Leader);
    for voter in [2, 4] {
        node.receives(voter, matched(3, 4));
    }
    assert_eq!((node.voters(), node.log()), (vec![1, 4, 5], vec![1, 2, 2, 3, 3]));
}

// The following tests check nodes that join, and nodes that are removed.

/// Like `FollowerRemovalNoElection` of hashicorp/raft: a node that was partitioned during its removal does
/// not know that it is removed. The other nodes refuse its pre-vote requests, and the leader keeps its
/// leadership.
#[test]
fn a_removed_node_that_was_partitioned_does_not_disturb_the_cluster() {
    let mut net = cluster(4, 4);
    net.isolate(4);
    net.node(1).changes_members(&[remove(4)]).unwrap();
    net.heartbeats(1, 2);
    net.heal();
    for _ in 0..5 {
        net.node(4).times_out();
        net.heartbeats(1, 2);
    }
    assert_eq!((net.node(1).role(), net.node(1).term()), (RoleName::Leader, 2));
    assert_eq!(net.node(4).term(), 2, "the removed node has not started a campaign");
    assert_eq!(net.node(1).raft.status().peers.len(), 2, "the leader sends it no more entries");
}

/// If one of two voters has failed, the leader can still remove the failed voter, and then leads alone.
#[test]
fn a_leader_can_remove_the_failed_one_of_two_voters() {
    let mut net = cluster(2, 2);
    net.isolate(2);
    net.node(1).changes_members(&[remove(2)]).unwrap();
    net.heartbeats(1, 20);
    assert_eq!((net.node(1).role(), net.node(1).commit()), (RoleName::Leader, 3));
    net.node(1).proposes("alone").unwrap();
    assert_eq!(net.node(1).commit(), 4);
    net.restart(1);
    net.node(1).times_out();
    assert_eq!((net.node(1).role(), net.node(1).voters()), (RoleName::Leader, vec![1]));
}

/// A node that has lost its disk returns with its old name and a new id. One change removes the old id and
/// adds the new one. The joint configuration contains both ids, so the number of voters never drops.
#[test]
fn a_replacement_can_have_the_name_of_the_node_that_it_replaces() {
    let mut net = cluster(3, 4);
    net.isolate(3);
    let replacement = Member { name: "n3".to_owned(), ..member(4, Voter) };
    net.node(1).changes_members(&[remove(3), MemberChange::Put(replacement)]).unwrap();
    let joint = Arc::clone(net.node(1).raft.configuration().unwrap());
    assert!(joint.is_joint());
    assert_eq!(
        joint.member_named("n3").map(|member| member.id),
        Some(id(4)),
        "the name belongs to the new member"
    );
    net.heartbeats(1, 5);
    assert_eq!((net.node(1).voters(), net.node(4).voters()), (vec![1, 2, 4], vec![1, 2, 4]));
    assert_eq!(net.node(4).log(), net.node(1).log());
    let duplicate_name = Member { name: "n3".to_owned(), ..member(5, Voter) };
    let result = net.node(1).changes_members(&[MemberChange::Put(duplicate_name)]);
    assert_matches!(result, Err(ProposeError::Change(ChangeError::BadText { .. })));
}

/// Regression test for etcd#10166: if a member is removed and added again, the leader forgets which entries
/// the member had, and sends the log from the beginning.
#[test]
fn a_leader_forgets_the_progress_of_a_removed_member() {
    let mut net = cluster(3, 4);
    net.node(1).changes_members(&[put(4, Learner)]).unwrap();
    net.heartbeats(1, 3);
    assert_eq!(net.node(1).progress(4).match_index, LogIndex(3));
    net.node(1).changes_members(&[remove(4)]).unwrap();
    net.heartbeats(1, 3);
    net.node(1).changes_members(&[put(4, Learner)]).unwrap();
    assert_eq!(net.node(1).progress(4).match_index, LogIndex(0));
    net.heartbeats(1, 3);
    assert_eq!(net.node(4).log(), net.node(1).log());
}

/// A partitioned learner that lacks many entries is not promoted, and does not delay commits.
#[test]
fn a_learner_that_lacks_entries_delays_no_commit() {
    let mut net = cluster(3, 4);
    net.isolate(4);
    net.node(1).changes_members(&[put(4, Promotable)]).unwrap();
    for _ in 0..20 {
        net.node(1).proposes("x").unwrap();
        net.heartbeats(1, 1);
    }
    assert_eq!((net.node(1).commit(), net.node(1).voters()), (23, vec![1, 2, 3]));
    assert_eq!(net.node(4).role(), RoleName::Follower);
}

/// If two learners are ready for promotion at the same time, the leader promotes them one after the other.
/// The leader commits each change before it starts the next one.
#[test]
fn learners_are_promoted_one_at_a_time() {
    let mut net = cluster(3, 5);
    net.node(1).changes_members(&[put(4, Promotable), put(5, Promotable)]).unwrap();
    let mut voter_counts = Vec::new();
    for _ in 0..20 {
        while net.deliver_one() {
            voter_counts.push(net.node(1).voters().len());
        }
        net.time_passes(HEARTBEAT);
        net.node(1).heartbeats();
    }
    voter_counts.dedup();
    assert_eq!(voter_counts, [3, 4, 5]);
    assert!(!net.node(1).raft.configuration().unwrap().is_joint());
}

/// A snapshot replaces the log and all its configurations, including one that was never committed.
#[test]
fn a_snapshot_replaces_an_uncommitted_configuration() {
    let mut node = Peer::with_log(&[1]);
    let grown = configuration_block(entry(2, 2), &voters(1..=7));
    node.receives(2, append_blocks(2, entry(1, 1), vec![grown], 0));
    assert_eq!(node.voters().len(), 7);
    let meta = SnapshotMeta {
        last: entry(3, 9),
        configuration_index: LogIndex(1),
        configuration: Some(Arc::new(voters(1..=3))),
    };
    node.installs_snapshot(3, &offer(4, meta));
    assert_eq!((node.voters(), node.log()), (vec![1, 2, 3], vec![]));
}

// The following tests check leadership transfers during membership changes.

/// Regression test for tikv#4045: the leader must not send TimeoutNow to a new voter before the voter has the
/// entry that promotes it.
#[test]
fn a_new_voter_becomes_leader_only_after_it_knows_of_its_promotion() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    node.changes_members(&[put(4, Voter)]).unwrap();
    assert_eq!(node.transfers_to(Some(4)), Ok(id(4)));
    node.receives(4, heartbeat_response(2, 0));
    node.receives(4, matched(2, 2));
    assert!(!node.sent_to(4).iter().any(is_timeout_now));
    node.receives(4, matched(2, 3));
    assert!(node.sent_to(4).iter().any(is_timeout_now));
}

/// Regression test for raft-rs#164 and consul#7031: a leader refuses to transfer leadership to a node that is
/// being removed, or demoted to a learner.
#[test]
fn leadership_is_not_transferred_to_an_outgoing_voter() {
    let mut node = Peer::member_of(&voters(1..=4), &[1]).elected();
    for voter in [2, 3] {
        node.receives(voter, matched(2, 2));
    }
    node.changes_members(&[remove(2), put(3, Learner)]).unwrap();
    for (to, allowed) in [(2, false), (3, false), (4, true)] {
        let refused = Err(TransferError::NotVoter { to: id(to) });
        assert_eq!(node.transfers_to(Some(to)), if allowed { Ok(id(to)) } else { refused });
    }
}

/// Regression test for etcd#12133: the target of a leadership transfer requests votes from the voters of the
/// newest configuration in its log, even if that configuration is not committed.
#[test]
fn a_successor_requests_votes_from_the_newest_configuration() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    let grown = configuration_block(entry(2, 2), &voters(1..=5));
    node.receives(2, append_blocks(2, entry(1, 1), vec![grown], 0));
    node.sent();
    node.receives(2, timeout_now(2));
    let recipients: Vec<u64> = node
        .sent()
        .into_iter()
        .map(|(to, message)| {
            assert_eq!(message, forced_request_vote(3, entry(2, 2)));
            to
        })
        .collect();
    assert_eq!(recipients, [2, 3, 4, 5]);
    node.receives(2, vote(3, true));
    assert_eq!(node.role(), RoleName::Candidate, "two votes of five are no majority");
}

/// A leader refuses a membership change while it transfers leadership. If a change is already running, the
/// next leader completes it.
#[test]
fn a_change_waits_for_a_transfer_and_the_next_leader_completes_a_running_change() {
    let mut net = cluster(3, 4);
    net.node(1).transfers_to(Some(2)).unwrap();
    assert_eq!(net.node(1).changes_members(&[put(4, Voter)]), Err(ProposeError::Transferring { to: id(2) }));
    net.deliver();
    assert_eq!(net.node(2).role(), RoleName::Leader);
    net.node(2).changes_members(&[put(4, Voter), remove(1)]).unwrap();
    assert_eq!(net.node(2).transfers_to(Some(3)), Ok(id(3)));
    net.deliver();
    net.time_passes(HEARTBEAT);
    let leader = net.run_until_a_leader_emerges();
    net.heartbeats(leader, 4);
    assert_eq!(net.node(leader).voters(), [2, 3, 4]);
    assert!(net.node(leader).term() >= Term(3).0);
}
