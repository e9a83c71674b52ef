//! Tests which configuration is in effect, and which member roles count towards a majority `[Raft §6]`. The
//! file `membership.rs` tests how the members change.

use std::assert_matches;

use raft_core::configuration::MemberRole::{Incoming, Learner, Outgoing, Voter};
use raft_core::{
    BlockBuilder, EntryKind, Halt, Input, LogIndex, Message, Options, ProposeError, RoleName, Term,
};

use crate::support::{
    Disk, Network, Peer, append, append_blocks, blocks, configuration_block, entry, heartbeat, id, matched,
    members, offer, options, pre_vote, pre_vote_response, request_vote, vote, voters,
};

/// Regression test for etcd#7280: a node uses the newest configuration in its log, even if that entry is not
/// committed `[Raft §6]`.
#[test]
fn a_configuration_is_in_force_as_soon_as_it_is_appended() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    let five_voters = configuration_block(entry(2, 2), &voters(1..=5));
    node.receives(2, append_blocks(2, entry(1, 1), vec![five_voters], 0));
    assert_eq!((node.voters(), node.commit()), (vec![1, 2, 3, 4, 5], 0));
    node.sent();
    node.times_out();
    let recipients: Vec<u64> = node.sent().into_iter().map(|(to, _)| to).collect();
    assert_eq!(recipients, [2, 3, 4, 5]);
}

/// If one message contains several configurations, the last one is in effect.
#[test]
fn the_newest_configuration_of_a_message_is_in_force() {
    let mut node = Peer::with_log(&[1]);
    let changes = [
        vec![configuration_block(entry(2, 2), &voters(1..=4))],
        blocks(3, &[2]),
        vec![configuration_block(entry(2, 4), &voters([1, 2]))],
        blocks(5, &[2]),
    ];
    node.receives(2, append_blocks(2, entry(1, 1), changes.concat(), 0));
    assert_eq!(node.voters(), [1, 2]);
}

/// Regression test for openraft#1808: if a leader removes an uncommitted configuration from a follower's log,
/// the follower uses the previous one again `[Ongaro §4.1]`.
#[test]
fn after_a_truncation_the_previous_configuration_is_in_force() {
    let mut node = Peer::with_log(&[1]);
    let changes = [2, 3].map(|index| configuration_block(entry(2, index), &voters(1..=index + 2)));
    node.receives(2, append_blocks(2, entry(1, 1), changes.to_vec(), 0));
    assert_eq!(node.voters(), [1, 2, 3, 4, 5]);
    node.receives(3, append(3, entry(2, 2), &[3], 0));
    assert_eq!(node.voters(), [1, 2, 3, 4]);
    node.receives(2, append(4, entry(1, 1), &[4], 0));
    assert_eq!(node.voters(), [1, 2, 3], "both later configurations are removed");
}

/// If a leader replaces an uncommitted configuration with another one, the new one is in effect.
#[test]
fn a_configuration_that_overwrites_another_is_in_force() {
    let mut node = Peer::with_log(&[1]);
    let original = configuration_block(entry(2, 2), &voters(1..=5));
    let replacement = configuration_block(entry(3, 2), &voters([1, 3, 4]));
    node.receives(2, append_blocks(2, entry(1, 1), vec![original], 0));
    node.receives(3, append_blocks(3, entry(1, 1), vec![replacement], 0));
    assert_eq!(node.voters(), [1, 3, 4]);
}

/// After a restart, a node uses the newest configuration in its log, even if that entry is not committed.
#[test]
fn a_restart_finds_the_newest_configuration_in_the_log() {
    let mut node = Peer::with_log(&[1]);
    let five_voters = configuration_block(entry(2, 2), &voters(1..=5));
    node.receives(2, append_blocks(2, entry(1, 1), vec![five_voters], 0));
    node.restarts();
    assert_eq!(node.voters(), [1, 2, 3, 4, 5]);
    node.receives(3, append(3, entry(1, 1), &[3], 0));
    assert_eq!(node.voters(), [1, 2, 3], "the configuration can still be rolled back");
}

/// `[Raft §7]` A snapshot contains the configuration at its last entry. A node that installs the snapshot
/// uses this configuration, also after a restart.
#[test]
fn a_node_uses_the_configuration_of_an_installed_snapshot() {
    let mut node = Peer::with_log(&[1]);
    let other = Peer::member_of(&voters([1, 4, 5, 6]), &[1]);
    let meta = other.snapshot_meta_at(entry(3, 20));
    node.installs_snapshot(4, &offer(4, meta));
    assert_eq!(node.voters(), [1, 4, 5, 6]);
    node.restarts();
    assert_eq!(node.voters(), [1, 4, 5, 6], "the restarted node reads it from the snapshot");
}

/// Regression test for matrixone#23281: a snapshot contains the configuration that was in effect at its last
/// entry, even if the log has a newer one after that entry.
#[test]
fn a_snapshot_holds_the_configuration_at_its_last_entry() {
    let mut node = Peer::with_log(&[1]);
    let five_voters = configuration_block(entry(2, 4), &voters(1..=5));
    let sent = [blocks(2, &[2, 2]), vec![five_voters]].concat();
    node.receives(2, append_blocks(2, entry(1, 1), sent, 3));
    node.takes_snapshot();
    let meta = &node.disk.snapshot;
    assert_eq!((meta.last, meta.configuration_index), (entry(2, 3), LogIndex(1)));
    assert_eq!(meta.configuration.as_deref(), Some(&voters(1..=3)));
    node.receives(2, heartbeat(2, 4));
    node.takes_snapshot();
    assert_eq!(node.disk.snapshot.configuration_index, LogIndex(4));
    assert_eq!(node.disk.snapshot.configuration.as_deref(), Some(&voters(1..=5)));
}

/// Regression test for openraft#1802: in a joint configuration, elections and commits need a majority of the
/// old voters and a majority of the new voters `[Raft §6]`.
#[test]
fn a_joint_configuration_needs_two_majorities_for_elections_and_commits() {
    // The old voters are 1, 2 and 3. The new voters are 1, 4 and 5.
    let joint = members(&[(1, Voter), (2, Outgoing), (3, Outgoing), (4, Incoming), (5, Incoming)]);
    let mut node = Peer::member_of(&joint, &[1]).campaigning();
    node.receives(2, vote(2, true));
    node.receives(3, vote(2, true));
    assert_eq!(node.role(), RoleName::Candidate, "all old voters, but only one of three new voters");
    node.receives(4, vote(2, true));
    assert_eq!(node.role(), RoleName::Leader);
    node.receives(4, matched(2, 2));
    node.receives(5, matched(2, 2));
    assert_eq!(node.commit(), 0, "all new voters, but only one of three old voters");
    node.receives(3, matched(2, 2));
    assert_eq!(node.commit(), 2);
}

/// `[Raft §6]` The leader sends entries to a learner, but the learner does not count for elections and
/// commits.
#[test]
fn a_learner_gets_entries_and_does_not_count_for_majorities() {
    let with_learner = members(&[(1, Voter), (2, Voter), (3, Learner)]);
    let mut node = Peer::member_of(&with_learner, &[1]).campaigning();
    node.receives(3, vote(2, true));
    assert_eq!(node.role(), RoleName::Candidate);
    node.receives(2, vote(2, true));
    assert_eq!(node.appends_to(3).len(), 1, "the leader sends entries to the learner");
    node.receives(3, matched(2, 2));
    assert_eq!((node.commit(), node.progress(3).match_index), (0, LogIndex(2)));
    node.receives(2, matched(2, 2));
    assert_eq!(node.commit(), 2);
}

/// A learner applies committed entries like a voter.
#[test]
fn a_learner_applies_committed_entries() {
    let configuration = members(&[(1, Voter), (2, Voter), (3, Learner)]);
    let disks = (0..3).map(|_| Disk::with_log(&configuration, &[1]));
    let mut net = Network::with_disks(&options(), disks);
    net.elect(1);
    net.node(1).proposes("x").unwrap();
    net.deliver();
    net.heartbeats(1, 1);
    assert_eq!(net.commits(), [3, 3, 3]);
}

/// Regression test for etcd#10998: a learner grants votes, because it may have become a voter without knowing
/// it yet.
#[test]
fn a_learner_answers_vote_requests() {
    let configuration = members(&[(1, Learner), (2, Voter), (3, Voter)]);
    let mut node = Peer::member_of(&configuration, &[1]);
    node.receives(2, pre_vote(2, entry(1, 1)));
    node.receives(2, request_vote(2, entry(1, 1)));
    assert_eq!(node.sent(), [(2, pre_vote_response(2, true)), (2, vote(2, true))]);
}

/// Regression test for hashicorp#524: a node votes for candidates and follows leaders that are not in its
/// configuration, because its configuration may be outdated `[Raft §6]`.
#[test]
fn a_node_votes_for_and_follows_members_that_it_does_not_know_yet() {
    let mut node = Peer::with_log(&[1]);
    node.receives(9, request_vote(2, entry(1, 1)));
    assert_eq!(node.sent(), [(9, vote(2, true))]);
    node.receives(9, append(2, entry(1, 1), &[2], 2));
    assert_eq!((node.leader(), node.commit()), (Some(9), 2));
    assert_eq!(node.sent().last(), Some(&(9, matched(2, 2))));
}

#[test]
fn an_acknowledgement_of_an_unknown_node_does_not_count() {
    let mut node = Peer::with_log(&[1]).elected();
    for non_member in [7, 8, 9] {
        node.receives(non_member, matched(2, 2));
    }
    assert_eq!((node.commit(), node.raft.status().peers.len()), (0, 2));
}

/// Regression test for hashicorp#524: a removed voter that does not know of its removal campaigns in a later
/// term. The remaining nodes hear from their leader, so they refuse the removed voter's requests and keep
/// their term `[Raft §6]`.
#[test]
fn a_removed_voter_with_a_later_term_does_not_disturb_the_cluster() {
    let two_of_three = voters([1, 2]);
    let initial_config = voters(1..=3);
    let log = vec![
        configuration_block(entry(1, 1), &initial_config),
        configuration_block(entry(1, 2), &two_of_three),
    ];
    let member_disk = Disk::with_blocks(&initial_config, log);
    let mut removed_disk = Disk::with_log(&initial_config, &[1]);
    removed_disk.log.hard_state.current_term = Term(40);
    let mut net = Network::with_disks(&options(), [member_disk.clone(), member_disk, removed_disk]);
    net.elect(1);
    let term = net.node(1).term();
    for _ in 0..5 {
        net.node(3).times_out();
        net.deliver();
        net.heartbeats(1, 3);
    }
    for message in [request_vote(41, entry(30, 99)), pre_vote(41, entry(30, 99))] {
        for member in [1, 2] {
            net.node(member).receives(3, message.clone());
        }
    }
    net.deliver();
    assert_eq!(
        (net.node(1).role(), net.node(1).term(), net.node(2).leader()),
        (RoleName::Leader, term, Some(1))
    );
}

/// `[Ongaro §6.2]` In a joint configuration, a leader needs responses from a majority of the old voters and a
/// majority of the new voters. Otherwise the leader steps down after an election timeout.
#[test]
fn a_joint_configuration_needs_two_majorities_to_keep_leading() {
    let joint = members(&[(1, Voter), (2, Outgoing), (3, Outgoing), (4, Incoming), (5, Incoming)]);
    let mut node = Peer::member_of(&joint, &[1]).elected();
    for _ in 0..4 {
        node.heartbeats();
        for voter in [2, 3] {
            node.receives(voter, matched(2, 2));
        }
    }
    assert_eq!(node.role(), RoleName::Leader);
    node.heartbeats();
    assert_eq!(node.role(), RoleName::Follower, "nodes 4 and 5 did not answer");
}

/// `[Raft §6]` When an operator creates a cluster with one node, the first log entry is the configuration.
/// The node then elects itself.
#[test]
fn the_first_entry_of_a_new_cluster_is_its_configuration() {
    let mut node = Peer::start(1, options(), Disk::blank());
    let initial_config = voters([1]);
    assert_eq!(node.bootstraps(initial_config.clone()), Ok(entry(1, 1)));
    assert_eq!(node.disk.log.hard_state.cluster_id, Some(initial_config.cluster_id()));
    assert_eq!((node.log_on_disk(), node.voters()), (vec![1], vec![1]));
    node.times_out();
    assert_eq!((node.role(), node.term(), node.commit()), (RoleName::Leader, 2, 2));
    let second_attempt = node.bootstraps(voters([1, 2]));
    let cluster_id = Some(initial_config.cluster_id());
    assert_eq!(second_attempt, Err(ProposeError::AlreadyInitialized { cluster_id, last: entry(2, 2) }));
}

/// A node refuses to create a cluster in which it would not be a voter, because it could not become the first
/// leader.
#[test]
fn a_node_cannot_create_a_cluster_that_it_cannot_lead() {
    let mut node = Peer::start(1, options(), Disk::blank());
    let invalid_config = |joint| Err(ProposeError::InvalidFirstConfiguration { id: id(1), joint });
    assert_eq!(node.bootstraps(voters([2, 3])), invalid_config(false));
    assert_eq!(node.bootstraps(members(&[(1, Learner), (2, Voter)])), invalid_config(false));
    assert_eq!(node.bootstraps(members(&[(1, Voter), (2, Incoming)])), invalid_config(true));
    assert_eq!((node.log(), node.term(), node.raft.hard_state().cluster_id), (vec![], 0, None));
}

#[test]
fn a_first_configuration_above_the_size_limit_is_refused() {
    let small = Options { max_entry_bytes: 48, ..options() };
    let mut node = Peer::start(1, small, Disk::blank());
    assert_eq!(node.bootstraps(voters(1..=2)), Err(ProposeError::TooLarge { found: 7 + 2 * 21, limit: 48 }));
    assert_eq!((node.log(), node.raft.hard_state().cluster_id), (vec![], None));
    assert_eq!(node.bootstraps(voters([1])), Ok(entry(1, 1)));
}

/// A node that belongs to a cluster cannot create another cluster, or join a second one.
#[test]
fn a_node_that_belongs_to_a_cluster_creates_no_other() {
    let mut node = Peer::start(1, options(), Disk::blank());
    node.step(Input::Greeted(voters(1..=3).cluster_id()));
    assert_matches!(node.bootstraps(voters([1])), Err(ProposeError::AlreadyInitialized { .. }));
    assert_eq!(node.disk.log.hard_state.cluster_id, Some(voters(1..=3).cluster_id()));
    node.step(Input::Greeted(voters([7]).cluster_id()));
    assert_eq!(
        node.disk.log.hard_state.cluster_id,
        Some(voters(1..=3).cluster_id()),
        "the node stays in its first cluster"
    );
}

/// New nodes get the configuration from the node that has created the cluster.
#[test]
fn new_nodes_get_the_configuration_from_the_first_leader() {
    let mut net = Network::with_disks(&options(), [Disk::blank(), Disk::blank(), Disk::blank()]);
    net.node(1).bootstraps(voters(1..=3)).unwrap();
    net.node(1).times_out();
    net.deliver();
    assert_eq!(
        net.node(1).role(),
        RoleName::PreCandidate,
        "the other nodes do not belong to the cluster yet"
    );
    for blank in [2, 3] {
        net.node(blank).step(Input::Greeted(voters(1..=3).cluster_id()));
    }
    net.elect(1);
    net.heartbeats(1, 1);
    assert_eq!(net.logs(), vec![vec![1, 2]; 3]);
    assert_eq!([1, 2, 3].map(|number| net.node(number).voters()), [[1, 2, 3], [1, 2, 3], [1, 2, 3]]);
}

/// A node stops if it receives a configuration that it cannot decode, for example from a newer version.
/// Otherwise the node would continue with the wrong majorities.
#[test]
fn an_unreadable_configuration_stops_the_node() {
    let mut builder = BlockBuilder::new();
    builder.push(EntryKind::Configuration, &[b"unknown format"]);
    let unreadable = builder.finish(LogIndex(3), Term(2)).unwrap();
    let mut node = Peer::with_log(&[1]);
    let sent = [blocks(2, &[2]), vec![unreadable]].concat();
    node.receives(2, append_blocks(2, entry(1, 1), sent, 0));
    assert_matches!(node.halt(), Some(Halt::Configuration { id, .. }) if *id == entry(2, 3));
    let acknowledged =
        node.sent().into_iter().any(|(_, message)| matches!(message, Message::AppendEntriesResponse(_)));
    assert!(!acknowledged);
    assert_eq!(node.log_on_disk(), [1], "the node does not write the entry");
}
