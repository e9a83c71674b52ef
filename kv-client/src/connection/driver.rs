//! The driver, which is the task that owns the stream of a connection.

use std::collections::VecDeque;
use std::mem;
use std::pin::Pin;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use foldhash::HashMap;
use raft_net::frame::{Frame, FrameDecoder, FrameLimits, WriteBuffer};
use tokio::io::{AsyncReadExt, ReadHalf, WriteHalf, split};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep};

use super::{Answered, Call, Caller, Failed, SLOTS, frame_limits};
use crate::command::Limits;
use crate::error::Problem;
use crate::protocol::{Reply, Request, SIGN_OF_LIFE, decode_head};
use raft_net::connector::{BoxStream, write_some};

/// The size of the buffer for one read, in bytes. One read can return many small replies.
const READ_BYTES: usize = 64 * 1024;

/// The number of buffered bytes at which the driver stops encoding requests. Further requests wait
/// until the driver has sent some bytes.
const WRITE_AHEAD_BYTES: usize = 256 * 1024;

/// How long a node may send nothing while a reply is outstanding. After this time plus one round trip, the
/// driver treats the node as failed. A healthy node sends a reply or a keep-alive at least once per
/// [`SIGN_OF_LIFE`].
const SILENCE: Duration = SIGN_OF_LIFE.saturating_mul(3);

/// The maximum amount by which the driver shortens a timeout. The driver gives the node a timeout that is 10%
/// shorter than the caller's, so that the answer can arrive before the caller stops waiting.
const MOST_MARGIN: Duration = Duration::from_millis(100);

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

    /// Grows the buffer if it has no capacity left for the next read.
    pub(super) fn make_room(&mut self) {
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
    /// Requests that were not sent yet.
    waiting: VecDeque<Call>,
    /// Requests that were sent, by their id.
    sent: HashMap<u64, Caller>,
    next_id: u64,
    /// The maximum time without any bytes from the node while a reply is outstanding.
    patience: Duration,
    /// The deadline for the next bytes from the node, used to detect a hung node. `None` while no reply is
    /// outstanding.
    silent_until: Option<Instant>,
    /// Whether the node has missed `silent_until` once, and is in a short grace period. If the node
    /// stays silent, the driver closes the connection.
    is_doubted: bool,
    /// Expires at the earliest time limit of a request, or at `silent_until` if that is earlier.
    /// The timer runs while `armed` is set.
    timer: Pin<Box<Sleep>>,
    armed: bool,
}

impl Driver {
    /// Creates the driver of a connection whose handshake took `round_trip`.
    pub(super) fn new(
        stream: BoxStream,
        incoming: Incoming,
        queue: mpsc::UnboundedReceiver<Call>,
        round_trip: Duration,
        protocol: u16,
    ) -> Self {
        let limits = frame_limits(protocol);
        let (reader, writer) = split(stream);
        Self {
            reader,
            writer,
            incoming,
            out: WriteBuffer::new(FrameLimits { tail_bytes: Limits::WIDE.command_bytes as u32, ..limits }),
            unflushed: false,
            head: Vec::new(),
            queue,
            waiting: VecDeque::new(),
            sent: HashMap::default(),
            next_id: 0,
            patience: SILENCE + round_trip,
            silent_until: None,
            is_doubted: false,
            timer: Box::pin(sleep(Duration::ZERO)),
            armed: false,
        }
    }

    pub(super) async fn run(mut self) {
        if let Err(problem) = self.serve().await {
            self.fail_all(&problem).await;
        }
    }

    /// Serves the connection until it fails. Each iteration handles timeouts first. It also collects all new
    /// requests before it writes, so that they are batched into one write.
    async fn serve(&mut self) -> Result<(), Problem> {
        let mut handed_over = Vec::new();
        loop {
            self.encode_waiting();
            self.incoming.make_room();
            tokio::select! {
                biased;
                () = &mut self.timer, if self.armed => self.expire()?,
                count = self.queue.recv_many(&mut handed_over, SLOTS) => {
                    if count == 0 {
                        return Ok(());
                    }
                    self.accept(&mut handed_over);
                }
                written = write_some(&mut self.writer, &mut self.out), if self.unflushed => {
                    self.unflushed = written.map_err(Problem::broken)?;
                }
                read = self.reader.read_buf(&mut self.incoming.buffer) => {
                    if read.map_err(Problem::broken)? == 0 {
                        return Err(Problem::Closed);
                    }
                    self.deliver()?;
                }
            }
        }
    }

    fn accept(&mut self, calls: &mut Vec<Call>) {
        if let Some(earliest) = calls.iter().map(|call| call.caller.limit.ends_at).min() {
            self.wake_by(earliest);
        }
        self.waiting.extend(calls.drain(..));
    }

    fn wake_by(&mut self, deadline: Instant) {
        if !self.armed || deadline < self.timer.deadline() {
            self.timer.as_mut().reset(deadline);
            self.armed = true;
        }
    }

    fn encode_waiting(&mut self) {
        let mut now = None;
        while self.out.remaining() < WRITE_AHEAD_BYTES {
            let Some(call) = self.waiting.pop_front() else { return };
            if !call.caller.end.is_closed() {
                self.encode(call, *now.get_or_insert_with(Instant::now));
            }
        }
    }

    fn encode(&mut self, Call { user, body, tail, caller }: Call, now: Instant) {
        let request = Request { id: self.next_id, deadline_ms: told(caller.limit.ends_at - now), user, body };
        self.head.clear();
        self.head = postcard::to_extend(&request, mem::take(&mut self.head))
            .expect("plain data written to memory cannot fail");
        if let Err(too_long) = self.out.push(&self.head, [&tail]) {
            return caller.end(Err(Failed::not_sent(Problem::TooLong(too_long))));
        }
        self.unflushed = true;
        self.sent.insert(self.next_id, caller);
        self.next_id += 1;
        if self.silent_until.is_none() {
            self.expect_sign(now);
        }
    }

    /// Sets `silent_until`, the time by which a node with outstanding replies must send something.
    fn expect_sign(&mut self, now: Instant) {
        let until = now + self.patience;
        self.silent_until = Some(until);
        self.wake_by(until);
    }

    fn deliver(&mut self) -> Result<(), Problem> {
        (self.silent_until, self.is_doubted) = (None, false);
        while let Some(Frame { head, tail }) = self.incoming.next_frame()? {
            if head.is_empty() {
                continue; // The node sends an empty frame if no reply is ready.
            }
            let reply: Reply = decode_head(&head).map_err(Problem::Head)?;
            match self.sent.remove(&reply.id) {
                Some(caller) => caller.end(Ok(Answered { reply, tail })),
                None if reply.id < self.next_id => {} // The request has already reached its time limit.
                None => return Err(Problem::Unexpected { expected: "reply to a request" }),
            }
        }
        if !self.sent.is_empty() {
            self.expect_sign(Instant::now());
        }
        Ok(())
    }

    /// Ends the requests that have reached their time limit. Returns an error if the node has sent
    /// nothing for too long.
    fn expire(&mut self) -> Result<(), Problem> {
        let now = Instant::now();
        for call in mem::take(&mut self.waiting) {
            match call.caller.limit.ends_at <= now {
                true => call.caller.give_up(false),
                false => self.waiting.push_back(call),
            }
        }
        for (_, caller) in self.sent.extract_if(|_, caller| caller.limit.ends_at <= now) {
            caller.give_up(true);
        }
        self.check_for_life(now)?;
        let waiting = self.waiting.iter().map(|call| &call.caller);
        let deadlines = self.sent.values().chain(waiting).map(|caller| caller.limit.ends_at);
        let earliest = deadlines.chain(self.silent_until).min();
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
    fn check_for_life(&mut self, now: Instant) -> Result<(), Problem> {
        if self.silent_until.is_none_or(|until| now < until) {
            return Ok(());
        }
        if mem::replace(&mut self.is_doubted, true) {
            return Err(Problem::Silent(self.patience));
        }
        // The silence may only mean that the client's own process was suspended, so the node gets one grace
        // period.
        self.silent_until = Some(now + SIGN_OF_LIFE);
        Ok(())
    }

    async fn fail_all(&mut self, problem: &Problem) {
        // Closing the queue rejects new requests, but another thread may be in the middle of a
        // `send`. `recv` waits for that request, whereas `try_recv` would miss it.
        self.queue.close();
        let mut queued = mem::take(&mut self.waiting);
        while let Some(call) = self.queue.recv().await {
            queued.push_back(call);
        }
        for call in queued {
            call.caller.end(Err(Failed::not_sent(problem.clone())));
        }
        for (_, caller) in self.sent.drain() {
            caller.end(Err(Failed { may_be_applied: true, problem: problem.clone() }));
        }
    }
}

impl Caller {
    fn give_up(self, may_be_applied: bool) {
        let problem = Problem::NoReply(self.limit.length);
        self.end(Err(Failed { may_be_applied, problem }));
    }

    fn end(self, end: Result<Answered, Failed>) {
        // The send fails if the caller has stopped waiting and does not need the result.
        drop(self.end.send(end));
    }
}

/// Returns the timeout to send to the node, in milliseconds: the caller's remaining time minus a margin. The
/// result is never 0, because 0 selects the node's default timeout.
fn told(left: Duration) -> u32 {
    let told = left - (left / 10).min(MOST_MARGIN);
    u32::try_from(told.as_millis()).unwrap_or(u32::MAX).max(1)
}
