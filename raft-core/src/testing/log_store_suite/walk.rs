//! Tests the store with long random sequences of valid writes, reads, restarts and crashes.

use super::script::{append, block, configuration_block, fill, reset, truncate, vote, with_vote};
use super::session::Session;
use super::{CheckResult, LogHarness};
use crate::testing::dice::Dice;
use crate::testing::single_entry_block;
use crate::testing::suite::{Crash, SurvivingWrites};
use crate::types::{EntryId, LogIndex, Term};

const WALKS: u64 = 20;
const STEPS: u64 = 60;

pub(super) fn check<H: LogHarness>(new_harness: &mut impl FnMut() -> H, can_crash: bool) -> CheckResult {
    for seed in 0..WALKS {
        let session = Session::open(format!("random walk {seed}"), new_harness())?;
        Walk { session, dice: Dice::new(seed, 9), can_crash }.run()?;
    }
    Ok(())
}

struct Walk<H: LogHarness> {
    session: Session<H>,
    dice: Dice,
    can_crash: bool,
}

impl<H: LogHarness> Walk<H> {
    fn run(mut self) -> CheckResult {
        self.vote();
        for _ in 0..STEPS {
            match self.dice.below(17) {
                0..=4 => self.append(),
                5..=6 => self.vote(),
                7..=8 => self.overwrite(),
                9..=10 => self.session.settle()?,
                11 => self.read()?,
                12 => self.compact()?,
                13 => self.reset()?,
                14 => self.session.reopen()?,
                15 => self.fill(),
                _ => self.crash()?,
            }
        }
        self.session.reopen()
    }

    fn term(&self) -> u64 {
        self.session.submitted.hard_state.current_term.0
    }

    fn last(&self) -> u64 {
        self.session.submitted.last().index.0
    }

    /// Starts a new term, with or without a vote.
    fn vote(&mut self) {
        let (term, candidate) = (self.term() + 1, self.dice.below(4));
        self.session.submit(vote(term, candidate));
    }

    fn append(&mut self) {
        let (term, first) = (self.term(), self.last() + 1);
        let middle = first + self.dice.below(4);
        let blocks = match self.dice.below(8) {
            0 => vec![configuration_block(term, first, 1 + self.dice.below(5))],
            1 => vec![block(term, first, middle)],
            _ => vec![block(term, first, middle), block(term, middle + 1, middle + 1 + self.dice.below(9))],
        };
        self.session.submit(append(blocks));
    }

    /// Overwrites the log's tail with entries from a new term, as a follower does after a leader change.
    fn overwrite(&mut self) {
        let snapshot_index = self.session.submitted.base().index.max(self.session.compactable_through).0;
        if self.last() == snapshot_index {
            return;
        }
        let from = self.last() - self.dice.below((self.last() - snapshot_index).min(12));
        let term = self.term() + 1;
        let blocks = match self.dice.below(3) {
            0 => Vec::new(),
            _ => vec![block(term, from, from + self.dice.below(6))],
        };
        self.session.submit(with_vote(term, 0, truncate(from, blocks)));
    }

    /// Submits a repair (`Write::fill`) for an intact entry. The log must not change.
    fn fill(&mut self) {
        let entries: Vec<_> = self.session.submitted.entries().collect();
        if entries.is_empty() {
            return;
        }
        let entry = self.dice.pick(&entries);
        self.session.submit(fill([single_entry_block(entry.id, entry.kind, entry.payload)]));
    }

    fn read(&mut self) -> CheckResult {
        self.session.settle()?;
        self.session.expect_contents()?;
        let log = &self.session.durable;
        let (base, count) = (log.base().index.0, log.last().index.since(log.base().index));
        if count == 0 {
            return Ok(());
        }
        let from = base + 1 + self.dice.below(count);
        let through = from + self.dice.below(20);
        let max_bytes = self.dice.pick(&[0, 500, 5000, usize::MAX]);
        self.session.expect_read(from, through, max_bytes)
    }

    /// Simulates a snapshot at a random durable entry, and asks the store to compact up to that entry.
    fn compact(&mut self) -> CheckResult {
        self.session.settle()?;
        let entries: Vec<_> = self.session.durable.entries().collect();
        let at = self.dice.place(entries.len() + 1);
        match entries.get(at).map(|entry| entry.id) {
            Some(through) if through.index > self.session.compactable_through => {
                self.session.compact(through);
                self.session.settle()?;
                self.session.expect_contents()
            }
            _ => Ok(()),
        }
    }

    /// Replaces the log by an empty log that starts after the current end, as a node does when it has
    /// received a snapshot.
    fn reset(&mut self) -> CheckResult {
        self.session.settle()?;
        let base = EntryId::new(Term(self.term()), LogIndex(self.last() + 1 + self.dice.below(30)));
        self.session.submit(reset(base, []));
        Ok(())
    }

    fn crash(&mut self) -> CheckResult {
        if self.can_crash {
            let outcomes = SurvivingWrites::all(self.dice.next_u64());
            let (surviving, after) = (self.dice.pick(&outcomes), self.dice.below(12));
            self.session.crash(Crash { after, surviving })?;
        }
        Ok(())
    }
}
