//! A future that completes once a request is queued for the node's task.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

/// A submitted request. The caller must await this future. If the queue of the node was full, the future
/// waits for a free slot and then sends the request.
#[must_use = "if the queue of the node is full, the request is sent only when this is awaited"]
pub struct Submitted(Option<Pin<Box<dyn Future<Output = ()> + Send>>>);

impl Submitted {
    /// A future that is ready at once, for a request that is already queued or does not go to the node.
    pub const fn done() -> Self {
        Self(None)
    }

    /// A future that sends the request when the node's queue has a free slot.
    pub(super) fn waiting(sending: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(Some(Box::pin(sending)))
    }
}

impl Future for Submitted {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().map_or(Poll::Ready(()), |sending| sending.as_mut().poll(context))
    }
}

impl fmt::Debug for Submitted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Submitted").field("is_waiting", &self.0.is_some()).finish()
    }
}
