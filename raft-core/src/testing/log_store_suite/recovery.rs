//! Tests that all durable writes survive closing and reopening the store.

use super::script::{append, block, scripts, vote};
use super::session::Session;
use super::{CheckResult, LogHarness};
use crate::types::{EntryId, LogIndex, Term};

pub(super) fn check<H: LogHarness>(new_harness: &mut impl FnMut() -> H) -> CheckResult {
    for (name, groups) in scripts() {
        let mut session = Session::open(format!("recovery of {name}"), new_harness())?;
        for group in groups {
            group.into_iter().for_each(|write| session.submit(write));
            settle_and_reopen(&mut session)?;
        }
    }
    compaction(Session::open("recovery after compaction", new_harness())?)
}

/// Completes all writes, and reopens the store twice. The second recovery checks that the first has not
/// changed the log.
fn settle_and_reopen<H: LogHarness>(session: &mut Session<H>) -> CheckResult {
    session.settle()?;
    session.expect_contents()?;
    session.reopen()?;
    session.reopen()
}

fn compaction<H: LogHarness>(mut session: Session<H>) -> CheckResult {
    session.submit(vote(2, 1));
    for first in (1..200).step_by(10) {
        let term = if first < 100 { 1 } else { 2 };
        session.submit(append([block(term, first, first + 9)]));
    }
    session.settle()?;
    for (term, index) in [(1, 34), (1, 99), (2, 101), (2, 200)] {
        session.compact(EntryId::new(Term(term), LogIndex(index)));
        settle_and_reopen(&mut session)?;
    }
    session.submit(append([block(2, 201, 210)]));
    settle_and_reopen(&mut session)
}
