//! Tests that writes wait on a full disk, and that the store loses none of them.

use super::script::{append, block, vote, with_vote};
use super::session::Session;
use super::{CheckResult, LogHarness, LogRule};
use crate::storage::LogEvent;
use crate::testing::suite::Crash;

/// The number of writes to submit on a full disk. Together they need more space than most stores preallocate.
const WRITES: u64 = 60;

/// Tests the store on a full disk. Returns the skipped requirements if the harness cannot fill a disk.
pub(super) fn check<H: LogHarness>(new_harness: &mut impl FnMut() -> H) -> CheckResult<Vec<LogRule>> {
    if !new_harness().set_full(false) {
        return Ok(vec![LogRule::Full]);
    }
    let mut with_entries = |name: &str| {
        let mut session = Session::open(name, new_harness())?;
        session.write(with_vote(1, 1, append([block(1, 1, 10)]))).map(|()| session)
    };
    writes_wait(with_entries("writes on a full disk")?)?;
    votes_do_not_wait(with_entries("votes on a full disk")?)?;
    reopen_on_full_disk(with_entries("opening on a full disk")?, false)?;
    reopen_on_full_disk(with_entries("recovery on a full disk")?, true)?;
    Ok(Vec::new())
}

/// Submits entries on a full disk. If a write has to wait, the store must report the full disk. A store that
/// has allocated enough space in advance may complete all writes.
fn fill_up<H: LogHarness>(session: &mut Session<H>) -> CheckResult {
    session.harness.set_full(true);
    for _ in 0..WRITES {
        let first = session.submitted.last().index.0 + 1;
        session.submit(append([block(1, first, first + 9)]));
        let other_events = session.run()?;
        let message = format!("unexpected events on a full disk: {other_events:?}");
        session.check.require(other_events.is_empty(), LogRule::Full, message)?;
        let message = "writes are blocked, but the store has not reported a full disk";
        session.check.require(session.queued.is_empty() || session.reports_full, LogRule::Full, message)?;
    }
    session.expect_contents()
}

/// Once space is freed, all waiting writes must become durable.
fn free_disk_space<H: LogHarness>(session: &mut Session<H>) -> CheckResult {
    session.harness.set_full(false);
    session.settle()?;
    let message = "the disk has free space again, but the store still reports a full disk";
    session.check.require(!session.reports_full, LogRule::Full, message)?;
    session.expect_contents()
}

fn writes_wait<H: LogHarness>(mut session: Session<H>) -> CheckResult {
    for _ in 0..2 {
        fill_up(&mut session)?;
        free_disk_space(&mut session)?;
    }
    session.reopen()
}

fn votes_do_not_wait<H: LogHarness>(mut session: Session<H>) -> CheckResult {
    session.harness.set_full(true);
    for term in 2..5 {
        session.submit(vote(term, 2));
        let other_events = session.run()?;
        if !session.queued.is_empty() || other_events.iter().any(|event| matches!(event, LogEvent::Failed(_)))
        {
            let message = format!("the vote of term {term} is not durable");
            return Err(session.check.failure(LogRule::Full, message));
        }
    }
    free_disk_space(&mut session)
}

fn reopen_on_full_disk<H: LogHarness>(mut session: Session<H>, is_crash: bool) -> CheckResult {
    fill_up(&mut session)?;
    if is_crash {
        if session.crash(Crash::POWER_CUT)?.is_none() {
            return Ok(());
        }
    } else {
        free_disk_space(&mut session)?;
        session.harness.set_full(true);
        session.reopen()?;
    }
    fill_up(&mut session)?;
    free_disk_space(&mut session)?;
    session.reopen()
}
