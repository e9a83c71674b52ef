//! The state machine of an HTTP/2 connection: handles the client's frames and runs its calls. Does no I/O.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use hyper::{HeaderMap, Request, Response, StatusCode};

use super::draining::DrainingStreams;
use super::frames::{
    self, ACK, Code, DEFAULT_WINDOW, END_HEADERS, END_STREAM, Frame, MAX_31, Output, SHUTDOWN_PING, Violation,
};
use super::hpack::{Decoder, Head};
use super::receive_windows::ReceiveWindows;
use super::stream::{Progress, Stream, Windows};
use super::wakers::WakeQueue;
use crate::limits::windows::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use crate::limits::{
    DEFAULT_CALLS_PER_CONNECTION, MAX_CALLS_PER_TURN, MAX_HTTP_HEADER_BYTES, MAX_HTTP2_OUTPUT_BYTES,
};
use crate::server::http::calls::{count_start, is_stream_or_login};
use crate::server::rpc::body::Incoming;
use crate::server::rpc::errors;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::responses::Outgoing;
use crate::service::{Account, GrpcCalls, Use};

const INVALID_SETTING: Violation = Violation(Code::Protocol, "invalid SETTINGS value");

/// A connection's memory account, call metrics and stream limit.
pub(crate) struct Resources {
    pub(crate) account: Arc<Account>,
    pub(crate) calls: Arc<GrpcCalls>,
    pub(crate) max_streams: usize,
}

impl Resources {
    /// Uses the default stream limit, and exports no metrics.
    pub(crate) fn with_defaults(account: Arc<Account>) -> Self {
        Self { account, calls: Arc::default(), max_streams: DEFAULT_CALLS_PER_CONNECTION }
    }
}

pub(super) struct Session<A, F> {
    handler: A,
    resources: Resources,
    pub(super) out: Output,
    decoder: Decoder,
    streams: BTreeMap<u32, Box<Stream<F>>>,
    pub(super) draining: DrainingStreams,
    woken: Arc<WakeQueue>,
    ready: VecDeque<u32>,
    /// The streams that are [`Progress::Blocked`], served round-robin.
    blocked: VecDeque<u32>,
    windows: Windows,
    /// Whether the client has raised its initial window size since the last `run_calls`, which enlarges every stream's
    /// window.
    has_larger_windows: bool,
    pub(super) receive_windows: ReceiveWindows,
    last_stream: u32,
    /// A header block awaiting `CONTINUATION`: the stream ID, the `END_STREAM` flag, and the bytes so far.
    partial_headers: Option<(u32, bool, Vec<u8>)>,
    /// Whether a window update or a ping acknowledgement has shown that the client is reading.
    pub(super) is_client_reading: bool,
    has_preface: bool,
    is_closing: bool,
}

impl<A: Fn(Request<Incoming>) -> F, F: Future<Output = Response<Outgoing>>> Session<A, F> {
    pub(super) fn new(resources: Resources, handler: A) -> Self {
        let settings = [
            (frames::MAX_CONCURRENT_STREAMS, resources.max_streams),
            (frames::INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES),
            (frames::MAX_HEADER_LIST_SIZE, MAX_HTTP_HEADER_BYTES),
        ];
        let mut out = Output::default();
        out.settings(&settings);
        out.window_update(0, CONNECTION_WINDOW_BYTES - DEFAULT_WINDOW);
        Self {
            handler,
            resources,
            out,
            decoder: Decoder::new(),
            streams: BTreeMap::new(),
            draining: DrainingStreams::default(),
            woken: Arc::default(),
            ready: VecDeque::new(),
            blocked: VecDeque::new(),
            windows: Windows { connection: DEFAULT_WINDOW.into(), initial: DEFAULT_WINDOW.into() },
            has_larger_windows: false,
            receive_windows: ReceiveWindows::new(),
            last_stream: 0,
            partial_headers: None,
            is_client_reading: false,
            has_preface: false,
            is_closing: false,
        }
    }

    /// Handles frames from the start of `input`, and removes them. Returns `true` if it needs more bytes, and `false`
    /// if calls must run first.
    pub(super) fn receive(&mut self, input: &mut &[u8]) -> Result<bool, Violation> {
        if !self.has_preface {
            let Some(preface) = input.split_off(..frames::PREFACE.len()) else { return Ok(true) };
            if preface != frames::PREFACE {
                return Err(Violation(Code::Protocol, "the connection does not start with the preface"));
            }
            self.has_preface = true;
        }
        self.woken.drain_into(&mut self.ready);
        // The limit applies only to the calls that these frames start. If it included the calls that are already ready,
        // busy streams could keep incoming frames from being handled.
        let max_ready =
            self.ready.len() + if self.ready.len() < MAX_CALLS_PER_TURN { MAX_CALLS_PER_TURN } else { 16 };
        while self.ready.len() < max_ready {
            let Some(frame) = Frame::split(input)? else { return Ok(true) };
            self.on_frame(frame)?;
        }
        Ok(false)
    }

    fn on_frame(&mut self, frame: Frame<'_>) -> Result<(), Violation> {
        if let Some((stream, is_last, mut block)) = self.partial_headers.take() {
            block.extend_from_slice(frame.payload);
            return match frame.kind == frames::CONTINUATION && frame.stream == stream {
                true => self.on_headers(frame, is_last, block),
                false => Err(Violation(Code::Protocol, "expected a CONTINUATION frame")),
            };
        }
        self.is_client_reading |=
            frame.kind == frames::WINDOW_UPDATE || frame.kind == frames::PING && frame.has(ACK);
        let is_known = (1..=self.last_stream).contains(&frame.stream);
        match frame.kind {
            frames::DATA if is_known => self.on_data(frame)?,
            frames::HEADERS if frame.stream % 2 == 1 => {
                frame.check_priority()?;
                self.on_headers(frame, frame.has(END_STREAM), frame.content()?)?;
            }
            frames::PRIORITY_FRAME if frame.stream != 0 => frame.check_priority()?,
            frames::RST_STREAM if is_known => {
                frame.fixed_payload::<4>().map(|_code| self.remove(frame.stream))?
            }
            frames::WINDOW_UPDATE if is_known || frame.stream == 0 => self.on_window_update(frame)?,
            frames::PING if frame.has(ACK) && frame.payload == SHUTDOWN_PING => self.close(Code::NoError, ""),
            frames::PING if frame.stream == 0 && frame.has(ACK) => frame.fixed_payload::<8>().map(drop)?,
            frames::SETTINGS if frame.stream == 0 && frame.has(ACK) => {
                frame.fixed_payload::<0>()?;
                self.receive_windows.on_settings_ack(self.last_stream);
            }
            frames::SETTINGS if frame.stream == 0 => self.on_settings(frame.payload)?,
            frames::PING if frame.stream == 0 => {
                self.out.frame(frames::PING, ACK, 0, &frame.fixed_payload::<8>()?)
            }
            frames::GOAWAY if frame.stream == 0 => self.close(Code::NoError, ""),
            ..=frames::CONTINUATION => {
                return Err(Violation(Code::Protocol, "a frame is not allowed on its stream"));
            }
            // Ignore extension frames. `[RFC 9113 §5.5]`
            _ => {}
        }
        Ok(())
    }

    fn on_data(&mut self, frame: Frame<'_>) -> Result<(), Violation> {
        self.receive_windows.on_data(frame.payload.len());
        let data = frame.content()?;
        self.deliver(frame.stream, data, frame.payload.len() - data.len(), frame.has(END_STREAM));
        Ok(())
    }

    /// Passes request data to its stream, which may have ended while the data was in flight.
    fn deliver(&mut self, id: u32, data: &[u8], padding: usize, is_last: bool) {
        let received = match self.streams.get_mut(&id) {
            Some(stream) => stream.receive(data, padding, is_last, self.receive_windows.stream_window(id)),
            None if self.draining.receive(id, data.len() + padding, is_last, &mut self.out) => Ok(()),
            None => Err(Code::StreamClosed),
        };
        if let Err(code) = received {
            self.reset(id, code);
        }
    }

    fn reset(&mut self, id: u32, code: Code) {
        self.out.reset(id, code);
        self.remove(id);
    }

    /// Removes a stream whose response is complete.
    fn finish(&mut self, id: u32, unfinished_request: Option<usize>) {
        self.remove(id);
        if let Some(received) = unfinished_request {
            self.draining.add(id, received, &mut self.out);
        }
    }

    /// Tells the streams that are blocked on the socket that the client is still reading.
    pub(super) fn note_progress(&self) {
        self.streams.values().filter(|stream| stream.is_blocked).for_each(|stream| stream.note_progress());
    }

    /// Whether a response is blocked by connection-level or stream-level flow control.
    pub(super) fn waits_for_window(&self) -> bool {
        self.windows.connection == 0
            || self.streams.values().any(|stream| stream.stalled_bytes(Duration::ZERO).is_some())
    }

    /// Aborts streams that have been stalled for `time`, largest first, until `wanted` bytes are freed. Returns the
    /// number of streams aborted and bytes freed.
    pub(super) fn abort_stalled(&mut self, time: Duration, wanted: usize) -> (usize, usize) {
        let mut stalled: Vec<_> =
            self.streams.iter().filter_map(|(id, stream)| Some((stream.stalled_bytes(time)?, *id))).collect();
        stalled.sort_unstable();
        let (mut count, mut released) = (0, 0);
        while released < wanted
            && let Some((bytes, id)) = stalled.pop()
            && let Some(stream) = self.streams.get_mut(&id)
        {
            stream.abort(&mut self.out);
            let request = stream.unfinished_request();
            self.finish(id, request);
            (count, released) = (count + 1, released + bytes);
        }
        (count, released)
    }

    fn remove(&mut self, id: u32) {
        if self.streams.remove(&id).is_none() {
            self.draining.remove(id);
        }
        // Prune the queue, so that a client cannot grow it without bound by cancelling blocked calls.
        if self.blocked.len() > 2 * self.streams.len() + MAX_CALLS_PER_TURN {
            self.blocked.retain(|id| self.streams.contains_key(id));
        }
    }

    fn on_headers(
        &mut self,
        frame: Frame<'_>,
        is_last: bool,
        block: impl AsRef<[u8]> + Into<Vec<u8>>,
    ) -> Result<(), Violation> {
        if block.as_ref().len() > 2 * MAX_HTTP_HEADER_BYTES {
            return Err(Violation(Code::Protocol, "the request headers are longer than 16 KiB"));
        }
        if !frame.has(END_HEADERS) {
            self.partial_headers = Some((frame.stream, is_last, block.into()));
            return Ok(());
        }
        let head = self
            .decoder
            .decode(block.as_ref())
            .ok_or(Violation(Code::Compression, "the headers cannot be decoded"))?;
        if frame.stream > self.last_stream {
            self.last_stream = frame.stream;
            match self.open(frame.stream, head) {
                Ok(()) => {}
                Err(Code::NoError) => self.finish(frame.stream, Some(0)),
                Err(code) => {
                    self.out.reset(frame.stream, code);
                    return Ok(());
                }
            }
        } else if !is_last || head.has_pseudo_headers() {
            // Only trailers can follow the headers of a call, and no call can reuse an id. `[RFC 9113 §5.1.1, §8.1]`
            return Err(Violation(Code::Protocol, "request headers on a stream ID that was already used"));
        }
        if is_last {
            self.deliver(frame.stream, &[], 0, true);
        }
        Ok(())
    }

    /// Starts a call, or returns the code with which to reset its stream. [`Code::NoError`] means that an error
    /// response was already sent, and no reset is needed.
    fn open(&mut self, id: u32, head: Head) -> Result<(), Code> {
        if self.is_closing || self.streams.len() >= self.resources.max_streams {
            return Err(Code::RefusedStream);
        }
        let bytes = Stream::<F>::BYTES + head.bytes;
        let mut refuse = |status, headers: &HeaderMap| {
            self.out.headers(id, Some(status), headers, true);
            if status == StatusCode::BAD_REQUEST { Code::Protocol } else { Code::NoError }
        };
        let request = head.into_request().map_err(|status| refuse(status, &HeaderMap::new()))?;
        let call_metrics = count_start(&self.resources.calls, request.uri().path());
        let Some(memory) = self.resources.account.try_take_now(Use::Arriving, bytes) else {
            let status = if is_stream_or_login(request.uri().path()) {
                errors::busy()
            } else {
                errors::too_many_requests()
            };
            if let Some(call) = call_metrics {
                call.end(status.code as usize);
            }
            let response = Encoding::from_headers(request.headers()).error_response(&status);
            return Err(refuse(response.status(), response.headers()));
        };
        let stream = Stream::new(
            (id, request),
            (&self.resources.account, memory),
            call_metrics,
            &self.woken,
            &self.handler,
        );
        self.streams.insert(id, Box::new(stream));
        self.ready.push_back(id);
        Ok(())
    }

    fn on_window_update(&mut self, frame: Frame<'_>) -> Result<(), Violation> {
        let bytes = i64::from(u32::from_be_bytes(frame.fixed_payload()?) & MAX_31);
        if bytes == 0 {
            return Err(Violation(Code::Protocol, "WINDOW_UPDATE with an increment of 0"));
        }
        if frame.stream == 0 {
            self.windows.connection += bytes;
            return check_window(self.windows.connection);
        }
        if let Some(stream) = self.streams.get_mut(&frame.stream) {
            stream.credit += bytes;
            stream.waker.wake_by_ref();
            if let Err(Violation(code, _)) = check_window(self.windows.initial + stream.credit) {
                self.reset(frame.stream, code);
            }
        }
        Ok(())
    }

    fn on_settings(&mut self, payload: &[u8]) -> Result<(), Violation> {
        let (settings, []) = payload.as_chunks::<6>() else {
            return Err(Violation(Code::FrameSize, "a setting is incomplete"));
        };
        for &[a, b, value @ ..] in settings {
            let value = i64::from(u32::from_be_bytes(value));
            match u16::from_be_bytes([a, b]) {
                frames::HEADER_TABLE_SIZE => self.out.needs_table_size_update = true,
                frames::INITIAL_WINDOW_SIZE => {
                    check_window(value)?;
                    self.has_larger_windows |= mem::replace(&mut self.windows.initial, value) < value;
                }
                frames::ENABLE_PUSH if value > 1 => return Err(INVALID_SETTING),
                frames::MAX_FRAME_SIZE if !(1 << 14..1 << 24).contains(&value) => {
                    return Err(INVALID_SETTING);
                }
                _ => {}
            }
        }
        self.out.frame(frames::SETTINGS, ACK, 0, &[]);
        Ok(())
    }

    /// Polls a batch of ready calls. Handlers run even if the client is not reading, because they may hold permits that
    /// other clients need.
    pub(super) fn run_calls(&mut self) {
        if mem::take(&mut self.has_larger_windows) {
            self.streams.values().for_each(|stream| stream.waker.wake_by_ref());
        }
        while self.can_unblock()
            && let Some(id) = self.blocked.pop_front()
        {
            self.advance(id, true);
        }
        self.woken.drain_into(&mut self.ready);
        for _ in 0..MAX_CALLS_PER_TURN {
            let Some(id) = self.ready.pop_front() else { break };
            self.advance(id, false);
        }
        self.receive_windows.update(&self.resources.account, &mut self.out);
    }

    fn can_unblock(&self) -> bool {
        !self.blocked.is_empty()
            && self.windows.connection > 0
            && self.out.bytes.len() < MAX_HTTP2_OUTPUT_BYTES
    }

    fn advance(&mut self, id: u32, is_unblocked: bool) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.is_blocked &= !is_unblocked;
        match stream.advance(&mut self.out, &mut self.windows) {
            Progress::Blocked if !mem::replace(&mut stream.is_blocked, true) => self.blocked.push_back(id),
            Progress::Blocked | Progress::Pending => {}
            Progress::Done => {
                let request = stream.unfinished_request();
                self.finish(id, request);
            }
        }
    }

    /// Registers `task` to be woken when a call becomes ready. Returns `false` if a call is already ready.
    pub(super) fn register_waker(&self, task: &Waker) -> bool {
        self.ready.is_empty() && !self.can_unblock() && self.woken.register_waker(task)
    }

    /// Accepts no more calls. After an error, also ends the open calls.
    pub(super) fn close(&mut self, code: Code, reason: &str) {
        if !mem::replace(&mut self.is_closing, true) {
            self.out.go_away(self.last_stream, code, reason);
        }
        if code != Code::NoError {
            self.streams.clear();
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closing && self.streams.is_empty()
    }
}

fn check_window(bytes: i64) -> Result<(), Violation> {
    (bytes <= MAX_31.into())
        .then_some(())
        .ok_or(Violation(Code::FlowControl, "a flow-control window is larger than 2 GiB"))
}
