//! A client connection. Its task reads requests, passes them to the node, and writes the responses.
//!
//! Requests from one socket read are submitted as a batch, and all ready responses are written as a batch. Reading pauses
//! if too many requests are in flight, too many bytes are unsent, or there is no memory for the next request. This
//! backpressure affects only this client.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use kv_client::command::UserId;
use kv_client::internal::LONG_REPLY_LIMITS;
use kv_client::protocol::SIGN_OF_LIFE;
use raft_net::connector::{BoxStream, write_some};
use raft_net::frame::{FrameDecoder, FrameLimits, HEADER_BYTES, WriteBuffer};
use tokio::io::{AsyncReadExt, ReadHalf, WriteHalf};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::admission::Admission;
use super::outbox::{Outbox, View};
use super::requests;
use crate::config::RequestLimits;
use crate::limits::{
    IDLE_READ_BUFFER_BYTES, MAX_IDLE_WRITE_BUFFER_BYTES, MAX_REQUEST_FRAME_BYTES,
    MAX_REQUESTS_PER_CONNECTION, READ_BUFFER_BYTES, REQUEST_ARRIVAL_TIMEOUT, REQUEST_FRAME_LIMITS,
    STALL_TIMEOUT,
};
use crate::server::ServerContext;
use crate::server::error::ConnectionError;
use crate::server::handshake::NativeConnection;
use crate::service::{Caller, Client, Service, Share, Use};

/// The duration of the timer if no timeout is scheduled.
const IDLE_TIMER_PERIOD: Duration = Duration::from_secs(3600);

/// The connection of a client after its handshake.
pub(crate) struct Connection {
    service: Arc<Service>,
    caller: Caller,
    /// The cluster's token-signing secret when the client logged in. See [`NativeConnection::secret`].
    secret: Option<[u8; 32]>,
    reader: ReadHalf<BoxStream>,
    writer: WriteHalf<BoxStream>,
    decoder: FrameDecoder,
    inbox: BytesMut,
    admission: Admission,
    outbox: Arc<Outbox>,
    /// The bytes that are being written.
    outgoing: WriteBuffer,
    outgoing_bytes: usize,
    outgoing_memory: Share,
    /// Whether there are unsent bytes, in `outgoing` or in the buffer of the stream.
    is_writing: bool,
    /// The times of the last successful read and write.
    read_at: Instant,
    written_at: Instant,
    /// The time since which the client has waited for a response without receiving any bytes. When this wait reaches
    /// the keep-alive interval ([`SIGN_OF_LIFE`]), the node sends an empty frame.
    silent_since: Option<Instant>,
    /// Whether the previous iteration of the loop was ready to read from the client.
    reading: bool,
    /// Set once the client has closed its side or the node is stopping. No further requests are read.
    closing: bool,
}

enum Event {
    Timer,
    Written,
    Responses,
    Admitted,
    Read(usize),
    Stop,
}

impl Connection {
    pub(crate) fn new(negotiated: NativeConnection, context: &ServerContext, client: Arc<Client>) -> Self {
        let NativeConnection { stream, read_buffer: inbox, mut decoder, caller, protocol, secret } =
            negotiated;
        let (reader, writer) = tokio::io::split(stream);
        let now = Instant::now();
        let partial_frame_use =
            if context.service.needs_login(caller.user) { Use::Anonymous } else { Use::Expected };
        let (limits, max_frame_bytes) = request_frame_limits(context.service.parts().request_limits);
        decoder.set_limits(limits);
        let admission = Admission::new(Arc::clone(&client.memory), partial_frame_use, max_frame_bytes);
        Self {
            service: Arc::clone(&context.service),
            caller,
            secret,
            reader,
            writer,
            decoder,
            inbox,
            admission,
            outgoing_memory: client.memory.charge(Use::Unread, 0),
            outbox: Arc::new(Outbox::new(client, protocol)),
            outgoing: WriteBuffer::new(LONG_REPLY_LIMITS),
            outgoing_bytes: 0,
            is_writing: false,
            read_at: now,
            written_at: now,
            silent_since: None,
            reading: false,
            closing: false,
        }
    }

    /// Serves the client until it closes the connection. If `stop` changes, ends after all requests
    /// were answered.
    pub(crate) async fn run(mut self, mut stop: watch::Receiver<bool>) -> Result<(), ConnectionError> {
        let timer = sleep_until(Instant::now() + IDLE_TIMER_PERIOD);
        tokio::pin!(timer);
        loop {
            self.submit_requests().await?;
            self.take_responses()?;
            let view = self.outbox.view();
            let (can_read, has_output) = (self.may_read(&view), self.is_writing);
            if self.closing && view.waiting == 0 && !has_output && !self.admission.is_waiting() {
                return Ok(());
            }
            if can_read {
                self.prepare_to_read();
            }
            self.reading = can_read;
            self.update_silent_since(&view);
            let deadline =
                self.next_deadline(&view, can_read).unwrap_or_else(|| Instant::now() + IDLE_TIMER_PERIOD);
            if timer.deadline() > deadline || timer.is_elapsed() {
                timer.as_mut().reset(deadline);
            }
            let Self { reader, writer, inbox, admission, outgoing, is_writing, outbox, closing, .. } =
                &mut self;
            let event = tokio::select! {
                biased;
                () = timer.as_mut() => Event::Timer,
                written = write_some(writer, outgoing), if has_output => {
                    *is_writing = written?;
                    Event::Written
                }
                () = outbox.filled() => Event::Responses,
                () = admission.granted() => Event::Admitted,
                read = reader.read_buf(inbox), if can_read => Event::Read(read?),
                _ = stop.changed(), if !*closing => Event::Stop,
            };
            self.handle_event(event).await?;
        }
    }

    async fn handle_event(&mut self, event: Event) -> Result<(), ConnectionError> {
        match event {
            Event::Responses | Event::Admitted => {}
            Event::Timer => return self.on_timer(Instant::now()),
            Event::Written => self.on_written(),
            Event::Read(0) => {
                self.decoder.finish(&self.inbox)?;
                self.closing = true;
            }
            Event::Read(bytes) => {
                self.read_at = Instant::now();
                // Yield, so that a client that sends continuously cannot monopolize the thread.
                if bytes > IDLE_READ_BUFFER_BYTES {
                    tokio::task::yield_now().await;
                }
            }
            Event::Stop => self.closing = true,
        }
        Ok(())
    }

    /// Submits the requests that have arrived, up to the maximum number of requests in flight.
    async fn submit_requests(&mut self) -> Result<(), ConnectionError> {
        while !self.inbox.is_empty() && self.outbox.view().is_ready() && self.admission.admits(&self.inbox) {
            let Some(frame) = self.decoder.decode(&mut self.inbox)? else { break };
            // Logs the client out if the token-signing secret has changed, because the old secret may
            // have been stolen.
            if self.caller.user != UserId::NONE && self.service.access().secret() != self.secret.as_ref() {
                self.caller.user = UserId::NONE;
            }
            requests::submit(&self.service, self.caller, frame, self.admission.take(), &self.outbox).await?;
        }
        if self.inbox.is_empty() {
            // The empty buffer may still hold a large allocation, so it is replaced.
            self.inbox = BytesMut::new();
        }
        Ok(())
    }

    /// Starts to write the responses that are ready, if all earlier responses were written.
    fn take_responses(&mut self) -> Result<(), ConnectionError> {
        if self.outgoing.has_remaining() {
            return Ok(());
        }
        if !self.outbox.take_frames(&mut self.outgoing, &mut self.outgoing_memory) {
            return Err(ConnectionError::ResponseDropped);
        }
        self.outgoing_bytes = self.outgoing.remaining();
        if self.outgoing_bytes > 0 {
            (self.written_at, self.is_writing) = (Instant::now(), true);
        }
        Ok(())
    }

    fn prepare_to_read(&mut self) {
        self.inbox.reserve(if self.inbox.is_empty() { IDLE_READ_BUFFER_BYTES } else { READ_BUFFER_BYTES });
        if !self.reading {
            // The node resumes reading. The client did not cause the pause, so the read timeouts restart.
            self.read_at = Instant::now();
            self.admission.restart_timeout();
        }
    }

    fn on_written(&mut self) {
        self.written_at = Instant::now();
        self.outgoing_memory.resize(self.outgoing.remaining());
        if !self.outgoing.has_remaining() && self.outgoing_bytes > MAX_IDLE_WRITE_BUFFER_BYTES {
            self.outgoing = WriteBuffer::new(LONG_REPLY_LIMITS);
        }
    }

    fn may_read(&self, view: &View) -> bool {
        !self.closing && view.is_ready() && !self.admission.is_waiting()
    }

    /// The time of the next keep-alive, or of the next timeout of a request, a partial frame or a write.
    fn next_deadline(&self, view: &View, can_read: bool) -> Option<Instant> {
        let keep_alive_at = self.silent_since.map(|since| since + SIGN_OF_LIFE);
        [view.wake_at, self.stall_deadline(can_read), self.frame_deadline(can_read), keep_alive_at]
            .into_iter()
            .flatten()
            .min()
    }

    /// Updates `silent_since`. The connection is silent while a request is unanswered or still in
    /// `inbox`, and the node has no bytes to write.
    fn update_silent_since(&mut self, view: &View) {
        let is_silent = (view.waiting > 0 || !self.inbox.is_empty()) && !self.is_writing;
        if is_silent != self.silent_since.is_some() {
            self.silent_since = is_silent.then(Instant::now);
        }
    }

    /// The connection fails if it makes no I/O progress by this time.
    fn stall_deadline(&self, can_read: bool) -> Option<Instant> {
        let half_read = can_read && !self.inbox.is_empty();
        let read_stalls = half_read.then(|| self.read_at + STALL_TIMEOUT);
        let write_stalls = self.is_writing.then(|| self.written_at + STALL_TIMEOUT);
        [read_stalls, write_stalls].into_iter().flatten().min()
    }

    /// The time at which the current frame must be complete.
    fn frame_deadline(&self, can_read: bool) -> Option<Instant> {
        self.admission.admitted_at().filter(|_| can_read).map(|since| since + REQUEST_ARRIVAL_TIMEOUT)
    }

    fn on_timer(&mut self, now: Instant) -> Result<(), ConnectionError> {
        self.outbox.expire(now, |refusal| self.service.refused(refusal));
        if self.silent_since.is_some_and(|since| since + SIGN_OF_LIFE <= now) && !self.is_writing {
            self.outgoing.push(&[], []).expect("an empty frame is within every limit");
            (self.written_at, self.is_writing, self.silent_since) = (now, true, None);
        }
        let can_read = self.may_read(&self.outbox.view());
        if self.stall_deadline(can_read).is_some_and(|at| at <= now) {
            return Err(ConnectionError::Stalled(STALL_TIMEOUT));
        }
        if self.frame_deadline(can_read).is_some_and(|at| at <= now) {
            return Err(ConnectionError::TooSlow(REQUEST_ARRIVAL_TIMEOUT));
        }
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.outbox.close();
    }
}

impl View {
    /// Whether more requests can be read.
    const fn is_ready(&self) -> bool {
        self.waiting < MAX_REQUESTS_PER_CONNECTION && !self.full
    }
}

/// Returns the request frame limits and the maximum frame length, raised if needed to fit `--max-request-bytes`.
fn request_frame_limits(limits: RequestLimits) -> (FrameLimits, usize) {
    let extra_bytes = limits.message_bytes().saturating_sub(MAX_REQUEST_FRAME_BYTES);
    let head_bytes = LONG_REPLY_LIMITS.head_bytes;
    let tail_bytes = REQUEST_FRAME_LIMITS.tail_bytes + extra_bytes as u32;
    (FrameLimits { head_bytes, tail_bytes }, HEADER_BYTES + head_bytes as usize + tail_bytes as usize)
}
