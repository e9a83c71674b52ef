//! Starts and stops the threads of a node.

use std::num::NonZero;
use std::thread::available_parallelism;
use std::time::Duration;

use tokio::runtime::Builder;

use super::{RunError, StartError};
use crate::config::ExtraSettings;
use crate::limits::affordable_workers;
use crate::log_queue::RunningNode;
use crate::memory::trim_idle_workers;
use crate::tasks::workers::Workers;

/// The maximum time to wait for background threads after the node has stopped.
const THREADS_TIMEOUT: Duration = Duration::from_secs(1);

/// With at most this many cores, waking a worker costs more than a small request.
const FEW_CORES: usize = 2;

/// A worker looks for new work after this many tasks, so that a request waits behind only a few expensive tasks.
const TASKS_BETWEEN_CHECKS: u32 = 15;

/// Runs a node. This thread becomes its consensus thread.
pub(super) fn block_on(
    settings: &ExtraSettings,
    node: impl AsyncFnOnce(Workers) -> Result<(), RunError>,
) -> Result<(), RunError> {
    let _until_stopped = RunningNode::new();
    let cores = available_parallelism().map_or(1, NonZero::get);
    let consensus = Builder::new_current_thread().enable_all().build().map_err(StartError::Runtime)?;
    let affordable = settings.memory.map_or(usize::MAX, |limit| affordable_workers(limit.bytes()));
    let count = settings.client_threads.map_or(cores.min(affordable), |count| count.max(1) as usize);
    let mut builder = Builder::new_multi_thread();
    if count > affordable {
        trim_idle_workers(&mut builder);
    }
    let workers = builder
        .worker_threads(count)
        .thread_name("kv-client")
        .event_interval(TASKS_BETWEEN_CHECKS)
        .enable_all()
        .build()
        .map_err(StartError::Runtime)?;
    let is_shared = settings.client_threads.is_none() && cores <= FEW_CORES;
    let shared_thread = is_shared.then(|| consensus.handle().clone());
    let result = consensus.block_on(node(Workers::new(workers.handle().clone(), shared_thread)));
    // The workers stop first, because their tasks can have timers of the consensus thread.
    workers.shutdown_timeout(THREADS_TIMEOUT);
    consensus.shutdown_timeout(THREADS_TIMEOUT);
    result
}
