//! Compares majorities and changes of configurations with a simple model, for all cases of a small cluster.

use std::collections::BTreeMap;

use raft_core::configuration::MemberRole::{
    self, Demoting, Incoming, Learner, Leaving, Outgoing, Promotable, Voter,
};
use raft_core::configuration::{ChangeError, MemberChange};
use raft_core::quorum::{Quorum, VoteResult};
use raft_core::{Configuration, NodeId};

use crate::support::{id, member, members, voters};

/// A set of nodes as bits. Bit `n - 1` stands for node `n`.
type NodeSet = u32;

fn ids(set: NodeSet) -> Vec<NodeId> {
    (0..32).filter(|bit| set >> bit & 1 == 1).map(|bit| id(bit + 1)).collect()
}

/// Whether more than half of `voters` are in `agreeing`. An empty set of voters always agrees.
const fn is_majority(voters: NodeSet, agreeing: NodeSet) -> bool {
    voters == 0 || (voters & agreeing).count_ones() * 2 > voters.count_ones()
}

/// Returns each pair of subsets of five nodes, with a `Quorum` that needs a majority of both subsets. A
/// subset can be empty.
fn quorums() -> impl Iterator<Item = (NodeSet, NodeSet, Quorum)> {
    let sets = (0..1 << 5)
        .flat_map(|incoming: NodeSet| (0..1 << 5).map(move |outgoing: NodeSet| (incoming, outgoing)));
    sets.map(|(incoming, outgoing)| {
        (incoming, outgoing, Quorum { incoming: ids(incoming), outgoing: ids(outgoing) })
    })
}

/// All ways to assign a value below `base` to each of five nodes.
fn assignments(base: u32) -> impl Iterator<Item = [u32; 5]> {
    (0..base.pow(5)).map(move |number| std::array::from_fn(|node| number / base.pow(node as u32) % base))
}

/// Regression test for openraft#1802: a quorum has reached an index only if a majority of the old voters and
/// a majority of the new voters have reached it.
#[test]
fn a_quorum_has_reached_an_index_when_both_majorities_have() {
    let all: Vec<[u32; 5]> = assignments(3).collect();
    for (incoming, outgoing, quorum) in quorums() {
        for values in &all {
            let at_least = |min: u32| (0..5).filter(|&node| values[node] >= min).map(|node| 1 << node).sum();
            let has_quorum = |min: &u32| {
                let agreeing: NodeSet = at_least(*min);
                is_majority(incoming, agreeing) && is_majority(outgoing, agreeing)
            };
            let no_voters = incoming | outgoing == 0;
            let expected = if no_voters { 0 } else { (0..3).rev().find(has_quorum).expect("all have 0") };
            let actual = quorum.reached(|voter| values[voter.get() as usize - 1]);
            assert_eq!(actual, expected, "{incoming:05b} {outgoing:05b} {values:?}");
        }
    }
}

/// A candidate wins with the votes of a majority of both the old and the new voters. The candidate loses as
/// soon as either majority is out of reach.
#[test]
fn an_election_needs_both_majorities() {
    let all: Vec<[u32; 5]> = assignments(3).collect();
    for (incoming, outgoing, quorum) in quorums() {
        for votes in &all {
            let nodes_with = |wanted: &[u32]| {
                (0..5).filter(|&node| wanted.contains(&votes[node])).map(|node| 1 << node).sum::<NodeSet>()
            };
            // 0 means no response yet, 1 refused, and 2 granted.
            let (granted, possible) = (nodes_with(&[2]), nodes_with(&[0, 2]));
            let wins = |set: NodeSet| is_majority(incoming, set) && is_majority(outgoing, set);
            let expected = match (incoming | outgoing, wins(granted), wins(possible)) {
                (0, ..) | (_, _, false) => VoteResult::Lost,
                (_, true, _) => VoteResult::Won,
                (_, false, true) => VoteResult::Pending,
            };
            let vote_of =
                |voter: NodeId| [None, Some(false), Some(true)][votes[voter.get() as usize - 1] as usize];
            assert_eq!(quorum.vote(vote_of), expected, "{incoming:05b} {outgoing:05b} {votes:?}");
        }
    }
}

/// The new voters and the old voters of a configuration. The second set is empty unless the configuration is
/// joint.
fn voter_sets(configuration: &Configuration) -> (NodeSet, NodeSet) {
    let set = |roles: &[MemberRole]| {
        let counted = configuration.members().iter().filter(|member| roles.contains(&member.role));
        counted.map(|member| 1 << (member.id.get() - 1)).sum::<NodeSet>()
    };
    let new = set(&[Voter, Incoming]);
    let joint = set(&[Incoming, Outgoing, Demoting, Leaving]) != 0;
    (new, if joint { set(&[Voter, Outgoing, Demoting]) } else { 0 })
}

/// Invariant (overlap): each quorum of one configuration has a node in common with each quorum of the other
/// one.
fn overlap(one: &Configuration, other: &Configuration) -> bool {
    let is_quorum = |(new, old): (NodeSet, NodeSet), agreeing: NodeSet| {
        is_majority(new, agreeing) && is_majority(old, agreeing)
    };
    let (one, other) = (voter_sets(one), voter_sets(other));
    (0..1 << NODES).all(|set: NodeSet| !(is_quorum(one, set) && is_quorum(other, !set)))
}

/// Invariant (nested): one configuration contains all members of the other one.
fn nested(one: &Configuration, other: &Configuration) -> bool {
    let is_subset = |one: &Configuration, other: &Configuration| {
        one.members().iter().all(|member| other.member(member.id).is_some())
    };
    is_subset(one, other) || is_subset(other, one)
}

/// The number of nodes in the test of all changes.
const NODES: u32 = 4;

/// The role of each member.
type Roles = BTreeMap<u64, MemberRole>;

fn roles(configuration: &Configuration) -> Roles {
    configuration.members().iter().map(|member| (member.id.get(), member.role)).collect()
}

/// All ways to assign one of `choices` to each node.
fn combinations<T: Copy>(choices: &[T]) -> Vec<Vec<(u64, T)>> {
    let base = choices.len();
    let pick = |number: usize, node: u32| choices[number / base.pow(node) % base];
    let all = 0..base.pow(NODES);
    all.map(|number| (0..NODES).map(|node| (u64::from(node) + 1, pick(number, node))).collect()).collect()
}

/// The requested change for one node.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Request {
    Nothing,
    SetRole(MemberRole),
    Remove,
}

impl Request {
    fn change(self, number: u64) -> Option<MemberChange> {
        match self {
            Self::Nothing => None,
            Self::SetRole(role) => Some(MemberChange::Put(member(number, role))),
            Self::Remove => Some(MemberChange::Remove(id(number))),
        }
    }
}

/// The role of each member after the requested changes, or the error that the changes must cause.
fn expected_roles(before: &Roles, requests: &[(u64, Request)]) -> Result<Roles, ChangeError> {
    let mut after = before.clone();
    for &(number, request) in requests {
        match request {
            Request::Nothing => {}
            Request::SetRole(Promotable) if before.get(&number) == Some(&Voter) => {
                return Err(ChangeError::Role { id: id(number), role: Promotable });
            }
            Request::SetRole(role) => drop(after.insert(number, role)),
            Request::Remove => {
                after.remove(&number).ok_or(ChangeError::UnknownMember { id: id(number) })?;
            }
        }
    }
    match after.values().any(|role| *role == Voter) {
        false => Err(ChangeError::NoVoter),
        true if after == *before => Err(ChangeError::Unchanged),
        true => Ok(after),
    }
}

/// Regression test for the bug in single-server changes that Ongaro reported in 2015 `[Raft §6]`. The test
/// tries all 109,375 changes of all configurations of four nodes. Each valid change leads to the requested
/// configuration, directly or through a joint one. The quorums of any two consecutive configurations overlap.
/// Each invalid change returns the expected error.
#[test]
fn every_change_leads_to_the_requested_members_in_steps_that_overlap() {
    let configurations = combinations(&[None, Some(Voter), Some(Learner), Some(Promotable)]);
    let requests = combinations(&[
        Request::Nothing,
        Request::SetRole(Voter),
        Request::SetRole(Learner),
        Request::SetRole(Promotable),
        Request::Remove,
    ]);
    let (mut direct, mut joint) = (0, 0);
    for member_roles in &configurations {
        let member_roles: Vec<(u64, MemberRole)> =
            member_roles.iter().filter_map(|(number, role)| Some((*number, (*role)?))).collect();
        if !member_roles.iter().any(|(_, role)| *role == Voter) {
            continue;
        }
        let before = members(&member_roles);
        for requests in &requests {
            let changes: Vec<_> =
                requests.iter().filter_map(|(number, request)| request.change(*number)).collect();
            let (actual, expected) = (before.changed(&changes), expected_roles(&roles(&before), requests));
            let next = match (actual, expected) {
                (Ok(next), Ok(expected)) => {
                    let last = if next.is_joint() { next.after_joint() } else { next.clone() };
                    assert_eq!(roles(&last), expected, "{before:?} {requests:?}");
                    assert!(overlap(&next, &last) && nested(&next, &last), "{next:?} {last:?}");
                    next
                }
                (actual, expected) => {
                    assert_eq!(actual.err(), expected.err(), "{before:?} {requests:?}");
                    continue;
                }
            };
            assert!(overlap(&before, &next) && nested(&before, &next), "{before:?} {next:?}");
            let changed = (voter_sets(&before).0 ^ voter_sets(&next).0).count_ones();
            match next.is_joint() {
                true => joint += 1,
                false => direct += 1,
            }
            assert!(
                next.is_joint() || changed <= 1,
                "{before:?} {next:?}: more than one voter changes without a joint configuration"
            );
        }
    }
    assert!(direct > 1_000 && joint > 10_000, "{direct} {joint}");
}

/// Tests the model itself: it must detect two majorities without a common node. Two concurrent changes that
/// each add or remove one member can lead to such majorities (Ongaro 2015).
#[test]
fn the_model_detects_majorities_without_a_common_node() {
    let first = members(&[(1, Voter), (2, Voter), (3, Voter), (4, Voter)]);
    let grown = members(&[(1, Voter), (2, Voter), (3, Voter), (4, Voter), (5, Voter)]);
    let shrunk = members(&[(2, Voter), (3, Voter), (4, Voter)]);
    assert!(overlap(&first, &grown) && overlap(&first, &shrunk));
    let one = members(&[(1, Voter), (2, Voter)]);
    let other = members(&[(3, Voter), (4, Voter)]);
    assert!(!overlap(&one, &other) && !nested(&one, &other));
}

/// After a restart, a node reports the newest cluster version that its software supports. The resulting
/// `MemberChange::Upgrade` changes only version numbers. It does not undo a role change or a removal of the
/// node.
#[test]
fn an_upgrade_changes_only_the_versions() {
    let members = voters([1, 2]);
    let version = members.cluster_version();
    let upgrade = |number, newest_version| [MemberChange::Upgrade { id: id(number), newest_version }];
    let one_upgraded = members.changed(upgrade(1, version + 1)).unwrap();
    assert_eq!((one_upgraded.cluster_version(), roles(&one_upgraded)), (version, roles(&members)));
    let both_upgraded = one_upgraded.changed(upgrade(2, version + 2)).unwrap();
    assert_eq!((both_upgraded.cluster_version(), roles(&both_upgraded)), (version + 1, roles(&members)));
    assert_eq!(both_upgraded.changed(upgrade(3, version + 1)), Err(ChangeError::UnknownMember { id: id(3) }));
    let too_old = ChangeError::TooOld { id: id(1), found: version, needed: version + 1 };
    assert_eq!(both_upgraded.changed(upgrade(1, version)), Err(too_old));
}
