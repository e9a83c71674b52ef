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
use crate::config::{Location, MomentArgs};
use crate::simulation::whole_node::ledger::{Ledger, require};
use crate::simulation::whole_node::target::{SimTarget, true_ms};

/// The largest clock error that is treated as drift rather than a step.
const DRIFT_MS: u64 = 500;

const FLAG: &str = "/diverged";

#[derive(Clone, Copy, Debug)]
enum Asked {
    Newest,
    Revision(u64),
    Time(u64),
}

/// A restore point in the backup listing: a revision and a time.
type Moment = (u64, u64);

pub(super) struct Restores {
    environment: Environment,
    dice: Dice,
    /// The error tolerated in a point-in-time restore.
    bound_ms: u64,
    /// Times that were restored, with their revisions.
    restored: Vec<(u64, u64)>,
    /// The newest restore point in the latest listing.
    newest: Moment,
}

fn ranges(backup: &ContinuousBackup) -> (Vec<(Moment, Moment)>, String) {
    let text = backup.report(Listing::Names, None, &|_| {}).unwrap().text;
    let range = |line: &str| {
        let words: Vec<_> = line.trim().strip_prefix("can be restored from ")?.split(' ').collect();
        let moment = |at: usize| {
            (words[at].parse().unwrap(), Time::of(humantime::parse_rfc3339(words[at + 2]).unwrap()).0)
        };
        Some((moment(1), moment(6)))
    };
    (text.lines().filter_map(range).collect(), text)
}

impl Restores {
    pub(super) fn new(environment: Environment, seed: u64) -> Self {
        let bound_ms = if environment == Environment::WrongClocks { DRIFT_MS } else { 0 };
        Self { environment, dice: Dice::new(seed, 0), bound_ms, restored: Vec::new(), newest: (0, 0) }
    }

    pub(super) fn widen_bound(&mut self, bound_ms: u64) {
        self.bound_ms = self.bound_ms.max(bound_ms);
    }

    /// Whether the latest listing covers both the cluster's current revision and `time_ms`.
    pub(super) fn is_complete(&self, time_ms: u64, ledger: &Ledger) -> bool {
        self.newest.0 == ledger.revision().cast_unsigned() && self.newest.1 >= time_ms
    }

    pub(super) fn check(&mut self, target: &SimTarget, now: Duration, ledger: &mut Ledger) {
        let now_ms = true_ms(now);
        let location = Location::Directory("target".into());
        let opened = ContinuousBackup::of(
            Path::new("target"),
            location,
            Arc::new(target.clone()),
            Arc::new(move || now_ms),
            None,
        );
        let backup = opened.unwrap();
        let (ranges, list) = ranges(&backup);
        let list = format!("{list}\n{}", target.names());
        self.newest = ranges.last().map_or((0, 0), |(_, last)| *last);
        let is_alone = target.bucket().objects.values().all(|object| !object.is_of_copy);
        let has_true_times = is_alone && self.environment != Environment::WrongClocks;
        let has_flag = target.bucket().objects.keys().any(|key| key.ends_with(FLAG));
        require!(
            ledger,
            !has_flag || self.environment == Environment::SecondCluster,
            "NoFalseAlarm",
            "{list}"
        );
        let restore = |asked, ledger: &mut Ledger| restore(&backup, target, asked, ledger);

        let revision = ledger.revision().cast_unsigned().saturating_sub(self.dice.below(60)).max(1);
        let is_listed = ranges.iter().any(|(first, last)| (first.0..=last.0).contains(&revision));
        match restore(Asked::Revision(revision), ledger) {
            Ok(_) => ledger.count("restored revisions"),
            Err(error) => require!(
                ledger,
                !is_listed || !is_alone,
                "Restorable",
                "revision {revision}: {error}\n{list}"
            ),
        }
        if self.dice.chance(200) && restore(Asked::Newest, ledger).is_ok() {
            ledger.count("restored newest moments");
        }

        let time_ms = now_ms - self.dice.below(2 * RETENTION.as_millis() as u64);
        let is_listed = ranges.iter().any(|(first, last)| (first.1..last.1).contains(&time_ms));
        match restore(Asked::Time(time_ms), ledger) {
            Ok(Some(revision)) => {
                self.check_time(time_ms, revision, &list, ledger);
                self.restored.push((time_ms, revision));
                ledger.count("restored times");
            }
            Ok(None) => {}
            Err(error) => {
                require!(
                    ledger,
                    !is_listed || !has_true_times,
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

        self.check_again(now_ms, is_alone, &list, restore, ledger);
    }

    /// Repeats an earlier point-in-time restore, to check `SameMoment` and `Retention`.
    fn check_again(
        &mut self,
        now_ms: u64,
        is_alone: bool,
        list: &str,
        restore: impl Fn(Asked, &mut Ledger) -> Result<Option<u64>, String>,
        ledger: &mut Ledger,
    ) {
        let has_true_times = is_alone && self.environment != Environment::WrongClocks;
        let Some(&(time_ms, before)) = self.restored.iter().rev().nth(self.dice.place(8)) else { return };
        let is_retained = now_ms - time_ms + self.bound_ms < RETENTION.as_millis() as u64 && is_alone;
        let is_retained = is_retained && self.environment != Environment::SecondCluster;
        match restore(Asked::Time(time_ms), ledger) {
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
                !is_retained || !has_true_times,
                "Retention",
                "{}: {error}\n{list}",
                Time(time_ms)
            ),
        }
        if is_retained && let Err(error) = restore(Asked::Revision(before), ledger) {
            ledger.violate("Retention", format!("revision {before} of {}: {error}\n{list}", Time(time_ms)));
        }
    }

    fn check_time(&self, time_ms: u64, revision: u64, list: &str, ledger: &Ledger) {
        let revision = revision.cast_signed();
        if revision < ledger.revision() {
            let committed_ms = true_ms(ledger.committed_at(revision + 1));
            let is_later = committed_ms + self.bound_ms > time_ms;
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
            let is_earlier = sent_ms <= time_ms + self.bound_ms;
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

/// Returns the restored revision, or `None` if the restore legitimately returned the second cluster's data.
fn restore(
    backup: &ContinuousBackup,
    target: &SimTarget,
    asked: Asked,
    ledger: &Ledger,
) -> Result<Option<u64>, String> {
    let mut moment = MomentArgs::default();
    match asked {
        Asked::Newest => {}
        Asked::Revision(revision) => moment.to_revision = Some(revision),
        Asked::Time(time_ms) => moment.to_time = Some(UNIX_EPOCH + Duration::from_millis(time_ms)),
    }
    let restored = backup.read(&moment, &|_| {}).map_err(|error| error.to_string())?;
    let store = restored.store();
    let revision = store.stats().revision;
    if store.get(b"k/copy").is_some() || restored.to_string().contains("also has") {
        let is_explained = store.get(b"k/copy").is_none() || !was_contradicted(target, asked);
        require!(ledger, is_explained, "OneHistory", "{asked:?} gives {restored}\n{}", target.names());
        return Ok(None);
    }
    let found = store.keys().map(|pair| (pair.key, pair.value, pair.meta.mod_revision.cast_signed()));
    let is_known = revision.cast_signed() <= ledger.revision()
        && !matches!(asked, Asked::Revision(wanted) if wanted != revision);
    let expected = || {
        ledger
            .keys(revision.cast_signed(), b"")
            .map(|pair| (&pair.key[..], &pair.value[..], pair.mod_revision))
    };
    require!(ledger, is_known && found.eq(expected()), "RestoredKeys", "{asked:?} gives {restored}");
    if matches!(asked, Asked::Time(time_ms) if is_only_of_copy(target, time_ms)) {
        require!(ledger, !was_contradicted(target, asked), "OneHistory", "{asked:?}\n{}", target.names());
        return Ok(None);
    }
    Ok(Some(revision))
}

/// Whether only the second cluster's backup covers `time_ms`. Keys cannot tell: they match until its first write.
fn is_only_of_copy(target: &SimTarget, time_ms: u64) -> bool {
    let bucket = target.bucket();
    let objects = bucket.objects.iter().filter(|(key, _)| !key.ends_with(FLAG));
    let mut reaching = objects.filter(|(key, _)| time_of(key) >= time_ms).peekable();
    reaching.peek().is_some() && reaching.all(|(_, object)| object.is_of_copy)
}

fn field(key: &str, at: usize) -> &str {
    key.rsplit('/').next().unwrap().split('_').nth(at).unwrap()
}

fn time_of(key: &str) -> u64 {
    Time::of_name(&field(key, 2)[..22]).unwrap()
}

/// Whether the object names in the target show that `asked` could also refer to the first cluster.
fn was_contradicted(target: &SimTarget, asked: Asked) -> bool {
    let bucket = target.bucket();
    let objects = || bucket.objects.iter().filter(|(key, _)| !key.ends_with(FLAG));
    let of = |is_of_copy| objects().filter(move |(_, object)| object.is_of_copy == is_of_copy);
    let revision_of = |key: &str| field(key, 1)[1..].parse::<u64>().unwrap();
    match asked {
        Asked::Revision(wanted) => {
            let has_base = of(false).any(|(key, _)| key.ends_with(".kvd") && revision_of(key) <= wanted);
            has_base
                && of(false).any(|(key, _)| revision_of(key) >= wanted)
                && of(false).filter(|(key, _)| key.ends_with(".kvd")).count() == 1
        }
        Asked::Newest | Asked::Time(_) => {
            let began_ms = of(true).map(|(_, object)| object.created_ms).min().unwrap_or(0);
            let has_begun =
                of(false).any(|(key, _)| !matches!(asked, Asked::Time(time_ms) if time_ms < time_of(key)));
            has_begun
                && of(false).any(|(key, _)| {
                    time_of(key) > began_ms + 2 * DRIFT_MS + crate::store::wall_clock::TOLERANCE_MS
                })
        }
    }
}
