//! Plans the undo of a range of keys, for `kvctl undo`. That program runs `kvd snapshot plan-undo`, because it has neither
//! the store nor a client for buckets.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use clap::Args;
use kv_client::undo::{Action, Plan, Step};

use super::catalog::History;
use super::replay::{Goal, Observer, Reader, Replayed};
use super::selection::{SILENCE_MS, Wanted};
use super::source::{ContinuousBackup, Found};
use crate::backup::BackupError;
use crate::backup::moment::{MomentArgs, parse_time};
use crate::backup::time::{Time, shown};
use crate::store::Store;
use crate::store::export::Record;

/// The time between two lists of a target that lacks the newest revision.
const PAUSE: Duration = Duration::from_secs(1);

/// The options of `kvd snapshot plan-undo`.
#[derive(Clone, Debug, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct UndoArgs {
    /// The id of the running cluster
    #[arg(long)]
    cluster: String,
    /// Its current revision
    #[arg(long)]
    revision: u64,
    /// The first key, in base64
    #[arg(long, value_parser = base64)]
    start: Bytes,
    /// The key after the last one, in base64; empty for no end
    #[arg(long, value_parser = base64)]
    end: Bytes,
    /// The last revision of the mistake
    #[arg(long, conflicts_with = "as_of_time")]
    as_of: Option<u64>,
    /// The end of the mistake as a time
    #[arg(long, allow_hyphen_values = true, value_parser = parse_time)]
    as_of_time: Option<SystemTime>,
}

fn base64(text: &str) -> Result<Bytes, base64::DecodeError> {
    base64::Engine::decode(&base64::prelude::BASE64_STANDARD, text).map(Bytes::from)
}

impl UndoArgs {
    fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }
}

/// Collects the keys that a replay changes.
struct Changes<'a> {
    args: &'a UndoArgs,
    keys: BTreeMap<Vec<u8>, Trace>,
}

#[derive(Clone, Copy, Default)]
struct Trace {
    was_deleted: bool,
    /// Whether a client has written the key after a deletion.
    was_written_again: bool,
}

impl Observer for Changes<'_> {
    fn wants_revisions(&self) -> bool {
        true
    }

    fn revision(&mut self, store: &Store) {
        for record in store.newest_changes().filter(|record| self.args.contains(record.key())) {
            let trace = self.keys.entry(record.key().to_vec()).or_default();
            match record {
                Record::Put(_) => trace.was_written_again |= trace.was_deleted,
                Record::Delete { .. } => trace.was_deleted = true,
            }
        }
    }
}

impl ContinuousBackup {
    /// Writes the changes that give a range of keys its values at a moment, as lines of JSON.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read), or the backup does not have the end of the mistake.
    pub fn plan_undo(
        mut self,
        moment: &MomentArgs,
        args: &UndoArgs,
        progress: &dyn Fn(&str),
        out: &mut dyn Write,
    ) -> Result<(), BackupError> {
        let as_of_ms = args.as_of_time.map(|time| Time::of(time).0);
        for waited in 0.. {
            let own: Vec<_> =
                self.histories.iter().map(|history| self.cluster_of(history) == args.cluster).collect();
            let mut is_own = own.into_iter();
            self.histories.retain(|_| is_own.next() == Some(true));
            let is_complete = |history: &History| {
                history.end().revision >= args.revision
                    && as_of_ms.is_none_or(|time| history.end().time_ms >= time)
            };
            if self.histories.iter().any(is_complete)
                || PAUSE * waited > Duration::from_millis(2 * SILENCE_MS)
            {
                break;
            }
            self = self.after(PAUSE)?;
        }
        if self.histories.is_empty() {
            let reason = format!(
                "the target has no backup of the cluster {}: give its target with --from",
                args.cluster
            );
            return Err(BackupError::Options { reason });
        }
        let (plan, steps) =
            self.reading(progress, |reader| self.compare(reader, Wanted::of(moment), args))?;
        let mut write = || -> io::Result<()> {
            serde_json::to_writer(&mut *out, &plan)?;
            for step in &steps {
                writeln!(out)?;
                serde_json::to_writer(&mut *out, step)?;
            }
            writeln!(out)?;
            out.flush()
        };
        write().map_err(|source| BackupError::Output { path: "standard output".into(), source })
    }

    fn compare(
        &self,
        reader: &Reader<'_>,
        wanted: Wanted,
        args: &UndoArgs,
    ) -> Result<(Plan, Vec<Step>), BackupError> {
        let Found { history, replayed: earlier } = self.find(reader, wanted)?;
        let as_of = match (args.as_of, args.as_of_time) {
            (_, Some(time)) => Goal::Index(self.cut(reader, history, Time::of(time).0)?.index),
            (revision, None) => Goal::Revision(revision.unwrap_or(args.revision)),
        };
        let refusal = if as_of.locate(earlier.moment).is_gt() {
            Some(format!("--as-of is before {} (expected the end of the mistake)", shown(earlier.moment)))
        } else if as_of.locate(history.end()).is_lt() {
            Some(format!(
                "the backup of this moment ends with {}, and the cluster has revision {}: give an earlier --as-of. If the \
                 backup fails, kvctl doctor shows why",
                shown(history.end()),
                args.revision
            ))
        } else {
            None
        };
        refusal.map_or(Ok(()), |reason| Err(BackupError::Options { reason }))?;
        let (mistaken, mistakes) = self.follow(reader, history, &earlier, as_of, args)?;
        let (last, later) =
            self.follow(reader, history, &mistaken, Goal::Index(history.end().index), args)?;
        let later: BTreeSet<_> = later.into_keys().collect();
        let has_as_of = args.as_of.is_some() || args.as_of_time.is_some();
        let mut steps = Vec::new();
        for (key, trace) in mistakes {
            let old = earlier.store.get(&key).map(|found| (found.value, found.meta.lease));
            let new = mistaken.store.get(&key);
            let mod_revision = new.as_ref().map_or(0, |found| found.meta.mod_revision);
            let Some(mut step) =
                Step::between(&key, old, new.map(|found| (found.value, found.meta.lease)), mod_revision)
            else {
                continue;
            };
            // Without the end of the mistake, each write can be a wanted one.
            let is_mistake = has_as_of || (step.action == Action::Restore && !trace.was_written_again);
            if later.contains(&key) || !is_mistake {
                step.action = Action::Changed;
            }
            steps.push(step);
        }
        let mut plan = Plan::default();
        plan.revision = earlier.moment.revision;
        plan.time = Time(earlier.moment.time_ms).to_string();
        plan.as_of = mistaken.moment.revision;
        plan.checked_through = last.moment.revision;
        plan.steps = steps.len() as u64;
        plan.warnings = earlier.problems;
        Ok((plan, steps))
    }

    /// Returns the state at a later goal, and the keys that have changed on the way.
    fn follow(
        &self,
        reader: &Reader<'_>,
        history: &History,
        from: &Replayed,
        goal: Goal,
        args: &UndoArgs,
    ) -> Result<(Replayed, BTreeMap<Vec<u8>, Trace>), BackupError> {
        let mut replayed = Replayed { problems: Vec::new(), ..from.clone() };
        let mut changes = Changes { args, keys: BTreeMap::new() };
        match reader
            .replay(history, &mut replayed, goal, &mut changes)
            .map_err(|error| self.unavailable(&error))?
        {
            true => Ok((replayed, changes.keys)),
            false => Err(BackupError::Incomplete {
                reason: format!(
                    "{}; the undo needs all later entries, to keep later changes",
                    replayed.problems.join("; ")
                ),
            }),
        }
    }
}
