//! Checks the startup table in docs/members-reference.md against the decision logic.
//! Set `KV_UPDATE_DOCS=1` to regenerate it.

use std::{env, fs};

use raft_core::configuration::MemberRole;

use super::tests::{CLUSTER_VERSION, node, responded, unreachable_peer};
use super::*;
use crate::bootstrap::Statement;

const OLD: ClusterId = ClusterId(7);
const NEW: ClusterId = ClusterId(8);
const START: &str = "<!-- starts: begin -->\n";
const HEADER_END: &str = "---|\n";
const END: &str = "<!-- starts: end -->";

#[derive(Clone, Copy, PartialEq)]
enum Stored {
    Nothing,
    Snapshot,
    Member,
    Superseded,
    /// n3 is a learner.
    WithLearner,
    /// Like `WithLearner`, but the node has seen its cluster working since the learner was recovered.
    Outlived,
    OutlivedRestore,
}

/// A startup scenario for node n1. `others` holds the responses from n2's and n3's addresses.
struct Case {
    stored: Stored,
    local: Introduction,
    others: Vec<Contact>,
    reservation: Option<Reservation>,
    has_caller: bool,
}

fn member_of(number: u64, cluster_id: ClusterId) -> Introduction {
    Introduction { cluster_id: Some(cluster_id), ..node(number) }
}

fn objecting(introduction: Introduction, holder: Option<NodeId>) -> Contact {
    Contact::Responded { introduction, objection: Some(Refusal::UnknownSender { cluster_id: OLD, holder }) }
}

fn case(stored: Stored, local: Introduction, others: impl Into<Vec<Contact>>) -> Case {
    Case { stored, local, others: others.into(), reservation: None, has_caller: false }
}

fn new_node_cases() -> Vec<(&'static str, &'static str, Case)> {
    let empty = |local, others: [Contact; 2]| case(Stored::Nothing, local, others);
    let alone = || case(Stored::Nothing, Introduction { join: vec![node(1).peer_address], ..node(1) }, []);
    let joiner = || Introduction { join: node(1).others().cloned().collect(), ..node(1) };
    let members = || [objecting(member_of(2, OLD), None), objecting(member_of(3, OLD), None)];
    let claiming = |local, reservation| Case { reservation: Some(reservation), ..empty(local, members()) };
    let (id, name) = (NodeId::new(9).unwrap(), "n1".to_owned());
    let other_token = Introduction { statements: vec![Statement::Token("\"blue\"".into())], ..node(1) };
    let restored = |others: [Contact; 2]| case(Stored::Snapshot, node(1), others);
    let (lists_all, joins) = ("empty, lists itself and others", "empty, join-only");
    vec![
        ("empty, lists only itself", "none connects within a second", alone()),
        (
            "empty, lists only itself",
            "a peer expects another node here",
            Case { has_caller: true, ..alone() },
        ),
        (
            lists_all,
            "all are empty, with the same list and token",
            empty(node(1), [responded(node(2)), responded(node(3))]),
        ),
        (lists_all, "one is unreachable", empty(node(1), [responded(node(2)), unreachable_peer()])),
        (lists_all, "a cluster with another token", empty(other_token, members())),
        (
            lists_all,
            "a cluster with a started member here",
            claiming(node(1), Reservation::Taken { id, name }),
        ),
        (joins, "a cluster with an unstarted member here", claiming(joiner(), Reservation::Granted(id))),
        (joins, "a cluster without a member here", claiming(joiner(), Reservation::Missing)),
        (
            joins,
            "a cluster without a leader",
            claiming(joiner(), Reservation::Undecided { is_reserved: false }),
        ),
        (
            "multi-member restore",
            "all are restored from the same file",
            restored([responded(node(2)), responded(node(3))]),
        ),
        ("multi-member restore", "one is unreachable", restored([responded(node(2)), unreachable_peer()])),
        (
            "multi-member restore",
            "a cluster that knows this member's previous directory",
            restored([objecting(member_of(2, OLD), Some(id)), unreachable_peer()]),
        ),
    ]
}

fn member_cases() -> Vec<(&'static str, &'static str, Case)> {
    let member = |others: [Contact; 2]| case(Stored::Member, member_of(1, OLD), others);
    let recovered =
        |number| Introduction { statements: vec![Statement::Ancestor(OLD)], ..member_of(number, NEW) };
    let renamed = |name: &str| {
        case(
            Stored::Member,
            Introduction { name: name.to_owned(), ..member_of(1, OLD) },
            [unreachable_peer(), unreachable_peer()],
        )
    };
    let pending = |number| Introduction {
        id: NodeId::new(number + 10).unwrap(),
        statements: vec![Statement::PendingRestore(NEW)],
        ..member_of(number, NEW)
    };
    let existing = "existing";
    vec![
        (
            existing,
            "restored nodes that have taken no write",
            member([responded(pending(2)), responded(pending(3))]),
        ),
        (existing, "all are unreachable", member([unreachable_peer(), unreachable_peer()])),
        (
            existing,
            "one of two belongs to another cluster",
            member([responded(member_of(2, NEW)), unreachable_peer()]),
        ),
        (existing, "most belong to another cluster", member([2, 3].map(|n| responded(member_of(n, NEW))))),
        (
            existing,
            "a voter was recovered at its old address",
            member([responded(recovered(2)), responded(member_of(3, OLD))]),
        ),
        (
            existing,
            "a member was recovered at another address",
            member([responded(recovered(3)), unreachable_peer()]),
        ),
        (
            existing,
            "a learner was recovered, and another member runs",
            Case {
                stored: Stored::WithLearner,
                ..member([responded(member_of(2, OLD)), responded(recovered(3))])
            },
        ),
        (
            existing,
            "a learner was recovered, and no other member runs",
            Case { stored: Stored::WithLearner, ..member([unreachable_peer(), responded(recovered(3))]) },
        ),
        (
            existing,
            "the same, but the cluster has worked since that recovery",
            Case { stored: Stored::Outlived, ..member([unreachable_peer(), responded(recovered(3))]) },
        ),
        (
            "existing, with a `superseded-ID` file",
            "any",
            Case { stored: Stored::Superseded, ..member([unreachable_peer(), unreachable_peer()]) },
        ),
        ("existing, under a new name", "any", renamed("new")),
        ("existing, under another member's name", "any", renamed("n2")),
    ]
}

fn restored_peer_cases() -> Vec<(&'static str, &'static str, Case)> {
    let member = |others: [Contact; 2]| case(Stored::Member, member_of(1, OLD), others);
    let restored = || Introduction {
        id: NodeId::new(9).unwrap(),
        statements: vec![Statement::Restore(NEW)],
        ..member_of(3, NEW)
    };
    let mut with_voter_here = restored();
    with_voter_here.statements.push(Statement::Voter(node(1).peer_address));
    let existing = "existing";
    vec![
        (
            existing,
            "a restored node with a voter's name and address has taken a write, and the others lack a quorum",
            member([responded(member_of(2, OLD)), responded(restored())]),
        ),
        (
            existing,
            "the same, but the cluster has worked since that restore",
            Case { stored: Stored::OutlivedRestore, ..member([unreachable_peer(), responded(restored())]) },
        ),
        (
            existing,
            "the same, but the restored cluster has a voter here",
            member([unreachable_peer(), responded(with_voter_here)]),
        ),
        (
            existing,
            "the same, but the restored node has another name",
            member([unreachable_peer(), responded(Introduction { name: "drill".to_owned(), ..restored() })]),
        ),
    ]
}

fn outcome(case: &Case, rules: Rules) -> &'static str {
    let Case { stored, local, others, reservation, has_caller } = case;
    let addresses = || node(1).others().cloned().collect::<Vec<_>>().into_iter();
    let reservations = addresses().filter_map(|address| Some((address, reservation.clone()?))).collect();
    let responses = &Responses { contacts: addresses().zip(others.clone()).collect(), reservations };
    let mut members: Vec<_> = (1..=3).map(|n| node(n).member()).collect();
    if matches!(stored, Stored::WithLearner | Stored::Outlived) {
        members[2].role = MemberRole::Learner;
    }
    let members = Configuration::new(CLUSTER_VERSION, members).unwrap();
    let outlived: &[_] =
        if matches!(stored, Stored::Outlived | Stored::OutlivedRestore) { &[NEW] } else { &[] };
    let decide = |directory| decide(Facts { rules, local, directory, responses, waited: LONE_FOUNDER_WAIT });
    let (label, expected) = (node(2).label(), node(3).id);
    let decision = match stored {
        Stored::Nothing => match decide(Directory::Empty) {
            Decision::Run(id) if id == local.id => {
                let caller = has_caller.then_some((&label, OLD, expected));
                decide(Directory::Identified { creates_at_once: false, caller })
            }
            decision => decision,
        },
        Stored::Snapshot if matches!(rules.reserved_id, ReservedId::Never) => return "",
        Stored::Snapshot => decide(Directory::Restored { version: local.newest_version }),
        _ => decide(Directory::Member {
            members: Some(&members),
            is_superseded: *stored == Stored::Superseded,
            outlived,
        }),
    };
    match decision {
        Decision::Run(id) if id != local.id => "adopts its id",
        Decision::Run(_) | Decision::Join(_) => "runs",
        Decision::Create(_) => "creates a cluster",
        Decision::Wait(Reason::NotAMember { .. }) => "waits to be added",
        Decision::Wait(_) => "waits",
        Decision::Refuse(_) => "exits",
    }
}

#[test]
fn the_startup_table_in_the_manual_matches_the_decisions() {
    let mut table = String::new();
    for (directory, others, case) in
        new_node_cases().into_iter().chain(member_cases()).chain(restored_peer_cases())
    {
        let columns = [Rules::fixed_name, Rules::added_first, Rules::any_name];
        let outcomes = columns.map(|rules| outcome(&case, rules(CLUSTER_VERSION)));
        table += &format!("| {directory} | {others} | {} |\n", outcomes.join(" | "));
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/members-reference.md");
    let page = fs::read_to_string(path).unwrap();
    let header = page.find(START).unwrap();
    let start = header + page[header..].find(HEADER_END).unwrap() + HEADER_END.len();
    let end = page.find(END).unwrap();
    if env::var_os("KV_UPDATE_DOCS").is_some() {
        return fs::write(path, format!("{}{table}{}", &page[..start], &page[end..])).unwrap();
    }
    assert_eq!(page[start..end], table, "if the change is intended, run this test with KV_UPDATE_DOCS=1");
}
