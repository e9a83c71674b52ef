//! The scenarios of the conformance check. Each compares a database with a reference run, which applies one entry at a
//! time without faults.

use std::cell::Cell;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::{env, fs};

use raft_core::state_machine::ApplyError;
use raft_core::types::EntryId;

use super::kills::{Work, kill_during};
use super::workload::{ENTRIES, Log, digest, entry_id, expect_applied, export, restore, with_view_open};
use super::{CheckResult, Rule};
use crate::disk::DiskApplication;

/// The entries at which the scenarios take their snapshots.
const EARLY: usize = ENTRIES / 3;
const LATE: usize = 2 * ENTRIES / 3;

/// Kills per workload. The chance of missing a crash window that spans 10% of the run time is about 1 in 70.
const KILLS: usize = 40;

/// Values in failure messages are truncated to this length.
const MAX_EXCERPT_CHARS: usize = 400;

struct Suite<'a, A: DiskApplication, S> {
    open: &'a dyn Fn(&Path) -> Result<A, ApplyError>,
    contents: &'a dyn Fn(&A) -> Result<S, ApplyError>,
    log: Log,
    /// The reference run's contents after each entry, starting with the new database.
    states: Vec<S>,
    /// The reference run's replies to each entry.
    replies: Vec<Vec<A::Reply>>,
    root: PathBuf,
    next_dir_id: Cell<usize>,
}

pub(super) fn run<A: DiskApplication<Reply: Debug + PartialEq>, S: Debug + PartialEq>(
    open: &dyn Fn(&Path) -> Result<A, ApplyError>,
    command: impl FnMut(u64) -> A::Command,
    contents: &dyn Fn(&A) -> Result<S, ApplyError>,
) -> CheckResult {
    let mut suite = Suite {
        open,
        contents,
        log: Log::generate(command)?,
        states: Vec::new(),
        replies: Vec::new(),
        root: env::temp_dir().join(format!("kv-conformance-{:016x}", rand::random::<u64>())),
        next_dir_id: Cell::new(0),
    };
    suite.record_reference()?;
    suite.batch_sizes()?;
    suite.reopens()?;
    suite.kills_during_apply(1, KILLS)?;
    for batch_size in [5, ENTRIES / 2] {
        suite.kills_during_apply(batch_size, KILLS / 2)?;
    }
    suite.repeated_batches()?;
    let snapshots = [suite.snapshot(EARLY)?, suite.snapshot(LATE)?];
    suite.restores(&snapshots[1])?;
    suite.empty_restores()?;
    suite.snapshots_during_writes(&snapshots[1])?;
    suite.canonical_streams(&snapshots[0])?;
    suite.interrupted_restores(&snapshots)
}

impl<A: DiskApplication<Reply: Debug + PartialEq>, S: Debug + PartialEq> Suite<'_, A, S> {
    fn record_reference(&mut self) -> CheckResult {
        let mut application = self.create_at(&self.new_dir()?, 0)?;
        self.states.push(Rule::Setup.require_ok("`contents`", (self.contents)(&application))?);
        for index in 1..=ENTRIES {
            let replies = self.log.apply(&mut application, index - 1, index);
            self.replies.push(Rule::Apply.require_ok(&format!("applying entry {index}"), replies)?);
            self.states.push(Rule::Setup.require_ok("`contents`", (self.contents)(&application))?);
        }
        if self.states[EARLY] == self.states[LATE] {
            return Err(
                Rule::Setup.violation(format!("the contents are the same after entries {EARLY} and {LATE}"))
            );
        }
        Ok(())
    }

    fn batch_sizes(&self) -> CheckResult {
        for size in [3, 20, ENTRIES] {
            let mut application = self.create_at(&self.new_dir()?, 0)?;
            for through in (size..=ENTRIES).step_by(size) {
                self.advance(
                    Rule::Determinism,
                    &format!("with batches of {size} entries"),
                    &mut application,
                    through,
                )?;
            }
        }
        Ok(())
    }

    fn reopens(&self) -> CheckResult {
        let dir = self.new_dir()?;
        for through in (1..=ENTRIES).step_by(17) {
            let mut application = self.reopen(Rule::AtomicApply, "after a reopen", &dir)?;
            self.advance(Rule::Determinism, "after a reopen", &mut application, through)?;
        }
        Ok(())
    }

    fn kills_during_apply(&self, batch_size: usize, kills: usize) -> CheckResult {
        let work = Work::Apply { log: self.log.clone(), batch_size };
        let situation = format!("after a kill with a batch size of {batch_size}");
        for _ in 0..kills {
            let dir = self.new_dir()?;
            kill_during(&work, &dir)?;
            self.reopen(Rule::AtomicApply, &situation, &dir)?;
            _ = fs::remove_dir_all(dir);
        }
        Ok(())
    }

    fn repeated_batches(&self) -> CheckResult {
        for (after, through) in [(0, EARLY), (EARLY - 1, LATE), (EARLY + 1, LATE)] {
            let dir = self.new_dir()?;
            let mut application = self.create_at(&dir, EARLY)?;
            let situation = format!(
                "after applying entries {} to {through} to a database with applied index {EARLY}",
                after + 1
            );
            _ = catch_unwind(AssertUnwindSafe(|| self.log.apply(&mut application, after, through)));
            // An error or panic would stop a real replica, so reopen the database before checking it.
            drop(application);
            let application = self.reopen(Rule::RepeatedBatch, &situation, &dir)?;
            if self.verify(Rule::RepeatedBatch, &situation, &application)? > EARLY {
                return Err(Rule::RepeatedBatch.violation(format!("{situation}, the entry id has advanced")));
            }
        }
        Ok(())
    }

    fn restores(&self, late_snapshot: &[u8]) -> CheckResult {
        for before in [0, EARLY, ENTRIES] {
            let dir = self.new_dir()?;
            let mut application = self.create_at(&dir, before)?;
            let situation = format!("after a restore into a database with applied index {before}");
            Rule::Restore.require_ok("`restore`", restore(&mut application, late_snapshot))?;
            self.verify(Rule::Restore, &situation, &application)?;
            self.advance(Rule::Restore, &situation, &mut application, ENTRIES)?;
            Rule::Restore.require_ok("a second `restore`", restore(&mut application, late_snapshot))?;
            drop(application);
            let application = self.reopen(Rule::Restore, &format!("{situation} and a reopen"), &dir)?;
            Rule::Restore.require_ok(
                "keeping the restored state across a reopen",
                expect_applied(&application, entry_id(LATE)),
            )?;
        }
        Ok(())
    }

    /// Entry 1 has no command, so its snapshot overwrites none of the rows that `restore` fails to delete.
    fn empty_restores(&self) -> CheckResult {
        let snapshot = self.snapshot(1)?;
        for before in [EARLY, LATE, ENTRIES] {
            let mut application = self.create_at(&self.new_dir()?, before)?;
            Rule::Restore.require_ok("`restore`", restore(&mut application, &snapshot[..]))?;
            self.verify(Rule::Restore, "after restoring the snapshot of a new database", &application)?;
        }
        Ok(())
    }

    /// Applies entries and restores a snapshot while two views are open. A real replica does this if the leader's
    /// snapshot arrives while it is writing both a backup and a snapshot of its own.
    fn snapshots_during_writes(&self, late_snapshot: &[u8]) -> CheckResult {
        let rule = Rule::SnapshotIsolation;
        let mut application = self.create_at(&self.new_dir()?, EARLY)?;
        let first = rule.require_ok("`freeze`", application.freeze())?;
        let (first, second) = with_view_open(first, || {
            self.advance(rule, "with a view open", &mut application, EARLY + 5)?;
            rule.require_ok("a second `freeze`", application.freeze())
        })?;
        let (views, ()) = with_view_open([(first, EARLY), (second, EARLY + 5)], || {
            rule.require_ok("`restore` with a view open", restore(&mut application, late_snapshot))?;
            self.advance(rule, "with a view open", &mut application, ENTRIES)
        })?;
        for (view, index) in views {
            let snapshot = rule.require_ok("writing a view after later writes", export::<A>(view, index))?;
            let mut copy = self.create_at(&self.new_dir()?, 0)?;
            rule.require_ok("restoring that view", restore(&mut copy, &snapshot[..]))?;
            self.verify(rule, "in a view exported after later writes", &copy)?;
        }
        Ok(())
    }

    fn canonical_streams(&self, early_snapshot: &[u8]) -> CheckResult {
        let rule = Rule::Canonical;
        let direct = self.create_at(&self.new_dir()?, LATE)?;
        let expected = digest::<A>(rule.require_ok("`freeze_canonical`", direct.freeze_canonical())?, LATE)?;
        let earlier = self.create_at(&self.new_dir()?, EARLY)?;
        let other = digest::<A>(rule.require_ok("`freeze_canonical`", earlier.freeze_canonical())?, EARLY)?;
        if other.is_some() && other == expected {
            return Err(rule.violation(format!("the bytes are the same at entries {EARLY} and {LATE}")));
        }
        let mut restored = self.create_at(&self.new_dir()?, ENTRIES)?;
        Rule::Restore.require_ok("`restore`", restore(&mut restored, early_snapshot))?;
        self.advance(Rule::Restore, "after a restore", &mut restored, LATE)?;
        let view = rule.require_ok("`freeze_canonical`", restored.freeze_canonical())?;
        let (view, ()) = with_view_open(view, || {
            self.advance(Rule::SnapshotIsolation, "with a canonical view open", &mut restored, ENTRIES)
        })?;
        if digest::<A>(view, LATE)? != expected {
            return Err(rule.violation(
                "the bytes differ for the same state when the database is restored before the view is frozen \
                     and written to while the view is open",
            ));
        }
        Ok(())
    }

    fn interrupted_restores(&self, snapshots: &[Vec<u8>; 2]) -> CheckResult {
        let late_snapshot = &snapshots[1];
        for length in (1..8).map(|eighths| late_snapshot.len() * eighths / 8).chain([late_snapshot.len() - 1])
        {
            let dir = self.new_dir()?;
            _ = restore(&mut self.create_at(&dir, EARLY)?, &late_snapshot[..length]);
            self.repeat_restore("after a read error", &dir, late_snapshot)?;
        }
        let work = Work::Restore(snapshots.clone());
        for _ in 0..KILLS {
            let dir = self.new_dir()?;
            kill_during(&work, &dir)?;
            self.repeat_restore("after a kill", &dir, late_snapshot)?;
            _ = fs::remove_dir_all(dir);
        }
        Ok(())
    }

    fn repeat_restore(&self, situation: &str, dir: &Path, snapshot: &[u8]) -> CheckResult {
        let rule = Rule::AtomicRestore;
        let mut application = rule.require_ok(&format!("{situation}, `open`"), (self.open)(dir))?;
        if expect_applied(&application, EntryId::ZERO).is_err() {
            self.verify(rule, situation, &application)?;
        }
        rule.require_ok(&format!("{situation}, the next `restore`"), restore(&mut application, snapshot))?;
        self.verify(rule, &format!("{situation} and the next restore"), &application).map(drop)
    }

    fn new_dir(&self) -> CheckResult<PathBuf> {
        let dir = self.root.join(self.next_dir_id.replace(self.next_dir_id.get() + 1).to_string());
        Rule::Setup.require_ok(&format!("creating {}", dir.display()), fs::create_dir_all(&dir))?;
        Ok(dir)
    }

    fn create_at(&self, dir: &Path, index: usize) -> CheckResult<A> {
        let mut application = Rule::Setup.require_ok("`open`", (self.open)(dir))?;
        Rule::Setup.require_ok("checking the new database", expect_applied(&application, EntryId::ZERO))?;
        if index > 0 {
            self.advance(Rule::Determinism, "in another database", &mut application, index)?;
        }
        Ok(application)
    }

    fn reopen(&self, rule: Rule, situation: &str, dir: &Path) -> CheckResult<A> {
        let application = rule.require_ok(&format!("{situation}, `open`"), (self.open)(dir))?;
        self.verify(rule, situation, &application)?;
        Ok(application)
    }

    fn snapshot(&self, index: usize) -> CheckResult<Vec<u8>> {
        let application = self.create_at(&self.new_dir()?, index)?;
        let view = Rule::Restore.require_ok("`freeze`", application.freeze())?;
        Rule::Restore.require_ok("writing a view", export::<A>(view, index))
    }

    /// Applies all entries up to index `through` in one batch, and compares the results with the reference run.
    fn advance(&self, rule: Rule, situation: &str, application: &mut A, through: usize) -> CheckResult {
        let after = self.verify(rule, situation, application)?;
        let replies =
            rule.require_ok(&format!("{situation}, `apply`"), self.log.apply(application, after, through))?;
        let expected =
            (after..through).flat_map(|at| self.replies[at].iter().map(move |reply| (at + 1, reply)));
        for (actual, (index, expected)) in replies.iter().zip(expected) {
            compare(rule, &format!("{situation}, the reply to entry {index}"), actual, expected)?;
        }
        self.verify(rule, situation, application).map(drop)
    }

    /// Checks that the contents match the reference run at the stored entry id, and returns that entry's index.
    fn verify(&self, rule: Rule, situation: &str, application: &A) -> CheckResult<usize> {
        let applied = rule.require_ok(&format!("{situation}, `applied`"), application.applied())?;
        let Some(index) = (0..=ENTRIES).find(|index| entry_id(*index) == applied) else {
            return Err(
                rule.violation(format!("{situation}, `applied` returns {applied}, which is not in the log"))
            );
        };
        let contents = rule.require_ok(&format!("{situation}, `contents`"), (self.contents)(application))?;
        compare(
            rule,
            &format!("{situation}, the database at entry {index}"),
            &contents,
            &self.states[index],
        )?;
        Ok(index)
    }
}

fn compare<T: Debug + PartialEq>(rule: Rule, subject: &str, actual: &T, expected: &T) -> CheckResult {
    if actual == expected {
        return Ok(());
    }
    let actual = format!("{actual:?}");
    let expected = format!("{expected:?}");
    let common = actual.chars().zip(expected.chars()).take_while(|(one, other)| one == other).count();
    let skipped = common.saturating_sub(MAX_EXCERPT_CHARS / 2);
    let excerpt = |text: &str| text.chars().skip(skipped).take(MAX_EXCERPT_CHARS).collect::<String>();
    Err(rule.violation(format!(
        "{subject} differs:\n   found: {}\nexpected: {}",
        excerpt(&actual),
        excerpt(&expected)
    )))
}

impl<A: DiskApplication, S> Drop for Suite<'_, A, S> {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.root);
    }
}
