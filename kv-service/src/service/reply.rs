//! Defines the answers of the service, and how a protocol sends them to its clients.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::protocol::{Answer, Refusal};
use tokio::time::Instant;

use crate::service::metrics::{Kind, Requests};

/// The answer to a request.
#[derive(Clone, Debug)]
pub(crate) struct Answered {
    /// The revision of the store after the write, or at the time of the read.
    pub(crate) revision: u64,
    /// The term of the entry at `index`, or the node's current term if the answer refers to no entry.
    pub(crate) term: u64,
    /// For a write, the index of its entry. Otherwise, the last applied index that the service has seen.
    pub(crate) index: u64,
    pub(crate) result: Result<Answer, Refusal>,
    /// The data that belongs to the answer, for example the value of a key.
    pub(crate) data: Bytes,
}

/// Whether a read should still be executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Demand {
    /// The read should be executed.
    Wanted,
    /// The client has too many unread answers, so the service refuses to read the store for it.
    Full,
    /// The time limit of the read has passed, or the client has closed the connection.
    Over,
}

/// Identifies a request of an [`Outlet`]. No two requests of the same outlet have the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CallId(pub(crate) u64);

/// Sends answers to a client. Each protocol has its own implementation.
pub(crate) trait Outlet: Send + Sync + 'static {
    /// Whether a read should still be executed.
    fn demand(&self, call: CallId) -> Demand;

    /// Answers a request. Does nothing if the request is already answered, or if its time limit has
    /// passed.
    fn answer(&self, call: CallId, answered: Answered);

    /// Sets the refusal that the client receives if the request times out.
    fn set_late_refusal(&self, call: CallId, refusal: Refusal);
}

/// Answers one request. All clones answer the same request, and the client gets only the first
/// answer.
#[derive(Clone)]
pub(crate) struct Reply {
    outlet: Arc<dyn Outlet>,
    call: CallId,
    measured: Option<(Arc<Requests>, Kind, Instant)>,
}

impl Reply {
    pub(crate) fn new(outlet: Arc<dyn Outlet>, call: CallId) -> Self {
        Self { outlet, call, measured: None }
    }

    /// Measures the time from `began` until the answer.
    pub(super) fn measured(self, requests: &Arc<Requests>, kind: Kind, began: Instant) -> Self {
        Self { measured: Some((Arc::clone(requests), kind, began)), ..self }
    }

    /// See [`Outlet::demand`].
    pub(super) fn demand(&self) -> Demand {
        self.outlet.demand(self.call)
    }

    /// See [`Outlet::answer`].
    pub(super) fn send(&self, answered: Answered) {
        if let Some((requests, kind, began)) = &self.measured {
            requests.answered(*kind, *began, answered.result.as_ref().err());
        }
        self.outlet.answer(self.call, answered);
    }

    /// See [`Outlet::set_late_refusal`].
    pub(super) fn set_late_refusal(&self, refusal: Refusal) {
        self.outlet.set_late_refusal(self.call, refusal);
    }
}
