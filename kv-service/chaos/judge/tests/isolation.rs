//! Tests the checks on a phase in which one client misbehaves (sends *noise*).

use std::assert_matches;

use crate::judge::judge_noise;
use crate::phase::{MIB, Memory, Phase};

/// A node without data that uses all its allowed memory.
const AT_LIMIT: Memory =
    Memory { idle: 10 * MIB, peak: 430 * MIB, data: 0, budget: 256 * MIB, connections: 0 };

fn harmless() -> Phase {
    Phase {
        kind: "burst".to_owned(),
        target: "n1".to_owned(),
        sent: 1,
        memory: vec![AT_LIMIT; 3],
        ..Phase::default()
    }
}

fn assert_violates(phase: &Phase, text: &str) {
    let violations = judge_noise(phase);
    assert_matches!(&violations[..], [only] if only.contains(text), "{violations:?}");
}

#[test]
fn harmless_noise_is_accepted() {
    assert!(judge_noise(&harmless()).is_empty());
}

#[test]
fn only_a_transfer_may_begin_a_term() {
    assert_violates(&Phase { terms: 1, ..harmless() }, "noise burst at n1: an election");
    assert!(judge_noise(&Phase { terms: 1, transfers: 1, ..harmless() }).is_empty());
    assert_violates(&Phase { terms: 2, transfers: 1, ..harmless() }, "increased by 2, expected 1");
}

#[test]
fn a_lost_lease_is_a_violation() {
    assert_violates(&Phase { lost_leases: vec!["a client".to_owned()], ..harmless() }, "lost a lease");
}

#[test]
fn each_node_may_use_memory_for_its_budget_its_data_and_its_connections_but_no_more() {
    let with_data = Memory { data: 50 * MIB, peak: 530 * MIB, ..AT_LIMIT };
    let with_connections = Memory { connections: 1600, peak: 530 * MIB, ..AT_LIMIT };
    for memory in [AT_LIMIT, with_data, with_connections] {
        assert!(judge_noise(&Phase { memory: vec![AT_LIMIT, memory], ..harmless() }).is_empty());
        let more = Memory { peak: memory.peak + 1, ..memory };
        assert_violates(&Phase { memory: vec![AT_LIMIT, more], ..harmless() }, "n2 used");
    }
}

#[test]
fn noise_that_has_not_run_or_has_failed_is_a_violation() {
    assert_violates(&Phase { sent: 0, ..harmless() }, "no request");
    assert_violates(&Phase { failures: vec!["GOAWAY".to_owned()], ..harmless() }, "GOAWAY");
}
