//! Collects the responses of one connection until its task writes them.
//!
//! The node's task produces many responses per loop iteration, and encodes them directly into the connection's buffer.
//! The connection's task then wakes once per iteration, and writes them all with one system call.
//!
//! Invariant (bounded-outbox): the connection accepts no requests while more than [`MAX_UNREAD_BYTES`] are unsent.
//! Responses to requests already in flight are bounded by the memory budget.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use bytes::Buf;
use futures_util::future::BoxFuture;
use kv_client::internal::LONG_REPLY_LIMITS;
use kv_client::protocol::{Refusal, Reply};
use parking_lot::{Mutex, MutexGuard};
use raft_net::frame::WriteBuffer;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::pending::{Waiter, Waiting};
use crate::limits::MAX_UNREAD_BYTES;
use crate::service::{CallId, Client, ReplySink, ServiceResponse, Share, Use};

/// The waiting requests and the unsent responses of one connection.
#[derive(Debug)]
pub(crate) struct Outbox {
    client: Arc<Client>,
    state: Mutex<State>,
    filled: Notify,
}

#[derive(Debug)]
struct State {
    waiting: Waiting,
    frames: WriteBuffer,
    protocol: u16,
    /// The memory reserved for `frames`.
    memory: Share,
    /// The buffer in which each head is encoded, so that a response needs no allocation.
    head: Vec<u8>,
    /// Whether a response was too long for a frame, so that the connection must be closed.
    broken: bool,
}

/// The state of a connection's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct View {
    /// The number of requests that wait for a response.
    pub(crate) waiting: usize,
    /// Whether the unsent responses exceed `MAX_UNREAD_BYTES`, because the client is not reading them.
    pub(crate) full: bool,
    /// When to call [`Outbox::expire`] next. `None` means that no request is pending.
    pub(crate) wake_at: Option<Instant>,
}

impl Outbox {
    pub(crate) fn new(client: Arc<Client>, protocol: u16) -> Self {
        let memory = client.memory.charge(Use::Unread, 0);
        let frames = WriteBuffer::new(LONG_REPLY_LIMITS);
        let state =
            State { waiting: Waiting::default(), frames, protocol, memory, head: Vec::new(), broken: false };
        Self { client, state: Mutex::new(state), filled: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Registers a pending request. Pass the returned ID to `respond` to send its response.
    pub(crate) fn add(&self, request: Waiter) -> CallId {
        self.state().waiting.add(request)
    }

    pub(crate) fn view(&self) -> View {
        let state = self.state();
        View { waiting: state.waiting.len(), full: state.is_full(), wake_at: state.waiting.wake_at() }
    }

    /// Responds to the requests whose deadline has passed.
    pub(crate) fn expire(&self, now: Instant, make_response: impl Fn(Refusal) -> ServiceResponse) {
        let mut state = self.state();
        for request in state.waiting.expire(now) {
            state.push(request.id, make_response(request.timeout_refusal));
        }
    }

    /// Answers a request that is refused at once, and so was never passed to [`add`](Self::add).
    pub(crate) fn respond_now(&self, id: u64, response: ServiceResponse) {
        self.state().push(id, response);
    }

    /// Moves the unsent responses into `out`, and their memory reservation into `memory`. Both must be empty. Returns
    /// `false` if the connection must be closed.
    pub(crate) fn take_frames(&self, out: &mut WriteBuffer, memory: &mut Share) -> bool {
        let mut state = self.state();
        debug_assert!(!out.has_remaining(), "the earlier responses must be written first");
        std::mem::swap(&mut state.frames, out);
        std::mem::swap(&mut state.memory, memory);
        !state.broken
    }

    /// Waits until the outbox may contain new responses.
    pub(crate) async fn filled(&self) {
        self.filled.notified().await;
    }

    /// Removes all requests, because the connection has ended. Later responses are dropped.
    pub(crate) fn close(&self) {
        let mut state = self.state();
        state.waiting.clear();
        state.frames = WriteBuffer::new(LONG_REPLY_LIMITS);
        state.memory.resize(0);
    }
}

impl ReplySink for Outbox {
    fn client(&self) -> &Client {
        &self.client
    }

    fn is_awaited(&self, call: CallId) -> bool {
        self.state().waiting.get_mut(call).is_some()
    }

    fn ended(&self, call: CallId) -> BoxFuture<'_, ()> {
        Box::pin(poll_fn(move |context| match self.state().waiting.get_mut(call) {
            Some(request) => {
                request.waker = Some(context.waker().clone());
                Poll::Pending
            }
            None => Poll::Ready(()),
        }))
    }

    fn respond(&self, call: CallId, response: ServiceResponse) {
        let mut state = self.state();
        if let Some(request) = state.waiting.remove(call) {
            state.push(request.id, response);
            drop(state);
            self.filled.notify_one();
        }
    }

    fn set_timeout_refusal(&self, call: CallId, refusal: Refusal) {
        if let Some(request) = self.state().waiting.get_mut(call) {
            request.timeout_refusal = refusal;
        }
    }
}

impl State {
    fn is_full(&self) -> bool {
        self.frames.remaining() > MAX_UNREAD_BYTES
    }

    fn push(&mut self, id: u64, response: ServiceResponse) {
        let ServiceResponse { revision, term, index, mut result, data } = response;
        if self.protocol < 3 && matches!(result, Err(Refusal::RoleFull { .. } | Refusal::RoleTooFast { .. }))
        {
            result = Err(Refusal::NoRoom);
        }
        self.head.clear();
        postcard::serialize_with_flavor(&Reply { id, revision, term, index, result }, &mut self.head)
            .expect("plain data written to memory cannot fail");
        if let Err(error) = self.frames.push(&self.head, [&data]) {
            tracing::error!(%error, "a response exceeds the protocol's size limit; closing the connection");
            self.broken = true;
        }
        // Rounding up to whole pages updates the shared counters less often.
        self.memory.resize(self.frames.remaining().next_multiple_of(4 << 10));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_client::FRAME_LIMITS;
    use kv_client::protocol::{Answer, ProtocolRange, Reason};

    use super::*;

    fn outbox() -> Outbox {
        Outbox::new(Client::new(&crate::service::Budget::new(256 << 20), None), ProtocolRange::OURS.newest)
    }

    fn response(length: usize) -> ServiceResponse {
        let result = Ok(Answer::Value(None));
        ServiceResponse { revision: 1, term: 1, index: 1, result, data: vec![0; length].into() }
    }

    fn request(id: u64, millis: u64) -> Waiter {
        let deadline = Instant::now() + Duration::from_millis(millis);
        Waiter::new(id, deadline, Refusal::Unknown(Reason::DeadlinePassed), Share::none())
    }

    fn drain_bytes(outbox: &Outbox) -> usize {
        let mut out = WriteBuffer::new(FRAME_LIMITS);
        assert!(outbox.take_frames(&mut out, &mut Share::none()));
        out.remaining()
    }

    #[test]
    fn a_request_is_answered_once_by_its_outcome_or_by_its_deadline() {
        let outbox = outbox();
        let (first, second) = (outbox.add(request(1, 60_000)), outbox.add(request(2, 0)));
        outbox.respond(first, response(0));
        assert!(drain_bytes(&outbox) > 0);
        outbox.expire(Instant::now(), |refusal| ServiceResponse { result: Err(refusal), ..response(0) });
        assert!(drain_bytes(&outbox) > 0);
        for call in [first, second] {
            outbox.respond(call, response(0));
            assert!(!outbox.is_awaited(call));
        }
        assert_eq!((drain_bytes(&outbox), outbox.view().waiting), (0, 0));
    }

    #[test]
    fn a_full_outbox_blocks_new_requests_but_accepts_responses() {
        let outbox = outbox();
        let calls = [1, 2, 3].map(|id| outbox.add(request(id, 60_000)));
        for (call, is_full) in calls.into_iter().zip([false, false, true]) {
            assert_eq!((outbox.view().full, outbox.is_awaited(call)), (is_full, true));
            outbox.respond(call, response(MAX_UNREAD_BYTES / 2 + 1));
        }
        assert!(drain_bytes(&outbox) > 3 * MAX_UNREAD_BYTES / 2);
        assert!(!outbox.view().full);
    }

    #[test]
    fn an_oversized_response_closes_the_connection() {
        let outbox = outbox();
        let longest = LONG_REPLY_LIMITS.tail_bytes as usize;
        outbox.respond_now(1, response(longest));
        assert!(drain_bytes(&outbox) > longest);
        outbox.respond_now(1, response(longest + 1));
        assert!(!outbox.take_frames(&mut WriteBuffer::new(FRAME_LIMITS), &mut Share::none()));
    }

    #[test]
    fn the_timeout_refusal_can_be_replaced() {
        let outbox = outbox();
        let call = outbox.add(request(1, 0));
        let refusal = Refusal::RevisionNotReached { wanted: 9, found: 4 };
        outbox.set_timeout_refusal(call, refusal.clone());
        outbox.expire(Instant::now(), |actual| {
            assert_eq!(actual, refusal);
            response(0)
        });
        assert!(drain_bytes(&outbox) > 0);
    }
}
