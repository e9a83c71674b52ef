//! Tracks the lag, errors and warnings of the continuous backup, for this node's log, status and metrics.
//!
//! The *lag* is the age of the oldest write not known to be backed up. Every node measures it against its own log, so the
//! lag survives a leader change, and a follower notices if the leader backs up to a different target.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::store::journal::Journal;

/// The lag above which the node reports a problem.
pub(super) const MAX_LAG_TIME: Duration = Duration::from_secs(30);

/// If `State::pending` grows beyond this many samples, adjacent pairs are merged.
const MAX_SAMPLES: usize = 1024;

/// The backup activities whose errors are tracked separately.
#[derive(Clone, Copy, Debug)]
pub(super) enum Activity {
    Entries,
    FullBackups,
    Check,
}

/// Conditions to report even if the backup is up to date. The status shows the first that applies.
#[derive(Clone, Copy, Debug)]
pub(super) enum Warning {
    Divergence,
    OtherCluster,
    Vanished,
    Corruption,
    Clock,
    Removal,
}

/// Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct Health(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    target: String,
    /// The latest attempt's error, indexed by `Activity`.
    errors: [Option<String>; 3],
    warnings: [Option<String>; 6],
    /// The last restorable log index, as of the check that began at `checked_at`.
    restorable_index: u64,
    checked_at: Instant,
    /// Applied indexes above `restorable_index`, each with the time it was first observed.
    pending: VecDeque<(u64, Instant)>,
    /// Lag from before this process started: its duration, when it was loaded, and the log index that clears it.
    inherited_lag: Option<(Duration, Instant, u64)>,
    is_leader: bool,
    has_logged_lag: bool,
    has_logged_failure: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Report {
    /// The age of the oldest write not known to be backed up. Keeps growing while a request to the target hangs.
    pub(crate) lag: Duration,
    /// Why the backup may be missing writes, and how to fix it.
    pub(crate) problem: Option<String>,
    pub(crate) warning: Option<String>,
}

impl Report {
    pub(crate) fn problem_or_warning(self) -> Option<String> {
        self.problem.or(self.warning)
    }
}

impl Health {
    pub(super) fn new(target: String) -> Self {
        Self(Arc::new(Mutex::new(State {
            target,
            errors: Default::default(),
            warnings: Default::default(),
            restorable_index: 0,
            checked_at: Instant::now(),
            pending: VecDeque::new(),
            inherited_lag: None,
            is_leader: false,
            has_logged_lag: false,
            has_logged_failure: false,
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Records the node's applied index. Logs when the backup falls behind or catches up.
    pub(super) fn record_applied(&self, index: u64) {
        let mut state = self.state();
        if index > state.pending.back().map_or(state.restorable_index, |(last, _)| *last) {
            state.pending.push_back((index, Instant::now()));
        }
        if state.pending.len() > MAX_SAMPLES {
            // Keep each pair's later index and earlier time, so that the lag is never underestimated.
            let samples = state.pending.make_contiguous().chunks(2);
            state.pending = samples.map(|pair| (pair[pair.len() - 1].0, pair[0].1)).collect();
        }
        let problem = state.lag_problem();
        let had_problem = std::mem::replace(&mut state.has_logged_lag, problem.is_some());
        let target = state.target.clone();
        drop(state);
        match (had_problem, problem) {
            (false, Some(problem)) => tracing::warn!("{problem}"),
            (true, None) => tracing::info!("the backup to {target} has caught up"),
            _ => {}
        }
    }

    /// Records that the backup is restorable up to `index`, according to a check that began at `checked_at`.
    /// Only this proves a recovery, because a change of role also clears errors.
    pub(super) fn record_restorable(&self, index: u64, checked_at: Instant) {
        let mut state = self.state();
        let is_working =
            state.error().is_none() && (index > state.restorable_index || state.pending.is_empty());
        state.restorable_index = index;
        state.checked_at = checked_at;
        while state.pending.pop_front_if(|(applied, _)| *applied <= index).is_some() {}
        state.inherited_lag.take_if(|(_, _, last)| *last <= index);
        if is_working && std::mem::take(&mut state.has_logged_failure) {
            let target = state.target.clone();
            drop(state);
            tracing::info!("the backup to {target} is working again");
        }
    }

    /// Carries over lag from before this process started. It clears once `index` is backed up.
    pub(super) fn inherit_lag(&self, lag: Duration, index: u64) {
        let mut state = self.state();
        if state.restorable_index < index && lag > state.lag() {
            state.inherited_lag = Some((lag, Instant::now(), index));
        }
    }

    /// Records the node's role, and clears the errors and warnings that only apply to the other role. For example, a
    /// follower never uploads or deletes objects.
    pub(super) fn set_leading(&self, is_leader: bool) {
        self.state().is_leader = is_leader;
        if is_leader {
            self.record(Activity::Check, None);
        } else {
            self.record(Activity::Entries, None);
            self.record(Activity::FullBackups, None);
            self.set_warning(Warning::Removal, None);
            self.set_warning(Warning::Divergence, None);
            self.set_warning(Warning::Corruption, None);
        }
    }

    /// Records the result of an attempt. Logs when the backup starts failing.
    pub(super) fn record(&self, activity: Activity, error: Option<String>) {
        let mut state = self.state();
        let had_error = state.error().is_some();
        state.errors[activity as usize] = error;
        let error = state.error().cloned();
        state.has_logged_failure |= error.is_some();
        let target = state.target.clone();
        drop(state);
        if !had_error && let Some(error) = error {
            tracing::warn!("the backup to {target} fails, and the node keeps retrying: {error}");
        }
    }

    /// Sets or clears a warning. `text` continues a sentence that starts with "the backup to TARGET".
    pub(super) fn set_warning(&self, warning: Warning, text: Option<String>) {
        let mut state = self.state();
        let text = text.map(|text| format!("the backup to {} {text}", state.target));
        let before = std::mem::replace(&mut state.warnings[warning as usize], text.clone());
        drop(state);
        if let (None, Some(text)) = (before, text) {
            tracing::warn!("{text}");
        }
    }

    /// Warns at shutdown if this node's latest writes may not be backed up.
    pub(super) fn warn_if_behind_at_shutdown(&self, journal: &Journal) {
        let state = self.state();
        let is_behind = (state.is_leader || state.lag_problem().is_some())
            && journal.last_command() > state.restorable_index;
        let target = state.target.clone();
        drop(state);
        if is_behind {
            tracing::warn!(
                "the backup to {target} may be missing this node's last writes until the next leader uploads \
                 them. Keep the data directories until kvd snapshot verify shows revision {}",
                journal.revision()
            );
        }
    }

    pub(crate) fn report(&self) -> Report {
        let state = self.state();
        let failure = state.error().map(|error| {
            format!(
                "the backup to {} fails: {error}. Mount, create or repair the target; the backup resumes automatically",
                state.target
            )
        });
        Report {
            lag: state.lag(),
            problem: failure.or_else(|| state.lag_problem()),
            warning: state.warnings.iter().flatten().next().cloned(),
        }
    }
}

impl State {
    fn error(&self) -> Option<&String> {
        self.errors.iter().flatten().next()
    }

    fn lag(&self) -> Duration {
        let oldest = self.pending.front().map_or(self.checked_at, |(_, time)| self.checked_at.min(*time));
        let inherited_lag =
            self.inherited_lag.map_or(Duration::ZERO, |(lag, since, _)| lag + since.elapsed());
        oldest.elapsed().max(inherited_lag)
    }

    fn lag_problem(&self) -> Option<String> {
        let lag = Some(self.lag()).filter(|lag| *lag > MAX_LAG_TIME)?;
        let advice = match self.is_leader {
            true => {
                "unless a large full backup is in progress, check whether the target is slow or unresponsive"
            }
            false => {
                "if the leader reports no problem, the leader and this node are using different backup \
                 locations. Give all nodes one shared directory, or an s3:// bucket"
            }
        };
        Some(format!("the backup to {} is {} s behind: {advice}", self.target, lag.as_secs()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_lag_is_the_age_of_the_oldest_entry_that_the_target_lacks() {
        let health = Health::new("t".into());
        for index in 1..=5000 {
            health.record_applied(index);
            advance(Duration::from_secs(1)).await;
            health.record_restorable(10, Instant::now());
        }
        assert_eq!(health.report().lag, Duration::from_secs(4990));
        assert!(health.report().problem.unwrap().contains("4990 s behind"));
        health.record_restorable(5000, Instant::now());
        assert_eq!(health.report().problem, None);

        health.inherit_lag(Duration::from_secs(100), 5001);
        health.record_restorable(5000, Instant::now());
        assert_eq!(health.report().lag, Duration::from_secs(100));
        health.record_restorable(5001, Instant::now());
        assert_eq!(health.report().lag, Duration::ZERO);
    }

    #[test]
    fn only_progress_is_logged_as_a_recovery() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
        let _guard = tracing::subscriber::set_default(subscriber);
        let recoveries = || std::fs::read_to_string(log.path()).unwrap().matches("working again").count();
        let health = Health::new("t".into());
        health.record_applied(1);
        health.record(Activity::Check, Some("not mounted".into()));
        health.set_leading(true);
        health.record(Activity::Entries, Some("read-only".into()));
        health.set_leading(false);
        health.record_restorable(0, Instant::now());
        assert_eq!(recoveries(), 0);
        health.record_restorable(1, Instant::now());
        health.record_restorable(2, Instant::now());
        assert_eq!(recoveries(), 1);
    }
}
