//! Fuzzes an in-memory connection with a paused clock. The input scripts the client, and each handler echoes its request.
//!
//! The node must stay within the client's flow-control windows, send the bytes of each response in order, respond to
//! each complete request, and release all memory.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::io::{DuplexStream, duplex};

use tokio::sync::watch;

use super::frames::*;
use super::*;
use crate::fuzz::{SEPARATOR, Target, parts};
use crate::server::rpc::framing::Encoding;
use crate::service::{Account, Budget};

// Each step of a script has three bytes (action, argument and stream ID), followed by a payload. If the action is less
// than `CALL`, the client sends a frame of that type and uses the argument as its flags. The other actions are:
const CALL: u8 = 11;
const MANY_CALLS: u8 = 12;
const LONG_DATA: u8 = 13;
const WRITE: u8 = 14;
const EXCHANGE: u8 = 15;
const SLEEP: u8 = 16;
const FILL_MEMORY: u8 = 17;
const STOP: u8 = 18;

/// A timeout that detects an idle node, because the paused clock advances only when the node has no more work.
const IDLE: Duration = Duration::from_millis(1);

const SLOW_HANDLER: Duration = Duration::from_secs(1);

impl Target {
    /// Fuzzes an HTTP/2 connection.
    pub const HTTP2: Self = Self { check, seeds };
}

fn check(input: &[u8]) -> bool {
    let [setup, script @ ..] = input else { return false };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime without I/O needs only memory").block_on(run(usize::from(*setup), script))
}

async fn run(setup: usize, script: &[u8]) -> bool {
    let (budget, capacity) = (Budget::new(1 << 20), [1 << 17, 4096, 61][setup % 3]);
    let (account, neighbour) = (budget.open_account(), budget.open_account());
    let resources =
        Resources { max_streams: [1000, 3][setup / 3 % 2], ..Resources::with_defaults(Arc::clone(&account)) };
    let ((mut socket, server_socket), (stop, mut stopping)) = (duplex(capacity), watch::channel(false));
    let handler = move |request| echo(Arc::clone(&account), request);
    let closing = async move { _ = stopping.changed().await };
    let server_task = tokio::spawn(serve(Box::new(server_socket), resources, closing, handler));
    tokio::spawn(Arc::clone(&budget).evict_hoarders());
    let (mut client, mut filled) = (Client::new(), neighbour.charge(Use::Running, 0));
    for step in parts(script) {
        let &[action, argument, stream, ref bytes @ ..] = step else { continue };
        let (count, stream) = (usize::from(argument), u32::from(stream));
        match action % (STOP + 1) {
            // Stop here: longer scripts are slow and add no coverage.
            _ if client.sent_bytes > (100 * capacity).min(1 << 20) || client.calls.len() > 300 => break,
            CALL => client.call(argument, stream, bytes),
            MANY_CALLS => (0..stream).for_each(|_| client.call(argument, 0, &[])),
            LONG_DATA => {
                (0..argument % 32).for_each(|n| client.send(DATA, 0, stream, &[n; MAX_PAYLOAD_BYTES]))
            }
            WRITE => while client.write(&mut socket).await {},
            EXCHANGE => client.exchange(&mut socket, count).await,
            SLEEP => sleep(Duration::from_millis(250) * argument.into()).await,
            FILL_MEMORY => {
                filled.resize(budget.total() / 5 * 4 - (count << 14));
                drop(budget.open_account().try_take(Use::Unread, 32 << 10));
            }
            STOP => _ = stop.send(true),
            kind => client.send(kind, argument, stream, bytes),
        }
    }
    drop(filled);
    client.finish(&mut socket).await;
    drop(socket);
    _ = timeout(HTTP2_PING_INTERVAL, server_task)
        .await
        .expect("the connection ends")
        .expect("it does not panic");
    assert_eq!(budget.used(), 0, "the connection has released its memory");
    client.has_echo
}

/// Echoes the request. The `age` header selects the handler's behaviour.
async fn echo(account: Arc<Account>, request: Request<Incoming>) -> Response<Outgoing> {
    let kind = request.headers().get("age").and_then(|value| value.as_bytes().first().copied());
    let (mut body, mut received) = (request.into_body(), Vec::new());
    match kind {
        Some(b'1') => {
            return Encoding::Grpc.stream(&account, |responses| async move {
                while let Some(data) = poll_fn(|context| body.poll_data(context)).await? {
                    responses.send_part(data);
                }
                Ok(())
            });
        }
        Some(b'2') => return Response::new(Outgoing::Text("".into())),
        Some(b'3') => sleep(SLOW_HANDLER).await,
        _ => {}
    }
    loop {
        match poll_fn(|context| body.poll_data(context)).await {
            Ok(Some(data)) => received.extend_from_slice(&data),
            Ok(None) if kind == Some(b'4') => {
                return Response::new(Outgoing::Text(account.charge_response(received)));
            }
            Ok(None) => return Response::new(Outgoing::Message(account.charge_response(received))),
            Err(status) => return Encoding::Grpc.error_response(&status),
        }
    }
}

#[derive(Default)]
struct Call {
    /// Request bytes that have not been echoed yet.
    expected: BytesMut,
    /// The stream's window, relative to the initial window size.
    credit: i64,
    is_request_complete: bool,
    is_cancelled: bool,
    has_headers: bool,
    has_ended: bool,
}

#[derive(Default)]
struct Client {
    out: Output,
    input: BytesMut,
    calls: BTreeMap<u32, Call>,
    window: i64,
    initial_window: i64,
    /// The initial window size from each unacknowledged SETTINGS frame.
    settings: VecDeque<Option<i64>>,
    sent_bytes: usize,
    is_closed: bool,
    has_echo: bool,
}

impl Client {
    fn new() -> Self {
        let out = Output { bytes: PREFACE.into(), ..Output::default() };
        Self { out, window: DEFAULT_WINDOW.into(), initial_window: DEFAULT_WINDOW.into(), ..Self::default() }
    }

    fn last_stream(&self) -> u32 {
        self.calls.last_key_value().map_or(0, |(id, _)| *id)
    }

    /// Starts a call on the next stream. The lowest bit of `kind` is the `END_STREAM` flag, and the other bits select
    /// the behaviour of `echo`.
    fn call(&mut self, kind: u8, path: u32, further_headers: &[u8]) {
        let path = [&b"\x04\x14/etcdserverpb.KV/Put"[..], b"\x84"][path as usize % 2];
        let headers = [b"\x83\x86", path, b"\x0f\x06\x01", &[b'0' + kind / 2 % 5], further_headers].concat();
        self.send(HEADERS, END_HEADERS | (kind & END_STREAM), (self.last_stream() + 1) | 1, &headers);
    }

    fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let frame = Frame { kind, flags, stream, payload };
        self.out.frame(kind, flags, stream, payload);
        self.sent_bytes += payload.len();
        if kind == HEADERS && stream > self.last_stream() {
            self.calls.insert(stream, Call::default());
        }
        let number =
            |bytes: &[u8]| bytes.last_chunk().map_or(0, |n| i64::from(u32::from_be_bytes(*n) & MAX_31));
        match (kind, self.calls.get_mut(&stream)) {
            (SETTINGS, _) if !frame.has(ACK) => {
                let id = INITIAL_WINDOW_SIZE.to_be_bytes();
                self.settings.push_back(payload.chunks(6).rfind(|pair| pair.starts_with(&id)).map(number));
            }
            (WINDOW_UPDATE, None) if stream == 0 => self.window += number(payload),
            (WINDOW_UPDATE, Some(call)) => call.credit += number(payload),
            (RST_STREAM, Some(call)) => call.is_cancelled = true,
            (DATA | HEADERS, Some(call)) if !call.is_request_complete => {
                call.expected.extend_from_slice(frame.content().ok().filter(|_| kind == DATA).unwrap_or(&[]));
                call.is_request_complete = frame.has(END_STREAM);
            }
            _ => {}
        }
    }

    fn receive(&mut self, frame: Frame<'_>) {
        match frame.kind {
            SETTINGS if frame.has(ACK) => {
                let confirmed = self.settings.pop_front().expect("the client has sent settings");
                self.initial_window = confirmed.unwrap_or(self.initial_window);
            }
            PING if !frame.has(ACK) => self.send(PING, ACK, 0, frame.payload),
            WINDOW_UPDATE => assert_ne!(frame.payload, [0; 4]),
            RST_STREAM => _ = self.calls.entry(frame.stream).and_modify(|call| call.has_ended = true),
            DATA | HEADERS => self.receive_response(frame),
            kind => assert!(matches!(kind, SETTINGS | PING | GOAWAY) && frame.stream == 0, "{frame:?}"),
        }
    }

    fn receive_response(&mut self, frame: Frame<'_>) {
        let call = self.calls.get_mut(&frame.stream).expect("a response has a request");
        assert!(!call.has_ended, "{frame:?} follows the end of its stream");
        call.has_ended = frame.has(END_STREAM);
        if frame.kind == HEADERS {
            assert!(!call.has_headers || call.has_ended, "trailers end their stream");
            assert!(hpack::Decoder::new().decode(frame.payload).is_some(), "{frame:?}");
            call.has_headers = true;
            if frame.payload.ends_with(b"grpc-status\x010") {
                assert!(
                    call.is_request_complete && call.expected.is_empty(),
                    "a successful echo is complete"
                );
                self.has_echo = true;
            }
            return;
        }
        assert!(call.has_headers && call.expected.starts_with(frame.payload), "the data is an echo");
        call.expected.advance(frame.payload.len());
        let length = frame.payload.len() as i64;
        assert!(
            length <= self.window.min(self.initial_window + call.credit).max(0),
            "the data fits its windows"
        );
        (self.window, call.credit) = (self.window - length, call.credit - length);
    }

    async fn write(&mut self, socket: &mut DuplexStream) -> bool {
        matches!(timeout(IDLE, socket.write_buf(&mut self.out.bytes)).await, Ok(Ok(1..)))
    }

    /// Alternates between writing and reading until neither makes progress.
    async fn exchange(&mut self, socket: &mut DuplexStream, turns: usize) {
        for _ in 0..turns {
            let (has_written, mut input) = (self.write(socket).await, std::mem::take(&mut self.input));
            input.reserve(READ_BUFFER_BYTES);
            let read = timeout(IDLE, socket.read_buf(&mut input)).await;
            let mut rest = &input[..];
            while let Some(frame) = Frame::split(&mut rest).expect("the node sends no oversized frame") {
                self.receive(frame);
            }
            self.input = rest.into();
            self.is_closed |= matches!(read, Ok(Ok(0)));
            if self.is_closed || (!has_written && read.is_err()) {
                return;
            }
        }
    }

    /// Opens the windows, and expects the responses to all complete requests.
    async fn finish(&mut self, socket: &mut DuplexStream) {
        self.send(SETTINGS, 0, 0, &[0, 4, 1, 0, 0, 0]);
        self.send(WINDOW_UPDATE, 0, 0, &[1, 0, 0, 0]);
        self.exchange(socket, usize::MAX).await;
        sleep(SLOW_HANDLER).await;
        self.exchange(socket, usize::MAX).await;
        for (id, call) in self.calls.iter().filter(|(_, call)| call.is_request_complete && !call.is_cancelled)
        {
            assert!(call.has_ended || self.is_closed, "stream {id} has no response");
        }
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let (exchange, end): (&[u8], &[u8]) = (&[EXCHANGE, 99, 0], &[DATA, END_STREAM, 3, 7]);
    let mut scripts: Vec<Vec<&[u8]>> = vec![
        vec![b"\x01\x28\x03\x01\0\0\0\0\x09\x83\0", b"\x09\x04\x03\x86\x84", b"\x01\x05\x03\x40\x01a\x01b"],
        vec![
            b"\x04\0\0\0\x04\0\0\0\x01",
            &[CALL, 2, 0],
            b"\0\x08\x03\x01abc\0",
            exchange,
            b"\x08\0\x03\0\0\0\x01",
        ],
        vec![&[CALL, 4, 0], exchange, &[DATA, 0, 3, 7], &[SLEEP, 150, 0], exchange, &[SLEEP, 150, 0]],
        vec![&[MANY_CALLS, 7, 9], b"\x03\0\x05\0\0\0\0", b"\x06\0\0any ping", &[STOP, 0, 0], exchange],
    ];
    for call in [&[CALL, 0, 0], &[CALL, 2, 0], &[CALL, 6, 0], &[CALL, 8, 1]] {
        scripts.push(vec![
            call,
            &[LONG_DATA, 17, 3],
            end,
            &[WRITE, 0, 0],
            exchange,
            &[FILL_MEMORY, 0, 0],
            &[SLEEP, 20, 0],
        ]);
    }
    let start: &[&[u8]] = &[&[0], &[CALL, 1, 0], exchange];
    scripts.iter().map(|script| [start, script].concat().join(SEPARATOR)).collect()
}
