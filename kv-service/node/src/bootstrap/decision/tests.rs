use std::assert_matches;

use raft_core::configuration::{ConfigurationError, MemberRole};

use super::*;

const LIST: [&str; 3] = ["a:1", "b:1", "c:1"];

pub(super) const CLUSTER_VERSION: u32 = 8;

pub(super) fn node(number: u64) -> Introduction {
    let at = usize::try_from(number - 1).unwrap();
    Introduction {
        newest_version: CLUSTER_VERSION,
        id: NodeId::new(number).unwrap(),
        name: format!("n{number}"),
        peer_address: LIST[at].to_owned(),
        client_address: format!("client-{number}:1"),
        join: LIST.map(str::to_owned).to_vec(),
        statements: Vec::new(),
        cluster_id: None,
    }
}

pub(super) fn responded(introduction: Introduction) -> Contact {
    Contact::Responded { introduction, objection: None }
}

pub(super) fn unreachable_peer() -> Contact {
    Contact::Unreachable { error: "connection refused".to_owned(), is_etcd: false }
}

/// Decides for a node that already runs Raft and has finished waiting for an existing cluster to dial it.
fn decide(local: &Introduction, contacts: &BTreeMap<String, Contact>) -> Decision {
    let responses = &Responses { contacts: contacts.clone(), ..Responses::default() };
    let directory = Directory::Identified { creates_at_once: false, caller: None };
    super::decide(Facts {
        rules: Rules::fixed_name(CLUSTER_VERSION),
        local,
        directory,
        responses,
        waited: LONE_FOUNDER_WAIT,
    })
}

/// Returns the decision of node `local`. `others` holds the state of its connections to the other
/// two nodes.
fn decision(local: u64, others: [Contact; 2]) -> Decision {
    let local = node(local);
    let addresses = LIST.iter().filter(|address| **address != local.peer_address);
    decide(&local, &addresses.map(|address| (*address).to_owned()).zip(others).collect())
}

fn wait_reason(local: u64, others: [Contact; 2]) -> Reason {
    match decision(local, others) {
        Decision::Wait(reason) => reason,
        other => panic!("does not wait: {other:?}"),
    }
}

#[test]
fn the_founder_creates_the_cluster_when_all_listed_nodes_have_answered() {
    let Decision::Create(configuration) = decision(1, [responded(node(2)), responded(node(3))]) else {
        panic!("no cluster is created");
    };
    let members: Vec<_> = configuration.members().iter().map(|member| &member.client_address).collect();
    assert_eq!(members, ["client-1:1", "client-2:1", "client-3:1"]);
    assert!(configuration.members().iter().all(|member| member.role == MemberRole::Voter));
    assert_eq!(configuration.cluster_version(), CLUSTER_VERSION);
}

#[test]
fn etcd_at_a_listed_address_explains_a_wait_unless_a_cluster_responds() {
    let etcd = || Contact::Unreachable { error: "another protocol".to_owned(), is_etcd: true };
    for first in [unreachable_peer(), Contact::Dialing, responded(node(1))] {
        assert_eq!(wait_reason(2, [first, etcd()]), Reason::RunsEtcd { address: "c:1".to_owned() });
    }
    let member = Introduction { cluster_id: Some(ClusterId(1)), ..node(1) };
    assert_matches!(wait_reason(2, [responded(member), etcd()]), Reason::AwaitingLeader { .. });
}

#[test]
fn a_new_cluster_has_the_version_of_its_oldest_binary() {
    let old = Introduction { newest_version: 1, ..node(3) };
    let Decision::Create(configuration) = decision(1, [responded(node(2)), responded(old)]) else {
        panic!("no cluster is created");
    };
    assert_eq!(configuration.cluster_version(), 1);
}

#[test]
fn a_node_that_lists_only_itself_creates_a_cluster_if_no_peer_dials_it() {
    let local = Introduction { join: vec!["a:1".to_owned()], ..node(1) };
    assert_matches!(decide(&local, &BTreeMap::new()), Decision::Create(_));
}

#[test]
fn no_cluster_is_created_with_a_node_that_does_not_list_itself() {
    let others = || LIST[1..].iter().map(|address| (*address).to_owned()).collect();
    let joining = Introduction { join: others(), ..node(1) };
    let with_same_list = |number| Introduction { join: others(), ..node(number) };
    let contacts = BTreeMap::from([
        ("b:1".to_owned(), responded(with_same_list(2))),
        ("c:1".to_owned(), responded(with_same_list(3))),
    ]);
    assert_matches!(decide(&joining, &contacts), Decision::Wait(Reason::JoinsExisting { .. }));
    let joining = Introduction { join: vec!["a:1".to_owned(), "b:1".to_owned()], ..node(3) };
    let actual = wait_reason(1, [responded(node(2)), responded(joining)]);
    assert_matches!(actual, Reason::OtherList { .. });
}

#[test]
fn only_the_first_node_of_the_list_creates_a_cluster() {
    for (local, others) in
        [(2, [responded(node(1)), responded(node(3))]), (3, [responded(node(1)), responded(node(2))])]
    {
        assert_eq!(wait_reason(local, others), Reason::AwaitingFounder { founder: "a:1".to_owned() });
    }
}

#[test]
fn no_cluster_is_created_while_a_listed_node_does_not_answer() {
    let waiting = wait_reason(1, [responded(node(2)), unreachable_peer()]);
    assert_matches!(&waiting, Reason::Unreachable { address, .. } if address == "c:1");
    let waiting = wait_reason(1, [responded(node(2)), Contact::Dialing]);
    assert_eq!(waiting, Reason::Dialing { address: "c:1".to_owned() });
    let waiting = wait_reason(2, [unreachable_peer(), responded(node(3))]);
    assert_matches!(&waiting, Reason::Unreachable { address, .. } if address == "a:1");
    let waiting = wait_reason(2, [responded(node(1)), unreachable_peer()]);
    assert_eq!(
        waiting,
        Reason::AwaitingFounder { founder: "a:1".to_owned() },
        "the other nodes need a response only from the founder"
    );
}

#[test]
fn no_cluster_is_created_if_a_listed_node_already_belongs_to_one() {
    let member = Introduction { cluster_id: Some(ClusterId(7)), ..node(3) };
    for (local, other) in
        [(1, responded(node(2))), (1, unreachable_peer()), (2, unreachable_peer()), (2, responded(node(1)))]
    {
        let actual = wait_reason(local, [other, responded(member.clone())]);
        assert_matches!(actual, Reason::AwaitingLeader { cluster_id: ClusterId(7), .. });
    }
    let objection = Refusal::UnknownSender { cluster_id: ClusterId(7), holder: None };
    let objecting = Contact::Responded { introduction: member, objection: Some(objection.clone()) };
    let expecting = responded(Introduction { cluster_id: Some(ClusterId(7)), ..node(2) });
    let actual = wait_reason(1, [expecting, objecting]);
    assert_matches!(&actual, Reason::NotAMember { objection: reported, .. } if *reported == objection);
}

#[test]
fn no_cluster_is_created_while_the_lists_differ() {
    let other = Introduction { join: vec!["a:1".to_owned(), "b:1".to_owned()], ..node(2) };
    for local in [1, 3] {
        let others = if local == 1 {
            [responded(other.clone()), responded(node(3))]
        } else {
            [responded(node(1)), responded(other.clone())]
        };
        assert_matches!(wait_reason(local, others), Reason::OtherList { .. });
    }
    let Introduction { id: node_id, name, peer_address, client_address, join, .. } = node(2);
    let join = join.into_iter().rev().collect();
    let reversed = Introduction::from_local(&raft_net::Local {
        node_id,
        name,
        peer_address,
        client_address,
        cluster_id: None,
        join,
    });
    assert_matches!(
        decision(1, [responded(reversed), responded(node(3))]),
        Decision::Create(_),
        "the order of the list has no effect"
    );
}

#[test]
fn no_cluster_is_created_if_an_address_belongs_to_another_node() {
    let actual = wait_reason(1, [responded(node(3)), responded(node(3))]);
    assert_matches!(actual, Reason::OtherAddress { .. });
    let copy = Introduction { id: node(2).id, ..node(3) };
    let actual = wait_reason(1, [responded(node(2)), responded(copy)]);
    assert_matches!(actual, Reason::SameNode { .. });
    let local_copy = Introduction { id: node(1).id, ..node(3) };
    let actual = wait_reason(1, [responded(node(2)), responded(local_copy)]);
    assert_matches!(actual, Reason::SameNode { .. });
}

#[test]
fn no_cluster_is_created_while_two_nodes_have_the_same_name() {
    let same_name = Introduction { name: "n2".to_owned(), ..node(3) };
    let actual = wait_reason(1, [responded(node(2)), responded(same_name)]);
    assert_matches!(actual, Reason::InvalidMembers { source: ConfigurationError::Name { .. } });
}

#[test]
fn one_reused_address_in_a_short_list_does_not_keep_a_member_from_starting() {
    let local = &Introduction { join: vec!["a:1".to_owned()], cluster_id: Some(ClusterId(7)), ..node(2) };
    let stranger = Introduction { id: NodeId::new(9).unwrap(), cluster_id: Some(ClusterId(8)), ..node(1) };
    let contacts =
        BTreeMap::from([("a:1".to_owned(), responded(stranger)), ("c:1".to_owned(), unreachable_peer())]);
    let members = Configuration::new(CLUSTER_VERSION, (1..=3).map(|n| node(n).member()).collect()).unwrap();
    let directory = Directory::Member { members: Some(&members), is_superseded: false, outlived: &[] };
    let responses = &Responses { contacts, ..Responses::default() };
    let facts =
        Facts { rules: Rules::fixed_name(CLUSTER_VERSION), local, directory, responses, waited: MEMBER_WAIT };
    assert_eq!(super::decide(facts), Decision::Run(local.id));
}
