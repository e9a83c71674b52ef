use super::*;
use crate::block::TermRun;
use crate::types::Term;

const NEW_CLUSTER: ClusterId = ClusterId(99);

fn id(number: u64) -> NodeId {
    NodeId::new(number).unwrap()
}

fn entry(term: u64, index: u64) -> EntryId {
    EntryId::new(Term(term), LogIndex(index))
}

fn member(number: u64, role: MemberRole) -> Member {
    Member {
        id: id(number),
        role,
        newest_version: 1,
        name: format!("n{number}"),
        peer_address: format!("127.0.0.1:72{number:02}"),
        client_address: format!("127.0.0.1:71{number:02}"),
    }
}

fn three_members(role_of_1: MemberRole) -> Configuration {
    let members = vec![member(1, role_of_1), member(2, MemberRole::Voter), member(3, MemberRole::Voter)];
    Configuration::new(1, members).unwrap()
}

/// The state of a node in a cluster of three. Its log ends with entry 7 of term 3, and its current term is 5.
fn recovered() -> Recovered {
    Recovered {
        hard_state: HardState {
            cluster_id: Some(ClusterId(7)),
            current_term: Term(5),
            voted_for: Some(id(2)),
        },
        last: entry(3, 7),
        runs: vec![
            TermRun { first: LogIndex(1), term: Term(1) },
            TermRun { first: LogIndex(6), term: Term(3) },
        ],
        configurations: vec![(LogIndex(1), three_members(MemberRole::Voter))],
        ..Recovered::default()
    }
}

fn snapshot(last: EntryId) -> SnapshotMeta {
    let configuration = Some(three_members(MemberRole::Voter).into());
    SnapshotMeta { last, configuration_index: LogIndex(1), configuration }
}

fn recover_node_1(recovered: &Recovered) -> Result<Recovery, RecoveryError> {
    recover_alone(id(1), recovered, &SnapshotMeta::NONE, NEW_CLUSTER)
}

#[test]
fn the_survivor_becomes_the_only_voter_of_a_new_cluster_in_a_later_term() {
    let Recovery { write, report } = recover_node_1(&recovered()).unwrap();
    let state = HardState { cluster_id: Some(NEW_CLUSTER), current_term: Term(6), voted_for: Some(id(1)) };
    assert_eq!((write.id, write.hard_state), (WriteId(1), Some(state)));
    assert_eq!((write.truncate_from, write.reset), (None, None), "the existing entries stay");
    let [block] = &write.append[..] else { panic!("{write:?}") };
    let written = block.entries().next().unwrap();
    assert_eq!((written.id, written.kind), (entry(6, 8), EntryKind::Configuration));
    let configuration = Configuration::decode(written.payload).unwrap();
    assert_eq!(configuration.members(), [member(1, MemberRole::Voter)]);
    assert_eq!(report.configuration, entry(6, 8));
    assert_eq!(report.dropped.iter().map(|member| member.id).collect::<Vec<_>>(), [id(2), id(3)]);
    assert_eq!((report.old_cluster, report.new_cluster), (Some(ClusterId(7)), NEW_CLUSTER));
}

#[test]
fn only_entries_in_a_snapshot_are_known_to_be_committed() {
    let report = recover_node_1(&recovered()).unwrap().report;
    assert_eq!((report.known_committed, report.undecided()), (EntryId::ZERO, 7));
    let mut recovered = recovered();
    recovered.configurations.clear();
    let report = recover_alone(id(1), &recovered, &snapshot(entry(1, 5)), NEW_CLUSTER).unwrap().report;
    assert_eq!((report.known_committed, report.last, report.undecided()), (entry(1, 5), entry(3, 7), 2));
}

#[test]
fn a_survivor_of_any_role_becomes_a_voter() {
    for role in [MemberRole::Learner, MemberRole::Promotable, MemberRole::Incoming, MemberRole::Outgoing] {
        let configurations = vec![(LogIndex(2), three_members(role))];
        let report = recover_node_1(&Recovered { configurations, ..recovered() }).unwrap().report;
        assert_eq!(report.survivor.role, MemberRole::Voter, "{role:?}");
    }
}

#[test]
fn a_member_whose_removal_is_uncommitted_is_reported_as_dropped() {
    let two_members = Configuration::new(1, vec![member(1, MemberRole::Voter), member(3, MemberRole::Voter)]);
    let configurations =
        vec![(LogIndex(1), three_members(MemberRole::Voter)), (LogIndex(7), two_members.unwrap())];
    let report = recover_node_1(&Recovered { configurations, ..recovered() }).unwrap().report;
    assert_eq!(report.dropped.iter().map(|member| member.id).collect::<Vec<_>>(), [id(3), id(2)]);
}

#[test]
fn a_survivor_whose_removal_is_uncommitted_can_continue() {
    let with_voters = |voters: &[u64]| {
        let voters = voters.iter().map(|number| member(*number, MemberRole::Voter)).collect();
        Configuration::new(1, voters).unwrap()
    };
    let configurations = vec![
        (LogIndex(1), three_members(MemberRole::Voter)),
        (LogIndex(6), with_voters(&[2, 3])),
        (LogIndex(7), with_voters(&[2, 3, 4])),
    ];
    let removed = Recovered { configurations, ..recovered() };
    let report = recover_node_1(&removed).unwrap().report;
    assert_eq!(report.removed_by, Some(LogIndex(6)));
    assert_eq!(report.dropped.iter().map(|member| member.id).collect::<Vec<_>>(), [id(2), id(3), id(4)]);
    assert_eq!(recover_node_1(&recovered()).unwrap().report.removed_by, None);
    // A configuration in a snapshot is certainly committed.
    let configuration_index = LogIndex(6);
    let configuration = Some(with_voters(&[2, 3]).into());
    let committed = SnapshotMeta { last: entry(3, 6), configuration_index, configuration };
    let refused = recover_alone(id(1), &removed, &committed, NEW_CLUSTER);
    assert_eq!(refused, Err(RecoveryError::NoMember { id: id(1), index: LogIndex(6) }));
}

#[test]
fn a_recovery_that_a_crash_interrupted_can_be_repeated() {
    let hard_state = recover_node_1(&recovered()).unwrap().write.hard_state.unwrap();
    let newer = ClusterId(100);
    let half_done = Recovered { hard_state, ..recovered() };
    let again = recover_alone(id(1), &half_done, &SnapshotMeta::NONE, newer).unwrap();
    assert_eq!(again.report.configuration, entry(7, 8));
    assert_eq!(again.write.hard_state.unwrap().cluster_id, Some(newer));
}

#[test]
fn nodes_that_cannot_continue_alone_are_refused() {
    assert_eq!(recover_node_1(&Recovered::default()), Err(RecoveryError::NoCluster { id: id(1) }));
    let not_member = recover_alone(id(4), &recovered(), &SnapshotMeta::NONE, NEW_CLUSTER);
    assert_eq!(not_member, Err(RecoveryError::NoMember { id: id(4), index: LogIndex(1) }));
    let single = Configuration::new(1, vec![member(1, MemberRole::Voter), member(2, MemberRole::Learner)]);
    let configurations = vec![(LogIndex(1), single.unwrap())];
    let mut only_voter = Recovered { configurations, ..recovered() };
    assert_eq!(recover_node_1(&only_voter), Err(RecoveryError::Alone { id: id(1) }));
    only_voter.damaged = vec![LogIndex(4)];
    assert_eq!(
        recover_node_1(&only_voter),
        Err(RecoveryError::Damaged { index: LogIndex(4) }),
        "the only voter cannot start with a corrupt log"
    );
    let corrupt = Recovered { damaged: vec![LogIndex(4), LogIndex(6)], ..recovered() };
    assert_eq!(recover_node_1(&corrupt), Err(RecoveryError::Damaged { index: LogIndex(4) }));
    let without_snapshot = Recovered { base: entry(1, 2), configurations: Vec::new(), ..recovered() };
    assert_eq!(recover_node_1(&without_snapshot), Err(RecoveryError::Damaged { index: LogIndex(1) }));
    for floor in [VoteFloor::Entry(entry(3, 9)), VoteFloor::Unknown] {
        let incomplete = Recovered { floor, ..recovered() };
        assert_eq!(recover_node_1(&incomplete), Err(RecoveryError::Damaged { index: LogIndex(8) }));
    }
}
