//! Opens a continuous backup for reading: lists its restore points, and rebuilds the store at a revision or time.

mod errors;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::catalog::{Catalog, Chain};
use super::names::{Directory, Object, is_cluster_id};
use super::replay::{Goal, Problem, ProblemKind, Reader, Replayed};
use super::report::{self, Findings, Listing};
use super::revived;
use super::selection::{self, MAX_UPLOAD_GAP_MS, RestorePoint};
use super::target::{Location, Target};
use super::timeline::{Cut, TimeLookupError, Timeline};
use crate::backup::file::Origin;
use crate::backup::{Backup, BackupError, RestoreOptions};
use crate::config::RestorePointArgs;
use crate::config::time::{Time, display_restore_point};
use crate::memory::{Allowance, Shortage};
use crate::store::journal::HistoryPoint;
use crate::store::revision_clock::RevisionFloor;
use crate::store::wall_clock::{SystemClock, system_ms};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// How many times to retry a report if the target changes during it.
const MAX_RETRIES: usize = 3;

/// A listing of a continuous backup: either a whole target or one cluster's directory.
pub struct ContinuousBackup {
    path: PathBuf,
    location: Location,
    target: Arc<dyn Target>,
    clock: SystemClock,
    /// Set if the operator's path names one leader's directory. This selects one of the cluster's backup chains.
    leader_dir: Option<String>,
    pub(super) chains: Vec<Chain>,
}

/// The backup chain selected for a restore, and the store rebuilt from it.
pub(super) struct Selected<'a> {
    pub(super) chain: &'a Chain,
    pub(super) replayed: Replayed,
}

impl RestorePoint {
    pub(super) fn from_args(args: &RestorePointArgs) -> Self {
        let time = args.to_time.map(|time| Self::Time(Time::from_system_time(time).0));
        args.to_revision.map(Self::Revision).or(time).unwrap_or(Self::Newest)
    }
}

fn invalid_options<T>(reason: String) -> Result<T, BackupError> {
    Err(BackupError::Options { reason })
}

/// Splits a path into its parent and last component.
fn split(path: &Path) -> Option<(PathBuf, String)> {
    let path = if path.is_dir() { path.canonicalize().ok()? } else { path.to_owned() };
    Some((path.parent()?.to_owned(), path.file_name()?.to_str()?.to_owned()))
}

impl ContinuousBackup {
    /// Lists the objects of a directory or a bucket. Returns `None` for a file, and for a directory without objects.
    ///
    /// # Errors
    /// The target cannot be listed, or the bucket has no backup.
    pub fn open(path: &Path) -> Result<Option<Self>, BackupError> {
        if let Err(error) = path.try_exists()
            && error.kind() == io::ErrorKind::PermissionDenied
        {
            let source = io::Error::new(
                error.kind(),
                format!("{error}; run the command as the user that runs the nodes"),
            );
            return Err(BackupError::Read { path: path.to_owned(), source });
        }
        if !path.is_dir() && (path.exists() || !path.to_string_lossy().contains("://")) {
            return Ok(None);
        }
        let is_chain = |(parent, name): &(PathBuf, String)| {
            Directory::parse(name).created_ms > 0
                && split(parent).is_some_and(|(_, cluster)| is_cluster_id(&cluster))
        };
        let (root, leader_dir) = match split(path).filter(is_chain) {
            Some((cluster, directory)) => (cluster, Some(directory)),
            None => (path.to_owned(), None),
        };
        let location = Location::parse(&root)
            .or_else(|reason| invalid_options(format!("{} {reason}", path.display())))?;
        let target =
            location.open(None).map_err(|source| BackupError::Read { path: path.to_owned(), source })?;
        let opened = Self::from_target(path, location, target.into(), Arc::new(system_ms), leader_dir)?;
        match opened.chains.is_empty() {
            false => Ok(Some(opened)),
            true if path.is_dir() => Ok(None),
            true => invalid_options(format!(
                "{} has no continuous backup: specify the location that the nodes use for --backup-to",
                path.display()
            )),
        }
    }

    /// Returns a warning for each S3 or proxy environment variable that is set but ignored.
    #[must_use]
    pub fn warnings(path: &Path) -> Vec<String> {
        let bucket =
            Location::parse(path).ok().filter(|location| matches!(location, Location::Bucket { .. }));
        bucket.map(|bucket| bucket.warnings()).unwrap_or_default()
    }

    pub(crate) fn from_target(
        path: &Path,
        location: Location,
        target: Arc<dyn Target>,
        clock: SystemClock,
        leader_dir: Option<String>,
    ) -> Result<Self, BackupError> {
        let mut opened =
            Self { path: path.to_owned(), location, target, clock, leader_dir, chains: Vec::new() };
        let listed = Catalog::list(&*opened.target, "").and_then(|catalog| catalog.merged(&*opened.target));
        opened.chains = listed.map_err(|error| opened.read_error(&error))?;
        if let Some(leader_dir) = &opened.leader_dir {
            let ends_there = opened.chains.iter().any(|chain| chain.path == *leader_dir);
            opened.chains.retain(|chain| match ends_there {
                true => chain.path == *leader_dir,
                false => chain.objects.iter().any(|object| object.directory() == leader_dir),
            });
        }
        Ok(opened)
    }

    #[cfg(test)]
    pub(super) fn with_clock(self, clock: SystemClock) -> Self {
        Self { clock, ..self }
    }

    pub(super) fn relist_after(&self, delay: Duration) -> Result<Self, BackupError> {
        self.target.sleep(delay);
        let target = Arc::clone(&self.target);
        Self::from_target(
            &self.path,
            self.location.clone(),
            target,
            Arc::clone(&self.clock),
            self.leader_dir.clone(),
        )
    }

    /// Lists the target again, and returns the new listing if it changed other than by growing. Listings are not atomic
    /// and race with retention, so a single listing cannot prove that an object is lost.
    fn relist_if_changed(&self) -> Result<Option<Self>, BackupError> {
        let end = self.chains.last().map_or(0, |chain| chain.end().index);
        let keys = |source: &Self| -> BTreeSet<String> {
            let objects = source.chains.iter().flat_map(|chain| &chain.objects);
            let settled = objects.filter(|object| !object.is_mark() && object.end.index <= end);
            settled.map(|object| object.key.clone()).collect()
        };
        let new_listing = self.relist_after(Duration::ZERO)?;
        // Retention never deletes a cluster's newest entry, so reject a new listing that ends earlier.
        let is_still_covered = |old: &Chain| {
            new_listing.chains.iter().any(|new| {
                new.directory.cluster == old.directory.cluster && new.end().index >= old.end().index
            })
        };
        let has_changed = self.chains.iter().all(is_still_covered) && keys(&new_listing) != keys(self);
        Ok(has_changed.then_some(new_listing))
    }

    pub(super) fn read_error(&self, error: &io::Error) -> BackupError {
        if let Some(shortage) = Shortage::from_io_error(error) {
            return BackupError::Read { path: self.path.clone(), source: shortage.into() };
        }
        let text = format!("{error}; the backup itself may be intact: make the target available and retry");
        BackupError::Read { path: self.path.clone(), source: io::Error::new(error.kind(), text) }
    }

    /// Runs `read` with a reader that reports its progress once per second.
    pub(super) fn with_reader<T>(&self, progress: &dyn Fn(&str), read: impl FnOnce(&Reader<'_>) -> T) -> T {
        let total = Cell::new(0);
        let reported_at = Cell::new(None::<Instant>);
        let count = |object: &Object, bytes: u64| {
            total.set(total.get() + bytes);
            if reported_at.get().is_none_or(|time| time.elapsed() >= PROGRESS_INTERVAL) {
                reported_at.set(Some(Instant::now()));
                let step = match object.is_full() {
                    true => format!("loading the full backup ({} MiB stored) of", object.bytes >> 20),
                    false => "applying the entries up to".to_owned(),
                };
                progress(&format!(
                    "{step} {} ({} MiB read)",
                    display_restore_point(object.end),
                    total.get() >> 20
                ));
            }
        };
        read(&Reader {
            location: &self.location,
            target: &*self.target,
            progress: &count,
            allowance: Allowance::new(0),
        })
    }

    /// Loads every full backup and replays every entry, which takes as much memory as a node. Returns a description of
    /// the restorable ranges, and whether all objects are intact.
    pub fn verify(&self, progress: &dyn Fn(&str)) -> (String, bool) {
        match self.report(Listing::Contents, None, progress) {
            Ok(findings) => (findings.text, findings.is_intact),
            Err(error) => (error.to_string(), false),
        }
    }

    /// Lists the restorable ranges, and checks that the latest restore point is at most `max_age` old.
    ///
    /// # Errors
    /// The target is not available.
    pub fn report(
        &self,
        listing: Listing,
        max_age: Option<Duration>,
        progress: &dyn Fn(&str),
    ) -> Result<Findings, BackupError> {
        let build_report = |source: &Self| {
            let now_ms = (source.clock)();
            let report =
                |reader: &Reader<'_>| report::report(reader, &source.chains, listing, max_age, now_ms);
            source.with_reader(progress, report).map_err(|error| source.read_error(&error))
        };
        let mut findings = build_report(self)?;
        let mut relisted = None;
        for _ in 0..MAX_RETRIES {
            if findings.is_intact {
                break;
            }
            let Some(new_listing) = relisted.as_ref().unwrap_or(self).relist_if_changed()? else { break };
            findings = build_report(&new_listing)?;
            relisted = Some(new_listing);
        }
        Ok(findings)
    }

    /// Rebuilds the store as it was at a restore point. Restoring the returned backup always advances the revision.
    ///
    /// # Errors
    /// [`BackupError::Incomplete`] if an object is missing or corrupt. [`BackupError::Options`] if the restore point is
    /// outside the backup or could refer to several chains.
    pub fn read(&self, moment: &RestorePointArgs, progress: &dyn Fn(&str)) -> Result<Backup, BackupError> {
        self.read_for(moment, &RestoreOptions::default(), progress)
    }

    /// Like [`read`](Self::read), for a restore with these options.
    ///
    /// # Errors
    /// Also fails if the same options could restore different states on different members.
    pub fn read_for(
        &self,
        moment: &RestorePointArgs,
        options: &RestoreOptions,
        progress: &dyn Fn(&str),
    ) -> Result<Backup, BackupError> {
        let point = RestorePoint::from_args(moment);
        let result = self.read_listed(point, options, progress);
        if matches!(result, Err(BackupError::Incomplete { .. }))
            && let Some(new_listing) = self.relist_if_changed()?
        {
            return new_listing.read_listed(point, options, progress);
        }
        result
    }

    fn read_listed(
        &self,
        point: RestorePoint,
        options: &RestoreOptions,
        progress: &dyn Fn(&str),
    ) -> Result<Backup, BackupError> {
        let is_multi_member = options.initial_cluster.len() > 1;
        let relisted = self.wait_for_uploads(point, is_multi_member, progress)?;
        let source = relisted.as_ref().unwrap_or(self);
        let Selected { chain, replayed } =
            self.with_reader(progress, |reader| source.select_and_restore(reader, point))?;
        let Replayed { store, point: moment, problems } = replayed;
        let mut warnings = Problem::texts(problems);
        if is_multi_member {
            source.check_stable(self, chain, moment, point, options)?;
        }
        let cluster = source.cluster_of(chain);
        progress(&format!("reached {} of the cluster {cluster}", display_restore_point(moment)));
        if source
            .chains
            .iter()
            .any(|other| selection::is_in_lineage(chain, other) && other.end().index > moment.index)
        {
            progress("checking for later changes to users and roles");
            warnings.extend(
                self.with_reader(progress, |reader| revived::warnings(reader, &source.chains, chain, &store)),
            );
        }
        let is_other = |other: &&Chain| !selection::is_in_lineage(chain, other);
        let others: Vec<_> = source.chains.iter().filter(is_other).collect();
        if !others.is_empty() {
            warnings.push(format!(
                "the target also has {}. If the selected backup was written by a test cluster, such as in a \
                 recovery drill, it may lack production writes. In that case, pass the production cluster's \
                 directory instead",
                source.format_choices(&others, " and ")
            ));
        }
        let mut backup = Backup::new(&self.path, store, warnings);
        let parent_catalog = source.parent_catalog();
        let objects = source.chains.iter().flat_map(|chain| &chain.objects).chain(parent_catalog.objects());
        let floor = RevisionFloor::of_restore_points(objects.map(|object| object.end));
        backup.origin = Some(Origin { cluster, restore_point: moment, floor });
        Ok(backup)
    }

    /// If the result depends on whether a chain is still growing, waits until its next upload is due and lists the target
    /// again.
    fn wait_for_uploads(
        &self,
        point: RestorePoint,
        is_multi_member: bool,
        progress: &dyn Fn(&str),
    ) -> Result<Option<Self>, BackupError> {
        let now_ms = (self.clock)();
        let affects_result = |chain: &&Chain| match point {
            _ if is_multi_member => true,
            RestorePoint::Time(time_ms) => (chain.end().time_ms + 1..=now_ms).contains(&time_ms),
            // If an older cluster is still uploading, the newest cluster may be only a test restore.
            RestorePoint::Newest => {
                self.chains.last().is_some_and(|last| last.directory.cluster != chain.directory.cluster)
            }
            RestorePoint::Revision(_) => false,
        };
        let due = self
            .chains
            .iter()
            .filter(affects_result)
            .map(|chain| chain.end().time_ms + MAX_UPLOAD_GAP_MS)
            .max();
        let Some(delay_ms) =
            due.and_then(|due| due.checked_sub(now_ms)).filter(|pause| *pause <= 2 * MAX_UPLOAD_GAP_MS)
        else {
            return Ok(None);
        };
        progress(&format!(
            "waiting {} s to see whether a cluster is still writing to the target",
            delay_ms.div_ceil(1000)
        ));
        self.relist_after(Duration::from_millis(delay_ms)).map(Some)
    }

    /// Rejects options that would give each member a different result because the backup is still growing. `earlier` is
    /// the listing from before the wait in `wait_for_uploads`.
    fn check_stable(
        &self,
        earlier: &Self,
        chain: &Chain,
        moment: HistoryPoint,
        point: RestorePoint,
        options: &RestoreOptions,
    ) -> Result<(), BackupError> {
        let has_grown = |chain: &Chain| !earlier.chains.iter().any(|old| old.end() == chain.end());
        if options.bump_revision > 0 && self.chains.iter().any(has_grown) {
            return invalid_options(format!(
                "a cluster is still writing to {}, so --bump-revision would give each member a different revision: remove \
                 that flag and --mark-compacted, or stop the cluster",
                self.location
            ));
        }
        if !matches!(point, RestorePoint::Time(_)) && moment.index == chain.end().index && has_grown(chain) {
            return invalid_options(format!(
                "the cluster is still writing to {}, so each member could restore a different point in time: use --to-time \
                 {} on all members, or stop the cluster",
                self.location,
                Time(moment.time_ms)
            ));
        }
        Ok(())
    }

    /// Rebuilds the store at the restore point. Fails if the choice of chain is ambiguous.
    pub(super) fn select_and_restore(
        &self,
        reader: &Reader<'_>,
        point: RestorePoint,
    ) -> Result<Selected<'_>, BackupError> {
        let mut candidates: Vec<_> =
            self.chains.iter().filter(|chain| selection::covers(chain, point)).collect();
        let is_covered = !candidates.is_empty();
        if !is_covered {
            candidates.extend(selection::first_chain_after(&self.chains, point));
        }
        let Some(&last) = candidates.last() else { return Err(self.out_of_range_error(point)) };
        if point == RestorePoint::Newest {
            candidates = vec![last];
        }
        let is_candidate = |chain: &Chain| candidates.iter().any(|candidate| candidate.path == chain.path);
        let is_plausible = |chain: &&Chain| {
            is_candidate(chain) || selection::competes(chain, last, &self.chains, point, (self.clock)())
        };
        let plausible: Vec<_> = self.chains.iter().filter(is_plausible).collect();
        if plausible.len() > candidates.len()
            || plausible.iter().any(|chain| chain.directory.cluster != last.directory.cluster)
        {
            return Err(self.ambiguity_error(&plausible));
        }
        // Several candidates may restore to the same state: clones share their early history, and the same revision can
        // appear on both sides of a gap.
        let mut selected: Option<Selected<'_>> = None;
        let mut failure = None;
        for &chain in candidates.iter().rev() {
            let is_in_lineage = chain.path == last.path
                || (selection::is_same_lineage(chain, last)
                    && !selection::competes(chain, last, &self.chains, point, (self.clock)()));
            match (self.restore(reader, chain, point), &selected) {
                (Err(error @ BackupError::Read { .. }), _) => return Err(error),
                (Err(error), _) if is_in_lineage => failure = failure.or(Some(error)),
                (Ok(replayed), None) if is_in_lineage => {
                    selected = Some(Selected { chain, replayed });
                }
                (Ok(replayed), Some(first)) if is_same_state(first, chain, &replayed) => {}
                _ => return Err(self.ambiguity_error(&plausible)),
            }
        }
        selected
            .ok_or_else(|| failure.filter(|_| is_covered).unwrap_or_else(|| self.out_of_range_error(point)))
    }

    fn restore(
        &self,
        reader: &Reader<'_>,
        chain: &Chain,
        point: RestorePoint,
    ) -> Result<Replayed, BackupError> {
        let mut cut = None;
        let goal = match point {
            RestorePoint::Newest => Goal::Index(chain.end().index),
            RestorePoint::Revision(revision) => Goal::Revision(revision),
            RestorePoint::Time(time_ms) => {
                Goal::Index(cut.insert(self.resolve_time(reader, chain, time_ms)?).index)
            }
        };
        let restored = reader.restore(chain, goal).map_err(|error| self.read_error(&error))?;
        let mut replayed = restored.map_err(|failure| self.replay_error(chain, failure, point))?;
        replayed
            .problems
            .iter_mut()
            .for_each(|problem| problem.text.push_str("; this restore point does not need that object"));
        if let RestorePoint::Time(time_ms) = point {
            replayed.point.time_ms = time_ms;
        }
        if cut.is_some_and(|cut| cut.is_skewed) {
            let warning = "the leader's and the target's clocks disagreed at the requested time; using the leader's clock";
            replayed.problems.push(Problem { kind: ProblemKind::ClockSkew, text: warning.to_owned() });
        }
        Ok(replayed)
    }

    pub(super) fn resolve_time(
        &self,
        reader: &Reader<'_>,
        chain: &Chain,
        time_ms: u64,
    ) -> Result<Cut, BackupError> {
        let timeline = Timeline { target: &*self.target, chain, now_ms: (self.clock)() };
        match timeline.find_cut(time_ms).map_err(|error| self.read_error(&error))? {
            Ok(cut) => Ok(cut),
            Err(TimeLookupError::OutOfRange) => Err(self.out_of_range_error(RestorePoint::Time(time_ms))),
            Err(TimeLookupError::Unreadable(before)) => {
                let restored = reader.restore(chain, Goal::Index(before + 1));
                let failure = restored.map_err(|error| self.read_error(&error))?.err().unwrap_or_default();
                Err(self.replay_error(chain, failure, RestorePoint::Time(time_ms)))
            }
            Err(TimeLookupError::NoTimestamps(first, last)) => invalid_options(format!(
                "{} has no reliable timestamps between {} and {}, because a clock was wrong or the timestamps \
                 were lost in a restart: choose a revision from {} to {} with --to-revision",
                self.location,
                Time(first.time_ms),
                Time(last.time_ms),
                first.revision,
                last.revision
            )),
            Err(TimeLookupError::Ambiguous(cuts)) => {
                let range = |cut: &Cut| format!("from {} to {}", cut.revisions.0, cut.revisions.1);
                invalid_options(format!(
                    "a clock jumped backwards, so {} contains this timestamp more than once: choose a revision {} with --to-revision",
                    self.location,
                    cuts.iter().map(range).collect::<Vec<_>>().join(", or ")
                ))
            }
        }
    }

    /// The id of the cluster, or the path if the operator has renamed its directory.
    pub(super) fn cluster_of(&self, chain: &Chain) -> String {
        let root = self.location.to_string();
        let root_name = || split(Path::new(&root)).map(|(_, name)| name).filter(|name| is_cluster_id(name));
        Some(chain.directory.cluster.clone())
            .filter(|name| !name.is_empty())
            .or_else(root_name)
            .unwrap_or(root)
    }

    /// If the path is a single cluster's directory, lists the whole enclosing target. Returns an empty catalog otherwise,
    /// or on error.
    fn parent_catalog(&self) -> Catalog {
        let list = || {
            self.chains.iter().find(|chain| chain.directory.cluster.is_empty())?;
            let (parent, _) =
                split(Path::new(&self.location.to_string())).filter(|(_, name)| is_cluster_id(name))?;
            Catalog::list(&*Location::parse(&parent).ok()?.open(None).ok()?, "").ok()
        };
        list().unwrap_or_default()
    }
}

fn is_same_state(first: &Selected<'_>, chain: &Chain, other: &Replayed) -> bool {
    let store = &first.replayed.store;
    let has_same_keys =
        first.replayed.point.revision == other.point.revision && store.hash_at(0) == other.store.hash_at(0);
    // If the chains are separated by a gap, it is enough that the keys match. Only the log index, users or leases can
    // then have changed during the gap.
    has_same_keys && (!chain.overlaps(first.chain) || store.has_same_users_and_leases(&other.store))
}
