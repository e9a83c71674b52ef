use raft_core::configuration::{ConfigurationError, MemberRole};

use super::*;
use crate::CLUSTER_VERSION;

const LIST: [&str; 3] = ["a:1", "b:1", "c:1"];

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

pub(super) fn met(introduction: Introduction) -> Contact {
    Contact::Met { introduction, objection: None }
}

pub(super) fn silent() -> Contact {
    Contact::Silent { why: "connection refused".to_owned() }
}

/// Decides for a node whose consensus module runs, and that has waited for callers.
fn decide(own: &Introduction, contacts: &BTreeMap<String, Contact>) -> Decision {
    let answers = &Answers { contacts: contacts.clone(), ..Answers::default() };
    let directory = Directory::Identified { creates_at_once: false, caller: None };
    super::decide(Facts { rules: Rules::KVD, own, directory, answers, waited: LONE_FOUNDER_WAIT })
}

/// Returns the decision of node `own`. `others` holds the state of its connections to the other
/// two nodes.
fn decision(own: u64, others: [Contact; 2]) -> Decision {
    let own = node(own);
    let addresses = LIST.iter().filter(|address| **address != own.peer_address);
    decide(&own, &addresses.map(|address| (*address).to_owned()).zip(others).collect())
}

fn reason(own: u64, others: [Contact; 2]) -> Reason {
    match decision(own, others) {
        Decision::Wait(reason) => reason,
        other => panic!("does not wait: {other:?}"),
    }
}

#[test]
fn the_founder_creates_the_cluster_when_all_listed_nodes_have_answered() {
    let Decision::Found(configuration) = decision(1, [met(node(2)), met(node(3))]) else {
        panic!("no cluster is created");
    };
    let members: Vec<_> = configuration.members().iter().map(|member| &member.client_address).collect();
    assert_eq!(members, ["client-1:1", "client-2:1", "client-3:1"]);
    assert!(configuration.members().iter().all(|member| member.role == MemberRole::Voter));
    assert_eq!(configuration.cluster_version(), CLUSTER_VERSION);
}

#[test]
fn a_new_cluster_has_the_version_of_its_oldest_program() {
    let old = Introduction { newest_version: 1, ..node(3) };
    let Decision::Found(configuration) = decision(1, [met(node(2)), met(old)]) else {
        panic!("no cluster is created");
    };
    assert_eq!(configuration.cluster_version(), 1);
}

#[test]
fn a_single_listed_node_creates_its_cluster_if_no_caller_expects_another_node() {
    let own = Introduction { join: vec!["a:1".to_owned()], ..node(1) };
    assert!(matches!(decide(&own, &BTreeMap::new()), Decision::Found(_)));
}

#[test]
fn no_cluster_is_created_with_a_node_that_does_not_list_itself() {
    let others = || LIST[1..].iter().map(|address| (*address).to_owned()).collect();
    let joining = Introduction { join: others(), ..node(1) };
    let alike = |number| Introduction { join: others(), ..node(number) };
    let contacts = BTreeMap::from([("b:1".to_owned(), met(alike(2))), ("c:1".to_owned(), met(alike(3)))]);
    assert_eq!(decide(&joining, &contacts), Decision::Wait(Reason::JoinsExisting));
    let joining = Introduction { join: vec!["a:1".to_owned(), "b:1".to_owned()], ..node(3) };
    let found = reason(1, [met(node(2)), met(joining)]);
    assert!(matches!(found, Reason::OtherList { .. }), "{found:?}");
}

#[test]
fn only_the_first_node_of_the_list_creates_a_cluster() {
    for (own, others) in [(2, [met(node(1)), met(node(3))]), (3, [met(node(1)), met(node(2))])] {
        assert_eq!(reason(own, others), Reason::Founder { founder: "a:1".to_owned() });
    }
}

#[test]
fn no_cluster_is_created_while_a_listed_node_does_not_answer() {
    let waiting = reason(1, [met(node(2)), silent()]);
    assert!(matches!(&waiting, Reason::Silent { address, .. } if address == "c:1"), "{waiting:?}");
    let waiting = reason(1, [met(node(2)), Contact::Dialing]);
    assert_eq!(waiting, Reason::Asking { address: "c:1".to_owned() });
    let waiting = reason(2, [silent(), met(node(3))]);
    assert!(matches!(&waiting, Reason::Silent { address, .. } if address == "a:1"), "{waiting:?}");
    let waiting = reason(2, [met(node(1)), silent()]);
    assert_eq!(
        waiting,
        Reason::Founder { founder: "a:1".to_owned() },
        "the other nodes need only the founder"
    );
}

#[test]
fn no_cluster_is_created_if_a_listed_node_already_belongs_to_one() {
    let member = Introduction { cluster_id: Some(ClusterId(7)), ..node(3) };
    for (own, other) in [(1, met(node(2))), (1, silent()), (2, silent()), (2, met(node(1)))] {
        let found = reason(own, [other, met(member.clone())]);
        assert!(matches!(found, Reason::Expected { cluster_id: ClusterId(7), .. }), "{found:?}");
    }
    let objection = Refusal::UnknownSender { cluster_id: ClusterId(7), holder: None };
    let objecting = Contact::Met { introduction: member, objection: Some(objection.clone()) };
    let expecting = met(Introduction { cluster_id: Some(ClusterId(7)), ..node(2) });
    let found = reason(1, [expecting, objecting]);
    assert!(
        matches!(&found, Reason::Stranger { objection: told, .. } if *told == objection.to_string()),
        "{found:?}"
    );
}

#[test]
fn no_cluster_is_created_while_the_lists_differ() {
    let other = Introduction { join: vec!["a:1".to_owned(), "b:1".to_owned()], ..node(2) };
    for own in [1, 3] {
        let others =
            if own == 1 { [met(other.clone()), met(node(3))] } else { [met(node(1)), met(other.clone())] };
        assert!(matches!(reason(own, others), Reason::OtherList { .. }));
    }
    let Introduction { id: node_id, name, peer_address, client_address, join, .. } = node(2);
    let join = join.into_iter().rev().collect();
    let reversed = Introduction::of(&raft_net::Local {
        node_id,
        name,
        peer_address,
        client_address,
        cluster_id: None,
        join,
    });
    assert!(
        matches!(decision(1, [met(reversed), met(node(3))]), Decision::Found(_)),
        "the order of the list has no effect"
    );
}

#[test]
fn no_cluster_is_created_if_an_address_belongs_to_another_node() {
    let found = reason(1, [met(node(3)), met(node(3))]);
    assert!(matches!(found, Reason::OtherAddress { .. }), "{found:?}");
    let copy = Introduction { id: node(2).id, ..node(3) };
    let found = reason(1, [met(node(2)), met(copy)]);
    assert!(matches!(found, Reason::SameNode { .. }), "{found:?}");
    let own_copy = Introduction { id: node(1).id, ..node(3) };
    let found = reason(1, [met(node(2)), met(own_copy)]);
    assert!(matches!(found, Reason::SameNode { .. }), "{found:?}");
}

#[test]
fn no_cluster_is_created_while_two_nodes_have_the_same_name() {
    let namesake = Introduction { name: "n2".to_owned(), ..node(3) };
    let found = reason(1, [met(node(2)), met(namesake)]);
    assert!(matches!(found, Reason::Members { source: ConfigurationError::Name { .. } }), "{found:?}");
}

#[test]
fn one_reused_address_in_a_short_list_does_not_keep_a_member_from_starting() {
    let own = &Introduction { join: vec!["a:1".to_owned()], cluster_id: Some(ClusterId(7)), ..node(2) };
    let stranger = Introduction { id: NodeId::new(9).unwrap(), cluster_id: Some(ClusterId(8)), ..node(1) };
    let contacts = BTreeMap::from([("a:1".to_owned(), met(stranger)), ("c:1".to_owned(), silent())]);
    let members = Configuration::new(CLUSTER_VERSION, (1..=3).map(|n| node(n).member()).collect()).unwrap();
    let directory = Directory::Member { members: Some(&members), is_superseded: false, outlived: &[] };
    let answers = &Answers { contacts, ..Answers::default() };
    let facts = Facts { rules: Rules::KVD, own, directory, answers, waited: MEMBER_WAIT };
    assert_eq!(super::decide(facts), Decision::Run(own.id));
}
