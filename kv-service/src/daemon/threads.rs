//! Starts and stops the threads of a node.

use std::time::Duration;

use tokio::runtime::Builder;

use super::{RunError, StartError};
use crate::config::ThreadsConfig;
use crate::config::logging::log_queue::RunningNode;
use crate::memory::trim_idle_workers;
use crate::tasks::workers::Workers;

/// The maximum time to wait for background threads after the node has stopped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Workers poll for I/O events after this many tasks, so that a new request waits behind only a few expensive ones.
const EVENT_INTERVAL: u32 = 15;

/// Runs a node. This thread becomes its consensus thread.
pub(super) fn block_on(
    config: ThreadsConfig,
    node: impl AsyncFnOnce(Workers) -> Result<(), RunError>,
) -> Result<(), RunError> {
    let _running = RunningNode::new();
    let consensus = Builder::new_current_thread().enable_all().build().map_err(StartError::Runtime)?;
    let mut builder = Builder::new_multi_thread();
    if config.trims_idle_workers {
        trim_idle_workers(&mut builder);
    }
    let workers = builder
        .worker_threads(config.workers)
        .thread_name("kv-client")
        .event_interval(EVENT_INTERVAL)
        .enable_all()
        .build()
        .map_err(StartError::Runtime)?;
    let shared_thread = config.shares_consensus_thread.then(|| consensus.handle().clone());
    let result = consensus.block_on(node(Workers::new(workers.handle().clone(), shared_thread)));
    // Stop the workers first, because their tasks may hold timers that belong to the consensus runtime.
    workers.shutdown_timeout(SHUTDOWN_TIMEOUT);
    consensus.shutdown_timeout(SHUTDOWN_TIMEOUT);
    result
}
