//! A raw HTTP/2 client for gRPC. It respects the server's windows and its limit of streams. Unlike a library,
//! it lets the caller choose the frames, and leave answers unread.

use std::collections::{HashMap, VecDeque};
use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::time::timeout;

use super::socket::{STALL, Socket};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEAD_BYTES: usize = 9;
const FRAME_BYTES: usize = 16 << 10;
const BUFFER_BYTES: usize = 64 << 10;
const DEFAULT_WINDOW: i64 = 65_535;
/// The window that a reading client offers.
const WIDE_WINDOW: u32 = 4 << 20;

// The types of frames.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

// The flags.
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

// The settings.
const MAX_CONCURRENT_STREAMS: u16 = 3;
const INITIAL_WINDOW_SIZE: u16 = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    Everything,
    /// The client does not reopen its window, so the answers stay on the server.
    Nothing,
}

/// A connection. It has no task, so it reads and writes only while the caller waits for a method.
pub(crate) struct Http2 {
    socket: Socket,
    reading: Reading,
    input: BytesMut,
    output: BytesMut,
    has_settings: bool,
    /// The number of bytes that the client may still send on all streams together.
    window: i64,
    initial_window: i64,
    most_streams: usize,
    next_stream: u32,
    /// The streams that the server has not ended.
    streams: HashMap<u32, Stream>,
    answers: VecDeque<Bytes>,
}

#[derive(Default)]
struct Stream {
    /// The difference between the window of the stream and the initial window.
    credit: i64,
    received: BytesMut,
}

impl Http2 {
    /// Sends the preface, and waits for the settings of the server.
    pub(super) async fn start(socket: Socket, reading: Reading) -> io::Result<Self> {
        let mut client = Self {
            socket,
            reading,
            input: BytesMut::new(),
            output: PREFACE.into(),
            has_settings: false,
            window: DEFAULT_WINDOW,
            initial_window: DEFAULT_WINDOW,
            most_streams: usize::MAX,
            next_stream: 1,
            streams: HashMap::new(),
            answers: VecDeque::new(),
        };
        if reading == Reading::Everything {
            let setting = [&INITIAL_WINDOW_SIZE.to_be_bytes()[..], &WIDE_WINDOW.to_be_bytes()].concat();
            client.push(SETTINGS, 0, 0, &setting);
            client.push(WINDOW_UPDATE, 0, 0, &WIDE_WINDOW.to_be_bytes());
        } else {
            client.push(SETTINGS, 0, 0, &[]);
        }
        while !client.has_settings {
            client.exchange().await?;
        }
        Ok(client)
    }

    /// Starts a call, and returns its stream. The path has the form `package.Service/Method`.
    pub(super) async fn open(&mut self, path: &str) -> io::Result<u32> {
        while self.streams.len() >= self.most_streams || self.output.len() > BUFFER_BYTES {
            self.advance().await?;
        }
        let (path, mut block) = (format!("/{path}"), Vec::new());
        let target = [(":method", "POST"), (":scheme", "http"), (":path", &path), (":authority", "node")];
        for (name, value) in target.into_iter().chain([("content-type", "application/grpc")]) {
            // An HPACK literal without indexing. Each length is less than 127, so it takes one byte.
            block.push(0);
            for text in [name, value] {
                block.push(text.len() as u8);
                block.extend_from_slice(text.as_bytes());
            }
        }
        let id = self.next_stream;
        self.next_stream += 2;
        self.streams.insert(id, Stream::default());
        self.push(HEADERS, END_HEADERS, id, &block);
        Ok(id)
    }

    /// Queues `bytes` in frames of their own. Discards them if the server has ended the stream.
    pub(super) async fn send(&mut self, id: u32, mut bytes: &[u8], is_last: bool) -> io::Result<()> {
        while let Some(stream) = self.streams.get_mut(&id).filter(|_| !bytes.is_empty()) {
            let window = self.window.min(self.initial_window + stream.credit);
            if window <= 0 {
                self.advance().await?;
                continue;
            }
            let (part, rest) = bytes.split_at(bytes.len().min(FRAME_BYTES).min(window as usize));
            stream.credit -= part.len() as i64;
            self.window -= part.len() as i64;
            self.push(DATA, if is_last && rest.is_empty() { END_STREAM } else { 0 }, id, part);
            bytes = rest;
        }
        Ok(())
    }

    pub(super) async fn flush(&mut self) -> io::Result<()> {
        while !self.output.is_empty() {
            self.advance().await?;
        }
        Ok(())
    }

    /// Waits for the next gRPC message of any stream. Fails if the server has ended all streams.
    pub(crate) async fn answer(&mut self) -> io::Result<Bytes> {
        loop {
            if let Some(answer) = self.answers.pop_front() {
                return Ok(answer);
            }
            if self.streams.is_empty() {
                return Err(io::Error::other("the server has ended all calls"));
            }
            self.exchange().await?;
        }
    }

    /// Lets the server send `bytes` more, and waits for a frame.
    pub(super) async fn read_some(&mut self, bytes: u32) -> io::Result<()> {
        for id in self.streams.keys().copied().chain([0]).collect::<Vec<_>>() {
            self.push(WINDOW_UPDATE, 0, id, &bytes.to_be_bytes());
        }
        self.flush().await?;
        self.exchange().await
    }

    fn push(&mut self, kind: u8, flags: u8, id: u32, payload: &[u8]) {
        self.output.put_uint(payload.len() as u64, 3);
        self.output.put_slice(&[kind, flags]);
        self.output.put_u32(id);
        self.output.put_slice(payload);
    }

    /// Waits for progress. A client that reads nothing gives up, because the server may stall it permanently.
    async fn advance(&mut self) -> io::Result<()> {
        match self.reading {
            Reading::Everything => self.exchange().await,
            Reading::Nothing => timeout(STALL, self.exchange()).await?,
        }
    }

    /// Writes or reads once, and handles the complete frames.
    async fn exchange(&mut self) -> io::Result<()> {
        tokio::select! {
            written = self.socket.write(&self.output), if !self.output.is_empty() => self.output.advance(written?),
            read = self.socket.read(BUFFER_BYTES) => self.input.extend_from_slice(&read?),
        }
        while let Some(mut head) = self.input.get(..HEAD_BYTES) {
            let (length, kind, flags, id) = (head.get_uint(3), head.get_u8(), head.get_u8(), head.get_u32());
            if self.input.len() < HEAD_BYTES + length as usize {
                break;
            }
            let frame = self.input.split_to(HEAD_BYTES + length as usize);
            self.handle(kind, flags, id, &frame[HEAD_BYTES..])?;
        }
        Ok(())
    }

    fn handle(&mut self, kind: u8, flags: u8, id: u32, mut payload: &[u8]) -> io::Result<()> {
        match kind {
            DATA if self.reading == Reading::Everything && !payload.is_empty() => self.receive(id, payload),
            SETTINGS if flags & ACK == 0 => {
                while !payload.is_empty() {
                    match (payload.try_get_u16()?, payload.try_get_u32()?) {
                        (MAX_CONCURRENT_STREAMS, most) => self.most_streams = most as usize,
                        (INITIAL_WINDOW_SIZE, window) => self.initial_window = window.into(),
                        _ => {}
                    }
                }
                self.has_settings = true;
                self.push(SETTINGS, ACK, 0, &[]);
            }
            PING if flags & ACK == 0 => self.push(PING, ACK, 0, payload),
            WINDOW_UPDATE if id == 0 => self.window += i64::from(payload.try_get_u32()?),
            WINDOW_UPDATE => {
                let more = i64::from(payload.try_get_u32()?);
                self.streams.entry(id).and_modify(|stream| stream.credit += more);
            }
            GOAWAY => {
                let (_last_stream, code) = (payload.try_get_u32()?, payload.try_get_u32()?);
                return Err(io::Error::other(format!("GOAWAY {code} {}", String::from_utf8_lossy(payload))));
            }
            _ => {}
        }
        if kind == RST_STREAM || (matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0) {
            self.streams.remove(&id);
        }
        Ok(())
    }

    fn receive(&mut self, id: u32, data: &[u8]) {
        for window in [0, id] {
            self.push(WINDOW_UPDATE, 0, window, &(data.len() as u32).to_be_bytes());
        }
        let Some(Stream { received, .. }) = self.streams.get_mut(&id) else { return };
        received.extend_from_slice(data);
        while let Some(&prefix @ [_, a, b, c, d]) = received.first_chunk() {
            let end = prefix.len() + u32::from_be_bytes([a, b, c, d]) as usize;
            if received.len() < end {
                break;
            }
            self.answers.push_back(received.split_to(end).freeze().slice(prefix.len()..));
        }
    }
}
