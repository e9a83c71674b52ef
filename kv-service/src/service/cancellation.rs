//! Tells the service when a call has ended.
//!
//! Invariant (ended call): a call ends at its deadline, or when its client cancels it or disconnects. From then on the
//! node sends and proposes nothing for it. Every wait of a request runs under [`Cancellation::run`], which drops the
//! wait, and the request's memory and permits with it.
//!
//! A request that the Raft node or a peer's connection has already accepted cannot be recalled.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use tokio::sync::watch;
use tokio::time::Instant;

use super::reply::{CallId, ReplySink};

/// Observes the end of one call.
#[derive(Clone)]
pub(super) struct Cancellation {
    pub(super) sink: Arc<dyn ReplySink>,
    pub(super) call: CallId,
    pub(super) deadline: Instant,
}

impl Cancellation {
    /// Reads the clock, because after a pause of the process the sink's timer may be the last to run.
    pub(super) fn has_ended(&self) -> bool {
        Instant::now() >= self.deadline || !self.sink.is_awaited(self.call)
    }

    /// Runs `work` until it completes or the call ends. Never polls `work` after the end. Pin a large future before
    /// passing it, or the returned future contains it twice.
    pub(super) async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        let mut ended = None;
        poll_fn(|context| {
            if self.has_ended() {
                return Poll::Ready(None);
            }
            if let Poll::Ready(output) = work.as_mut().poll(context) {
                return Poll::Ready(Some(output));
            }
            let ended = ended.get_or_insert_with(|| self.sink.ended(self.call));
            ended.as_mut().poll(context).map(|()| None)
        })
        .await
    }
}

/// Ends a call whose caller keeps waiting, because it must undo a write that was already on its way.
#[derive(Clone)]
pub(crate) struct Withdrawal {
    guard: watch::Receiver<()>,
    expires: Option<Instant>,
}

impl Withdrawal {
    /// The call is withdrawn when the returned guard is dropped, which its owner must do by `expires`.
    pub(crate) fn new(expires: Option<Instant>) -> (Self, impl Send) {
        let (sender, guard) = watch::channel(());
        (Self { guard, expires }, sender)
    }

    pub(super) fn has_happened(&self) -> bool {
        self.guard.has_changed().is_err() || self.expires.is_some_and(|expires| Instant::now() >= expires)
    }

    pub(super) async fn happened(&self) {
        _ = self.guard.clone().changed().await;
    }
}
