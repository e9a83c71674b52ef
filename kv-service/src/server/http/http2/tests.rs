use std::task::Waker;

use proptest::prelude::*;
use tokio::io::duplex;

use super::frames::*;
use super::*;
use crate::limits::windows::{STREAM_WINDOW_BYTES, WINDOW_GROWTH_BYTES};
use crate::limits::{MAX_DISCARDED_REQUESTS_PER_CONNECTION, REQUEST_ARRIVAL_TIMEOUT};
use crate::memory::Clients;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::status::{self, Status};
use crate::service::Budget;

type ResponseFuture = Pin<Box<dyn Future<Output = Response<Outgoing>> + Send>>;

/// The headers `:method: POST`, `:scheme: http` and `:path: /`.
const POST: &[u8] = &[0x83, 0x86, 0x84];

/// Echoes the `token` header followed by the request body. If the `early` header is present, responds without reading
/// the body.
fn echo(mut request: Request<Incoming>) -> ResponseFuture {
    Box::pin(async move {
        if request.headers().contains_key("early") {
            return Response::new(Outgoing::Message("refused".into()));
        }
        let mut body = request.headers().get("token").map_or(Vec::new(), |token| token.as_bytes().to_vec());
        while let Ok(Some(data)) = poll_fn(|context| request.body_mut().poll_data(context)).await {
            body.extend_from_slice(&data);
        }
        Response::new(Outgoing::Message(body.into()))
    })
}

struct Peer {
    session: Session<fn(Request<Incoming>) -> ResponseFuture, ResponseFuture>,
    budget: Arc<Budget>,
}

impl Peer {
    fn new() -> Self {
        Self::with_budget(Budget::new(8 << 20))
    }

    fn with_budget(budget: Arc<Budget>) -> Self {
        let mut session = Session::new(Resources::with_defaults(budget.open_account()), echo as _);
        session.receive(&mut &*PREFACE).unwrap();
        session.out.bytes.clear();
        Self { session, budget }
    }

    fn try_send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Result<bool, Violation> {
        let mut frame = Output::default();
        frame.frame(kind, flags, stream, payload);
        self.session.receive(&mut &frame.bytes[..])
    }

    fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.try_send(kind, flags, stream, payload).unwrap();
    }

    /// Sends a request body of `bytes` bytes without waiting for window updates. The stream stays open.
    fn upload(&mut self, stream: u32, bytes: usize) {
        self.send(HEADERS, END_HEADERS, stream, POST);
        for _ in 0..bytes / MAX_PAYLOAD_BYTES {
            self.send(DATA, 0, stream, &[0; MAX_PAYLOAD_BYTES]);
        }
    }

    /// The stream window that the node has announced since the last call.
    fn announced_window(&mut self) -> Option<usize> {
        self.take(SETTINGS).last_chunk().map(|value| u32::from_be_bytes(*value) as usize)
    }

    /// Acknowledges three SETTINGS frames: the initial one, the window increase and the window decrease.
    fn acknowledge_settings(&mut self) {
        (0..3).for_each(|_| self.send(SETTINGS, ACK, 0, &[]));
    }

    /// Runs the calls, and returns the joined payloads of the node's frames of this kind.
    fn take(&mut self, kind: u8) -> Vec<u8> {
        let mut payloads = Vec::new();
        loop {
            self.session.run_calls();
            let mut rest = &self.session.out.bytes.split()[..];
            while let Some(frame) = Frame::split(&mut rest).unwrap() {
                payloads.extend(frame.payload.iter().filter(|_| frame.kind == kind));
            }
            if self.session.register_waker(Waker::noop()) {
                return payloads;
            }
        }
    }
}

#[test]
fn padding_priorities_continuations_and_trailers_are_accepted() {
    let mut peer = Peer::new();
    peer.send(HEADERS, PADDED | PRIORITY, 1, &[2, 0, 0, 0, 0, 9, 0x83, 0, 0]);
    peer.send(CONTINUATION, END_HEADERS, 1, &POST[1..]);
    peer.send(0x42, 0, 1, b"an extension");
    peer.send(DATA, PADDED, 1, b"\x03abc\0\0\0");
    peer.send(HEADERS, END_HEADERS | END_STREAM, 1, b"\0\x01a\x01b");
    assert_eq!((peer.take(DATA), peer.budget.used()), (b"abc".to_vec(), 0));
}

#[test]
fn url_authorities_and_dynamic_table_references_are_accepted() {
    let mut peer = Peer::new();
    peer.send(HEADERS, END_HEADERS | END_STREAM, 1, &[POST, b"\x40\x05token\x01t"].concat());
    assert_eq!(peer.take(DATA), b"t");
    for stream in (3..1000).step_by(2) {
        // Each `token` header takes its name from the previous request's entry in the HPACK dynamic table. The loop
        // adds enough entries to evict the old ones.
        let headers = [POST, b"\x41\x0ahttp://a:1", &[0x7f, 0, 1, b'a' + (stream % 26) as u8]].concat();
        peer.send(HEADERS, END_HEADERS | END_STREAM, stream, &headers);
        assert_eq!(peer.take(DATA), headers[headers.len() - 1..]);
    }
    assert_eq!(peer.try_send(HEADERS, END_HEADERS, 1001, &[0xff, 100]).unwrap_err().0, Code::Compression);
}

#[test]
fn a_response_stays_within_both_windows() {
    let mut peer = Peer::new();
    peer.send(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 10]);
    peer.send(HEADERS, END_HEADERS, 1, POST);
    (0..10).for_each(|part| peer.send(DATA, u8::from(part == 9), 1, &[7; 10_000]));
    assert_eq!(peer.take(DATA).len(), 10);
    peer.send(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
    peer.send(WINDOW_UPDATE, 0, 1, &15_u32.to_be_bytes());
    assert_eq!(peer.take(DATA).len(), 5, "the window was negative");
    peer.send(SETTINGS, 0, 0, &[0, 4, 1, 0, 0, 0]);
    assert_eq!(peer.take(DATA).len(), 65_535 - 15);
    peer.send(WINDOW_UPDATE, 0, 0, &1_000_000_u32.to_be_bytes());
    assert_eq!((peer.take(DATA).len(), peer.budget.used()), (100_000 - 65_535, 0));
}

#[test]
fn stream_error_ends_only_that_call() {
    let mut peer = Peer::new();
    peer.send(HEADERS, END_HEADERS, 1, POST);
    (0..=STREAM_WINDOW_BYTES / 1000).for_each(|_| peer.send(DATA, 0, 1, &[0; 1000]));
    assert_eq!(peer.take(RST_STREAM), [0, 0, 0, Code::FlowControl as u8]);
    peer.send(HEADERS, END_HEADERS, 3, &POST[1..]);
    assert_eq!(peer.take(HEADERS), b"\x08\x03400");
    peer.send(HEADERS, END_HEADERS, 5, &[POST, &[0x93; 1000]].concat());
    assert_eq!((peer.take(HEADERS), peer.budget.used()), (b"\x08\x03431".to_vec(), 0));
}

#[test]
fn a_response_that_fails_inside_a_message_is_reset() {
    for (encoding, is_complete, result, expected) in [
        (Encoding::Grpc, false, status::Code::DeadlineExceeded, Some(Code::Cancel)),
        (Encoding::Grpc, false, status::Code::Unavailable, Some(Code::Internal)),
        (Encoding::Json, false, status::Code::Unavailable, Some(Code::Internal)),
        (Encoding::Grpc, true, status::Code::Unavailable, None),
    ] {
        let account = Budget::new(8 << 20).open_account();
        let handler = |_| {
            std::future::ready(encoding.stream(&account, |responses| async move {
                responses.begin_message();
                responses.send_part("part");
                if is_complete {
                    responses.end_message();
                }
                Err(Status::new(result, "failed"))
            }))
        };
        let mut session = Session::new(Resources::with_defaults(Arc::clone(&account)), handler);
        let mut request = Output::default();
        request.frame(HEADERS, END_HEADERS | END_STREAM, 1, POST);
        session.receive(&mut &[PREFACE, &request.bytes].concat()[..]).unwrap();
        session.run_calls();
        let mut rest = &session.out.bytes[..];
        let last = std::iter::from_fn(|| Frame::split(&mut rest).unwrap()).last().unwrap();
        match expected {
            Some(code) => assert_eq!((last.kind, last.payload[3]), (RST_STREAM, code as u8)),
            None => assert_eq!(last.kind, HEADERS),
        }
    }
}

#[test]
fn a_stalled_grpc_response_is_reset() {
    let mut peer = Peer::new();
    peer.send(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 10]);
    peer.send(HEADERS, END_HEADERS, 1, b"\x83\x86\x04\x14/etcdserverpb.KV/Put");
    peer.send(DATA, END_STREAM, 1, &[0; 100]);
    assert_eq!(peer.take(DATA).len(), 10);
    peer.session.abort_stalled(std::time::Duration::ZERO, 1);
    assert_eq!(peer.take(RST_STREAM), [0, 0, 0, Code::Internal as u8]);
}

const GROWN_WINDOW: usize = STREAM_WINDOW_BYTES + WINDOW_GROWTH_BYTES;

#[test]
fn after_one_upload_the_largest_request_fits_both_windows() {
    let mut peer = Peer::with_budget(Budget::new(256 << 20));
    peer.upload(1, STREAM_WINDOW_BYTES);
    assert!(peer.take(WINDOW_UPDATE).ends_with(&(GROWN_WINDOW as u32).to_be_bytes()));
    peer.upload(3, GROWN_WINDOW);
    assert!(peer.take(RST_STREAM).is_empty());
    peer.upload(5, GROWN_WINDOW + MAX_PAYLOAD_BYTES);
    assert_eq!(peer.take(RST_STREAM), [0, 0, 0, Code::FlowControl as u8]);
}

#[test]
fn low_memory_shrinks_windows_without_resetting_requests_in_flight() {
    for shortage in [None, Some((Use::Running, 96 << 20)), Some((Use::Unread, 250 << 20))] {
        let mut peer = Peer::with_budget(Budget::new(256 << 20));
        peer.upload(1, STREAM_WINDOW_BYTES);
        assert_eq!(peer.announced_window(), Some(GROWN_WINDOW));
        let held = shortage.map(|(purpose, bytes)| peer.budget.open_account().charge(purpose, bytes));
        if held.is_none() {
            peer.budget.limit_to(64 << 20, false);
        }
        assert_eq!(peer.announced_window(), Some(STREAM_WINDOW_BYTES));
        peer.upload(3, 1 << 20);
        assert!(!peer.session.receive_windows.is_update_due(), "the connection window shrinks too");
        peer.acknowledge_settings();
        peer.send(DATA, 0, 3, b"late");
        assert!(peer.take(RST_STREAM).is_empty());
        peer.upload(5, STREAM_WINDOW_BYTES + MAX_PAYLOAD_BYTES);
        assert_eq!(peer.take(RST_STREAM), [0, 0, 0, Code::FlowControl as u8]);
    }
}

#[test]
fn idle_connection_releases_its_window_grant() {
    let budget = Budget::new(3 * WINDOW_GROWTH_BYTES);
    let mut first = Peer::with_budget(Arc::clone(&budget));
    let mut second = Peer::with_budget(budget);
    first.upload(1, STREAM_WINDOW_BYTES);
    assert_eq!(first.announced_window(), Some(GROWN_WINDOW));
    second.upload(1, STREAM_WINDOW_BYTES);
    assert_eq!(second.announced_window(), None);
    for expected in [None, Some(STREAM_WINDOW_BYTES)] {
        first.session.receive_windows.end_interval(&mut first.session.out);
        assert_eq!(first.announced_window(), expected);
    }
    first.acknowledge_settings();
    second.upload(3, STREAM_WINDOW_BYTES);
    assert_eq!(second.announced_window(), Some(GROWN_WINDOW));
}

#[tokio::test(start_paused = true)]
async fn closing_connection_still_accepts_delayed_frames() {
    let (mut client, socket) = duplex(4096);
    tokio::spawn(serve(
        Box::new(socket),
        Resources::with_defaults(Budget::new(0).open_account()),
        std::future::pending(),
        echo,
    ));
    let mut out = Output::default();
    out.go_away(0, Code::NoError, "");
    client.write_all(&[PREFACE, &out.bytes.split()].concat()).await.unwrap();
    sleep(std::time::Duration::from_millis(400)).await;
    out.window_update(0, 1000);
    client.write_all(&out.bytes).await.expect("a closed socket would reset the connection");
}

#[test]
fn a_closing_connection_answers_open_calls_and_refuses_new_ones() {
    let mut peer = Peer::new();
    peer.session.out.announce_close();
    let ping = peer.take(PING);
    peer.send(HEADERS, END_HEADERS, 1, POST);
    peer.send(PING, ACK, 0, &ping);
    assert_eq!(peer.take(GOAWAY), [0, 0, 0, 1, 0, 0, 0, 0]);
    peer.send(HEADERS, END_HEADERS, 3, POST);
    assert_eq!((peer.take(RST_STREAM), peer.session.is_closed()), (vec![0, 0, 0, 7], false));
    peer.send(DATA, END_STREAM, 1, b"late");
    assert_eq!((peer.take(DATA), peer.session.is_closed()), (b"late".to_vec(), true));
}

#[test]
fn a_client_can_finish_a_request_that_the_node_has_answered_early() {
    let mut peer = Peer::new();
    peer.send(HEADERS, END_HEADERS, 1, &[POST, b"\0\x05early\0"].concat());
    peer.send(DATA, 0, 1, &[0; 1000]);
    assert_eq!(peer.take(WINDOW_UPDATE), 1000_u32.to_be_bytes());
    peer.send(DATA, 0, 1, &[0; 2000]);
    assert_eq!(peer.take(WINDOW_UPDATE), 2000_u32.to_be_bytes());
    peer.send(HEADERS, END_HEADERS, 3, &[POST, b"\0\x05early\0"].concat());
    peer.send(DATA, END_STREAM, 1, &[0; 1000]);
    assert_eq!((peer.take(RST_STREAM), peer.budget.used()), (Vec::new(), 0));
    peer.send(DATA, 0, 1, b"after the end");
    assert_eq!(peer.take(RST_STREAM), [0, 0, 0, Code::StreamClosed as u8]);
}

#[test]
fn the_end_of_a_request_that_was_answered_early_is_followed_by_a_frame() {
    let mut peer = Peer::new();
    peer.send(HEADERS, END_HEADERS, 1, &[POST, b"\0\x05early\0"].concat());
    assert!(peer.take(PING).is_empty());
    peer.send(DATA, END_STREAM, 1, b"body");
    assert_eq!(peer.take(PING), [0; 8]);
}

#[tokio::test(start_paused = true)]
async fn draining_after_early_responses_is_bounded_in_count_and_time() {
    let mut peer = Peer::new();
    let mut resets = 0;
    for stream in (1..).step_by(2).take(MAX_DISCARDED_REQUESTS_PER_CONNECTION + 5) {
        peer.send(HEADERS, END_HEADERS, stream, &[POST, b"\0\x05early\0"].concat());
        resets += peer.take(RST_STREAM).len() / 4;
    }
    assert_eq!(resets, 5);
    sleep(REQUEST_ARRIVAL_TIMEOUT).await;
    peer.session.draining.expire(&mut peer.session.out);
    assert_eq!(peer.take(RST_STREAM).len() / 4, MAX_DISCARDED_REQUESTS_PER_CONNECTION);
}

#[test]
fn invalid_frames_end_the_connection() {
    for (kind, flags, stream, payload, code) in [
        (PRIORITY_FRAME, 0, 0, &[0, 0, 0, 1, 0][..], Code::Protocol),
        (PRIORITY_FRAME, 0, 5, &[0, 0, 0, 5, 0], Code::Protocol),
        (PRIORITY_FRAME, 0, 5, &[0; 4], Code::FrameSize),
        (HEADERS, END_HEADERS | PRIORITY, 5, &[0, 0, 0, 5, 0, 0x83], Code::Protocol),
        (HEADERS, END_HEADERS | END_STREAM, 1, POST, Code::Protocol),
        (HEADERS, END_HEADERS, 3, b"\0\x01a\x01b", Code::Protocol),
        (HEADERS, END_HEADERS, 5, &[0x83, 0x20], Code::Compression),
        (SETTINGS, ACK, 0, &[0], Code::FrameSize),
        (SETTINGS, 0, 0, &[0, 2, 0, 0, 0, 2], Code::Protocol),
        (SETTINGS, 0, 0, &[0, 5, 0, 0, 0x3f, 0xff], Code::Protocol),
        (SETTINGS, 0, 0, &[0, 5, 1, 0, 0, 0], Code::Protocol),
        (PING, ACK, 0, &[0; 7], Code::FrameSize),
        (GOAWAY, 0, 3, &[0; 8], Code::Protocol),
        (WINDOW_UPDATE, 0, 3, &[0; 4], Code::Protocol),
    ] {
        let mut peer = Peer::new();
        peer.send(HEADERS, END_HEADERS, 3, POST);
        assert_eq!(
            peer.try_send(kind, flags, stream, payload).map_err(|error| error.0),
            Err(code),
            "{kind} {payload:?}"
        );
    }
}

#[test]
fn malformed_headers_reset_their_call() {
    let mut peer = Peer::new();
    let malformed: [&[u8]; 5] = [
        &[0x83, 0x84],
        &[POST, &[0x86]].concat(),
        &[b"\0\x01a\x01b", POST].concat(),
        &[POST, b"\0\x0aconnection\x05close"].concat(),
        &[POST, b"\0\x02te\x04gzip"].concat(),
    ];
    for (stream, headers) in (1..).step_by(2).zip(malformed) {
        peer.send(HEADERS, END_HEADERS | END_STREAM, stream, headers);
        assert_eq!(peer.take(RST_STREAM), [0, 0, 0, Code::Protocol as u8], "{headers:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_client_without_window_updates_gets_the_full_response() {
    const BYTES: usize = 12 << 20;
    // The pipe's capacity imitates the kernel's socket buffers.
    let (mut client, socket) = duplex(8 << 20);
    let handler = |_| std::future::ready(Response::new(Outgoing::Text(vec![0; BYTES].into())));
    tokio::spawn(serve(
        Box::new(socket),
        Resources::with_defaults(Budget::new(0).open_account()),
        std::future::pending(),
        handler,
    ));
    let mut out = Output::default();
    out.frame(SETTINGS, 0, 0, &[0, 4, 0x7f, 0, 0, 0]);
    out.window_update(0, 1 << 30);
    out.frame(HEADERS, END_HEADERS | END_STREAM, 1, POST);
    client.write_all(&[PREFACE, &out.bytes.split()].concat()).await.unwrap();
    let (mut input, mut received) = (BytesMut::new(), 0);
    while received < BYTES {
        sleep(std::time::Duration::from_secs(1)).await;
        assert_ne!((&mut client).take(10_000).read_buf(&mut input).await.unwrap(), 0);
        let mut rest = &input[..];
        while let Some(frame) = Frame::split(&mut rest).unwrap() {
            match frame.kind {
                DATA => received += frame.payload.len(),
                PING => out.frame(PING, ACK, 0, frame.payload),
                _ => {}
            }
        }
        input = rest.into();
        client.write_all_buf(&mut out.bytes).await.expect("the connection stays open");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_sends_pings_without_reading_needs_little_memory_and_is_disconnected() {
    let ((mut client, socket), budget) = (duplex(4096), Budget::new(8 << 20));
    let served = tokio::spawn(serve(
        Box::new(socket),
        Resources::with_defaults(budget.open_account()),
        std::future::pending(),
        echo,
    ));
    let mut pings = Output::default();
    (0..100_000).for_each(|_| pings.frame(PING, 0, 0, &[0; 8]));
    assert!(timeout(HTTP2_PING_INTERVAL, client.write_all(&[PREFACE, &pings.bytes].concat())).await.is_err());
    assert!((MAX_HTTP2_OUTPUT_BYTES..1 << 20).contains(&budget.used()));
    assert_eq!((served.await.unwrap().unwrap_err().kind(), budget.used()), (io::ErrorKind::TimedOut, 0));
}

proptest! {
    #[test]
    fn random_frames_cause_no_panic_and_leak_no_memory(
        frames in prop::collection::vec((0..11_u8, any::<u8>(), 0..8_u32, prop::collection::vec(any::<u8>(), 0..13)), 0..200),
    ) {
        let mut peer = Peer::new();
        for stream in [1, 3] {
            peer.send(HEADERS, END_HEADERS, stream, POST);
        }
        for (kind, flags, stream, payload) in frames {
            _ = peer.try_send(kind, flags, stream, &payload);
            peer.take(DATA);
        }
        drop(peer.session);
        prop_assert_eq!(peer.budget.used(), 0);
    }
}
