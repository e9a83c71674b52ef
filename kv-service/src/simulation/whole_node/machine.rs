//! A simulated machine: a tokio runtime that runs only when the simulation calls it, with its own paused clock.
//!
//! Invariant (one thread at a time): while async tasks run, a placeholder job occupies the only blocking thread. Real
//! blocking jobs run only while the async tasks are stopped. The OS scheduler therefore cannot affect a run.

use std::mem;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use tokio::runtime::{Builder, LocalOptions, LocalRuntime, RngSeed};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::advance;

/// The step in which simulated time advances.
pub(super) const TICK: Duration = Duration::from_millis(10);

/// Dropping a machine aborts all its tasks at once, as if the process were killed.
pub(super) struct Machine {
    /// Dropping this sender ends the job that occupies the blocking thread. It must be dropped before the runtime.
    gate: Option<Sender<()>>,
    runtime: LocalRuntime,
    idle: Arc<Notify>,
    now: Duration,
    /// Stalls all blocking jobs, to simulate long-running work.
    pub(super) stalls_jobs: bool,
    /// Runs only one round of blocking jobs per step, so that follow-up jobs wait for the next step.
    pub(super) has_slow_jobs: bool,
}

impl Machine {
    pub(super) fn new(seed: u64, now: Duration) -> Self {
        let idle = Arc::new(Notify::new());
        let on_park = Arc::clone(&idle);
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .max_blocking_threads(1)
            .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
            .on_thread_park(move || on_park.notify_waiters())
            .build_local(LocalOptions::default())
            .unwrap();
        let mut machine = Self { gate: None, runtime, idle, now, stalls_jobs: false, has_slow_jobs: false };
        machine.run_blocking_jobs();
        machine
    }

    pub(super) fn spawn<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> JoinHandle<T> {
        self.runtime.spawn_local(task)
    }

    /// Advances the clock to `now`, and runs the tasks until all are idle.
    pub(super) fn run(&mut self, now: Duration) {
        let mut may_run_jobs = !self.stalls_jobs;
        loop {
            let elapsed = now - mem::replace(&mut self.now, now);
            self.runtime.block_on(async {
                advance(elapsed).await;
                self.idle.notified().await;
            });
            if !may_run_jobs || self.runtime.metrics().blocking_queue_depth() == 0 {
                return;
            }
            self.run_blocking_jobs();
            may_run_jobs = !self.has_slow_jobs;
        }
    }

    /// Runs the queued blocking jobs, then occupies their thread with a new placeholder job. The placeholder also keeps
    /// tokio from auto-advancing the clock.
    fn run_blocking_jobs(&mut self) {
        let ((gate, closed), (started, has_started)) = (channel::<()>(), channel::<()>());
        self.runtime.spawn_blocking(move || {
            drop(started);
            closed.recv().unwrap_err();
        });
        self.gate = Some(gate);
        has_started.recv().unwrap_err();
    }
}
