//! Runs random point-in-time restores, and compares the results with what the simulated clients saw.
//!
//! | rule | promise |
//! |---|---|
//! | `RestoredKeys` | A restore contains exactly the keys that the cluster held at the requested revision. |
//! | `RestoredTime` | A restore to time T contains every write committed before T, and none sent after T. |
//! | `SameMoment` | Restoring to the same time always gives the same revision. |
//! | `Restorable` | Every listed revision can be restored. With correct clocks, so can every listed time. |
//! | `Retention` | A restore point stays available for the retention period. |
//! | `OneHistory` | A restore never returns data from a second cluster that ran alongside the first. |
//! | `NoFalseAlarm` | Without a second cluster, no leader reports a diverged backup chain. |

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use raft_core::testing::dice::Dice;

use super::{Environment, RETENTION};
use crate::backup::continuous::{ContinuousBackup, Listing};
use crate::config::time::Time;
use crate::config::{Location, RestorePointArgs};
use crate::simulation::whole_node::ledger::{Ledger, require};
use crate::simulation::whole_node::target::{SimTarget, true_ms};

/// The largest clock error that is treated as drift rather than a step.
const DRIFT_MS: u64 = 500;

const DIVERGED_MARKER: &str = "/diverged";

#[derive(Clone, Copy, Debug)]
enum RestoreTo {
    Newest,
    Revision(u64),
    Time(u64),
}

/// A restore point in the backup listing: a revision and a time.
type RestorePoint = (u64, u64);

pub(super) struct Restores {
    environment: Environment,
    dice: Dice,
    tolerance_ms: u64,
    /// The requested time and the resulting revision of each earlier point-in-time restore.
    restored: Vec<(u64, u64)>,
    /// The newest restore point in the latest listing.
    newest: RestorePoint,
}

fn restorable_ranges(backup: &ContinuousBackup) -> (Vec<(RestorePoint, RestorePoint)>, String) {
    let text = backup.report(Listing::Names, None, &|_| {}).unwrap().text;
    let range = |line: &str| {
        let words: Vec<_> = line.trim().strip_prefix("can be restored from ")?.split(' ').collect();
        let point = |at: usize| {
            (
                words[at].parse().unwrap(),
                Time::from_system_time(humantime::parse_rfc3339(words[at + 2]).unwrap()).0,
            )
        };
        Some((point(1), point(6)))
    };
    (text.lines().filter_map(range).collect(), text)
}

impl Restores {
    pub(super) fn new(environment: Environment, seed: u64) -> Self {
        let tolerance_ms = if environment == Environment::WrongClocks { DRIFT_MS } else { 0 };
        Self { environment, dice: Dice::new(seed, 0), tolerance_ms, restored: Vec::new(), newest: (0, 0) }
    }

    pub(super) fn widen_tolerance(&mut self, tolerance_ms: u64) {
        self.tolerance_ms = self.tolerance_ms.max(tolerance_ms);
    }

    /// Whether the latest listing covers both the cluster's current revision and `time_ms`.
    pub(super) fn is_complete(&self, time_ms: u64, ledger: &Ledger) -> bool {
        self.newest.0 == ledger.revision().cast_unsigned() && self.newest.1 >= time_ms
    }

    pub(super) fn check(&mut self, target: &SimTarget, now: Duration, ledger: &mut Ledger) {
        let now_ms = true_ms(now);
        let location = Location::Directory("target".into());
        let opened = ContinuousBackup::from_target(
            Path::new("target"),
            location,
            Arc::new(target.clone()),
            Arc::new(move || now_ms),
            None,
        );
        let backup = opened.unwrap();
        let (ranges, list) = restorable_ranges(&backup);
        let list = format!("{list}\n{}", target.names());
        self.newest = ranges.last().map_or((0, 0), |(_, last)| *last);
        let is_single_cluster = target.bucket().objects.values().all(|object| !object.from_second_cluster);
        let has_reliable_times = is_single_cluster && self.environment != Environment::WrongClocks;
        let has_marker = target.bucket().objects.keys().any(|key| key.ends_with(DIVERGED_MARKER));
        require!(
            ledger,
            !has_marker || self.environment == Environment::SecondCluster,
            "NoFalseAlarm",
            "{list}"
        );
        let restore = |requested, ledger: &mut Ledger| restore(&backup, target, requested, ledger);

        let revision = ledger.revision().cast_unsigned().saturating_sub(self.dice.below(60)).max(1);
        let is_listed = ranges.iter().any(|(first, last)| (first.0..=last.0).contains(&revision));
        match restore(RestoreTo::Revision(revision), ledger) {
            Ok(_) => ledger.count("restored revisions"),
            Err(error) => require!(
                ledger,
                !is_listed || !is_single_cluster,
                "Restorable",
                "revision {revision}: {error}\n{list}"
            ),
        }
        if self.dice.chance(200) && restore(RestoreTo::Newest, ledger).is_ok() {
            ledger.count("restored newest moments");
        }

        let time_ms = now_ms - self.dice.below(2 * RETENTION.as_millis() as u64);
        let is_listed = ranges.iter().any(|(first, last)| (first.1..last.1).contains(&time_ms));
        match restore(RestoreTo::Time(time_ms), ledger) {
            Ok(Some(revision)) => {
                self.check_time(time_ms, revision, &list, ledger);
                self.restored.push((time_ms, revision));
                ledger.count("restored times");
            }
            Ok(None) => {}
            Err(error) => {
                require!(
                    ledger,
                    !is_listed || !has_reliable_times,
                    "Restorable",
                    "{}: {error}\n{list}",
                    Time(time_ms)
                );
                if error.contains("no reliable timestamps") {
                    ledger.count("refused times of wrong clocks");
                } else if error.contains("specify one of") {
                    ledger.count("refused choices");
                }
            }
        }

        self.check_again(now_ms, is_single_cluster, &list, restore, ledger);
    }

    /// Repeats an earlier point-in-time restore, to check `SameMoment` and `Retention`.
    fn check_again(
        &mut self,
        now_ms: u64,
        is_single_cluster: bool,
        list: &str,
        restore: impl Fn(RestoreTo, &mut Ledger) -> Result<Option<u64>, String>,
        ledger: &mut Ledger,
    ) {
        let has_reliable_times = is_single_cluster && self.environment != Environment::WrongClocks;
        let Some(&(time_ms, before)) = self.restored.iter().rev().nth(self.dice.place(8)) else { return };
        let is_retained =
            now_ms - time_ms + self.tolerance_ms < RETENTION.as_millis() as u64 && is_single_cluster;
        let is_retained = is_retained && self.environment != Environment::SecondCluster;
        match restore(RestoreTo::Time(time_ms), ledger) {
            Ok(Some(again)) => {
                require!(
                    ledger,
                    again == before,
                    "SameMoment",
                    "restoring to {} gave revision {before} earlier, but now gives {again}",
                    Time(time_ms)
                );
            }
            Ok(None) => {}
            Err(error) => require!(
                ledger,
                !is_retained || !has_reliable_times,
                "Retention",
                "{}: {error}\n{list}",
                Time(time_ms)
            ),
        }
        if is_retained && let Err(error) = restore(RestoreTo::Revision(before), ledger) {
            ledger.violate("Retention", format!("revision {before} of {}: {error}\n{list}", Time(time_ms)));
        }
    }

    fn check_time(&self, time_ms: u64, revision: u64, list: &str, ledger: &Ledger) {
        let revision = revision.cast_signed();
        if revision < ledger.revision() {
            let committed_ms = true_ms(ledger.committed_at(revision + 1));
            let is_later = committed_ms + self.tolerance_ms > time_ms;
            require!(
                ledger,
                is_later,
                "RestoredTime",
                "the restore to {} is missing revision {}, committed at {}\n{list}",
                Time(time_ms),
                revision + 1,
                Time(committed_ms)
            );
        }
        for event in ledger.events(2, revision, b"") {
            let pair = event.kv.as_ref().unwrap();
            let sent_ms = ledger.sent_at.get(&pair.value).map_or(0, |sent| true_ms(*sent));
            let is_earlier = sent_ms <= time_ms + self.tolerance_ms;
            require!(
                ledger,
                is_earlier,
                "RestoredTime",
                "the restore to {} contains revision {}, sent at {}",
                Time(time_ms),
                pair.mod_revision,
                Time(sent_ms)
            );
        }
    }
}

/// Runs a restore, checks its keys and returns its revision. Returns `None` if the data may come from the second
/// cluster, because the ledger knows only the first cluster's data.
fn restore(
    backup: &ContinuousBackup,
    target: &SimTarget,
    requested: RestoreTo,
    ledger: &Ledger,
) -> Result<Option<u64>, String> {
    let mut args = RestorePointArgs::default();
    match requested {
        RestoreTo::Newest => {}
        RestoreTo::Revision(revision) => args.to_revision = Some(revision),
        RestoreTo::Time(time_ms) => args.to_time = Some(UNIX_EPOCH + Duration::from_millis(time_ms)),
    }
    let restored = backup.read(&args, &|_| {}).map_err(|error| error.to_string())?;
    let store = restored.store();
    let revision = store.stats().revision;
    if store.get(b"k/copy").is_some() || restored.to_string().contains("also has") {
        let is_allowed = store.get(b"k/copy").is_none() || !is_ambiguous(target, requested);
        require!(ledger, is_allowed, "OneHistory", "{requested:?} gives {restored}\n{}", target.names());
        return Ok(None);
    }
    let found = store.keys().map(|pair| (pair.key, pair.value, pair.meta.mod_revision.cast_signed()));
    let is_known = revision.cast_signed() <= ledger.revision()
        && !matches!(requested, RestoreTo::Revision(wanted) if wanted != revision);
    let expected = || {
        ledger
            .keys(revision.cast_signed(), b"")
            .map(|pair| (&pair.key[..], &pair.value[..], pair.mod_revision))
    };
    require!(ledger, is_known && found.eq(expected()), "RestoredKeys", "{requested:?} gives {restored}");
    if matches!(requested, RestoreTo::Time(time_ms) if only_second_cluster_covers(target, time_ms)) {
        require!(ledger, !is_ambiguous(target, requested), "OneHistory", "{requested:?}\n{}", target.names());
        return Ok(None);
    }
    Ok(Some(revision))
}

/// Whether only the second cluster's backup covers `time_ms`. The restored keys cannot show this, because both clusters
/// have the same keys until the second cluster's first write.
fn only_second_cluster_covers(target: &SimTarget, time_ms: u64) -> bool {
    let bucket = target.bucket();
    let objects = bucket.objects.iter().filter(|(key, _)| !key.ends_with(DIVERGED_MARKER));
    let mut covering = objects.filter(|(key, _)| time_of(key) >= time_ms).peekable();
    covering.peek().is_some() && covering.all(|(_, object)| object.from_second_cluster)
}

fn name_field(key: &str, at: usize) -> &str {
    key.rsplit('/').next().unwrap().split('_').nth(at).unwrap()
}

fn time_of(key: &str) -> u64 {
    Time::parse_file_name(&name_field(key, 2)[..22]).unwrap()
}

/// Whether the first cluster's backup also matches `requested`, judging by the object names in the target. If so, a
/// restore must not choose the second cluster's backup.
fn is_ambiguous(target: &SimTarget, requested: RestoreTo) -> bool {
    let bucket = target.bucket();
    let objects = || bucket.objects.iter().filter(|(key, _)| !key.ends_with(DIVERGED_MARKER));
    let objects_from =
        |second_cluster| objects().filter(move |(_, object)| object.from_second_cluster == second_cluster);
    let revision_of = |key: &str| name_field(key, 1)[1..].parse::<u64>().unwrap();
    match requested {
        RestoreTo::Revision(wanted) => {
            let has_base =
                objects_from(false).any(|(key, _)| key.ends_with(".kvd") && revision_of(key) <= wanted);
            has_base
                && objects_from(false).any(|(key, _)| revision_of(key) >= wanted)
                && objects_from(false).filter(|(key, _)| key.ends_with(".kvd")).count() == 1
        }
        RestoreTo::Newest | RestoreTo::Time(_) => {
            let began_ms = objects_from(true).map(|(_, object)| object.created_ms).min().unwrap_or(0);
            let has_begun = objects_from(false)
                .any(|(key, _)| !matches!(requested, RestoreTo::Time(time_ms) if time_ms < time_of(key)));
            has_begun
                && objects_from(false).any(|(key, _)| {
                    time_of(key) > began_ms + 2 * DRIFT_MS + crate::store::wall_clock::TOLERANCE_MS
                })
        }
    }
}
