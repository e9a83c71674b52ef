//! Tests reads: ranges, size limits, and races with writes.

use super::script::{append, block, configuration_block, reset, truncate, two_term_block, with_vote};
use super::session::Session;
use super::{CheckResult, LogHarness, LogRule};
use crate::block::Block;
use crate::types::{EntryId, LogIndex, Term};

pub(super) fn check<H: LogHarness>(new_harness: &mut impl FnMut() -> H) -> CheckResult {
    ranges(Session::open("reads of every range", new_harness())?)?;
    race_with_truncation(Session::open("a read that races with a truncation", new_harness())?)?;
    after_a_reset(Session::open("reads around a reset", new_harness())?)
}

fn ranges<H: LogHarness>(mut session: Session<H>) -> CheckResult {
    let blocks = [configuration_block(1, 1, 3), block(1, 2, 5), two_term_block(1, 2, 6, 8, 10)];
    session.submit(with_vote(2, 1, append(blocks)));
    session.write(append([block(2, 11, 11), block(2, 12, 17)]))?;
    for from in 1..=17 {
        for through in from..=17 {
            session.expect_read(from, through, usize::MAX)?;
        }
        for max_bytes in [0, 1, 100, 700, 3000, 10_000] {
            session.expect_read(from, 17, max_bytes)?;
        }
        // A range that extends past the last entry must return only the entries that exist.
        session.expect_read(from, 30, usize::MAX)?;
    }
    session.expect_read(18, 20, usize::MAX)
}

/// A read that races with a truncation may return either the old or the new entries. No entry may combine an old term
/// with a new payload, or vice versa.
fn race_with_truncation<H: LogHarness>(mut session: Session<H>) -> CheckResult {
    session.write(with_vote(2, 1, append([block(1, 1, 12)])))?;
    let old = session.durable.clone();
    let request = session.submit_read(1, 12, usize::MAX);
    session.submit(truncate(6, [block(2, 6, 9)]));
    let blocks = session.await_read(&request)?.unwrap_or_default();
    let entries: Vec<_> = blocks.iter().flat_map(Block::entries).collect();
    let contiguous = entries.iter().zip(1..).all(|(entry, index)| entry.id.index.0 == index);
    let all: Vec<_> = old.entries().chain(session.submitted.entries()).collect();
    let known = entries.iter().all(|entry| all.contains(entry));
    let ids: Vec<_> = entries.iter().map(|entry| entry.id.to_string()).collect();
    let message = format!("the read returned entries {ids:?}");
    session.check.require(entries.len() >= 5 && contiguous && known, LogRule::Reads, message)?;
    session.settle()?;
    session.expect_contents()?;
    session.expect_read(6, 9, usize::MAX)
}

fn after_a_reset<H: LogHarness>(mut session: Session<H>) -> CheckResult {
    session.write(with_vote(2, 1, append([block(1, 1, 12)])))?;
    session.write(reset(EntryId::new(Term(2), LogIndex(20)), []))?;
    for index in [1, 12, 13, 20] {
        session.expect_compacted(index)?;
    }
    session.write(append([block(2, 21, 25)]))?;
    session.expect_read(21, 25, usize::MAX)?;
    session.expect_compacted(20)
}
