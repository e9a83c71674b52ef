//! Tests that the conformance check reports each deliberate bug, and passes correct applications.

use kv_service_replica::conformance::{Rule, Violation, check};

use super::ledger::{Command, Ledger, Quirk};

fn check_ledger(quirk: Quirk) -> Result<(), Violation> {
    check(|dir| Ok(Ledger::<1>::open(dir, quirk)), Command::Push, |ledger| Ok(ledger.load()?.1))
}

#[test]
fn correct_applications_pass() {
    assert_eq!(check_ledger(Quirk::None), Ok(()));
    assert_eq!(check_ledger(Quirk::Uncompared), Ok(()));
}

#[test]
#[ignore = "slow"]
fn each_planted_mistake_is_named() {
    for (quirk, rule) in [
        (Quirk::IdAfterData, Rule::AtomicApply),
        (Quirk::IdBeforeData, Rule::AtomicApply),
        (Quirk::CommitInsideBatch, Rule::AtomicApply),
        (Quirk::IdNeverStored, Rule::Apply),
        (Quirk::ReplyPerBatch, Rule::Determinism),
        (Quirk::PreviousUnchecked, Rule::RepeatedBatch),
        (Quirk::LateView, Rule::SnapshotIsolation),
        (Quirk::RestoreAppends, Rule::Restore),
        (Quirk::EmptyRestoreKeepsRows, Rule::Restore),
        (Quirk::RestoreClearsFirst, Rule::AtomicRestore),
        (Quirk::FalselyCanonical, Rule::Canonical),
    ] {
        let violation = check_ledger(quirk).expect_err(&format!("{quirk:?} passes"));
        assert_eq!(violation.rule, rule, "{quirk:?}: {violation}");
    }
}

#[test]
fn a_check_that_observes_nothing_does_not_pass() {
    let blind = check(|dir| Ok(Ledger::<1>::open(dir, Quirk::None)), Command::Push, |_| Ok(()));
    assert_eq!(blind.unwrap_err().rule, Rule::Setup);
}
