//! Finds who changed some keys and when, for `kvctl history --since`. The store forgets a change at the next compaction, but the
//! continuous backup has the user and the time in each log entry.

use std::collections::{BTreeSet, VecDeque};
use std::io;

use kv_client::Trigger;
use kv_client::command::UserId;
use kv_client::internal::undo::{Audit, AuditedRevision, deletion_event};

use super::catalog::Chain;
use super::entries::Entries;
use super::names::Object;
use super::replay::{Goal, Observer, Problem, Reader, Replayed};
use super::source::ContinuousBackup;
use crate::backup::BackupError;
use crate::config::time::{Time, display_restore_point};
use crate::config::undo::{HistoryArgs, UndoArgs};
use crate::store::export::Record;
use crate::store::journal::HistoryPoint;
use crate::store::{Entry, Store, trigger_of};

/// What a log entry tells about its revision.
#[derive(Clone, Copy)]
struct Origin {
    index: u64,
    user: UserId,
    time_ms: Option<u64>,
    trigger: Trigger,
}

struct Auditor<'a> {
    keys: &'a UndoArgs,
    args: &'a HistoryArgs,
    since_ms: u64,
    before_ms: u64,
    /// The commands of the object that is being replayed, in log order.
    origins: Vec<Origin>,
    /// Newest first.
    revisions: VecDeque<AuditedRevision>,
    audit: Audit,
}

impl Observer for Auditor<'_> {
    fn on_object(&mut self, _object: &Object, entries: &Entries, _applied: HistoryPoint) {
        let origins = entries.with_times().filter_map(|(entry, time)| {
            let Entry { envelope, command, .. } = Entry::parse(entry.payload).ok()?;
            Some(Origin {
                index: entry.id.index.0,
                user: envelope.user,
                time_ms: time.time_ms().filter(|_| time.is_exact()),
                trigger: trigger_of(envelope.user, &command),
            })
        });
        self.origins = origins.collect();
    }

    fn wants_revisions(&self) -> bool {
        true
    }

    fn on_revision(&mut self, store: &Store) {
        let stats = store.stats();
        let Ok(at) = self.origins.binary_search_by_key(&stats.applied_index.0, |origin| origin.index) else {
            return;
        };
        let origin = self.origins[at];
        if stats.revision >= self.args.before
            || origin.time_ms.is_some_and(|time| !(self.since_ms..self.before_ms).contains(&time))
        {
            return;
        }
        let changes =
            Vec::from_iter(store.newest_changes().filter(|record| self.keys.contains(record.key())));
        let keys = BTreeSet::from_iter(changes.iter().map(|record| record.key()));
        let (Some(first), Some(last)) = (keys.first(), keys.last()) else { return };
        let deletes = changes.iter().filter(|record| matches!(record, Record::Delete { .. })).count();
        let event = match deletes {
            0 if self.args.only_deletes => return,
            0 => "put",
            _ if deletes < changes.len() => "mixed",
            _ => deletion_event(origin.trigger),
        };
        let shared = first.iter().zip(*last).take_while(|(left, right)| left == right).count();
        self.revisions.push_front(AuditedRevision {
            revision: stats.revision,
            time: origin.time_ms.map(|time| Time(time).to_string()),
            user: store.access().name(origin.user).map(str::to_owned),
            event: event.to_owned(),
            key: first[..shared].to_vec(),
            count: keys.len() as u64,
        });
        if self.revisions.len() as u64 > self.args.limit {
            self.revisions.pop_back();
            self.audit.has_more = true;
        }
    }
}

impl Auditor<'_> {
    /// Replays a chain from its last full backup before the requested time, and again from the next one after each
    /// unusable object. Returns the ranges that it has covered.
    fn replay(&mut self, reader: &Reader<'_>, chain: &Chain) -> io::Result<Vec<[HistoryPoint; 2]>> {
        let before = chain.full_backups().rfind(|full| full.end.time_ms < self.since_ms);
        let mut next_index = before.map_or(0, |full| full.end.index);
        let mut ranges = Vec::new();
        while let Some(full) = chain.full_backups().find(|full| full.end.index >= next_index) {
            next_index = full.end.index + 1;
            let mut replayed = match reader.load(chain, full)? {
                Ok(store) => Replayed { store, point: full.end, problems: Vec::new() },
                Err(problem) => {
                    self.audit.warnings.push(problem.text);
                    continue;
                }
            };
            reader.replay(chain, &mut replayed, Goal::Index(chain.end().index), self)?;
            self.audit.warnings.extend(Problem::texts(replayed.problems));
            ranges.push([full.end, replayed.point]);
            next_index = replayed.point.index + 1;
        }
        Ok(ranges)
    }
}

impl ContinuousBackup {
    /// Lists the changes that the backup has, with a warning for each period that it lacks.
    pub(crate) fn audit(
        self,
        keys: &UndoArgs,
        args: &HistoryArgs,
        progress: &dyn Fn(&str),
    ) -> Result<Audit, BackupError> {
        let mut others = BTreeSet::from_iter(self.chains.iter().map(|chain| self.cluster_of(chain)));
        let is_running = others.remove(&keys.cluster) || others.len() != 1;
        let describe = |cluster| match is_running {
            true => {
                format!("the target also has the cluster {cluster}: to read it, add that directory to --from")
            }
            false => format!("these are the changes of the cluster {cluster}, which is not the running one"),
        };
        let warnings = others.into_iter().map(describe).collect();
        let audit = Audit { warnings, is_other_cluster: !is_running, ..Audit::default() };
        let backup = if is_running { self.select_running_cluster(keys, None)? } else { self };
        let since_ms = Time::from_system_time(args.since).0;
        let before_ms = args.before_time.map_or(u64::MAX, |time| Time::from_system_time(time).0);
        let mut auditor = Auditor {
            keys,
            args,
            since_ms,
            before_ms,
            origins: Vec::new(),
            revisions: VecDeque::new(),
            audit,
        };
        let mut covered = None::<HistoryPoint>;
        let is_needed =
            |chain: &&Chain| chain.end().time_ms >= since_ms || chain.end().revision >= keys.revision;
        let mut ranges = Vec::new();
        for chain in backup.chains.iter().filter(is_needed) {
            let replayed = backup.with_reader(progress, |reader| auditor.replay(reader, chain));
            ranges.extend(replayed.map_err(|error| backup.read_error(&error))?);
        }
        for [first, last] in ranges {
            let after = covered.map_or(1, |covered| covered.revision);
            if first.revision > after && first.time_ms > since_ms {
                let start = covered
                    .map(|end| format!("after {} and ", display_restore_point(end)))
                    .unwrap_or_default();
                auditor
                    .audit
                    .warnings
                    .push(format!("the backup has no changes {start}up to {}", display_restore_point(first)));
            }
            covered = Some(last);
        }
        if is_running && covered.is_none_or(|end| end.revision < keys.revision) {
            let end = covered.map_or_else(|| "that time".to_owned(), display_restore_point);
            auditor
                .audit
                .warnings
                .push(format!("the backup has no changes after {end}: kvctl doctor shows why"));
        }
        Ok(Audit { revisions: auditor.revisions.into(), ..auditor.audit })
    }
}
