//! Rebuilds the store at a restore point, by loading a full backup and replaying the log entries after it.

use std::cmp::Ordering;
use std::io::{self, BufReader, ErrorKind, Read};
use std::thread;

use raft_core::block::Block;
use raft_core::state_machine::StateMachine;
use raft_core::types::LogIndex;

use super::catalog::Chain;
use super::entries::{self, Downloaded, Entries, is_unusable};
use super::names::Object;
use super::target::{Location, Target};
use crate::backup::format;
use crate::memory::{Allowance, Shortage};
use crate::store::journal::{HistoryPoint, Record};
use crate::store::{Keep, Store};

/// The number of objects that are fetched at once.
pub(super) const PARALLEL_READS: usize = 16;

/// Something that a replay has to report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) kind: ProblemKind,
    pub(super) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProblemKind {
    Missing,
    Corrupt,
    /// The object may be intact, but has a newer format.
    Unsupported,
    /// The object may be intact, but the target does not return it.
    Unreadable,
    ClockSkew,
}

impl Problem {
    pub(super) fn texts(problems: Vec<Self>) -> Vec<String> {
        problems.into_iter().map(|problem| problem.text).collect()
    }
}

/// Where a replay ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// After the last entry that leaves the store at this revision.
    Revision(u64),
    /// After this entry.
    Index(u64),
}

impl Goal {
    /// Whether `point` is before, at or after the goal.
    pub(super) fn compare(self, point: HistoryPoint) -> Ordering {
        match self {
            Self::Revision(revision) => point.revision.cmp(&revision),
            Self::Index(index) => point.index.cmp(&index),
        }
    }
}

/// Why a replay has not reached its goal.
#[derive(Debug, Default)]
pub(super) struct ReplayFailure {
    /// The missing or corrupt objects. Empty if the goal is simply outside the chain.
    pub(super) problems: Vec<Problem>,
    /// The latest restore point before the goal.
    pub(super) newest: Option<HistoryPoint>,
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
    pub(super) point: HistoryPoint,
    /// Unusable objects encountered during the replay.
    pub(super) problems: Vec<Problem>,
}

/// Callbacks during a replay.
pub(super) trait Observer {
    /// Called before each object is replayed. Entries up to `applied` are already in the store, and will be skipped.
    fn on_object(&mut self, _object: &Object, _entries: &Entries, _applied: HistoryPoint) {}

    /// Whether `on_revision` is called, which makes the replay slower.
    fn wants_revisions(&self) -> bool {
        false
    }

    /// Called after each new revision up to the goal.
    fn on_revision(&mut self, _store: &Store) {}
}

impl Observer for () {}

impl Reader<'_> {
    /// Rebuilds the store at `goal`, starting from the newest intact full backup at or before it.
    pub(super) fn restore(&self, chain: &Chain, goal: Goal) -> io::Result<Result<Replayed, ReplayFailure>> {
        let mut problems = Vec::from_iter(self.describe_missing_full(chain));
        // The unreadable object may be intact, so a restore that fails without it reports no corruption.
        let mut read_error = None;
        for full in chain.full_backups().rev().filter(|full| goal.compare(full.end).is_le()) {
            let mut replayed = match self.load(chain, full) {
                Ok(Ok(store)) => Replayed { store, point: full.end, problems },
                Ok(Err(problem)) => {
                    problems.push(problem);
                    continue;
                }
                // An older full backup leads to the same state.
                Err(error)
                    if Shortage::from_io_error(&error).is_none() && self.target.check_available().is_ok() =>
                {
                    let text = format!("{}/{error}", self.location);
                    problems.push(Problem { kind: ProblemKind::Unreadable, text });
                    read_error.get_or_insert(error);
                    continue;
                }
                Err(error) => return Err(error),
            };
            // If the replay fails, do not try older full backups: they would need the same entries.
            if self.replay(chain, &mut replayed, goal, &mut ())? {
                return Ok(Ok(replayed));
            }
            let failure = ReplayFailure { problems: replayed.problems, newest: Some(replayed.point) };
            return read_error.map_or(Ok(Err(failure)), Err);
        }
        read_error.map_or(Ok(Err(ReplayFailure { problems, newest: None })), Err)
    }

    pub(super) fn describe_missing_full(&self, chain: &Chain) -> Option<Problem> {
        let problem =
            "is missing: the full backup that these entries build on was removed, or is not finished";
        chain.full_backups().next().is_none().then(|| Problem {
            kind: ProblemKind::Missing,
            text: format!("{}/{}/*.kvd {problem}", self.location, chain.path),
        })
    }

    pub(super) fn describe_gap(&self, object: &Object, first: u64) -> Problem {
        let last = object.first_index().unwrap_or(object.end.index + 1) - 1;
        let text =
            format!("{}/{}/{first:020}-{last:020}_*.entries is missing", self.location, object.directory());
        Problem { kind: ProblemKind::Missing, text }
    }

    /// Describes a missing, corrupt or unsupported object. Propagates any other error.
    fn describe_unusable(&self, object: &Object, error: &io::Error) -> io::Result<Problem> {
        self.allowance.check()?;
        let path = format!("{}/{}", self.location, object.key);
        let (kind, text) = match error.kind() {
            ErrorKind::InvalidData => (ProblemKind::Corrupt, format!("{path} is damaged: {error}")),
            ErrorKind::NotFound => (ProblemKind::Missing, format!("{path} is missing")),
            _ if is_unusable(error) => (ProblemKind::Unsupported, format!("{path} cannot be read: {error}")),
            _ => return Err(object.name_in(error)),
        };
        Ok(Problem { kind, text })
    }

    /// Loads a full backup. The inner error explains why the object is unusable.
    pub(super) fn load(&self, chain: &Chain, full: &Object) -> io::Result<Result<Store, Problem>> {
        let next = chain.full_backups().map(|other| other.end.index).find(|index| *index > full.end.index);
        let entries = chain.entries_between(full.end.index + 1, next.unwrap_or(u64::MAX));
        self.allowance.restart(full.bytes);
        self.allowance.expect_log(entries::uncompressed_bytes(self.target, entries));
        let corrupt = |reason: &str| io::Error::new(ErrorKind::InvalidData, reason);
        let read = || {
            let counting = ProgressReader { inner: self.target.open(&full.key)?, reader: self, object: full };
            let file = BufReader::with_capacity(256 << 10, counting);
            match format::read(file, full.bytes, Keep::Everything, &self.allowance).map(|loaded| loaded.store)
            {
                Ok(store) if HistoryPoint::from_store(&store, full.end.time_ms) == full.end => Ok(store),
                Ok(_) => Err(corrupt("the full backup's log index or revision does not match its name")),
                Err(error) => Err(error.into()),
            }
        };
        match read() {
            Ok(store) => Ok(Ok(store)),
            Err(error) => self.describe_unusable(full, &error).map(Err),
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
            let mut batch = next_batch(chain, replayed.point.index, goal, &|object| {
                replayed.problems.iter().any(|problem| problem.text.contains(&object.key))
            });
            if batch.is_empty() {
                break;
            }
            // Limit prefetching to a quarter of the remaining memory, so that the store can still grow.
            let prefetch_budget = self.allowance.reserve(batch[0].bytes)? / 4;
            while batch[1..].iter().map(|object| object.bytes).sum::<u64>() > prefetch_budget {
                batch.pop();
            }
            for (object, downloaded) in batch.iter().zip(self.fetch(&batch)) {
                (self.progress)(object, object.bytes);
                let applied = downloaded.and_then(|downloaded| {
                    if let Some(bytes) = downloaded.expanded_bytes {
                        self.allowance.reserve(bytes)?;
                    }
                    let entries = downloaded.decode(object)?;
                    observer.on_object(object, &entries, replayed.point);
                    apply_object(replayed, object, &entries, goal, observer, &self.allowance)
                });
                match applied {
                    Ok(true) => return Ok(true),
                    Ok(false) => {}
                    // Plan again without this object: another leader may have uploaded the same entries.
                    Err(error) => {
                        replayed.problems.push(self.describe_unusable(object, &error)?);
                        break;
                    }
                }
            }
        }
        let reached = replayed.point;
        let later = chain.objects.iter().find(|object| object.end.index > reached.index);
        let has_unreported_gap =
            goal != Goal::Index(reached.index) && replayed.problems.len() == known_problems;
        if let Some(later) = later.filter(|_| has_unreported_gap) {
            replayed.problems.push(self.describe_gap(later, reached.index + 1));
        }
        if let Some(last) = chain.objects.iter().rfind(|object| object.end.index == reached.index) {
            replayed.point.time_ms = last.end.time_ms;
        }
        Ok(goal.compare(reached).is_ge())
    }

    pub(super) fn fetch(&self, objects: &[&Object]) -> Vec<io::Result<Downloaded>> {
        let target = self.target;
        thread::scope(|scope| {
            let start = |object| {
                thread::Builder::new().spawn_scoped(scope, move || entries::download(target, object))
            };
            let threads: Vec<_> = objects.iter().copied().map(start).collect();
            threads.into_iter().map(|thread| thread?.join().expect("the thread does not panic")).collect()
        })
    }
}

/// Returns the next objects to replay after index `applied`. Where objects overlap, prefers the one that ends first,
/// because a leader running kvd 0.1.3 re-uploads old entries without their timestamps.
fn next_batch<'a>(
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
            && object.first_index().is_some_and(|first| first <= last + 1)
            && !has_failed(object)
        {
            planned.push(&**object);
            last = object.end.index;
            if goal.compare(object.end).is_gt() {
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
fn apply_object(
    replayed: &mut Replayed,
    object: &Object,
    entries: &Entries,
    goal: Goal,
    observer: &mut dyn Observer,
    allowance: &Allowance,
) -> io::Result<bool> {
    let mut store = replayed.store.clone();
    let mut point = replayed.point;
    let mut reached = point;
    for record in &entries.records {
        allowance.admit(&store, &record.block)?;
        let new = record.block.entries().filter(|entry| entry.id.index.0 > point.index);
        let times: Vec<_> = new.map(|entry| entries.bounds.entry_time(record, &entry)).collect();
        for (time, revision) in times.into_iter().zip(apply(&mut store, &record.block, u64::MAX)?) {
            point.index += 1;
            // Take the maximum, because the reply to a retried request carries the original, older revision.
            point.revision = point.revision.max(revision);
            point.time_ms = time.time_ms().unwrap_or(point.time_ms);
            if goal.compare(point).is_le() {
                reached = point;
            }
        }
    }
    if store.checkpoint().hash != entries.hash {
        let reason = "state hash mismatch after replay; the object belongs to a different backup chain";
        return Err(io::Error::new(ErrorKind::InvalidData, reason));
    }
    let contains_goal = reached != point;
    if contains_goal || observer.wants_revisions() {
        drop(store);
        apply_through(&mut replayed.store, &entries.records, reached.index, observer)?;
    } else {
        replayed.store = store;
    }
    replayed.point =
        if contains_goal { reached } else { HistoryPoint { time_ms: object.end.time_ms, ..point } };
    Ok(contains_goal)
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
                observer.on_revision(store);
            }
        }
    }
    Ok(())
}

/// Applies the entries of `block` that the store lacks, up to and including index `last`. Returns the revision from
/// each entry's reply.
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

struct ProgressReader<'a> {
    inner: Box<dyn Read + 'a>,
    reader: &'a Reader<'a>,
    object: &'a Object,
}

impl Read for ProgressReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.inner.read(buffer).inspect(|count| (self.reader.progress)(self.object, *count as u64))
    }
}
