//! Spawns tasks on the worker threads, which serve clients so that the consensus thread stays responsive.

use std::pin::Pin;

use tokio::runtime::Handle;
use tokio::task::{JoinHandle, JoinSet};

/// A type-erased task. Tokio's task code is monomorphized per future type, so tasks without a result are all boxed as this type.
type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Spawns a task on the caller's runtime.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn::<Task>(Box::pin(task));
}

/// A handle to the worker threads. The default value uses the caller's runtime instead.
#[derive(Clone, Debug, Default)]
pub(crate) struct Workers {
    runtime: Option<Handle>,
    /// The consensus thread, if it also serves lightly loaded connections.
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

    /// Spawns a task that is aborted when the returned future is dropped. Yields `None` if the node shuts down.
    pub(crate) fn run<F: Future<Output: Send> + Send + 'static>(
        &self,
        task: F,
    ) -> impl Future<Output = Option<F::Output>> + use<F> {
        let mut running = JoinSet::new();
        running.spawn_on(task, &self.runtime());
        async move { running.join_next().await?.ok() }
    }
}
