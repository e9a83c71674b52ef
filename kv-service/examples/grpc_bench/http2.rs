//! A minimal gRPC client, which leaves the processor to the servers.
//!
//! A call needs no task, channel or header map. Its headers are six bytes, and all queued calls share one
//! write. The client does not decode the headers of answers, so it does not know why a call has failed.

use std::collections::VecDeque;
use std::io::ErrorKind;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use foldhash::HashMap;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

// The types and flags of frames, and the settings. [RFC 9113 §6]
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const HEADER_TABLE_SIZE: u16 = 1;
const INITIAL_WINDOW_SIZE: u16 = 4;

const HEAD_BYTES: usize = 9;
const FRAME_BYTES: usize = 16 << 10;
const READ_BYTES: usize = 64 << 10;
const DEFAULT_TABLE_BYTES: u32 = 4096;
const DEFAULT_WINDOW: u32 = 65_535;

/// The window for answers, of the connection and of each call.
const WINDOW: u32 = 16 << 20;

/// The compression flag and the length that precede a gRPC message.
const PREFIX_BYTES: usize = 5;

/// Encodes a gRPC message with its prefix.
pub(crate) fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(length as u32);
    message.encode_raw(&mut bytes);
    bytes.into()
}

/// A connection to a node. Each call has a tag of type `T`, which its answers carry.
pub(crate) struct Connection<T> {
    socket: TcpStream,
    input: BytesMut,
    output: BytesMut,
    /// The paths in the node's HPACK table, newest first. They are too few to cause an eviction.
    paths: Vec<&'static str>,
    calls: HashMap<u32, Call<T>>,
    next_id: u32,
    /// The ids and the bytes of the requests that wait for a window.
    unsent: VecDeque<(u32, Bytes)>,
    answers: VecDeque<(T, Option<Bytes>)>,
    flow: Flow,
    /// The node's initial window for each call.
    call_window: u32,
}

struct Call<T> {
    tag: T,
    unary: bool,
    received: BytesMut,
    flow: Flow,
}

/// The flow control of a connection or a call.
#[derive(Default)]
struct Flow {
    /// The bytes sent, minus the node's window updates.
    sent: i64,
    /// The bytes received since the client's last window update.
    received: u32,
}

impl<T: Copy> Connection<T> {
    pub(crate) async fn open(address: &str) -> Result<Self> {
        let socket =
            TcpStream::connect(address).await.with_context(|| format!("cannot connect to {address}"))?;
        socket.set_nodelay(true)?;
        let mut output = BytesMut::from(PREFACE);
        let setting = [&INITIAL_WINDOW_SIZE.to_be_bytes()[..], &WINDOW.to_be_bytes()].concat();
        frame(&mut output, SETTINGS, 0, 0, &setting);
        frame(&mut output, WINDOW_UPDATE, 0, 0, &(WINDOW - DEFAULT_WINDOW).to_be_bytes());
        let mut connection = Self {
            socket,
            input: BytesMut::new(),
            output,
            paths: Vec::new(),
            calls: HashMap::default(),
            next_id: 1,
            unsent: VecDeque::new(),
            answers: VecDeque::new(),
            flow: Flow::default(),
            call_window: DEFAULT_WINDOW,
        };
        // The node's first frame contains its settings.
        connection.exchange().await?;
        Ok(connection)
    }

    /// Queues a call with one request and one answer. `request` comes from [`encode`].
    pub(crate) fn call(&mut self, tag: T, path: &'static str, request: Bytes) {
        let id = self.begin(tag, path, true);
        self.unsent.push_back((id, request));
    }

    /// Queues a streaming call, which stays open. Each part of `requests` begins a new frame.
    pub(crate) fn stream(&mut self, tag: T, path: &'static str, requests: impl IntoIterator<Item = Bytes>) {
        let id = self.begin(tag, path, false);
        self.unsent.extend(requests.into_iter().map(|request| (id, request)));
    }

    /// Returns the next answer, or `None` in its place if the call has failed. Dropping the future loses
    /// no answer.
    ///
    /// A unary call succeeds if it ends with trailers after exactly one complete message. Neither etcd nor
    /// kvd sends such a message with an error. A streaming call fails when it ends.
    pub(crate) async fn next(&mut self) -> Result<(T, Option<Bytes>)> {
        loop {
            match self.answers.pop_front() {
                Some(answer) => return Ok(answer),
                None => self.exchange().await?,
            }
        }
    }

    /// Sends the queued requests that fit into the windows, and reads nothing.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        self.frame_requests();
        Ok(self.socket.write_all_buf(&mut self.output).await?)
    }

    fn begin(&mut self, tag: T, path: &'static str, unary: bool) -> u32 {
        let id = self.next_id;
        self.next_id += 2;
        self.calls.insert(id, Call { tag, unary, received: BytesMut::new(), flow: Flow::default() });
        self.headers(id, path);
        id
    }

    /// Sends each header as text once, and then as its index in the HPACK table. `[RFC 7541 §6]`
    fn headers(&mut self, id: u32, path: &'static str) {
        const POST: u8 = 0x83;
        const HTTP: u8 = 0x86;
        let indexed = |age: usize| 0x80 | (62 + age) as u8;
        let known = self.paths.iter().position(|known| *known == path);
        if known.is_none() {
            self.paths.insert(0, path);
        }
        // From new to old, the table has: the later paths, te, content-type, :authority, the first path.
        let later = self.paths.len() - 1;
        let [authority, content_type, te] = [later + 2, later + 1, later].map(indexed);
        if let Some(age) = known {
            let path = indexed(if age == later { later + 3 } else { age });
            let block = [POST, HTTP, path, authority, content_type, te];
            return frame(&mut self.output, HEADERS, END_HEADERS, id, &block);
        }
        let mut block = [&[POST, HTTP, 0x44, path.len() as u8 + 1, b'/'], path.as_bytes()].concat();
        if later == 0 {
            block.put_slice(b"\x41\x04node\x5f\x10application/grpc\x40\x02te\x08trailers");
        } else {
            block.put_slice(&[authority, content_type, te]);
        }
        frame(&mut self.output, HEADERS, END_HEADERS, id, &block);
    }

    fn frame_requests(&mut self) {
        while let Some((id, request)) = self.unsent.front_mut() {
            let Some(call) = self.calls.get_mut(id).filter(|_| !request.is_empty()) else {
                self.unsent.pop_front();
                continue;
            };
            let window = self.flow.window(DEFAULT_WINDOW).min(call.flow.window(self.call_window));
            let length = request.len().min(window).min(FRAME_BYTES);
            if length == 0 {
                return;
            }
            let flags = if call.unary && length == request.len() { END_STREAM } else { 0 };
            frame(&mut self.output, DATA, flags, *id, &request[..length]);
            request.advance(length);
            self.flow.sent += length as i64;
            call.flow.sent += length as i64;
        }
    }

    /// Writes what the socket accepts, and handles the frames of at most one read.
    async fn exchange(&mut self) -> Result<()> {
        self.frame_requests();
        if !self.output.is_empty() {
            match self.socket.try_write(&self.output) {
                Ok(length) => self.output.advance(length),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.input.reserve(READ_BYTES);
        let (mut reader, writer) = self.socket.split();
        tokio::select! {
            biased;
            length = reader.read_buf(&mut self.input) => {
                ensure!(length? > 0, "the node has closed the connection");
            }
            ready = writer.writable(), if !self.output.is_empty() => ready?,
        }
        while let Some(&[a, b, c, kind, flags, id @ ..]) = self.input.first_chunk::<HEAD_BYTES>() {
            let length = HEAD_BYTES + u32::from_be_bytes([0, a, b, c]) as usize;
            if self.input.len() < length {
                break;
            }
            let bytes = self.input.split_to(length);
            self.receive(kind, flags, u32::from_be_bytes(id), &bytes[HEAD_BYTES..])?;
        }
        Ok(())
    }

    fn receive(&mut self, kind: u8, flags: u8, id: u32, mut payload: &[u8]) -> Result<()> {
        match kind {
            DATA => {
                ensure!(flags & (PADDED | END_STREAM) == 0, "a DATA frame has the flags {flags}, expected 0");
                self.flow.consume(0, payload.len(), &mut self.output);
                let Some(call) = self.calls.get_mut(&id) else { return Ok(()) };
                call.flow.consume(id, payload.len(), &mut self.output);
                call.received.put_slice(payload);
                while !call.unary
                    && let Some(message) = call.message()
                {
                    self.answers.push_back((call.tag, Some(message)));
                }
            }
            HEADERS if flags & END_STREAM == 0 => {}
            HEADERS | RST_STREAM => {
                let Some(mut call) = self.calls.remove(&id) else { return Ok(()) };
                let message = call.message().filter(|_| kind == HEADERS && call.received.is_empty());
                self.answers.push_back((call.tag, message));
            }
            SETTINGS if flags & ACK == 0 => {
                while !payload.is_empty() {
                    match (payload.try_get_u16()?, payload.try_get_u32()?) {
                        (INITIAL_WINDOW_SIZE, size) => self.call_window = size,
                        (HEADER_TABLE_SIZE, size @ ..DEFAULT_TABLE_BYTES) => {
                            bail!("the node's header table has {size} bytes, expected {DEFAULT_TABLE_BYTES}");
                        }
                        _ => {}
                    }
                }
                frame(&mut self.output, SETTINGS, ACK, 0, &[]);
            }
            PING if flags & ACK == 0 => frame(&mut self.output, PING, ACK, 0, payload),
            WINDOW_UPDATE if id == 0 => self.flow.sent -= i64::from(payload.try_get_u32()?),
            WINDOW_UPDATE => {
                let Some(call) = self.calls.get_mut(&id) else { return Ok(()) };
                call.flow.sent -= i64::from(payload.try_get_u32()?);
            }
            GOAWAY => {
                let (_last_id, code) = (payload.try_get_u32()?, payload.try_get_u32()?);
                bail!("the node has sent GOAWAY with the code {code} {}", String::from_utf8_lossy(payload));
            }
            _ => {}
        }
        Ok(())
    }
}

impl<T> Call<T> {
    /// Takes the next message, if it is complete.
    fn message(&mut self) -> Option<Bytes> {
        let &[_, length @ ..] = self.received.first_chunk::<PREFIX_BYTES>()?;
        let length = u32::from_be_bytes(length) as usize;
        (self.received.len() >= PREFIX_BYTES + length).then(|| {
            self.received.advance(PREFIX_BYTES);
            self.received.split_to(length).freeze()
        })
    }
}

impl Flow {
    /// The number of bytes that the client may send.
    fn window(&self, initial: u32) -> usize {
        usize::try_from(i64::from(initial) - self.sent).unwrap_or(0)
    }

    fn consume(&mut self, id: u32, bytes: usize, output: &mut BytesMut) {
        self.received += bytes as u32;
        if self.received >= WINDOW / 4 {
            frame(output, WINDOW_UPDATE, 0, id, &self.received.to_be_bytes());
            self.received = 0;
        }
    }
}

fn frame(output: &mut BytesMut, kind: u8, flags: u8, id: u32, payload: &[u8]) {
    output.put_uint(payload.len() as u64, 3);
    output.put_slice(&[kind, flags]);
    output.put_u32(id);
    output.put_slice(payload);
}
