//! Rebuilds the store at a restore point, by loading a full backup and replaying the log entries after it.

use std::cmp::Ordering;
use std::io::{self, BufReader, ErrorKind, Read};
use std::thread;

use raft_core::block::Block;
use raft_core::state_machine::StateMachine;
use raft_core::types::LogIndex;

use super::catalog::Chain;
use super::entries::{self, Entries, is_unusable};
use super::names::Object;
use super::target::{Location, Target};
use crate::backup::format::{self, ReadError};
use crate::memory::Allowance;
use crate::store::journal::{Moment, Record};
use crate::store::{Keep, Store};

/// The number of objects that are fetched at once.
const PARALLEL_READS: usize = 16;

/// Where a replay ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// After the last entry that leaves the store at this revision.
    Revision(u64),
    /// After this entry.
    Index(u64),
}

impl Goal {
    /// Whether `moment` is before, at or after the goal.
    pub(super) fn locate(self, moment: Moment) -> Ordering {
        match self {
            Self::Revision(revision) => moment.revision.cmp(&revision),
            Self::Index(index) => moment.index.cmp(&index),
        }
    }
}

/// Why a replay has not reached its goal.
#[derive(Debug, Default)]
pub(super) struct ReplayFailure {
    /// The missing or corrupt objects. Empty if the goal is simply outside the chain.
    pub(super) problems: Vec<String>,
    /// The latest restore point before the goal.
    pub(super) newest: Option<Moment>,
}

/// Reads objects from a target. Its methods return `io::Error` if the target is unavailable or memory runs low, which
/// does not imply that the backup is bad.
pub(super) struct Reader<'a> {
    pub(super) location: &'a Location,
    pub(super) target: &'a dyn Target,
    /// Called with the current object and the number of bytes read since the last call.
    pub(super) progress: &'a dyn Fn(&Object, u64),
    pub(super) allowance: Allowance,
}

/// A rebuilt store and its restore point.
#[derive(Clone)]
pub(super) struct Replayed {
    pub(super) store: Store,
    pub(super) moment: Moment,
    /// Unusable objects encountered during the replay.
    pub(super) problems: Vec<String>,
}

/// Callbacks during a replay.
pub(super) trait Observer {
    /// Called before an object's entries after `applied` are replayed.
    fn object(&mut self, _object: &Object, _entries: &Entries, _applied: Moment) {}

    /// Whether [`revision`](Self::revision) is called, which makes the replay slower.
    fn wants_revisions(&self) -> bool {
        false
    }

    /// Called after each new revision up to the goal.
    fn revision(&mut self, _store: &Store) {}
}

impl Observer for () {}

impl Reader<'_> {
    /// Starts from the newest intact full backup before the goal.
    pub(super) fn restore(&self, chain: &Chain, goal: Goal) -> io::Result<Result<Replayed, ReplayFailure>> {
        let mut problems = Vec::from_iter(self.missing_full(chain));
        for full in chain.fulls().rev().filter(|full| goal.locate(full.end).is_le()) {
            let mut replayed = match self.load(chain, full)? {
                Ok(store) => Replayed { store, moment: full.end, problems },
                Err(problem) => {
                    problems.push(problem);
                    continue;
                }
            };
            // If the replay fails, do not try older full backups: they would need the same entries.
            return Ok(match self.replay(chain, &mut replayed, goal, &mut ())? {
                true => Ok(replayed),
                false => Err(ReplayFailure { problems: replayed.problems, newest: Some(replayed.moment) }),
            });
        }
        Ok(Err(ReplayFailure { problems, newest: None }))
    }

    pub(super) fn missing_full(&self, chain: &Chain) -> Option<String> {
        let problem =
            "is missing: the full backup that these entries build on was removed, or is not finished";
        chain.fulls().next().is_none().then(|| format!("{}/{}/*.kvd {problem}", self.location, chain.path))
    }

    pub(super) fn missing_entries(&self, object: &Object, first: u64) -> String {
        let last = object.first().unwrap_or(object.end.index + 1) - 1;
        format!("{}/{}/{first:020}-{last:020}_*.entries is missing", self.location, object.directory())
    }

    /// Describes a missing, corrupt or unsupported object. Propagates any other error.
    fn problem(&self, object: &Object, error: &io::Error) -> io::Result<String> {
        self.allowance.verdict()?;
        let path = format!("{}/{}", self.location, object.key);
        match error.kind() {
            ErrorKind::InvalidData => Ok(format!("{path} is damaged: {error}")),
            ErrorKind::NotFound => Ok(format!("{path} is missing")),
            _ if is_unusable(error) => Ok(format!("{path} cannot be read: {error}")),
            kind => Err(io::Error::new(kind, format!("{}: {error}", object.key))),
        }
    }

    /// Loads a full backup. The inner error explains why the object is unusable.
    pub(super) fn load(&self, chain: &Chain, full: &Object) -> io::Result<Result<Store, String>> {
        let next = chain.fulls().map(|other| other.end.index).find(|index| *index > full.end.index);
        let entries = chain.entries_between(full.end.index + 1, next.unwrap_or(u64::MAX));
        self.allowance.restart(full.bytes);
        self.allowance.expect_log(entries.map(|object| object.bytes).sum());
        let damaged = |reason: &str| io::Error::new(ErrorKind::InvalidData, reason);
        let read = || {
            let counting = Counting { inner: self.target.open(&full.key)?, reader: self, object: full };
            let file = BufReader::with_capacity(256 << 10, counting);
            match format::read(file, full.bytes, Keep::Everything, &self.allowance).map(|loaded| loaded.store)
            {
                Ok(store) if Moment::of(&store, full.end.time_ms) == full.end => Ok(store),
                Ok(_) => Err(damaged("the full backup's log index or revision does not match its name")),
                Err(ReadError::Io(error)) => Err(error),
                Err(ReadError::Length) => Err(damaged("invalid backup size")),
                Err(ReadError::Damaged(reason)) => Err(damaged(&reason)),
                Err(ReadError::Newer(format)) => Err(io::Error::new(
                    ErrorKind::Unsupported,
                    format!("unsupported format {format}: upgrade kvd"),
                )),
            }
        };
        match read() {
            Ok(store) => Ok(Ok(store)),
            Err(error) => self.problem(full, &error).map(Err),
        }
    }

    /// Replays entries towards the goal, verifying state hashes along the way. Returns whether the goal was reached.
    pub(super) fn replay(
        &self,
        chain: &Chain,
        replayed: &mut Replayed,
        goal: Goal,
        observer: &mut dyn Observer,
    ) -> io::Result<bool> {
        let known_problems = replayed.problems.len();
        loop {
            let mut plan = plan(chain, replayed.moment.index, goal, &|object| {
                replayed.problems.iter().any(|problem| problem.contains(&object.key))
            });
            if plan.is_empty() {
                break;
            }
            // Limit prefetching to a quarter of the remaining memory, so that the store can still grow.
            let affordable = self.allowance.reserve(plan[0].bytes)? / 4;
            while plan[1..].iter().map(|object| object.bytes).sum::<u64>() > affordable {
                plan.pop();
            }
            for (object, entries) in plan.iter().zip(self.fetch(&plan)) {
                (self.progress)(object, object.bytes);
                let applied = entries.and_then(|entries| {
                    observer.object(object, &entries, replayed.moment);
                    advance(replayed, object, &entries, goal, observer, &self.allowance)
                });
                match applied {
                    Ok(true) => return Ok(true),
                    Ok(false) => {}
                    // Plan again without this object: another leader may have uploaded the same entries.
                    Err(error) => {
                        replayed.problems.push(self.problem(object, &error)?);
                        break;
                    }
                }
            }
        }
        let at = replayed.moment;
        let later = chain.objects.iter().find(|object| object.end.index > at.index);
        let is_before_gap = goal != Goal::Index(at.index) && replayed.problems.len() == known_problems;
        if let Some(later) = later.filter(|_| is_before_gap) {
            replayed.problems.push(self.missing_entries(later, at.index + 1));
        }
        if let Some(last) = chain.objects.iter().rfind(|object| object.end.index == at.index) {
            replayed.moment.time_ms = last.end.time_ms;
        }
        Ok(goal.locate(at).is_ge())
    }

    fn fetch(&self, objects: &[&Object]) -> Vec<io::Result<Entries>> {
        let target = self.target;
        thread::scope(|scope| {
            let start =
                |object| thread::Builder::new().spawn_scoped(scope, move || entries::load(target, object));
            let threads: Vec<_> = objects.iter().copied().map(start).collect();
            threads.into_iter().map(|thread| thread?.join().expect("the thread does not panic")).collect()
        })
    }
}

/// Returns the next objects to replay after index `applied`. Where objects overlap, prefers the one that ends first,
/// because a 0.1.3 leader re-uploads old entries without their timestamps.
fn plan<'a>(
    chain: &'a Chain,
    applied: u64,
    goal: Goal,
    has_failed: &dyn Fn(&Object) -> bool,
) -> Vec<&'a Object> {
    let mut planned = Vec::new();
    let mut last = applied;
    let start = chain.objects.partition_point(|object| object.end.index <= applied);
    for object in &chain.objects[start..] {
        if planned.len() == PARALLEL_READS || matches!(goal, Goal::Index(index) if index <= last) {
            break;
        }
        if object.end.index > last
            && object.first().is_some_and(|first| first <= last + 1)
            && !has_failed(object)
        {
            planned.push(&**object);
            last = object.end.index;
            if goal.locate(object.end).is_gt() {
                break;
            }
        }
    }
    planned
}

/// Applies an object, and returns whether the goal is inside it. After an error, `replayed` is unchanged.
///
/// The state hash can only be verified at the end of an object, so all entries are first applied to a copy, even if the
/// goal is earlier.
fn advance(
    replayed: &mut Replayed,
    object: &Object,
    entries: &Entries,
    goal: Goal,
    observer: &mut dyn Observer,
    allowance: &Allowance,
) -> io::Result<bool> {
    let mut store = replayed.store.clone();
    let mut moment = replayed.moment;
    let mut reached = moment;
    for record in &entries.records {
        allowance.admit(&store, &record.block)?;
        let new = record.block.entries().filter(|entry| entry.id.index.0 > moment.index);
        let dates: Vec<_> = new.map(|entry| entries.dates.of(record, &entry)).collect();
        for (date, revision) in dates.into_iter().zip(apply(&mut store, &record.block, u64::MAX)?) {
            moment.index += 1;
            // Take the maximum, because the reply to a retried request carries the original, older revision.
            moment.revision = moment.revision.max(revision);
            moment.time_ms = date.time_ms().unwrap_or(moment.time_ms);
            if goal.locate(moment).is_le() {
                reached = moment;
            }
        }
    }
    if store.checkpoint().hash != entries.hash {
        let reason = "state hash mismatch after replay; the object belongs to a different backup chain";
        return Err(io::Error::new(ErrorKind::InvalidData, reason));
    }
    let is_inside = reached != moment;
    if is_inside || observer.wants_revisions() {
        drop(store);
        apply_through(&mut replayed.store, &entries.records, reached.index, observer)?;
    } else {
        replayed.store = store;
    }
    replayed.moment = if is_inside { reached } else { Moment { time_ms: object.end.time_ms, ..moment } };
    Ok(is_inside)
}

fn apply_through(
    store: &mut Store,
    records: &[Record],
    last: u64,
    observer: &mut dyn Observer,
) -> io::Result<()> {
    for Record { block, .. } in records {
        if !observer.wants_revisions() {
            apply(store, block, last)?;
            continue;
        }
        // Apply one entry at a time, because a later entry may compact history that the observer needs.
        for index in block.first_index().0..=block.last_index().0.min(last) {
            let before = store.stats().revision;
            apply(store, block, index)?;
            if store.stats().revision != before {
                observer.revision(store);
            }
        }
    }
    Ok(())
}

/// Applies the new entries of a block, at most through `last`. Returns the revisions in their replies.
fn apply(store: &mut Store, block: &Block, last: u64) -> io::Result<Vec<u64>> {
    let first = store.stats().applied_index.next();
    let last = block.last_index().min(LogIndex(last));
    let mut replies = Vec::new();
    if first <= last {
        let applied = store.apply(&[block.slice(first, last)], &mut replies);
        applied.map_err(|error| io::Error::new(ErrorKind::Unsupported, error))?;
    }
    Ok(replies.iter().map(|reply| reply.revision).collect())
}

struct Counting<'a> {
    inner: Box<dyn Read + 'a>,
    reader: &'a Reader<'a>,
    object: &'a Object,
}

impl Read for Counting<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.inner.read(buffer).inspect(|count| (self.reader.progress)(self.object, *count as u64))
    }
}
