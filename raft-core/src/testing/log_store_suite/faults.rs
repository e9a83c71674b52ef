//! Tests the store with failed fsyncs and corrupt payloads.

use super::script::{append, block, fill, payload, truncate, with_vote};
use super::session::Session;
use super::{CheckResult, LogHarness, LogRule};
use crate::storage::{LogEvent, ReadFailure, Recovered};
use crate::testing::suite::Crash;
use crate::types::LogIndex;

/// Runs the fault checks. Returns the requirements that were skipped because the harness cannot test them.
pub(super) fn check<H: LogHarness>(new_harness: &mut impl FnMut() -> H) -> CheckResult<Vec<LogRule>> {
    let mut skipped = Vec::new();
    if !failed_sync(Session::open("a failed sync", new_harness())?)? {
        skipped.push(LogRule::Poisoned);
    }
    if new_harness().damage(b"no such payload").is_none() {
        skipped.extend([LogRule::Verified, LogRule::Damage, LogRule::Fills]);
        return Ok(skipped);
    }
    for index in [1, 5, 8] {
        corrupt_entry(Session::open(format!("a damaged payload in entry {index}"), new_harness())?, index)?;
    }
    Ok(skipped)
}

/// Checks that a failed fsync is reported once, and that no write becomes durable afterwards. Returns `false` if the
/// harness cannot make an fsync fail.
fn failed_sync<H: LogHarness>(mut session: Session<H>) -> CheckResult<bool> {
    session.write(with_vote(1, 1, append([block(1, 1, 5)])))?;
    if !session.fail_next_sync() {
        return Ok(false);
    }
    session.submit(append([block(1, 6, 9)]));
    session.submit(with_vote(2, 2, append([block(2, 10, 11)])));
    let events = session.run()?;
    let message = format!(
        "after a failed sync, the store reported {events:?}, with {} writes still pending",
        session.queued.len()
    );
    let has_failed = matches!(events[..], [LogEvent::Failed(_)]);
    session.check.require(has_failed && session.queued.len() == 2, LogRule::Poisoned, message)?;
    session.submit(append([block(2, 12, 12)]));
    let events = session.run()?;
    let message = format!(
        "after Failed, the store reported {events:?}, with {} writes still pending",
        session.queued.len()
    );
    session.check.require(events.is_empty() && session.queued.len() == 3, LogRule::Poisoned, message)?;
    session.crash(Crash::POWER_CUT)?;
    Ok(true)
}

/// Corrupts an entry while the store is closed. The store must report the corruption, or return the original bytes from
/// another copy.
fn corrupt_entry<H: LogHarness>(mut session: Session<H>, index: u64) -> CheckResult {
    session.write(with_vote(1, 1, append([block(1, 1, 5)])))?;
    // Add durable writes after the target entry, so that the store cannot mistake the corruption for a torn write at the
    // end of the log.
    for first in [6, 11, 16] {
        session.write(append([block(1, first, first + 4)]))?;
    }
    session.close();
    let corrupted = session.harness.damage(&payload(1, index)).is_some_and(|copies| copies > 0);
    let message = "cannot find the payload of a durable entry on the storage medium";
    session.check.require(corrupted, LogRule::Verified, message)?;
    let recovered = session.open_store(LogRule::Damage)?;
    let corrupt_index = LogIndex(index);
    let damaged = recovered.damaged.iter().filter(|reported| **reported != corrupt_index).copied().collect();
    session.expect_recovered(&Recovered { damaged, ..recovered })?;
    let mut is_reported = false;
    for from in [1, index] {
        let request = session.submit_read(from, 20, usize::MAX);
        match session.await_read(&request)? {
            Err(ReadFailure::Damaged { index: reported, .. }) if reported == corrupt_index => {
                is_reported = true
            }
            Ok(blocks) if blocks.iter().all(|block| block.verify().is_ok()) => {}
            other => {
                let message = format!("read {request:?} over damaged entry {index} returned {other:?}");
                return Err(session.check.failure(LogRule::Verified, message));
            }
        }
    }
    session.expect_read(index + 1, 20, usize::MAX)?;
    if is_reported { repair(session, index) } else { Ok(()) }
}

/// Repairs a corrupt entry with `Write::fill`, as `Raft` does when it receives a copy from another node. The write also
/// includes intact entries. Neither later writes nor a restart may undo the repair.
fn repair<H: LogHarness>(mut session: Session<H>, index: u64) -> CheckResult {
    let through = (index + 2).min(20);
    session.submit(fill([block(1, index, through)]));
    session.submit(append([block(1, 21, 22)]));
    let events = session.run()?;
    let message = format!("repairing entry {index} produced the events {events:?}");
    session.check.require(events.is_empty() && session.queued.is_empty(), LogRule::Fills, message)?;
    expect_repaired(&mut session, index, 22)?;
    session.write(truncate(21, [block(1, 21, 25)]))?;
    session.close();
    let recovered = session.open_store(LogRule::Fills)?;
    let message = format!(
        "entry {index} was repaired, but the reopened store reports {:?} as corrupt",
        recovered.damaged
    );
    session.check.require(recovered.damaged.is_empty(), LogRule::Fills, message)?;
    session.expect_recovered(&recovered)?;
    expect_repaired(&mut session, index, 25)?;
    session.submit(truncate(index, []));
    session.write(append([block(1, index, 9)]))?;
    session.reopen()
}

/// Checks that the whole log is readable through `last`, after the repair of entry `index`.
fn expect_repaired<H: LogHarness>(session: &mut Session<H>, index: u64, last: u64) -> CheckResult {
    let read = session.expect_read(1, last, usize::MAX);
    read.map_err(|failure| {
        let message = format!("after repairing entry {index}, {}", failure.found);
        session.check.failure(LogRule::Fills, message)
    })
}
