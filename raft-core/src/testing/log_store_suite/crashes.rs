//! Crashes the store at every I/O operation, and varies which unsynced writes survive. Checks the log that
//! the store then recovers.

use super::script::{append, block, scripts, with_vote};
use super::session::Session;
use super::{Checked, LogHarness, LogSentence};
use crate::testing::suite::{Crash, crash_everywhere};

/// Runs the crash checks. Returns the requirements that were skipped because the harness cannot test them.
pub(super) fn check<H: LogHarness>(fresh: &mut impl FnMut() -> H) -> Checked<Vec<LogSentence>> {
    for (name, groups) in scripts() {
        let can_crash = crash_everywhere(|crash| {
            let mut session = Session::open(format!("{name}: {crash}"), fresh())?;
            let (last, before) = groups.split_last().expect("a script has writes");
            before.iter().flatten().for_each(|write| session.submit(write.clone()));
            session.settle()?;
            last.iter().for_each(|write| session.submit(write.clone()));
            let Some(all_durable) = session.crash(crash)? else { return Ok(None) };
            go_on(&mut session)?;
            Ok(Some(all_durable))
        })?;
        if !can_crash {
            return Ok(vec![LogSentence::Durable, LogSentence::HardStateFirst, LogSentence::Prefix]);
        }
    }
    Ok(Vec::new())
}

/// After a crash, the store must accept new writes. Once these writes are durable, another crash must not
/// lose them.
fn go_on<H: LogHarness>(session: &mut Session<H>) -> Checked {
    let first = session.submitted.last().index.0 + 1;
    let term = session.durable.hard_state.current_term.0 + 1;
    session.write(with_vote(term, 3, append([block(term, first, first + 3)])))?;
    session.expect_contents()?;
    session.crash(Crash::POWER_CUT)?;
    session.settle()
}
