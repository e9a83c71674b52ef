//! The driver, which is the task that owns the stream of a connection.

use std::collections::VecDeque;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use foldhash::HashMap;
use raft_net::frame::{Frame, FrameDecoder, FrameLimits, HEADER_BYTES, WriteBuffer};
use tokio::io::{AsyncReadExt, ReadHalf, WriteHalf, split};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep};

use super::leader_check::LeaderCheck;
use super::timeouts::{MIN_TRANSFER_BYTES, Traffic};
use super::{Call, Caller, LONG_REPLY_LIMITS, LinkStats, MAX_IN_FLIGHT, ReplyFrame, RequestError};
use crate::command::Limits;
use crate::error::Problem;
use crate::protocol::{Refusal, Reply, Request, SIGN_OF_LIFE, decode_head};
use raft_net::connector::{BoxStream, write_some};

/// The size of the buffer for one read, in bytes. One read can return many small replies.
const READ_BYTES: usize = 64 * 1024;

/// The number of buffered bytes at which the driver stops encoding requests. Further requests wait
/// until the driver has sent some bytes.
const WRITE_AHEAD_BYTES: usize = 256 * 1024;

/// How long a node may send nothing while a reply is outstanding. The driver adds one round trip and at least one grace
/// period before it treats the node as failed. A healthy node sends a reply or a keep-alive at least once per
/// keep-alive interval ([`SIGN_OF_LIFE`]).
const KEEPALIVE_TIMEOUT: Duration = SIGN_OF_LIFE.saturating_mul(3);

/// How many grace periods (extra keep-alive intervals) a silent node gets during a large transfer. The transfer fills
/// the network buffers, so a retransmitted packet must wait behind all the queued data, and the connection can appear
/// dead. The grace periods end early if another node becomes the leader.
const TRANSFER_GRACE_PERIODS: u32 = 20;

/// How often to recheck requests that are past their attempt timeout.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The bytes that were read and not decoded yet.
pub(super) struct Incoming {
    pub(super) decoder: FrameDecoder,
    pub(super) buffer: BytesMut,
}

impl Incoming {
    /// Returns the next complete frame, or `None` if more bytes are needed.
    pub(super) fn next_frame(&mut self) -> Result<Option<Frame>, Problem> {
        self.decoder.decode(&mut self.buffer).map_err(Problem::Frame)
    }

    pub(super) fn reserve_if_full(&mut self) {
        if self.buffer.capacity() == self.buffer.len() {
            self.buffer.reserve(READ_BYTES);
        }
    }
}

/// Serves one connection until it fails, or until all its handles are dropped.
pub(super) struct Driver {
    reader: ReadHalf<BoxStream>,
    writer: WriteHalf<BoxStream>,
    incoming: Incoming,
    out: WriteBuffer,
    /// Whether `out` or the stream's own buffer may still contain bytes to send.
    unflushed: bool,
    /// A scratch buffer for encoding requests, reused to avoid allocations.
    head: Vec<u8>,
    queue: mpsc::UnboundedReceiver<Call>,
    unsent: VecDeque<Call>,
    /// Requests that were sent, by their id.
    sent: HashMap<u64, Caller>,
    /// Payload sizes of abandoned requests, by id. They count as in transit until the node responds.
    abandoned: HashMap<u64, usize>,
    /// The sum of the payload sizes in `sent` and `abandoned`.
    unanswered_bytes: usize,
    /// See [`Traffic::replied_at`].
    replied_at: Instant,
    link: Arc<LinkStats>,
    leader_check: LeaderCheck,
    next_id: u64,
    /// The maximum time without any bytes from the node while a reply is outstanding.
    keepalive_timeout: Duration,
    /// The deadline for the next bytes from the node, used to detect a hung node. `None` while no reply is
    /// outstanding.
    keepalive_deadline: Option<Instant>,
    /// How many consecutive times the node has missed `keepalive_deadline`.
    grace_periods: u32,
    /// Expires at the earliest timeout of a request, or at `keepalive_deadline` if that is earlier. The timer runs while
    /// `armed` is set.
    timer: Pin<Box<Sleep>>,
    armed: bool,
    /// Whether the node has gone silent, so that the connection stays open only for requests that cannot be repeated.
    is_draining: bool,
}

impl Driver {
    pub(super) fn new(
        stream: BoxStream,
        incoming: Incoming,
        queue: mpsc::UnboundedReceiver<Call>,
        link: Arc<LinkStats>,
        leader_check: LeaderCheck,
    ) -> Self {
        let limits = FrameLimits { tail_bytes: Limits::WIDE.command_bytes as u32, ..LONG_REPLY_LIMITS };
        let (reader, writer) = split(stream);
        Self {
            reader,
            writer,
            incoming,
            out: WriteBuffer::new(limits),
            unflushed: false,
            head: Vec::new(),
            queue,
            unsent: VecDeque::new(),
            sent: HashMap::default(),
            next_id: 0,
            abandoned: HashMap::default(),
            unanswered_bytes: 0,
            replied_at: Instant::now(),
            keepalive_timeout: KEEPALIVE_TIMEOUT + link.round_trip,
            link,
            leader_check,
            keepalive_deadline: None,
            grace_periods: 0,
            timer: Box::pin(sleep(Duration::ZERO)),
            armed: false,
            is_draining: false,
        }
    }

    pub(super) async fn run(mut self) {
        while let Err(problem) = self.serve().await {
            self.is_draining = matches!(problem, Problem::Silent(_));
            self.fail_requests(&problem).await;
            if self.sent.is_empty() {
                return;
            }
        }
    }

    /// Serves the connection until it fails. Each iteration handles timeouts first. It also collects all new
    /// requests before it writes, so that they are batched into one write.
    async fn serve(&mut self) -> Result<(), Problem> {
        let mut new_calls = Vec::new();
        loop {
            if self.is_draining && self.sent.is_empty() {
                return Ok(());
            }
            self.encode_unsent();
            self.incoming.reserve_if_full();
            tokio::select! {
                biased;
                () = &mut self.timer, if self.armed => self.expire()?,
                count = self.queue.recv_many(&mut new_calls, MAX_IN_FLIGHT), if !self.is_draining => {
                    if count == 0 {
                        return Ok(());
                    }
                    self.accept(&mut new_calls);
                }
                written = write_some(&mut self.writer, &mut self.out), if self.unflushed => {
                    self.unflushed = written.map_err(Problem::from_io)?;
                }
                read = self.reader.read_buf(&mut self.incoming.buffer) => {
                    if read.map_err(Problem::from_io)? == 0 {
                        return Err(Problem::Closed);
                    }
                    self.deliver()?;
                }
                refusal = self.leader_check.leader_lost() => self.redirect(refusal),
            }
        }
    }

    fn accept(&mut self, calls: &mut Vec<Call>) {
        if let Some(earliest) = calls.iter().map(|call| call.caller.timeouts.attempt.ends_at).min() {
            self.wake_by(earliest);
        }
        self.unsent.extend(calls.drain(..));
    }

    fn wake_by(&mut self, deadline: Instant) {
        if !self.armed || deadline < self.timer.deadline() {
            self.timer.as_mut().reset(deadline);
            self.armed = true;
        }
    }

    fn encode_unsent(&mut self) {
        let mut now = None;
        while self.out.remaining() < WRITE_AHEAD_BYTES {
            let Some(call) = self.unsent.pop_front() else { return };
            if !call.caller.result_tx.is_closed() {
                self.encode(call, *now.get_or_insert_with(Instant::now));
            }
        }
    }

    fn encode(&mut self, Call { body, tail, caller }: Call, now: Instant) {
        if caller.has_expired(now, self.traffic()) {
            return caller.time_out(false);
        }
        let request = Request {
            id: self.next_id,
            deadline_ms: caller.timeouts.server_timeout_ms(now),
            user: None,
            body,
        };
        self.head.clear();
        postcard::serialize_with_flavor(&request, &mut self.head).expect("serializing to memory cannot fail");
        if let Err(too_long) = self.out.push(&self.head, [&tail]) {
            return caller.end(Err(RequestError::not_sent(Problem::TooLong(too_long))));
        }
        self.unflushed = true;
        self.unanswered_bytes += caller.payload_bytes;
        self.sent.insert(self.next_id, caller);
        self.next_id += 1;
        if self.keepalive_deadline.is_none() {
            self.expect_keepalive(now);
        }
    }

    /// Sets `keepalive_deadline`, the time by which a node with outstanding replies must send something.
    fn expect_keepalive(&mut self, now: Instant) {
        let until = now + self.keepalive_timeout;
        self.keepalive_deadline = Some(until);
        self.wake_by(until);
    }

    fn deliver(&mut self) -> Result<(), Problem> {
        let now = Instant::now();
        self.keepalive_deadline = None;
        self.grace_periods = 0;
        while let Some(Frame { head, tail }) = self.incoming.next_frame()? {
            if head.is_empty() {
                continue; // The node sends an empty frame if no reply is ready.
            }
            let reply: Reply = decode_head(&head).map_err(Problem::Head)?;
            self.replied_at = now;
            self.leader_check.term = self.leader_check.term.max(reply.term);
            if let Some(caller) = self.sent.remove(&reply.id) {
                self.unanswered_bytes -= caller.payload_bytes;
                caller.end(Ok(ReplyFrame { reply, tail }));
            } else if reply.id < self.next_id {
                self.unanswered_bytes -= self.abandoned.remove(&reply.id).unwrap_or(0);
            } else {
                return Err(Problem::Unexpected { expected: "reply to a request" });
            }
        }
        // A keep-alive consists of only a frame header, so anything longer in the buffer is a partial reply.
        let is_receiving = self.incoming.buffer.len() > HEADER_BYTES;
        self.link.is_receiving.store(is_receiving, Ordering::Relaxed);
        if is_receiving {
            self.replied_at = now;
        }
        if !self.sent.is_empty() {
            self.expect_keepalive(now);
        }
        Ok(())
    }

    fn traffic(&self) -> Traffic {
        Traffic {
            replied_at: self.replied_at,
            unanswered_bytes: self.unanswered_bytes,
            round_trip: self.link.round_trip,
        }
    }

    fn callers(&self) -> impl Iterator<Item = &Caller> {
        self.sent.values().chain(self.unsent.iter().map(|call| &call.caller))
    }

    /// Removes the requests that match `predicate`, and calls `fail` with each one and whether it was already sent.
    fn abandon(&mut self, predicate: impl Fn(&Caller) -> bool, fail: impl Fn(Caller, bool)) {
        for call in mem::take(&mut self.unsent) {
            if predicate(&call.caller) {
                fail(call.caller, false);
            } else {
                self.unsent.push_back(call);
            }
        }
        for (id, caller) in self.sent.extract_if(|_, caller| predicate(caller)) {
            self.abandoned.insert(id, caller.payload_bytes);
            fail(caller, true);
        }
    }

    /// Called when writes can no longer commit through this node. Cancels any remaining grace periods, and fails the
    /// requests that can be retried on another node.
    fn redirect(&mut self, refusal: Refusal) {
        if self.grace_periods > 0 {
            self.grace_periods = TRANSFER_GRACE_PERIODS;
        }
        let problem = Problem::Refused(refusal);
        self.abandon(
            |caller| caller.timeouts.retries_on_new_leader,
            |caller, may_be_applied| {
                caller.end(Err(RequestError { may_be_applied, problem: problem.clone() }))
            },
        );
    }

    /// Ends the requests that have reached their deadline. Returns an error if the node has sent nothing for too
    /// long.
    fn expire(&mut self) -> Result<(), Problem> {
        let now = Instant::now();
        let traffic = self.traffic();
        self.abandon(|caller| caller.has_expired(now, traffic), Caller::time_out);
        self.check_keepalive(now)?;
        if self.callers().any(|caller| caller.timeouts.retries_on_new_leader && caller.is_overdue(now)) {
            self.leader_check.start(now, RECHECK_INTERVAL, self.grace_periods > 0);
        }
        let checks = self.callers().map(|caller| caller.next_check(now, traffic));
        let earliest = checks.chain(self.keepalive_deadline).min();
        self.armed = false;
        if let Some(earliest) = earliest {
            self.wake_by(earliest);
        }
        Ok(())
    }

    /// Fails if the node has been silent for too long. A slow node sends empty keepalive frames while it
    /// works on a request. A node that hangs or is partitioned sends nothing, even if its kernel still
    /// acknowledges TCP segments. The driver keeps expecting bytes from the node even after all unanswered
    /// requests have timed out.
    fn check_keepalive(&mut self, now: Instant) -> Result<(), Problem> {
        if self.is_draining {
            self.keepalive_deadline = None;
        }
        if self.keepalive_deadline.is_none_or(|until| now < until) {
            return Ok(());
        }
        let is_transferring =
            self.unanswered_bytes >= MIN_TRANSFER_BYTES || self.link.is_receiving.load(Ordering::Relaxed);
        // The silence may only mean that the client's own process was suspended, so every node gets one grace
        // period.
        let max_grace_periods = if is_transferring { TRANSFER_GRACE_PERIODS } else { 1 };
        if self.grace_periods >= max_grace_periods {
            return Err(Problem::Silent(self.keepalive_timeout));
        }
        if is_transferring {
            self.leader_check.start(now, SIGN_OF_LIFE, true);
        }
        self.grace_periods += 1;
        self.keepalive_deadline = Some(now + SIGN_OF_LIFE);
        Ok(())
    }

    /// Fails all requests, except those for which the connection is draining.
    async fn fail_requests(&mut self, problem: &Problem) {
        // Closing the queue rejects new requests, but another thread may be in the middle of a
        // `send`. `recv` waits for that request, whereas `try_recv` would miss it.
        self.queue.close();
        let mut queued = mem::take(&mut self.unsent);
        while let Some(call) = self.queue.recv().await {
            queued.push_back(call);
        }
        for call in queued {
            call.caller.end(Err(RequestError::not_sent(problem.clone())));
        }
        let is_draining = self.is_draining;
        self.abandon(
            |caller| !is_draining || caller.timeouts.is_repeatable,
            |caller, may_be_applied| {
                caller.end(Err(RequestError { may_be_applied, problem: problem.clone() }))
            },
        );
    }
}

impl Caller {
    fn is_overdue(&self, now: Instant) -> bool {
        self.timeouts.attempt.ends_at <= now
    }

    fn has_expired(&self, now: Instant, traffic: Traffic) -> bool {
        self.is_overdue(now) && self.timeouts.expires_at(traffic) <= now
    }

    /// When to check this request next. A request that is past its attempt timeout is rechecked periodically: its extra
    /// time depends on `unanswered_bytes`, which shrinks as other requests complete.
    fn next_check(&self, now: Instant, traffic: Traffic) -> Instant {
        if self.is_overdue(now) {
            return self.timeouts.expires_at(traffic).min(now + RECHECK_INTERVAL);
        }
        self.timeouts.attempt.ends_at
    }

    fn time_out(self, may_be_applied: bool) {
        let problem = Problem::NoReply(self.timeouts.attempt.timeout);
        self.end(Err(RequestError { may_be_applied, problem }));
    }

    fn end(self, end: Result<ReplyFrame, RequestError>) {
        // The send fails if the caller has stopped waiting and does not need the result.
        drop(self.result_tx.send(end));
    }
}
