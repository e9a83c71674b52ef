//! Background checks of the continuous backup, which run on every node. They detect backup lag, and skew between the
//! clocks of the node and the backup target.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raft_core::fs::Fs;
use raft_core::node::Consistency;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::health::{Activity, Health, MAX_LAG_TIME};
use super::hint_file;
use super::names::{Directory, Object};
use super::shared::{Shared, was_skewed};
use super::tail;
use super::target::Target;
use super::upload_cursor::Writer;
use super::vanished::Seen;
use crate::store::journal::HistoryPoint;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// How often to compare the node's clock with the target's while they agree.
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The file in the data directory that records when the current lag began, and a log index that was not yet backed up.
const LAG_FILE: &str = crate::node::data_dir::SmallFile::BackupBehindSince.name();

#[derive(Clone, Default)]
struct MonitorState {
    /// The newest object of the cluster.
    newest: Option<Object>,
    /// The applied index at the previous check. A healthy leader will have uploaded it by now.
    applied: u64,
    was_skewed: bool,
    clocks_compared_at: Option<Instant>,
}

pub(super) async fn run(shared: &Arc<Shared>) {
    let mut state = MonitorState::default();
    let mut delay = Duration::ZERO;
    while shared.wait(delay, || false).await
        && shared.wait(Duration::MAX, || shared.cluster().is_some()).await
    {
        let began = Instant::now();
        let was_leading = shared.leadership().is_some();
        let result = check(shared, &mut state, was_leading).await;
        let is_leading = shared.leadership().is_some();
        if !was_leading && !is_leading && result.is_ok() {
            let index = state.newest.as_ref().map_or(0, |object| object.end.index);
            shared.health.record_restorable(index, began);
            shared.journal.set_uploaded(index);
        }
        let is_settled = result.is_ok() && (shared.clock.is_confirmed() || shared.clock.is_skewed());
        delay = if is_settled { CHECK_INTERVAL } else { FAILURE_BACKOFF };
        // Ignore errors on the leader, where the shipper (the upload task) reports them sooner.
        shared
            .health
            .record(Activity::Check, result.err().filter(|_| !is_leading).map(|error| error.to_string()));
        shared.health.set_leading(is_leading);
    }
}

async fn check(shared: &Arc<Shared>, state: &mut MonitorState, is_leading: bool) -> io::Result<()> {
    let Some(cluster) = shared.cluster() else { return Ok(()) };
    let is_first = state.clocks_compared_at.is_none();
    let should_compare_clocks = state.clocks_compared_at.is_none_or(|time| time.elapsed() >= CLOCK_INTERVAL)
        || !shared.clock.is_confirmed();
    let applied = shared.journal.last_index();
    // Use the log's last index, because at startup the applied index can be days behind it.
    let status = timeout(STATUS_TIMEOUT, shared.node.status()).await.ok().flatten();
    let log_end = status.map_or(applied, |status| status.raft.last.index.0);
    let mut next = state.clone();
    let job = move |shared: &Shared, Writer { target, .. }: Writer<'_>| {
        if is_first || !is_leading {
            next.find_newest(target, &cluster, log_end)?;
        } else {
            next.newest = None;
        }
        if next.newest.is_some() {
            shared.witness.record(&cluster, Seen::AnyObject);
        }
        shared.witness.recheck(target, &shared.health, &cluster)?;
        if is_first
            && let Some(newest) = &next.newest
            && !Directory::parse(newest.directory()).is_format_1()
        {
            inherit_lag(shared, newest.end);
        }
        if should_compare_clocks {
            shared.compare_clocks(target, next.was_skewed)?;
        }
        Ok(MonitorState { applied, ..next })
    };
    *state = shared.with_target(job).await?;
    if should_compare_clocks {
        state.clocks_compared_at = Some(Instant::now());
    }
    Ok(())
}

impl MonitorState {
    fn find_newest(&mut self, target: &dyn Target, cluster: &str, log_end: u64) -> io::Result<()> {
        // While the backup ends where this node's log does, a HEAD request proves as much as a listing, at a tenth of
        // the price.
        if let Some(newest) = &self.newest
            && newest.end.index == log_end
            && target.exists(&newest.key).unwrap_or(false)
        {
            return Ok(());
        }
        if let Some(previous) = self.newest.take() {
            self.newest = tail::newest_since(target, cluster, &previous)?;
            // Skip the full search as long as the leader is making progress, however slowly.
            let has_progressed =
                |newest: &Object| newest.end.index >= self.applied.min(previous.end.index + 1);
            if self.newest.as_ref().is_some_and(has_progressed) {
                return Ok(());
            }
        }
        let directories = tail::directories(target, cluster)?;
        self.was_skewed = was_skewed(directories.last());
        // A joining node's log is empty, so there is nothing to compare yet.
        if log_end > 0 {
            self.newest = tail::search(target, &directories, log_end, self.applied)?;
        }
        Ok(())
    }
}

/// At startup, estimates the existing lag from the time of the newest object. Without this, a node that restarts often
/// would never report a lag.
fn inherit_lag(shared: &Shared, stored: HistoryPoint) {
    if let Some(now_ms) = shared.clock.now_ms().filter(|_| shared.journal.first_index() > stored.index + 1) {
        shared
            .health
            .inherit_lag(Duration::from_millis(now_ms.saturating_sub(stored.time_ms)), stored.index + 1);
    }
}

/// Runs [`track_lag`], and tells the journal when this node has caught up with the cluster.
pub(super) async fn watch_lag(shared: &Shared, fs: impl Fs) {
    let catch_up = async {
        while shared.read(Consistency::Linearizable, |_| ()).await.is_none() {
            sleep(SAMPLE_INTERVAL / 10).await;
        }
        shared.journal.set_caught_up();
    };
    let applied = || shared.journal.last_index();
    let now_ms = || shared.clock.unchecked_ms();
    tokio::join!(catch_up, track_lag(&shared.health, fs, &shared.settings.data_dir, applied, now_ms));
}

/// Measures the backup lag and persists it in the data directory, so that a restart does not hide an outage.
async fn track_lag(
    health: &Health,
    fs: impl Fs,
    data_dir: &Path,
    applied: impl Fn() -> u64,
    now_ms: impl Fn() -> u64,
) {
    let path = data_dir.join(LAG_FILE);
    let read = {
        let fs = fs.clone();
        let path = path.clone();
        spawn_blocking(move || hint_file::read(&fs, &path))
    };
    let inherited = read.await.ok().and_then(Result::ok);
    let mut is_recorded = inherited.is_some();
    if let Some((since_ms, index)) = inherited {
        // Wait for the first `check`, which may find that entry `index` has been uploaded in the meantime.
        sleep(SAMPLE_INTERVAL).await;
        health.inherit_lag(Duration::from_millis(now_ms().saturating_sub(since_ms)), index);
    }
    loop {
        health.record_applied(applied());
        let lag = health.report().lag;
        // The file exists while the lag exceeds two thirds of the reporting threshold.
        if (lag > MAX_LAG_TIME / 3 * 2) != is_recorded {
            is_recorded = !is_recorded;
            let since_ms = now_ms().saturating_sub(lag.as_millis() as u64);
            let record = is_recorded.then_some((since_ms, applied()));
            let fs = fs.clone();
            let path = path.clone();
            // The file is only a hint, so a failed write (on a full disk, say) is ignored.
            spawn_blocking(move || _ = hint_file::write(&fs, &path, record));
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use raft_core::fs::StdFs;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_follower_reports_lag_beyond_the_limit_and_remembers_it_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let started = Instant::now();
        let now_ms = || started.elapsed().as_millis() as u64;
        let run_node_for = async |uptime: Duration| {
            let health = Health::new("target".into());
            _ = timeout(uptime, track_lag(&health, StdFs, dir.path(), || 1, now_ms)).await;
            // The target is reachable, but empty.
            health.record_restorable(0, Instant::now());
            health.report()
        };
        assert_eq!(run_node_for(MAX_LAG_TIME / 2).await.problem, None);
        let lagging = run_node_for(MAX_LAG_TIME + SAMPLE_INTERVAL).await;
        assert!(lagging.problem.unwrap().contains("are using different backup locations"));
        let restarted = run_node_for(2 * SAMPLE_INTERVAL).await;
        assert!(restarted.problem.is_some() && restarted.lag > lagging.lag);
    }
}
