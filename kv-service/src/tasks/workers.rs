//! Spawns tasks on the worker threads, which serve clients so that the consensus thread stays responsive.

use std::pin::Pin;

use tokio::runtime::Handle;
use tokio::task::{JoinHandle, JoinSet};

/// One type for all tasks without a result, because tokio's task code is compiled again for each type of future.
type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Starts a task on the runtime of the caller.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn::<Task>(Box::pin(task));
}

/// A handle to the worker threads. The default has none and uses the caller's runtime, as the simulation requires.
#[derive(Clone, Debug, Default)]
pub(crate) struct Workers {
    runtime: Option<Handle>,
    /// The consensus thread, if it also serves the connections that cause little work.
    shared_thread: Option<Handle>,
}

impl Workers {
    pub(crate) const fn new(runtime: Handle, shared_thread: Option<Handle>) -> Self {
        Self { runtime: Some(runtime), shared_thread }
    }

    pub(crate) const fn shared_thread(&self) -> Option<&Handle> {
        self.shared_thread.as_ref()
    }

    pub(crate) fn count(&self) -> usize {
        self.runtime.as_ref().map_or(1, |runtime| runtime.metrics().num_workers())
    }

    pub(crate) fn runtime(&self) -> Handle {
        self.runtime.clone().unwrap_or_else(Handle::current)
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        self.runtime().spawn::<Task>(Box::pin(task))
    }

    /// Starts a task that ends when the returned future is dropped. The result is `None` if the node stops.
    pub(crate) fn run<F: Future<Output: Send> + Send + 'static>(
        &self,
        task: F,
    ) -> impl Future<Output = Option<F::Output>> + use<F> {
        let mut running = JoinSet::new();
        running.spawn_on(task, &self.runtime());
        async move { running.join_next().await?.ok() }
    }
}
