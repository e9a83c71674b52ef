//! Tests membership changes `[Raft §6]`, `[Ongaro §4]`.

use std::assert_matches;

use raft_core::configuration::MemberRole::{self, Learner, Promotable, Voter};
use raft_core::configuration::{ChangeError, Member, MemberChange};
use raft_core::{Configuration, Options, ProposeError, ReadError, RoleName};

use crate::support::{ELECTION_TIMEOUT, Network, Peer, entry, id, matched, member, options, put, remove};

fn refused(error: ChangeError) -> Result<raft_core::EntryId, ProposeError> {
    Err(ProposeError::Change(error))
}

/// `[Ongaro §4.1]` Adding one member needs no joint configuration, because each majority of the old members
/// overlaps each majority of the new ones.
#[test]
fn one_member_is_added_in_one_step() {
    let mut net = Network::bootstrapped(3, 4);
    assert_eq!(net.node(1).changes_members(&[put(4, Voter)]), Ok(entry(2, 3)));
    assert_eq!(net.node(1).voters(), [1, 2, 3, 4], "the new configuration is in effect at once");
    net.deliver();
    net.heartbeats(1, 2);
    assert_eq!(net.commits(), [3, 3, 3, 3]);
    assert_eq!(net.node(4).voters(), [1, 2, 3, 4]);
}

/// `[Raft §6]` A change of several members uses a joint configuration, which needs a majority of the old
/// members and a majority of the new ones. When the joint configuration is committed, the leader appends the
/// new configuration.
#[test]
fn several_members_change_through_a_joint_configuration() {
    let mut net = Network::bootstrapped(3, 5);
    let changes = [put(4, Voter), put(5, Voter), remove(2), remove(3)];
    net.node(1).changes_members(&changes).unwrap();
    assert!(net.node(1).raft.configuration().unwrap().is_joint());
    for silent in [2, 3] {
        net.isolate(silent);
    }
    net.deliver();
    assert_eq!(net.node(1).commit(), 2, "the new majority alone is not enough");
    net.heal();
    net.heartbeats(1, 4);
    assert_eq!(net.node(1).voters(), [1, 4, 5]);
    assert_eq!(net.node(1).commit(), 4, "the joint and the new configuration are committed");
    for removed in [2, 3] {
        assert_eq!(
            (net.node(removed).voters(), net.node(removed).commit()),
            (vec![1, 4, 5], 4),
            "removed nodes learn of their removal"
        );
    }
}

/// Regression test for the bug in single-server changes that Ongaro reported in 2015. A leader refuses
/// membership changes until it has committed an entry of its own term. The leader also refuses a change while
/// another change is in progress.
#[test]
fn a_change_is_refused_before_the_first_commit_of_the_term_or_during_another_change() {
    let mut net = Network::bootstrapped(3, 5);
    net.node(1).changes_members(&[put(4, Voter)]).unwrap();
    let index = raft_core::LogIndex(3);
    assert_eq!(net.node(1).changes_members(&[put(5, Voter)]), refused(ChangeError::InProgress { index }));
    net.deliver();
    assert!(net.node(1).changes_members(&[put(5, Voter)]).is_ok());
    let mut node = Peer::with_log(&[1, 1]).elected();
    assert_eq!(node.changes_members(&[put(4, Voter)]), refused(ChangeError::TooEarly));
}

/// Regression test for etcd/raft#354: a leader refuses each invalid change with its own error, and does not
/// change its log.
#[test]
fn invalid_changes_are_refused() {
    let mut net = Network::bootstrapped(3, 3);
    let duplicate_name = Member { name: "n1".to_owned(), ..member(4, Voter) };
    let cases = [
        (vec![put(2, Voter)], ChangeError::Unchanged),
        (vec![remove(9)], ChangeError::UnknownMember { id: id(9) }),
        (vec![put(4, Learner), remove(4)], ChangeError::NamedTwice { id: id(4) }),
        (vec![put(4, MemberRole::Incoming)], ChangeError::Role { id: id(4), role: MemberRole::Incoming }),
        (vec![put(2, Promotable)], ChangeError::Role { id: id(2), role: Promotable }),
        (vec![remove(1), remove(2), remove(3)], ChangeError::NoVoter),
        (vec![MemberChange::Put(duplicate_name)], ChangeError::BadText { id: id(1) }),
    ];
    for (changes, error) in cases {
        let result = net.node(1).changes_members(&changes);
        match error {
            ChangeError::BadText { .. } => {
                assert_matches!(result, Err(ProposeError::Change(ChangeError::BadText { .. })));
            }
            _ => assert_eq!(result, refused(error), "{changes:?}"),
        }
    }
    let leader = net.node(1).raft.leader_id();
    assert_eq!(net.node(2).changes_members(&[remove(3)]), Err(ProposeError::NotLeader { leader }));
    assert_eq!(net.node(1).last(), entry(2, 2));
}

#[test]
fn a_change_that_makes_too_many_members_is_refused() {
    let mut net = Network::bootstrapped(3, 3);
    let limit = Configuration::MAX_MEMBERS;
    let joining = |count: usize| (10..).take(count).map(|number| put(number, Learner)).collect::<Vec<_>>();
    let too_many = |found| refused(ChangeError::TooManyMembers { found, limit });
    assert_eq!(net.node(1).changes_members(&joining(limit - 2)), too_many(limit + 1));
    assert_eq!(net.node(1).changes_members(&joining(1 << 16)), too_many(1 << 16));
    assert_eq!(net.node(1).last(), entry(2, 2));
    assert_eq!(net.node(1).changes_members(&joining(limit - 3)), Ok(entry(2, 3)));
}

/// A configuration is stored in a log entry, so it must not exceed the size limit of entries.
#[test]
fn a_change_whose_configuration_is_too_long_for_an_entry_is_refused() {
    let small = Options { max_entry_bytes: 100, ..options() };
    let mut node = Peer::with_log(&[1]).with_options(small).elected();
    node.receives(2, matched(2, 2));
    let long_address = Member { peer_address: "a".repeat(101), ..member(4, Learner) };
    let result = node.changes_members(&[MemberChange::Put(long_address)]);
    let Err(ProposeError::Change(ChangeError::TooLarge { found, limit: 100 })) = result else {
        panic!("{result:?}")
    };
    assert_eq!(found, 7 + 4 * 21 + 101);
    assert_eq!((node.last(), node.voters()), (entry(2, 2), vec![1, 2, 3]));
    assert_eq!(node.changes_members(&[put(4, Learner)]), Ok(entry(2, 3)));
}

/// `[Ongaro §4.2.1]` The leader makes a learner with the role `Promotable` a voter once that learner has
/// nearly caught up. Other learners stay learners.
#[test]
fn a_promotable_learner_becomes_a_voter_when_it_has_caught_up() {
    let mut net = Network::bootstrapped(3, 5);
    for _ in 0..20 {
        net.node(1).proposes("x").unwrap();
    }
    net.node(1).changes_members(&[put(4, Promotable), put(5, Learner)]).unwrap();
    net.isolate(4);
    net.heartbeats(1, 20);
    assert_eq!(net.node(1).voters(), [1, 2, 3]);
    net.heal();
    net.heartbeats(1, 20);
    assert_eq!(net.node(1).voters(), [1, 2, 3, 4]);
    assert_eq!(net.node(1).commit(), net.node(5).commit());
}

/// Regression test for etcd#11038 and etcd/raft#77: a leader can remove itself `[Raft §6]`. The leader does
/// not count itself in the majority for this change. After the commit, the leader transfers leadership and
/// steps down.
#[test]
fn a_leader_that_is_removed_transfers_leadership_and_steps_down() {
    let mut net = Network::bootstrapped(3, 3);
    net.node(1).changes_members(&[remove(1)]).unwrap();
    assert_eq!(net.node(1).role(), RoleName::Leader);
    net.isolate(3);
    net.deliver();
    assert_eq!(
        (net.node(1).role(), net.node(1).commit()),
        (RoleName::Leader, 2),
        "the leader does not count itself"
    );
    net.heal();
    net.heartbeats(1, 1);
    let leader = net.node(2).leader().expect("the successor campaigns at once");
    net.heartbeats(1, 1);
    assert_eq!(net.node(1).role(), RoleName::Follower, "the next answer contains the new term");
    assert!([2, 3].contains(&leader));
    net.time_passes(ELECTION_TIMEOUT * 3);
    net.node(1).times_out();
    assert_eq!(net.node(1).role(), RoleName::Follower, "a removed node does not campaign");
}

/// A learner that has not heard from its leader for an election timeout no longer directs callers to that
/// leader. A learner does not campaign, so it cannot find the next leader itself.
#[test]
fn a_learner_with_a_silent_leader_names_no_leader() {
    let mut net = Network::bootstrapped(3, 4);
    net.node(1).changes_members(&[put(4, Learner)]).unwrap();
    net.heartbeats(1, 2);
    assert_eq!(net.node(4).leader(), Some(1));
    net.isolate(4);
    net.node(4).time_passes(ELECTION_TIMEOUT);
    let read = net.node(4).is_asked_to_read();
    net.node(4).times_out();
    assert_eq!((net.node(4).role(), net.node(4).leader()), (RoleName::Follower, None));
    let refused = ReadError::NotLeader { leader: None };
    assert_eq!(net.node(4).outcome(read), Some(Err(refused)));
    net.heal();
    net.heartbeats(1, 1);
    assert_eq!(net.node(4).leader(), Some(1));
}
