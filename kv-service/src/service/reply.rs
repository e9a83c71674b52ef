//! The service's responses, and the [`ReplySink`] trait through which each protocol delivers them.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kv_client::command::{KEPT_RESULT_BYTES, MAX_RESULT_BYTES, Outcome};
use kv_client::protocol::{Answer, Body, Reason, Refusal};
use tokio::time::Instant;

use super::admission::Admitted;
use super::cancellation::Cancellation;
use super::client::Client;
use super::isolation::budget::{Share, Use};
use super::isolation::role_limits::{Charge, Unapplied};
use super::reporting::top::{Stage, Trace, WatchGuard};
use super::request::{Request, timeout_refusal};
use crate::limits::TASK_COST_BYTES;
use crate::memory::GrowthPermit;
use crate::service::reporting::metrics::{Kind, Requests};

/// The response to a request.
#[derive(Clone, Debug)]
pub(crate) struct ServiceResponse {
    /// The revision of the store after the write, or at the time of the read.
    pub(crate) revision: u64,
    /// The term of the entry at `index`, or the node's current term if the response refers to no entry.
    pub(crate) term: u64,
    /// For a write, the index of its entry. Otherwise, the last applied index that the service has seen.
    pub(crate) index: u64,
    pub(crate) result: Result<Answer, Refusal>,
    /// The data that belongs to the response, for example the value of a key.
    pub(crate) data: Bytes,
}

impl ServiceResponse {
    /// Whether the request had no effect and the node should retry it on the client's behalf. etcd clients do not retry
    /// writes, because no error tells them that a write had no effect.
    pub(crate) const fn must_retry(&self) -> bool {
        matches!(
            self.result,
            Err(Refusal::Busy
                | Refusal::NoLeader
                | Refusal::NotLeader { .. }
                | Refusal::NotApplied(Reason::LeadershipLost | Reason::Transferring))
        )
    }
}

/// Identifies a request. Unique within its [`ReplySink`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CallId(pub(crate) u64);

/// Sends responses to a client. Each protocol has its own implementation.
pub(crate) trait ReplySink: Send + Sync + 'static {
    /// The connection that the requests arrived on.
    fn client(&self) -> &Client;

    /// Whether the client is still waiting for the response.
    fn is_awaited(&self, call: CallId) -> bool;

    /// Completes when the client stops waiting. A call has at most one such future at a time.
    fn ended(&self, call: CallId) -> BoxFuture<'_, ()>;

    /// Whether the sink needs the outcome of a write that is on its way when the call ends.
    fn needs_outcome(&self) -> bool {
        false
    }

    /// Sends a response. Does nothing if one was already sent or the deadline has passed.
    fn respond(&self, call: CallId, response: ServiceResponse);

    /// Sets the refusal that the client receives if the request times out.
    fn set_timeout_refusal(&self, call: CallId, refusal: Refusal);
}

/// A handle for responding to one request. Only the first response is delivered.
pub(crate) struct Reply {
    cancellation: Cancellation,
    metrics: Option<(Arc<Requests>, Kind, Instant)>,
    /// Whether the request is read-only, and therefore safe to retry.
    is_read: bool,
    admitted: Option<Box<Admitted>>,
    _growth: GrowthPermit,
    _unapplied: Option<Unapplied>,
    /// The memory charged for a request that runs in its own task. See [`in_task`](Self::in_task).
    _memory: Option<Arc<Share>>,
    trace: Option<Trace>,
    _watching: Option<WatchGuard>,
}

impl Reply {
    pub(crate) fn new(sink: Arc<dyn ReplySink>, call: CallId, deadline: Instant) -> Self {
        Self {
            cancellation: Cancellation { sink, call, deadline },
            metrics: None,
            is_read: false,
            admitted: None,
            _growth: GrowthPermit::NONE,
            _unapplied: None,
            _memory: None,
            trace: None,
            _watching: None,
        }
    }

    /// Attaches a trace for the slow request log.
    pub(crate) fn with_trace(self, trace: Option<Trace>) -> Self {
        Self { trace, ..self }
    }

    pub(super) fn enter(&mut self, stage: Stage) {
        if let Some(trace) = &mut self.trace {
            trace.enter(stage);
        }
    }

    /// Keeps a request out of the slow request log, because the client asked for it to wait.
    pub(super) fn exclude_from_slow_log(&self) {
        self.trace.iter().for_each(Trace::discard);
    }

    /// Measures the time until the response to `request`.
    pub(super) fn for_request(self, requests: &Arc<Requests>, request: &Request) -> Self {
        let metrics =
            Some((Arc::clone(requests), Kind::from_body(&request.body), request.context.started_at));
        let _watching = if matches!(request.body, Body::Watch(_)) { self.client().watching() } else { None };
        Self { metrics, is_read: !request.is_change(), _watching, ..self }
    }

    pub(super) fn with_admission(self, admitted: Admitted) -> Self {
        Self { admitted: Some(Box::new(admitted)), ..self }
    }

    /// Releases the memory and permits that admission control has granted.
    pub(super) fn release_admission(&mut self) {
        self.admitted = None;
        self._growth = GrowthPermit::NONE;
    }

    pub(super) fn with_growth(self, growth: GrowthPermit) -> Self {
        Self { _growth: growth, ..self }
    }

    pub(super) fn with_unapplied(self, unapplied: Option<Unapplied>) -> Self {
        Self { _unapplied: unapplied, ..self }
    }

    /// The maximum size of unpaginated results that the node has memory for. See [`Admitted::result_bytes`].
    pub(super) fn result_bytes(&self) -> Option<usize> {
        self.admitted.as_ref()?.result_bytes
    }

    /// See [`Admitted::charge`].
    pub(super) fn charge(&self) -> Option<&Charge> {
        self.admitted.as_ref()?.charge.as_ref()
    }

    /// Charges the memory for `request` and its task until the reply is dropped.
    pub(super) fn in_task(mut self, request: Share) -> Self {
        self.enter(Stage::Execute);
        let memory = self.client().memory.charge(Use::Running, request.bytes() + TASK_COST_BYTES);
        Self { _memory: Some(Arc::new(memory)), ..self }
    }

    pub(super) fn client(&self) -> &Client {
        self.cancellation.sink.client()
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.cancellation.sink.is_awaited(self.cancellation.call)
    }

    pub(super) const fn cancellation(&self) -> &Cancellation {
        &self.cancellation
    }

    /// Like [`Cancellation::run`], but counts the request as failed if the call ends first. The caller then drops the
    /// request without a response.
    pub(super) async fn wait<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let output = self.cancellation.run(work).await;
        if output.is_none() {
            self.record(Some(&timeout_refusal(!self.is_read)));
        }
        output
    }

    /// Like [`wait`](Self::wait), for a write that may be on its way. If the call ends and its sink
    /// [needs the outcome](ReplySink::needs_outcome), the wait goes on without the write's permits. So `outcome` must
    /// itself send nothing after the end.
    pub(super) async fn wait_for_outcome<T>(
        &mut self,
        mut outcome: Pin<&mut impl Future<Output = T>>,
    ) -> Option<T> {
        if !self.cancellation.sink.needs_outcome() {
            return self.wait(outcome).await;
        }
        if let Some(output) = self.cancellation.run(outcome.as_mut()).await {
            return Some(output);
        }
        self.release_admission();
        Some(outcome.await)
    }

    /// Sends `response`, unless the call ends before it is ready.
    pub(super) async fn send_when_ready(&self, response: impl Future<Output = ServiceResponse>) {
        if let Some(response) = self.wait(Box::pin(response)).await {
            self.send(response);
        }
    }

    fn record(&self, refusal: Option<&Refusal>) {
        if let Some((requests, kind, began)) = &self.metrics {
            requests.record(*kind, *began, refusal);
        }
    }

    /// Whether `bytes` of response data fit in the client's budget. Small responses are covered by the request's own
    /// reservation.
    pub(super) fn has_memory(&self, bytes: usize) -> bool {
        bytes <= KEPT_RESULT_BYTES || self.client().memory.admits(Use::Unread, bytes)
    }

    /// Drops response data that does not fit in the client's memory budget.
    fn fit_to_budget(&self, response: &mut ServiceResponse) {
        let (client, bytes) = (self.client(), response.data.len());
        if self.is_read && self.is_awaited() && !self.has_memory(bytes) {
            (response.result, response.data) = (Err(Refusal::Busy), Bytes::new());
        }
        let Some(reserved) = self.admitted.as_ref().and_then(|admitted| admitted.results.as_ref()) else {
            return;
        };
        client.record_result_size(bytes);
        // If the client is not reading its responses, send a write's outcome without the results. Returning `Busy` would
        // wrongly imply that the write was not applied.
        if bytes > reserved.bytes()
            && client.memory.is_overdrawn()
            && client.memory.held(&[Use::Unread]) > MAX_RESULT_BYTES
            && let Ok(Answer::Applied(Outcome::Ran { dropped, .. })) = &mut response.result
        {
            (*dropped, response.data) = (true, Bytes::new());
        }
    }

    /// See [`ReplySink::respond`].
    pub(super) fn send(&self, mut response: ServiceResponse) {
        self.fit_to_budget(&mut response);
        self.record(response.result.as_ref().err());
        if let Some(trace) = &self.trace {
            trace.end_with_response(&response, || self.is_awaited());
        }
        self.cancellation.sink.respond(self.cancellation.call, response);
    }

    /// See [`ReplySink::set_timeout_refusal`].
    pub(super) fn set_timeout_refusal(&self, refusal: Refusal) {
        self.cancellation.sink.set_timeout_refusal(self.cancellation.call, refusal);
    }
}
