use kv_service_node::outvoting::{Ballot, Verdict, judge};

use crate::{id, voters};

/// Judges member 1. Each character is a voter's state: in lower case if it is in doubt, and `-` if it is unknown.
fn verdict(states: &str) -> Option<Verdict> {
    let known = (1..).zip(states.chars()).filter(|(_, state)| *state != '-');
    let ballots =
        known.map(|(number, state)| (id(number), Ballot { state, is_trusted: state.is_uppercase() }));
    judge(id(1), &voters(states.len() as u64), &ballots.collect(), |one, other| {
        one.eq_ignore_ascii_case(&other)
    })
}

#[test]
fn only_a_trusted_quorum_outvotes_a_member() {
    assert_eq!(verdict("ABB"), Some(Verdict::Outvoted { majority: vec![id(2), id(3)] }));
    assert_eq!(verdict("AABBB"), Some(Verdict::Outvoted { majority: vec![id(3), id(4), id(5)] }));
    for undecided in ["AB-", "ABC", "ABb", "Abb", "-BB", "ABB--"] {
        assert_eq!(verdict(undecided), None, "{undecided}");
    }
}

#[test]
fn members_in_doubt_clear_each_other_only_if_no_trusted_voter_differs() {
    for confirmed in ["AAB", "aAA", "aa-", "aab"] {
        assert_eq!(verdict(confirmed), Some(Verdict::Confirmed), "{confirmed}");
    }
    assert_eq!(verdict("aaB"), None);
}
