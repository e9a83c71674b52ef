//! Reads the target of a continuous backup: lists what it can restore, and rebuilds the store at a moment.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use kv_client::escape::printable;

use super::{Backup, BackupError};
use crate::archive::{self, Chain, Goal, Location, Object, Reader, Stopped, Survey, Target, Time};
use crate::config::MomentArgs;
use crate::store::journal::Moment;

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
    /// Lists the objects of a folder or a bucket. Returns `None` for any other path, such as that of a file.
    ///
    /// # Errors
    /// The target cannot be listed, or has no backup.
    pub fn open(path: &Path) -> Result<Option<Self>, BackupError> {
        if !path.is_dir() && (path.exists() || !path.to_string_lossy().contains("://")) {
            return Ok(None);
        }
        let unusable = |reason: &str| BackupError::Options { reason: format!("{} {reason}", path.display()) };
        let location = Location::parse(path).map_err(|reason| unusable(&reason))?;
        let failed = |source| BackupError::Read { path: path.to_owned(), source };
        let (target, mut clusters) = (location.open(None).map_err(failed)?, BTreeMap::<_, Vec<_>>::new());
        for chain in archive::chains(&*target, "").map_err(failed)? {
            clusters.entry(chain.cluster().to_owned()).or_default().push(chain);
        }
        if clusters.is_empty() {
            return Err(unusable("has no continuous backup (expected the value of --backup-to, or a file)"));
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
        let restore = |reader: &Reader<'_>| match goal {
            Some(goal) => reader.restore(chains, goal),
            None => reader.restore_newest(chains),
        };
        let replayed = self.reading(progress, restore).map_err(|stopped| self.explain(chains, stopped))?;
        progress(&format!("reached {}", shown(replayed.moment)));
        let warnings =
            replayed.problems.iter().map(|problem| format!("{problem}; this moment does not need it"));
        let revisions = self.clusters.values().flatten().map(|chain| chain.end().revision);
        let mut backup = Backup::new(&self.path, replayed.store, warnings.collect());
        backup.used_revision = revisions.max();
        Ok(backup)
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
        if let [chains] = self.clusters.values().filter(has_goal).collect::<Vec<_>>()[..] {
            return Ok(chains);
        }
        let describe = |(cluster, chains): (&String, &Vec<Chain>)| {
            let (first, last) = span(chains);
            format!("{} (from {} to {})", self.path_of(cluster), shown(first.unwrap_or(last)), shown(last))
        };
        let all: Vec<_> = self.clusters.iter().map(describe).collect();
        let reason = format!(
            "{} has the backups of several clusters: name one of {}",
            self.location,
            all.join(" or ")
        );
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
