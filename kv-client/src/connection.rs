//! One connection to one node. A connection carries many requests at the same time, and replies
//! arrive in any order.
//!
//! A [`Connection`] is only a handle. A separate task, the [driver](driver::Driver), owns the stream. Callers pass
//! their requests to the driver and wait for the results. Requests that arrive while the driver writes to the stream
//! are batched into the next write. The driver also fails requests that have reached their deadline.
//!
//! Invariant (sent is known): Only the driver sends, completes and fails requests. For each failed request,
//! the driver therefore knows whether the request may have been sent. A request that ended before it was sent
//! is never sent later.
//!
//! Invariant (bounded in flight): Each request holds one of [`MAX_IN_FLIGHT`] slots until it ends. The
//! unbounded channel to the driver therefore never contains more than [`MAX_IN_FLIGHT`] requests.

pub(crate) mod deadline;
mod driver;
mod handshake;
pub(crate) mod leader_check;
pub(crate) mod timeouts;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raft_net::frame::FrameLimits;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use self::leader_check::{LeaderCheck, StartLeaderQuery};
use self::timeouts::Timeouts;
use crate::command::MAX_COMMAND_BYTES;
use crate::error::Problem;
use crate::protocol::{Answer, Body, ClientHello, Reply, Welcome};
use crate::response::Response;
use raft_net::connector::BoxStream;

/// Frame size limits for both directions. The head (the encoded message) must be able to hold the member list, or a
/// range query with its `start`, `end` and `after` keys. The tail (the raw payload) must be able to hold the largest
/// command.
pub const FRAME_LIMITS: FrameLimits =
    FrameLimits { head_bytes: 64 * 1024, tail_bytes: MAX_COMMAND_BYTES as u32 };

/// The frame limits for replies, large enough for the longest key, and for a watch event with maximum-size old and new
/// values. The head limit also applies to requests.
pub const LONG_REPLY_LIMITS: FrameLimits = FrameLimits {
    head_bytes: 2 * FRAME_LIMITS.head_bytes,
    tail_bytes: 2 * crate::command::Limits::WIDE.value_bytes as u32 + FRAME_LIMITS.tail_bytes,
};

/// The maximum number of requests in flight on one connection.
const MAX_IN_FLIGHT: usize = 1024;

/// A handle to an open connection. The connection closes when its last handle is dropped.
#[derive(Debug)]
pub(crate) struct Connection {
    welcome: Welcome,
    forwards: bool,
    link: Arc<LinkStats>,
    slots: Arc<Semaphore>,
    calls: mpsc::UnboundedSender<Call>,
    /// Whether the node has refused a request because the login is no longer valid.
    is_logged_out: AtomicBool,
}

/// What the handshake and the driver have observed about the network path.
#[derive(Debug)]
struct LinkStats {
    round_trip: Duration,
    is_receiving: AtomicBool,
}

/// A request that was passed to the driver.
#[derive(Debug)]
struct Call {
    body: Body,
    tail: Bytes,
    caller: Caller,
}

/// The part of a request that the driver keeps until the request ends.
#[derive(Debug)]
struct Caller {
    timeouts: Timeouts,
    payload_bytes: usize,
    result_tx: oneshot::Sender<Result<ReplyFrame, RequestError>>,
    /// The request's permit from `Connection::slots`, which limits the requests in flight.
    _slot: OwnedSemaphorePermit,
}

/// A reply with its raw payload (the tail of the frame).
#[derive(Debug)]
struct ReplyFrame {
    reply: Reply,
    tail: Bytes,
}

/// A request that was refused or received no valid reply.
#[derive(Debug)]
pub(crate) struct RequestError {
    /// Whether the node may have executed the request. If false, it never will.
    pub(crate) may_be_applied: bool,
    pub(crate) problem: Problem,
}

impl RequestError {
    /// Creates the error for a request that was never sent.
    pub(crate) const fn not_sent(problem: Problem) -> Self {
        Self { may_be_applied: false, problem }
    }
}

impl Connection {
    /// Performs the handshake on `stream` and starts the driver. The method has no timeout, so the caller must set
    /// one.
    pub(crate) async fn open(
        mut stream: BoxStream,
        hello: &ClientHello,
        start_query: StartLeaderQuery,
    ) -> Result<Self, Problem> {
        let started_at = Instant::now();
        let (welcome, incoming) = handshake::exchange_hellos(&mut stream, hello).await?;
        let (calls, queue) = mpsc::unbounded_channel();
        let link =
            Arc::new(LinkStats { round_trip: started_at.elapsed(), is_receiving: AtomicBool::new(false) });
        let check = LeaderCheck::new(welcome.node_id, start_query);
        tokio::spawn(driver::Driver::new(stream, incoming, queue, Arc::clone(&link), check).run());
        let slots = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
        Ok(Self {
            welcome,
            forwards: hello.forward,
            link,
            slots,
            calls,
            is_logged_out: AtomicBool::new(false),
        })
    }

    /// Whether a follower forwards this connection's writes instead of redirecting them.
    pub(crate) const fn forwards(&self) -> bool {
        self.forwards
    }

    /// An estimate of the round-trip time: the duration of the handshake, including the login.
    pub(crate) fn round_trip(&self) -> Duration {
        self.link.round_trip
    }

    /// Whether a reply is partially received.
    pub(crate) fn is_receiving(&self) -> bool {
        self.link.is_receiving.load(Ordering::Relaxed)
    }

    /// The information that the node sent in the handshake, such as its id and its cluster id.
    pub(crate) const fn welcome(&self) -> &Welcome {
        &self.welcome
    }

    /// Whether the connection can still serve requests.
    pub(crate) fn is_open(&self) -> bool {
        !self.calls.is_closed() && !self.is_logged_out.load(Ordering::Relaxed)
    }

    /// Marks the connection unusable if `failed` reports an invalid login, so that the next request reconnects and logs
    /// in again.
    pub(crate) fn check_login(&self, failed: &RequestError) {
        if failed.problem.needs_login() {
            self.is_logged_out.store(true, Ordering::Relaxed);
        }
    }

    /// Sends a request and waits for the reply. A refusal is returned as an error, which the caller can
    /// pass to [`check_login`](Self::check_login).
    pub(crate) async fn call(
        &self,
        body: &Body,
        tail: &Bytes,
        timeouts: &Timeouts,
    ) -> Result<Response<(Answer, Bytes)>, RequestError> {
        let result_rx = {
            let slot = match Arc::clone(&self.slots).try_acquire_owned().ok() {
                Some(slot) => slot,
                None => Box::pin(self.wait_for_slot(timeouts)).await?,
            };
            let (result_tx, result_rx) = oneshot::channel();
            let caller = Caller { timeouts: *timeouts, payload_bytes: tail.len(), result_tx, _slot: slot };
            self.calls
                .send(Call { body: body.clone(), tail: tail.clone(), caller })
                .map_err(|_driver_gone| RequestError::not_sent(Problem::Closed))?;
            result_rx
        };
        // The driver completes every call that it receives, so the channel closes without a result only if the runtime
        // shuts down.
        let ReplyFrame { reply: Reply { result, revision, term, index, .. }, tail } = result_rx
            .await
            .unwrap_or(Err(RequestError { may_be_applied: true, problem: Problem::Closed }))?;
        let answer = result.map_err(|refusal| RequestError {
            may_be_applied: refusal.may_be_applied(),
            problem: Problem::Refused(refusal),
        })?;
        Ok(Response { value: (answer, tail), revision, term, index })
    }

    /// Sends a request with no payload, and calls `check_login` on failure.
    pub(crate) async fn query(
        &self,
        body: &Body,
        timeouts: Timeouts,
    ) -> Result<Response<(Answer, Bytes)>, RequestError> {
        self.call(body, &Bytes::new(), &timeouts).await.inspect_err(|failed| self.check_login(failed))
    }

    /// Waits for a free request slot. No attempt timeout is needed: if the connection stalls, the in-flight requests time
    /// out and release their slots.
    async fn wait_for_slot(&self, timeouts: &Timeouts) -> Result<OwnedSemaphorePermit, RequestError> {
        let acquire = Arc::clone(&self.slots).acquire_owned();
        let slot = match timeouts.deadline {
            Some(deadline) => timeout_at(deadline, acquire).await,
            None => Ok(acquire.await),
        };
        let slot =
            slot.map_err(|_elapsed| RequestError::not_sent(Problem::NoReply(timeouts.attempt.timeout)))?;
        Ok(slot.expect("the semaphore is never closed"))
    }
}
