//! Whether the continuous backup of this node works, for the status and the metrics.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kv_client::protocol::BACKUP_NOTE;

/// With a longer lag, the node reports a problem.
const MAX_LAG_TIME: Duration = Duration::from_secs(30);

/// The two kinds of work, which fail separately.
#[derive(Clone, Copy, Debug)]
pub(super) enum Work {
    Entries,
    FullBackups,
}

/// Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct Health(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    target: String,
    /// The error of the last attempt of each kind of work.
    errors: [Option<String>; 2],
    /// The last time at which this node had nothing left to store.
    complete_at: Instant,
}

#[derive(Clone, Debug)]
pub(crate) struct Report {
    /// The age of the oldest write that the target may lack. It grows while a call hangs, too.
    pub(crate) lag: Duration,
    /// What is wrong, and what to do.
    pub(crate) problem: Option<String>,
}

impl Health {
    pub(super) fn new(target: String) -> Self {
        Self(Arc::new(Mutex::new(State { target, errors: [None, None], complete_at: Instant::now() })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn complete_at(&self, time: Instant) {
        self.state().complete_at = time;
    }

    /// Records the result of an attempt, and logs the start and the end of a series of errors.
    pub(super) fn record(&self, work: Work, error: Option<String>) {
        let (before, target) = {
            let mut state = self.state();
            (std::mem::replace(&mut state.errors[work as usize], error.clone()), state.target.clone())
        };
        match (before, error) {
            (None, Some(error)) => {
                tracing::warn!("the backup to {target} fails, and the node retries: {error}")
            }
            (Some(_), None) => tracing::info!("the backup to {target} no longer fails"),
            _ => {}
        }
    }

    pub(crate) fn report(&self) -> Report {
        let state = self.state();
        let (target, lag) = (&state.target, state.complete_at.elapsed());
        let problem = match state.errors.iter().flatten().next() {
            Some(error) => Some(format!(
                "{BACKUP_NOTE} {target} fails: {error}. Mount, create or repair the target, and the backup continues \
                 by itself"
            )),
            None => (lag > MAX_LAG_TIME).then(|| {
                format!(
                    "{BACKUP_NOTE} {target} is {} s behind: unless a large full backup is in progress, check whether the \
                     target is slow or hangs",
                    lag.as_secs()
                )
            }),
        };
        Report { lag, problem }
    }
}
