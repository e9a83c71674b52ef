//! Rebuilds the store as it was at a moment.

use std::io::{self, BufReader, ErrorKind, Read};
use std::thread;

use raft_core::block::Block;
use raft_core::state_machine::StateMachine;
use raft_core::types::LogIndex;

use super::catalog::{Chain, Object};
use super::entries::{self, Entries};
use super::target::{Location, Target};
use crate::backup::format::{self, ReadError};
use crate::store::Store;
use crate::store::journal::{Moment, Record};

/// The number of objects that are fetched at once.
const PARALLEL_READS: usize = 16;

/// Where a replay ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// After the last entry that leaves the store at this revision.
    Revision(u64),
    /// After the last entry that was applied by this time, in milliseconds since 1970.
    Time(u64),
    /// After this entry.
    Index(u64),
}

impl Goal {
    /// Compares a moment with the goal.
    pub(crate) fn locate(self, moment: Moment) -> std::cmp::Ordering {
        match self {
            Self::Revision(revision) => moment.revision.cmp(&revision),
            Self::Time(time_ms) => moment.time_ms.cmp(&time_ms),
            Self::Index(index) => moment.index.cmp(&index),
        }
    }
}

/// Why a replay has not reached its goal.
#[derive(Debug, Default)]
pub(crate) struct Stopped {
    /// The objects that are missing, damaged or unreadable. Empty if the backup ends before the goal.
    pub(crate) problems: Vec<String>,
    /// The newest moment before the goal that can be restored.
    pub(crate) newest: Option<Moment>,
}

/// What can be restored from the chains of a cluster.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The first and the last moment of each range, in ascending order.
    pub(crate) ranges: Vec<(Moment, Moment)>,
    pub(crate) problems: Vec<String>,
}

/// Reads the objects of a target.
pub(crate) struct Reader<'a> {
    pub(crate) location: &'a Location,
    pub(crate) target: &'a dyn Target,
    /// Gets the object in progress, and the number of bytes that were read from it since the last call.
    pub(crate) progress: &'a dyn Fn(&Object, u64),
}

/// A store, and the moment to which it belongs.
#[derive(Clone)]
pub(crate) struct Replayed {
    pub(crate) store: Store,
    pub(crate) moment: Moment,
    /// Unusable objects that the replay has done without.
    pub(crate) problems: Vec<String>,
    /// The last of the following revisions that may be older than the time of the goal, because their records are late.
    pub(crate) undated: Option<u64>,
}

impl Reader<'_> {
    /// Starts from the newest full backup before the goal. If that fails, tries the older ones.
    pub(crate) fn restore(&self, chains: &[Chain], goal: Goal) -> Result<Replayed, Stopped> {
        let (mut stopped, reaches_goal) =
            (Stopped::default(), |chain: &Chain| goal.locate(chain.end()).is_ge());
        let fulls = chains.iter().flat_map(|chain| chain.fulls.iter().map(move |full| (chain, full)));
        let mut fulls: Vec<_> = fulls.filter(|(_, full)| goal.locate(full.end).is_le()).collect();
        fulls.sort_by_key(|(_, full)| (full.end.time_ms, full.end.index));
        while let Some((chain, full)) = fulls.pop() {
            let Ok(start) = self.load(full).map_err(|problem| stopped.problems.push(problem)) else {
                continue;
            };
            let (mut replayed, has_arrived) = self.replay(chain, start, goal);
            stopped.problems.append(&mut replayed.problems);
            if has_arrived {
                return Ok(Replayed { problems: stopped.problems, ..replayed });
            }
            let newest =
                [stopped.newest, Some(replayed.moment)].into_iter().flatten().max_by_key(|at| at.time_ms);
            stopped.newest = newest;
            // The older full backups of this chain need the same entries.
            fulls.retain(|(other, _)| other.folder != chain.folder && reaches_goal(other));
        }
        stopped.problems.extend(
            chains.iter().find(|chain| reaches_goal(chain)).and_then(|chain| self.missing_full(chain)),
        );
        Err(stopped)
    }

    /// Restores the end of the last chain. An earlier moment would lose writes, so it counts as a failure.
    pub(crate) fn restore_newest(&self, chains: &[Chain]) -> Result<Replayed, Stopped> {
        let mut stopped = Stopped::default();
        for chain in chains.iter().rev() {
            match self.restore(std::slice::from_ref(chain), Goal::Index(chain.end().index)) {
                Ok(replayed) if stopped.problems.is_empty() => return Ok(replayed),
                Ok(replayed) => stopped.newest = Some(replayed.moment),
                Err(Stopped { problems, newest }) => {
                    stopped.problems.extend(problems);
                    stopped.newest = newest;
                }
            }
            if stopped.newest.is_some() {
                break;
            }
        }
        Err(stopped)
    }

    /// Restores each full backup, and applies the entries up to the next one.
    pub(crate) fn survey(&self, chains: &[Chain]) -> Survey {
        let mut survey = Survey::default();
        for chain in chains.iter().rev() {
            let (mut until, mut is_open) = (chain.end().index, false);
            for full in chain.fulls.iter().rev() {
                let Ok(start) = self.load(full).map_err(|problem| survey.problems.push(problem)) else {
                    continue;
                };
                let (mut replayed, has_arrived) = self.replay(chain, start, Goal::Index(until));
                survey.problems.append(&mut replayed.problems);
                match survey.ranges.last_mut().filter(|_| is_open && has_arrived) {
                    Some((first, _)) => *first = full.end,
                    None => survey.ranges.push((full.end, replayed.moment)),
                }
                (until, is_open) = (full.end.index, true);
            }
        }
        survey.problems.extend(chains.iter().filter_map(|chain| self.missing_full(chain)));
        survey.ranges.reverse();
        survey
    }

    fn missing_full(&self, chain: &Chain) -> Option<String> {
        let problem = "is missing: the full backup of this chain was removed, or is not finished";
        chain.fulls.is_empty().then(|| format!("{}/{}/*.kvd {problem}", self.location, chain.folder))
    }

    fn problem(&self, object: &Object, error: &io::Error) -> String {
        let path = format!("{}/{}", self.location, object.key);
        match error.kind() {
            ErrorKind::InvalidData => format!("{path} is damaged: {error}"),
            ErrorKind::NotFound => format!("{path} is missing"),
            _ => format!("{path} cannot be read: {error}"),
        }
    }

    fn load(&self, full: &Object) -> Result<Replayed, String> {
        let damaged = |reason: &str| io::Error::new(ErrorKind::InvalidData, reason);
        let read = || {
            let counting = Counting { inner: self.target.open(&full.key)?, reader: self, object: full };
            match format::read(BufReader::with_capacity(256 << 10, counting), full.bytes) {
                Ok(store) if Moment { time_ms: full.end.time_ms, ..Moment::now(&store) } == full.end => {
                    Ok(store)
                }
                Ok(_) => Err(damaged("it has another state than its name states")),
                Err(ReadError::Io(error)) => Err(error),
                Err(ReadError::Length) => Err(damaged("its length is not that of a backup")),
                Err(ReadError::Damaged(reason)) => Err(damaged(&reason)),
                Err(ReadError::Newer(format)) => {
                    Err(io::Error::other(format!("it has format {format}: upgrade this program")))
                }
            }
        };
        let store = read().map_err(|error| self.problem(full, &error))?;
        Ok(Replayed { store, moment: full.end, problems: Vec::new(), undated: None })
    }

    /// Applies the entries of a chain. Returns the last state that is proven, and whether it is the goal.
    fn replay(&self, chain: &Chain, mut replayed: Replayed, goal: Goal) -> (Replayed, bool) {
        let later: Vec<_> =
            chain.entries.iter().filter(|object| object.end.index > replayed.moment.index).collect();
        // The gap after an unusable object is not a second problem.
        let mut follows_problem = false;
        'objects: for group in later.chunks(PARALLEL_READS) {
            for (object, entries) in group.iter().zip(self.fetch(group)) {
                let next = replayed.moment.index + 1;
                if matches!(goal, Goal::Index(index) if index < next) {
                    break 'objects;
                } else if object.end.index < next {
                    continue;
                } else if object.first > next {
                    let (folder, last) = (&chain.folder, object.first - 1);
                    let missing =
                        || format!("{}/{folder}/{next:020}-{last:020}_*.entries is missing", self.location);
                    replayed.problems.extend((!follows_problem).then(missing));
                    break 'objects;
                }
                (self.progress)(object, object.bytes);
                let applied = entries.and_then(|entries| advance(&mut replayed, &entries, goal));
                follows_problem = applied.is_err();
                match applied {
                    Ok(true) => return (replayed, true),
                    Ok(false) => {}
                    // The object of another leader may have the same entries.
                    Err(error) => replayed.problems.push(self.problem(object, &error)),
                }
            }
        }
        let has_arrived = goal.locate(replayed.moment).is_ge();
        (replayed, has_arrived)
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

/// Applies an object, and returns whether the goal is inside it. After an error, `replayed` is unchanged.
///
/// Only the end of an object has a state hash. So all entries are applied to a copy first, even if the goal is earlier.
fn advance(replayed: &mut Replayed, entries: &Entries, goal: Goal) -> io::Result<bool> {
    let (mut store, mut moment) = (replayed.store.clone(), replayed.moment);
    let (mut before_goal, mut is_past) = (moment, false);
    let (mut undated, mut is_undated) = (None, matches!(goal, Goal::Time(_)));
    for Record { time_ms, is_late, block } in &entries.records {
        let first = moment.index + 1;
        for (index, revision) in (first..).zip(apply(&mut store, block, u64::MAX)?) {
            // The reply to a repeated request has the revision of the first one.
            moment = Moment { index, revision: revision.max(moment.revision), time_ms: *time_ms };
            is_past |= goal.locate(moment).is_gt();
            before_goal = if is_past { before_goal } else { moment };
            is_undated &= *is_late || !is_past;
            if is_undated && moment.revision > before_goal.revision {
                undated = Some(moment.revision);
            }
        }
    }
    if store.checkpoint().hash != entries.hash {
        let reason =
            "its entries lead to another state than in the cluster, so it belongs to another history";
        return Err(io::Error::new(ErrorKind::InvalidData, reason));
    }
    if is_past {
        for Record { block, .. } in &entries.records {
            apply(&mut replayed.store, block, before_goal.index)?;
        }
    } else {
        replayed.store = store;
    }
    (replayed.moment, replayed.undated) = (before_goal, undated);
    Ok(is_past)
}

/// Applies the new entries of a block, at most through `last`. Returns the revisions in their replies.
fn apply(store: &mut Store, block: &Block, last: u64) -> io::Result<Vec<u64>> {
    let (first, last) = (store.stats().applied_index.next(), block.last_index().min(LogIndex(last)));
    let mut replies = Vec::new();
    if first <= last {
        store.apply(&[block.slice(first, last)], &mut replies).map_err(io::Error::other)?;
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
