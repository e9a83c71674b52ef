//! Crashes the store at every I/O operation, and varies which unsynced writes survive. Checks the log that
//! the store then recovers.

use super::script::{append, block, scripts, with_vote};
use super::session::Session;
use super::{CheckResult, LogHarness, LogRule};
use crate::testing::suite::{Crash, for_each_crash_point};

/// Runs the crash checks. Returns the requirements that were skipped because the harness cannot test them.
pub(super) fn check<H: LogHarness>(new_harness: &mut impl FnMut() -> H) -> CheckResult<Vec<LogRule>> {
    for (name, groups) in scripts() {
        let can_crash = for_each_crash_point(|crash| {
            let mut session = Session::open(format!("{name}: {crash}"), new_harness())?;
            let (last, before) = groups.split_last().expect("a script has writes");
            before.iter().flatten().for_each(|write| session.submit(write.clone()));
            session.settle()?;
            last.iter().for_each(|write| session.submit(write.clone()));
            let Some(all_durable) = session.crash(crash)? else { return Ok(None) };
            check_writable_after_crash(&mut session)?;
            Ok(Some(all_durable))
        })?;
        if !can_crash {
            return Ok(vec![LogRule::Durable, LogRule::HardStateFirst, LogRule::Prefix]);
        }
    }
    Ok(Vec::new())
}

/// After a crash, the store must accept new writes. Once these writes are durable, another crash must not
/// lose them.
fn check_writable_after_crash<H: LogHarness>(session: &mut Session<H>) -> CheckResult {
    let first = session.submitted.last().index.0 + 1;
    let term = session.durable.hard_state.current_term.0 + 1;
    session.write(with_vote(term, 3, append([block(term, first, first + 3)])))?;
    session.expect_contents()?;
    session.crash(Crash::POWER_CUT)?;
    session.settle()
}
