//! Cancels a task's work when the task's owner drops a [`CancelOnDrop`].
//!
//! Unlike tokio's `abort`, cancellation stops only one future, and the rest of the task keeps running. So the
//! task can still report a result, for example that a snapshot transfer has failed.

use std::future::Future;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// The owner's half of a cancellation pair. Dropping it cancels the work.
#[derive(Debug)]
pub(crate) struct CancelOnDrop {
    _sender: oneshot::Sender<!>,
}

/// The task's half of a cancellation pair.
#[derive(Debug)]
pub(crate) struct CancelToken {
    /// `None` after the cancellation.
    receiver: Option<oneshot::Receiver<!>>,
}

pub(crate) fn cancellation() -> (CancelOnDrop, CancelToken) {
    let (sender, receiver) = oneshot::channel();
    (CancelOnDrop { _sender: sender }, CancelToken { receiver: Some(receiver) })
}

/// Spawns a task. When the returned value is dropped, the task drops `work` and ends.
pub(crate) fn spawn_cancellable(
    runtime: &Handle,
    work: impl Future<Output = ()> + Send + 'static,
) -> CancelOnDrop {
    let (owner, mut cancel) = cancellation();
    runtime.spawn(async move { cancel.run_until_cancelled(work).await });
    owner
}

impl CancelToken {
    /// Runs `work` to completion, or returns `None` if cancelled first. Once cancelled, always returns `None`
    /// immediately.
    pub(crate) async fn run_until_cancelled<F: Future>(&mut self, work: F) -> Option<F::Output> {
        let receiver = self.receiver.as_mut()?;
        tokio::select! {
            biased;
            _cancelled = receiver => {
                self.receiver = None;
                None
            }
            done = work => Some(done),
        }
    }
}
