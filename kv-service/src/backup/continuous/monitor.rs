//! The loops in which each node compares the target with its own state.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raft_core::fs::{File, Fs};
use raft_core::node::Consistency;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::catalog::{Catalog, History};
use super::health::{Concern, MAX_LAG_TIME, Work};
use super::names::Object;
use super::shared::{Shared, was_skewed};
use super::shipping::Writer;
use super::target::Target;
use crate::store::journal::Moment;
use crate::store::{LEAST_SKIPPED, Stats, Store};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);

/// The time between two lists of all objects. In between, a follower lists only the new ones.
const LIST_INTERVAL: Duration = Duration::from_secs(600);

/// The same while something is wrong.
const SHORT_LIST_INTERVAL: Duration = Duration::from_secs(20);

/// The time between two comparisons of clocks that agree.
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);

/// A history without an object in this time before the newest one has ended.
const ALIVE_MS: u64 = 30_000;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The file in the data folder that has the time since which the target lacks writes, while it does.
const BEHIND_SINCE: &str = crate::node::data_folder::SmallFile::BackupBehindSince.name();

/// What the earlier checks have found.
#[derive(Clone, Default)]
struct Known {
    /// The last entry that the target can restore, and the key after which the newer objects come.
    index: u64,
    after: String,
    was_skewed: bool,
    has_concern: bool,
    listed_at: Option<Instant>,
    compared_at: Option<Instant>,
}

pub(super) async fn run(shared: &Arc<Shared>) {
    let mut known = Known::default();
    let mut pause = Duration::ZERO;
    while shared.wait(pause, || false).await
        && shared.wait(Duration::MAX, || shared.cluster().is_some()).await
    {
        let began = Instant::now();
        let result = check(shared, &mut known).await;
        let is_leading = shared.leadership().is_some();
        if !is_leading && result.is_ok() {
            shared.health.stored(known.index, began);
        }
        let is_usual = result.is_ok() && (shared.clock.is_confirmed() || shared.clock.is_skewed());
        pause = if is_usual { CHECK_INTERVAL } else { FAILURE_BACKOFF };
        // The shipper of a leader reports the same errors sooner.
        shared
            .health
            .record(Work::Check, result.err().filter(|_| !is_leading).map(|error| error.to_string()));
        shared.health.set_leading(is_leading);
    }
}

async fn check(shared: &Arc<Shared>, known: &mut Known) -> io::Result<()> {
    let Some(cluster) = shared.cluster() else { return Ok(()) };
    let is_leading = shared.leadership().is_some();
    let is_behind = !is_leading && shared.health.report().lag > MAX_LAG_TIME / 3 * 2;
    let interval = if is_behind || known.has_concern { SHORT_LIST_INTERVAL } else { LIST_INTERVAL };
    let is_due = |time: Option<Instant>, interval| time.is_none_or(|time| time.elapsed() >= interval);
    let lists_all = is_due(known.listed_at, interval) || (!is_leading && known.index == 0);
    let compares = is_due(known.compared_at, CLOCK_INTERVAL) || !shared.clock.is_confirmed();
    let stats = match lists_all {
        true => shared.read(Consistency::Serializable, Store::stats).await,
        false => None,
    };
    // A node that joins has an empty store until it gets the data, so it looks again.
    let is_joining = stats.is_some_and(|stats| stats.applied_index.0 == 0);
    let stats = stats.filter(|_| !is_joining);
    let mut next = known.clone();
    let job = move |shared: &Shared, Writer { target, .. }: Writer<'_>| {
        if lists_all {
            next.list_all(shared, target, &cluster, stats)?;
        } else if !is_leading {
            next.list_new(target, &cluster)?;
        }
        if compares {
            shared.compare_clocks(target, next.was_skewed)?;
        }
        Ok(next)
    };
    *known = shared.with_target(job).await?;
    if lists_all && !is_joining {
        known.listed_at = Some(Instant::now());
    }
    if compares {
        known.compared_at = Some(Instant::now());
    }
    Ok(())
}

impl Known {
    fn list_all(
        &mut self,
        shared: &Shared,
        target: &dyn Target,
        cluster: &str,
        stats: Option<Stats>,
    ) -> io::Result<()> {
        let is_first = self.listed_at.is_none();
        let catalog = Catalog::list(target, if is_first || self.has_concern { "" } else { cluster })?;
        let (own, others): (Vec<_>, Vec<_>) =
            catalog.ends().into_iter().partition(|end| end.folder.cluster == cluster);
        let newest_ms = own.iter().map(|history| history.end().time_ms).max().unwrap_or(0);
        // The history of the last leader counts even if an earlier one had a clock that was ahead.
        let last_path = own.iter().map(|history| &history.path).max();
        let is_alive = |history: &&History| {
            history.end().time_ms + ALIVE_MS >= newest_ms || Some(&history.path) == last_path
        };
        let best = own.iter().filter(is_alive).max_by_key(|history| history.restorable_index());
        self.index = best.and_then(History::restorable_index).unwrap_or(0);
        let last = best.and_then(|history| history.entries().rfind(|object| object.end.index == self.index));
        self.after = last.map(|object| object.key.clone()).unwrap_or_default();
        self.was_skewed = was_skewed(&catalog, cluster);

        let concern = stats.and_then(|stats| predecessor(&others, &catalog, cluster, &stats));
        self.has_concern = concern.is_some();
        shared.health.set_concern(Concern::OtherCluster, concern);
        let restorable = own
            .iter()
            .filter(|history| history.restorable_index().is_some() && !history.folder.has_format_1());
        if let Some(stored) = restorable.map(History::end).max().filter(|_| is_first) {
            inherit_lag(shared, stored);
        }
        Ok(())
    }

    fn list_new(&mut self, target: &dyn Target, cluster: &str) -> io::Result<()> {
        let mut listed = target.list(cluster, &self.after)?;
        listed.sort();
        for object in listed.iter().filter_map(|(key, bytes)| Object::parse(key, *bytes)) {
            let follows = object.first().is_some_and(|first| first <= self.index + 1);
            if object.end.index > self.index && (follows || object.is_full()) {
                self.index = object.end.index;
                if follows {
                    self.after = object.key;
                }
            }
        }
        Ok(())
    }
}

/// A node that restarts often would never reach the limit of the lag by itself.
fn inherit_lag(shared: &Shared, stored: Moment) {
    if let Some(now_ms) = shared.clock.now_ms().filter(|_| shared.journal.first() > stored.index + 1) {
        shared.health.inherit(Duration::from_millis(now_ms.saturating_sub(stored.time_ms)), stored.index + 1);
    }
}

/// Describes an older cluster with more data, if this one has started empty. That happens if all data folders were lost.
fn predecessor(others: &[History], catalog: &Catalog, cluster: &str, stats: &Stats) -> Option<String> {
    // A restore and a recovery advance the index.
    if stats.applied_index.0 >= LEAST_SKIPPED {
        return None;
    }
    let since_ms =
        catalog.folders(cluster).map(super::names::Folder::cluster_since_ms).min().unwrap_or(u64::MAX);
    let has_more = |other: &&History| {
        other.folder.cluster_since_ms() < since_ms && other.end().revision > stats.revision
    };
    let other = others.iter().filter(has_more).max_by_key(|other| other.end().time_ms)?;
    Some(format!(
        "also has the earlier cluster {} with {}, but this cluster has started empty. If it has lost its data, restore that \
         backup with kvd snapshot restore. Otherwise move that folder away, or give this cluster its own target",
        other.folder.cluster,
        crate::backup::time::shown(other.end())
    ))
}

/// Measures the lag, and keeps it in the data folder, so that a restart does not hide an outage.
pub(super) async fn watch_lag(shared: &Shared, fs: impl Fs) {
    let path = shared.settings.data_folder.join(BEHIND_SINCE);
    let read = {
        let fs = fs.clone();
        let path = path.clone();
        spawn_blocking(move || read_time(&fs, &path))
    };
    let catch_up = async {
        while shared.read(Consistency::Linearizable, |_| ()).await.is_none() {
            sleep(SAMPLE_INTERVAL / 10).await;
        }
        shared.journal.set_caught_up();
    };
    let sample = async {
        let inherited = read.await.ok().and_then(Result::ok);
        let mut is_recorded = inherited.is_some();
        if let Some((since_ms, index)) = inherited {
            // The first check shows whether another leader has stored that entry meanwhile.
            sleep(SAMPLE_INTERVAL).await;
            let lag = Duration::from_millis(shared.clock.unchecked_ms().saturating_sub(since_ms));
            shared.health.inherit(lag, index);
        }
        loop {
            shared.health.applied(shared.journal.last());
            let lag = shared.health.report().lag;
            if (lag > MAX_LAG_TIME / 3 * 2) != is_recorded {
                is_recorded = !is_recorded;
                let since_ms = shared.clock.unchecked_ms().saturating_sub(lag.as_millis() as u64);
                let record = is_recorded.then_some((since_ms, shared.journal.last()));
                let fs = fs.clone();
                let path = path.clone();
                // The file is only a hint, so a full data folder changes nothing else.
                spawn_blocking(move || _ = write_time(&fs, &path, record));
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    };
    tokio::join!(catch_up, sample);
}

/// Returns the time, and an entry that the target lacked then.
fn read_time(fs: &impl Fs, path: &Path) -> io::Result<(u64, u64)> {
    let mut numbers = [[0; 8]; 2];
    fs.open(path, false)?.read_exact_at(numbers.as_flattened_mut(), 0)?;
    Ok((u64::from_le_bytes(numbers[0]), u64::from_le_bytes(numbers[1])))
}

fn write_time(fs: &impl Fs, path: &Path, record: Option<(u64, u64)>) -> io::Result<()> {
    _ = fs.remove_file(path);
    let Some((since_ms, index)) = record else { return Ok(()) };
    fs.create_new(path)?.write_all_at([since_ms, index].map(u64::to_le_bytes).as_flattened(), 0)
}
