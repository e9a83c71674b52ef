//! Reads the target of a continuous backup: lists what it can restore, and rebuilds the store at a moment.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use kv_client::escape::printable;

use super::catalog::{self, Chain, Object, Time};
use super::replay::{Goal, Reader, Stopped, Survey};
use super::target::{Location, Target};
use crate::backup::moment::MomentArgs;
use crate::backup::unused::Unused;
use crate::backup::{Backup, BackupError};
use crate::store::journal::{Moment, now_ms};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The objects in the target of a continuous backup, or in the folder of one of its clusters.
pub struct ContinuousBackup {
    path: PathBuf,
    location: Location,
    target: Box<dyn Target>,
    /// The chains of each cluster, by its folder.
    clusters: BTreeMap<String, Vec<Chain>>,
}

fn shown(moment: Moment) -> String {
    format!("revision {} at {}", moment.revision, Time(moment.time_ms))
}

/// The oldest full backup of a cluster, and its newest moment.
fn span(chains: &[Chain]) -> (Option<Moment>, Moment) {
    let fulls = chains.iter().filter_map(|chain| Some(chain.fulls.first()?.end));
    (fulls.min_by_key(|moment| moment.time_ms), chains.last().map(Chain::end).unwrap_or_default())
}

impl ContinuousBackup {
    /// Lists the objects of a folder or a bucket. Returns `None` for a file, and for a folder without objects.
    ///
    /// # Errors
    /// The target cannot be listed, or the bucket has no backup.
    pub fn open(path: &Path) -> Result<Option<Self>, BackupError> {
        if !path.is_dir() && (path.exists() || !path.to_string_lossy().contains("://")) {
            return Ok(None);
        }
        let unusable = |reason: &str| BackupError::Options { reason: format!("{} {reason}", path.display()) };
        let location = Location::parse(path).map_err(|reason| unusable(&reason))?;
        let failed = |source| BackupError::Read { path: path.to_owned(), source };
        let (target, mut clusters) = (location.open(None).map_err(failed)?, BTreeMap::<_, Vec<_>>::new());
        for chain in catalog::chains(&*target, "").map_err(failed)? {
            clusters.entry(chain.cluster().to_owned()).or_default().push(chain);
        }
        if clusters.is_empty() {
            let advice = "has no continuous backup (expected the value of --backup-to)";
            return if path.is_dir() { Ok(None) } else { Err(unusable(advice)) };
        }
        Ok(Some(Self { path: path.to_owned(), location, target, clusters }))
    }

    fn path_of(&self, cluster: &str) -> String {
        format!("{}{}{cluster}", self.location, if cluster.is_empty() { "" } else { "/" })
    }

    /// Runs `read` with a reader that gives a line to `progress` every second.
    fn reading<T>(&self, progress: &dyn Fn(&str), read: impl FnOnce(&Reader<'_>) -> T) -> T {
        let (total, shown_at) = (Cell::new(0), Cell::new(None::<Instant>));
        let count = |object: &Object, bytes: u64| {
            total.set(total.get() + bytes);
            if shown_at.get().is_none_or(|time| time.elapsed() >= PROGRESS_INTERVAL) {
                shown_at.set(Some(Instant::now()));
                let step = match object.is_full() {
                    true => format!("loading the full backup of {} MiB with", object.bytes >> 20),
                    false => "applying the entries up to".to_owned(),
                };
                progress(&format!("{step} {} ({} MiB read)", shown(object.end), total.get() >> 20));
            }
        };
        read(&Reader { location: &self.location, target: &*self.target, progress: &count })
    }

    /// Restores all full backups, and applies all entries. Returns the ranges of moments that can be restored, as a
    /// text, and whether all objects are intact. Needs as much memory as a node.
    pub fn verify(&self, progress: &dyn Fn(&str)) -> (String, bool) {
        let (mut text, mut is_intact) = (String::new(), true);
        for (cluster, chains) in &self.clusters {
            let Survey { ranges, problems } = self.reading(progress, |reader| reader.survey(chains));
            let verdict = if problems.is_empty() { "is intact" } else { "is incomplete" };
            _ = writeln!(text, "{}: the continuous backup {verdict}\n", printable(&self.path_of(cluster)));
            for (first, last) in ranges {
                _ = writeln!(text, "  can be restored from {} to {}", shown(first), shown(last));
            }
            is_intact &= problems.is_empty();
            problems.iter().for_each(|problem| _ = writeln!(text, "  {}", printable(problem)));
            text.push('\n');
        }
        (text.trim_end().to_owned(), is_intact)
    }

    /// Rebuilds the store as it was at a moment. A restore of the result always advances the revision.
    ///
    /// # Errors
    /// [`BackupError::Incomplete`] if an object is missing or damaged, and [`BackupError::Options`] if the backup never
    /// had the moment, or several clusters have it.
    pub fn read(&self, moment: &MomentArgs, progress: &dyn Fn(&str)) -> Result<Backup, BackupError> {
        let time =
            moment.to_time.map(|time| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64);
        let goal = moment.to_revision.map(Goal::Revision).or(time.map(Goal::Time));
        let chains = self.cluster_with(goal)?;
        if goal.is_none() {
            self.check_order(chains)?;
        }
        let restore = |reader: &Reader<'_>| match goal {
            Some(goal) => reader.restore(chains, goal),
            None => reader.restore_newest(chains),
        };
        let replayed = self.reading(progress, restore).map_err(|stopped| self.explain(chains, stopped))?;
        progress(&format!("reached {}", shown(replayed.moment)));
        let unneeded =
            replayed.problems.iter().map(|problem| format!("{problem}; this moment does not need it"));
        let undated = replayed.undated.map(|last| {
            format!(
                "a restart has lost the times of the revisions {} to {last}, so they are left out, although they may be \
                 older than --to-time: use --to-revision to get them",
                replayed.moment.revision + 1
            )
        });
        let mut backup = Backup::new(&self.path, replayed.store, unneeded.chain(undated).collect());
        backup.unused = Some(Unused::of(
            self.clusters
                .values()
                .flatten()
                .chain(&self.neighbours())
                .flat_map(Chain::objects)
                .map(|object| object.end),
            now_ms(),
        ));
        Ok(backup)
    }

    /// If the path is the folder of one cluster, returns the chains of the whole target, as far as they can be listed.
    fn neighbours(&self) -> Vec<Chain> {
        let list = || {
            let path = if self.path.is_dir() { self.path.canonicalize().ok()? } else { self.path.clone() };
            let is_cluster =
                path.file_name()?.to_str().is_some_and(|name| u128::from_str_radix(name, 16).is_ok());
            let above =
                Location::parse(path.parent().filter(|_| is_cluster && self.clusters.contains_key(""))?)
                    .ok()?;
            catalog::chains(&*above.open(None).ok()?, "").ok()
        };
        list().unwrap_or_default()
    }

    /// The times and the indexes of the chains disagree if a clock was wrong, or if the disks were reset to an old copy.
    fn check_order(&self, chains: &[Chain]) -> Result<(), BackupError> {
        let ends = || chains.iter().map(Chain::end);
        match ends().max().zip(ends().next_back()).filter(|(highest, latest)| highest.index != latest.index) {
            None => Ok(()),
            Some((highest, latest)) => Err(BackupError::Options {
                reason: format!(
                    "{} has no clear newest moment, because a clock was wrong, or the cluster has returned to an old copy \
                     of its disks: choose {} or {}, with --to-revision or --to-time",
                    self.location,
                    shown(highest),
                    shown(latest)
                ),
            }),
        }
    }

    /// A restored copy writes to the same target, so the newest cluster need not be the one that the operator means.
    fn cluster_with(&self, goal: Option<Goal>) -> Result<&[Chain], BackupError> {
        let has_goal = |chains: &&Vec<Chain>| {
            let (first, last) = span(chains);
            let is_within = |goal: Goal| {
                first.is_some_and(|first| goal.locate(first).is_le()) && goal.locate(last).is_ge()
            };
            self.clusters.len() == 1 || goal.is_none_or(is_within)
        };
        let count = match self.clusters.values().filter(has_goal).collect::<Vec<_>>()[..] {
            [chains] => return Ok(chains),
            [] => "no cluster",
            _ => "several clusters",
        };
        let describe = |(cluster, chains): (&String, &Vec<Chain>)| {
            let (first, last) = span(chains);
            format!("{} (from {} to {})", self.path_of(cluster), shown(first.unwrap_or(last)), shown(last))
        };
        let all: Vec<_> = self.clusters.iter().map(describe).collect();
        let reason =
            format!("{} has this moment of {count}: name one of {}", self.location, all.join(" or "));
        Err(BackupError::Options { reason })
    }

    fn explain(&self, chains: &[Chain], Stopped { problems, newest }: Stopped) -> BackupError {
        let oldest = span(chains).0.filter(|_| problems.is_empty());
        let advice = match (newest, oldest) {
            (Some(newest), _) => format!(
                "the newest moment before it that can be restored is {}: use --to-time {}",
                shown(newest),
                Time(newest.time_ms)
            ),
            (None, Some(oldest)) => format!("the oldest moment that can be restored is {}", shown(oldest)),
            (None, None) => {
                "no earlier moment can be restored: kvd snapshot verify lists the later ones".to_owned()
            }
        };
        match problems.is_empty() {
            true => BackupError::Options {
                reason: format!("{} does not have this moment; {advice}", self.location),
            },
            false => BackupError::Incomplete { reason: format!("{}; {advice}", problems.join("; ")) },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Opens a target that has empty full backups with these chains, indexes, revisions and seconds.
    fn target(fulls: &[(&str, u64, u64, u64)]) -> (tempfile::TempDir, ContinuousBackup) {
        let folder = tempfile::tempdir().unwrap();
        for (chain, index, revision, second) in fulls {
            let name = format!("{index:020}_r{revision}_1970-01-01T0000{second:02}.000Z.kvd");
            fs::create_dir_all(folder.path().join(chain)).unwrap();
            fs::write(folder.path().join(chain).join(name), "").unwrap();
        }
        let opened = ContinuousBackup::open(folder.path()).unwrap().unwrap();
        (folder, opened)
    }

    #[test]
    fn each_restore_gets_a_new_revision_even_if_the_target_is_ahead_of_the_clock() {
        let (_folder, opened) = target(&[("a1/x", 5, 7, 1), ("b2/x", 9, 50_000_000, 10)]);
        let unique = |now_ms| {
            Unused::of(
                opened.clusters.values().flatten().flat_map(Chain::objects).map(|object| object.end),
                now_ms,
            )
            .unique
        };
        assert_eq!([5_000, 11_000, 12_000].map(unique), [1_050_000_000, 51_000_000, 52_000_000]);
        let one = ContinuousBackup::open(&opened.path.join("a1")).unwrap().unwrap();
        assert_eq!(
            Unused::of(one.neighbours().iter().flat_map(Chain::objects).map(|object| object.end), 0).after,
            50_000_000
        );
    }

    #[test]
    fn the_newest_moment_is_not_guessed() {
        let (_folder, opened) = target(&[("a1/x", 5, 5, 30), ("a1/y", 9, 9, 10)]);
        let error = opened.read(&MomentArgs::default(), &|_| {}).unwrap_err().to_string();
        assert!(error.contains("choose revision 9 at") && error.contains("or revision 5 at"), "{error}");
    }
}
