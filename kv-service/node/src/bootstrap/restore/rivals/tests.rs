use raft_core::types::ClusterId;

use super::*;
use crate::bootstrap::Statement;

const RESTORED: ClusterId = ClusterId(1);
const OTHER: ClusterId = ClusterId(2);
const ALL: &[u64] = &[1, 2, 3];

fn address(number: u64) -> String {
    format!("host{number}:1")
}

fn node(number: u64, listed: &[u64]) -> Introduction {
    Introduction {
        id: NodeId::new(number).unwrap(),
        newest_version: 1,
        name: format!("n{number}"),
        peer_address: address(number),
        client_address: String::new(),
        join: listed.iter().copied().map(address).collect(),
        statements: Vec::new(),
        cluster_id: None,
    }
}

fn pending(number: u64, listed: &[u64], cluster: ClusterId) -> Introduction {
    Introduction { statements: vec![Statement::PendingRestore(cluster)], ..node(number, listed) }
}

fn running(node: Introduction) -> Introduction {
    Introduction { cluster_id: node.data_cluster(), ..node }
}

fn written(number: u64, listed: &[u64], cluster: ClusterId, at_ms: u64) -> Introduction {
    let statements = vec![Statement::Restore(cluster), Statement::FirstWrite(at_ms)];
    running(Introduction { statements, ..node(number, listed) })
}

fn answer(peer: Introduction, voters: &[u64], has_leader: bool) -> Answer {
    let voter = |number: &u64| Voter {
        id: NodeId::new(*number).unwrap(),
        name: format!("n{number}"),
        peer_address: address(*number),
    };
    let view =
        peer.cluster_id.map(|_| ClusterView { has_leader, voters: voters.iter().map(voter).collect() });
    Answer { address: peer.peer_address.clone(), peer, view }
}

fn members(answering: &[u64], voters: &[u64], has_leader: bool) -> Vec<Answer> {
    let member = |number: &u64| Introduction { cluster_id: Some(OTHER), ..node(*number, voters) };
    answering.iter().map(|number| answer(member(number), voters, has_leader)).collect()
}

fn alone(peer: Introduction) -> Vec<Answer> {
    let voters = [peer.id.get()];
    vec![answer(peer, &voters, true)]
}

fn outcome_of(place: &Place, answers: &[Answer]) -> &'static str {
    match judge(place, answers) {
        Verdict::Clear => "serves",
        Verdict::Warn(_) => "warns",
        Verdict::Wait(_) => "waits",
        Verdict::Yield(_) => "yields",
    }
}

fn outcome(local: Introduction, answers: &[Answer]) -> &'static str {
    outcome_of(&Place { local, is_sole_voter: true, members: None }, answers)
}

#[test]
fn a_pending_restore_yields_to_a_quorum_with_a_leader_and_waits_for_other_old_members() {
    for listed in [ALL, &[2]] {
        let local = || pending(2, listed, RESTORED);
        assert_eq!(outcome(local(), &members(&[1, 3], ALL, true)), "yields");
        assert_eq!(outcome(running(local()), &members(&[1, 3], ALL, true)), "yields");
        assert_eq!(outcome(local(), &members(&[1, 3], ALL, false)), "waits");
        // This leader has not noticed yet that it is alone.
        assert_eq!(outcome(local(), &members(&[1], ALL, true)), "waits");
        let mut silent = members(&[1], ALL, true);
        silent[0].view = None;
        assert_eq!(outcome(local(), &silent), "waits");
    }
    // The node replaces a lost machine, so the old members do not know it.
    assert_eq!(outcome(pending(2, ALL, RESTORED), &members(&[1, 3], &[1, 3, 8], true)), "yields");
}

#[test]
fn of_two_pending_restores_one_waits_and_it_yields_only_to_a_written_one() {
    let local = || pending(2, ALL, RESTORED);
    assert_eq!(outcome(local(), &alone(pending(1, ALL, OTHER))), "waits");
    assert_eq!(outcome(local(), &alone(pending(3, ALL, OTHER))), "serves");
    assert_eq!(outcome(local(), &alone(running(pending(3, ALL, OTHER)))), "waits");
    assert_eq!(outcome(running(local()), &alone(pending(1, ALL, OTHER))), "serves");
    assert_eq!(outcome(running(local()), &alone(running(pending(1, ALL, OTHER)))), "waits");
    assert_eq!(outcome(local(), &alone(pending(3, &[3], OTHER))), "waits");
    assert_eq!(outcome(pending(2, &[2], RESTORED), &alone(pending(1, ALL, OTHER))), "serves");
    assert_eq!(outcome(local(), &alone(written(3, ALL, OTHER, 5))), "yields");
}

#[test]
fn a_written_restore_never_yields_and_pauses_only_as_a_sole_voter_beside_a_quorum() {
    let local = || written(2, ALL, RESTORED, 5);
    assert_eq!(outcome(local(), &members(&[1, 3], ALL, true)), "waits");
    assert_eq!(outcome(local(), &members(&[1], ALL, true)), "serves");
    assert_eq!(outcome(local(), &alone(running(pending(1, ALL, OTHER)))), "serves");
    assert_eq!(outcome(local(), &alone(written(1, ALL, OTHER, 6))), "waits");
    assert_eq!(outcome(local(), &alone(written(3, ALL, OTHER, 4))), "warns");
    assert_eq!(outcome(local(), &alone(written(3, &[3], OTHER, 6))), "serves");
    let grown = Place { local: local(), is_sole_voter: false, members: None };
    assert_eq!(outcome_of(&grown, &members(&[1, 3], ALL, true)), "serves");
    assert_eq!(outcome_of(&grown, &alone(written(1, ALL, OTHER, 6))), "warns");
}

#[test]
fn strangers_drills_ancestors_and_its_own_members_do_not_stop_a_restored_node() {
    assert_eq!(outcome(pending(2, &[2], RESTORED), &members(&[1, 8], &[1, 8], true)), "serves");
    assert_eq!(outcome(pending(2, ALL, RESTORED), &members(&[9], &[9], true)), "serves");
    assert_eq!(outcome(pending(2, ALL, RESTORED), &alone(running(pending(1, ALL, RESTORED)))), "serves");
    // A listed address was reused.
    assert_eq!(outcome(written(2, ALL, RESTORED, 5), &members(&[1, 3], &[1, 3], true)), "serves");
    let mut recovered = written(2, ALL, RESTORED, 5);
    recovered.statements.push(Statement::Ancestor(OTHER));
    assert_eq!(outcome(recovered, &members(&[1, 3], ALL, true)), "serves");
}
