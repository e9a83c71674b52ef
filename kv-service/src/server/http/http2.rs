//! Serves an HTTP/2 connection. `[RFC 9113]`
//!
//! One task reads the frames, runs all call handlers, and writes their responses with one system call. All calls and
//! buffered bytes count towards the memory budget. ADR 0026 explains why the node does not use an HTTP/2 library.

mod draining;
mod frames;
#[cfg(any(test, fuzzing))]
mod fuzz;
mod hpack;
mod huffman;
mod receive_windows;
mod session;
mod stream;
#[cfg(test)]
mod tests;
mod wakers;

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, BytesMut};
use futures_util::FutureExt;
use hyper::{Method, Request, Response};
use raft_net::connector::{BoxStream, write_some};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::coop::unconstrained;
use tokio::task::yield_now;
use tokio::time::{Sleep, sleep, timeout};

use crate::limits::windows::WINDOW_CHECK_INTERVAL;
use crate::limits::{CLOSE_TIMEOUT, HTTP2_PING_INTERVAL, MAX_HTTP2_OUTPUT_BYTES, READ_BUFFER_BYTES};
use crate::server::close::close_gracefully;
use crate::server::rpc::body::Incoming;
use crate::server::rpc::responses::Outgoing;
use crate::service::{Share, Use};
use frames::Violation;
pub(crate) use session::Resources;
use session::Session;

/// The method of the first request in the `bytes` that a connection starts with, or `None` if it has not arrived yet.
/// Headers that are invalid or span several frames count as a POST.
pub(super) fn first_method(bytes: &[u8]) -> Option<Method> {
    let mut rest = bytes.get(frames::PREFACE.len()..)?;
    loop {
        let frame = frames::Frame::split(&mut rest).ok()??;
        if frame.kind == frames::HEADERS {
            let head = frame.content().ok().and_then(|block| hpack::Decoder::new().decode(block));
            return Some(head.and_then(|head| head.method).unwrap_or(Method::POST));
        }
    }
}

/// Serves a client until it disconnects. After `closing`, returns once all in-flight calls have completed.
///
/// # Errors
/// The connection has failed, or the client has violated the protocol.
pub(super) async fn serve<F: Future<Output = Response<Outgoing>>>(
    socket: BoxStream,
    resources: Resources,
    closing: impl Future<Output = ()>,
    handler: impl Fn(Request<Incoming>) -> F,
) -> io::Result<()> {
    let account = Arc::clone(&resources.account);
    let mut connection = Connection {
        socket,
        input: BytesMut::new(),
        buffers: account.charge(Use::Unread, 0),
        session: Session::new(resources, handler),
        needs_input: true,
        is_writing: false,
        silent_intervals: 0,
        window_check: None,
    };
    let mut interval = pin!(sleep(HTTP2_PING_INTERVAL));
    let mut closing = pin!(closing.fuse());
    let mut memory_pressure = pin!(account.release_requested());
    let result = loop {
        tokio::select! {
            biased;
            () = &mut closing => connection.session.out.announce_close(),
            () = &mut interval => {
                interval.set(sleep(HTTP2_PING_INTERVAL));
                connection.check_keepalive()?;
                connection.session.draining.expire(&mut connection.session.out);
                connection.session.receive_windows.end_interval(&mut connection.session.out);
            }
            () = &mut memory_pressure => {
                memory_pressure.set(account.release_requested());
                let session = &mut connection.session;
                account.end_stalled_streams(session.waits_for_window(), |time, bytes| session.abort_stalled(time, bytes));
            }
            // Opt out of tokio's cooperative budget: the first calls that `step` polls would use it up and starve the
            // others. `step` bounds its own work.
            step = unconstrained(poll_fn(|context| connection.step(context))) => match step? {
                Step::Busy => yield_now().await,
                Step::Disconnected => return Ok(()),
                Step::Closed => break Ok(()),
                Step::Violated(violation @ Violation(code, reason)) => {
                    connection.session.close(code, reason);
                    break Err(io::Error::new(io::ErrorKind::InvalidData, violation));
                }
            },
        }
    };
    let close = async move {
        if connection.socket.write_all_buf(&mut connection.session.out.bytes).await.is_ok() {
            close_gracefully(connection.socket).await;
        }
    };
    _ = timeout(CLOSE_TIMEOUT, close).await;
    result
}

struct Connection<A, F> {
    socket: BoxStream,
    session: Session<A, F>,
    input: BytesMut,
    /// Whether `input` has no complete frame.
    needs_input: bool,
    /// Whether the socket may hold bytes that need a flush.
    is_writing: bool,
    /// The memory charged for buffered frames.
    buffers: Share,
    silent_intervals: u8,
    /// The timer for retrying a window update that was withheld for lack of memory. A timer is needed because a
    /// cancelled request frees its memory without waking the connection.
    window_check: Option<Pin<Box<Sleep>>>,
}

enum Step {
    /// The connection has more work.
    Busy,
    Disconnected,
    /// All calls are answered, and no more are accepted.
    Closed,
    Violated(Violation),
}

impl<A: Fn(Request<Incoming>) -> F, F: Future<Output = Response<Outgoing>>> Connection<A, F> {
    /// Does a bounded amount of work: reads frames, polls the call handlers, and writes their output.
    fn step(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Step>> {
        let mut has_input = true;
        if self.may_read() {
            let read = if self.needs_input { self.read(context)? } else { Poll::Ready(true) };
            let mut rest = &self.input[..];
            self.needs_input = match self.session.receive(&mut rest) {
                Err(violation) => return Poll::Ready(Ok(Step::Violated(violation))),
                Ok(true) if read == Poll::Ready(false) && rest.len() == self.input.len() => {
                    return Poll::Ready(Ok(Step::Disconnected));
                }
                Ok(needs_input) => needs_input,
            };
            self.input.advance(self.input.len() - rest.len());
            has_input = read.is_ready() || !self.needs_input;
        }
        self.session.run_calls();
        self.write(context)?;
        if self.session.is_closed() && !self.is_writing {
            return Poll::Ready(Ok(Step::Closed));
        }
        if has_input && self.may_read() || !self.session.register_waker(context.waker()) {
            return Poll::Ready(Ok(Step::Busy));
        }
        self.window_check =
            self.session.receive_windows.is_update_due().then(|| Box::pin(sleep(WINDOW_CHECK_INTERVAL)));
        if self.window_check.as_mut().is_some_and(|check| check.as_mut().poll(context).is_ready()) {
            return Poll::Ready(Ok(Step::Busy));
        }
        // Free unused buffer capacity before going idle.
        self.input = BytesMut::from(&self.input[..]);
        let output = &mut self.session.out.bytes;
        if output.is_empty() {
            *output = BytesMut::new();
        }
        self.buffers.resize(self.input.len() + output.capacity());
        Poll::Pending
    }

    /// Pauses reading while output is backed up, because replies to frames such as PING bypass flow control.
    fn may_read(&self) -> bool {
        self.session.out.bytes.len() < 4 * MAX_HTTP2_OUTPUT_BYTES
    }

    /// Reads until the socket would block or the buffer is full. Returns `false` at EOF.
    fn read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        self.input.reserve(READ_BUFFER_BYTES.saturating_sub(self.input.len()));
        while self.input.len() < READ_BUFFER_BYTES {
            if std::task::ready!(pin!(self.socket.read_buf(&mut self.input)).poll(context))? == 0 {
                return Poll::Ready(Ok(false));
            }
            (self.silent_intervals, self.session.out.unconfirmed) = (0, 0);
        }
        Poll::Ready(Ok(true))
    }

    fn write(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        self.is_writing |= !self.session.out.bytes.is_empty();
        while self.is_writing
            && let Poll::Ready(more) =
                pin!(write_some(&mut self.socket, &mut self.session.out.bytes)).poll(context)?
        {
            self.is_writing = more;
            self.buffers.resize(0);
        }
        Ok(())
    }

    fn check_keepalive(&mut self) -> io::Result<()> {
        let has_read = std::mem::take(&mut self.session.is_client_reading);
        self.silent_intervals += 1;
        match self.silent_intervals {
            // The client has shown that it is reading, so record progress although the write is still blocked. The
            // socket becomes writable only after a third of its buffer has drained, which can take minutes.
            ..=1 if self.is_writing && has_read => self.session.note_progress(),
            ..=1 => {}
            2 => self.session.out.ping(),
            _ => return Err(io::Error::new(io::ErrorKind::TimedOut, "the client did not respond to a ping")),
        }
        Ok(())
    }
}
