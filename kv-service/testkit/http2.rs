//! A raw HTTP/2 client for gRPC. Unlike a library, it lets the caller choose the frames, and leave responses unread.
//!
//! A call needs no task, channel or header map, and all queued calls share one write. I/O happens only while the caller
//! awaits a method. Response headers are not decoded, so the client cannot tell why a call failed.

use std::collections::VecDeque;
use std::io::{Error, Result};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use foldhash::HashMap;
use kv_client::{Connector, TcpConnector};
use prost::Message;
use tokio::time::timeout;

use super::frames::{
    ACK, DATA, END_HEADERS, END_STREAM, GOAWAY, HEAD_BYTES, HEADER_TABLE_SIZE, HEADERS, Head,
    INITIAL_WINDOW_SIZE, MAX_CONCURRENT_STREAMS, PADDED, PING, PREFACE, PREFIX_BYTES, RST_STREAM, SETTINGS,
    WINDOW_UPDATE, frame, grpc,
};
use super::socket::{STALL_TIMEOUT, Socket};

const FRAME_BYTES: usize = 16 << 10;
const BUFFER_BYTES: usize = 64 << 10;
const DEFAULT_TABLE_BYTES: u32 = 4096;
const DEFAULT_WINDOW: u32 = 65_535;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Uses as little CPU as possible: a call's headers take six bytes, and window updates are rare.
    Fast,
    /// Sends all headers as text, and reopens its windows after each frame. An idle connection needs little memory.
    Plain,
    /// Like `Plain`, with the small windows of a proxy.
    Proxy,
    /// Like `Plain`, but does not reopen its windows, so the responses stay on the server.
    Unread,
}

impl Mode {
    /// The receive window of the connection and of each stream.
    const fn window(self) -> u32 {
        match self {
            Self::Fast => 16 << 20,
            Self::Plain => 4 << 20,
            Self::Proxy | Self::Unread => DEFAULT_WINDOW,
        }
    }
}

/// Encodes a request that many calls can share.
pub(crate) fn encode(message: &impl Message) -> Bytes {
    grpc(message).into()
}

/// A connection to a node. Each call has a tag of type `T`, which its responses carry.
pub(crate) struct Connection<T = ()> {
    socket: Socket,
    mode: Mode,
    input: BytesMut,
    output: BytesMut,
    /// The paths in the node's HPACK table, newest first. They are too few to cause an eviction.
    paths: Vec<&'static str>,
    calls: HashMap<u32, Call<T>>,
    next_id: u32,
    /// Requests that are blocked by flow control, with their stream ids.
    unsent: VecDeque<(u32, Bytes)>,
    responses: VecDeque<(T, Option<Bytes>)>,
    flow: Flow,
    /// The node's initial window for each call.
    call_window: u32,
    max_calls: usize,
    has_settings: bool,
}

struct Call<T> {
    tag: T,
    unary: bool,
    is_stalled: bool,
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
    /// Opens a plaintext connection for a benchmark.
    pub(crate) async fn open(address: &str) -> Result<Self> {
        Self::open_with(&TcpConnector, address).await
    }

    /// Like [`Self::open`], over the streams of `connector`.
    pub(crate) async fn open_with(connector: &dyn Connector, address: &str) -> Result<Self> {
        Self::start(Socket::connect(connector, address).await?, Mode::Fast).await
    }

    /// Opens a connection that many clients share, as a proxy does.
    pub(crate) async fn open_as_proxy(address: &str) -> Result<Self> {
        Self::start(Socket::connect(&TcpConnector, address).await?, Mode::Proxy).await
    }

    /// The number of open calls that the node allows.
    pub(crate) const fn max_calls(&self) -> usize {
        self.max_calls
    }

    /// Leaves the responses of the newest call unread. The window of the connection stays open.
    pub(crate) fn stall(&mut self) {
        self.calls.get_mut(&(self.next_id - 2)).expect("a call is open").is_stalled = true;
    }

    /// Sends the preface, and waits for the settings of the node.
    pub(super) async fn start(socket: Socket, mode: Mode) -> Result<Self> {
        let mut output = BytesMut::from(PREFACE);
        if mode.window() == DEFAULT_WINDOW {
            frame(&mut output, SETTINGS, 0, 0, &[]);
        } else {
            let setting = [&INITIAL_WINDOW_SIZE.to_be_bytes()[..], &mode.window().to_be_bytes()].concat();
            frame(&mut output, SETTINGS, 0, 0, &setting);
            frame(&mut output, WINDOW_UPDATE, 0, 0, &(mode.window() - DEFAULT_WINDOW).to_be_bytes());
        }
        let mut connection = Self {
            socket,
            mode,
            input: BytesMut::new(),
            output,
            paths: Vec::new(),
            calls: HashMap::default(),
            next_id: 1,
            unsent: VecDeque::new(),
            responses: VecDeque::new(),
            flow: Flow::default(),
            call_window: DEFAULT_WINDOW,
            max_calls: usize::MAX,
            has_settings: false,
        };
        while !connection.has_settings {
            connection.exchange().await?;
        }
        Ok(connection)
    }

    /// Queues a unary call. `request` comes from [`encode`].
    pub(crate) fn call(&mut self, tag: T, path: &'static str, request: Bytes) {
        let id = self.begin(tag, path, true);
        self.unsent.push_back((id, request));
    }

    /// Queues a streaming call, which stays open. Each part of `requests` begins a new frame.
    pub(crate) fn stream(&mut self, tag: T, path: &'static str, requests: impl IntoIterator<Item = Bytes>) {
        let id = self.begin(tag, path, false);
        self.unsent.extend(requests.into_iter().map(|request| (id, request)));
    }

    /// Returns the next response with its call's tag. The response is `None` if the call failed. Cancel safe.
    ///
    /// A unary call succeeds if it ends with trailers after exactly one complete message. Neither etcd nor
    /// kvd sends such a message with an error. A streaming call fails when it ends.
    pub(crate) async fn next(&mut self) -> Result<(T, Option<Bytes>)> {
        loop {
            match self.responses.pop_front() {
                Some(response) => return Ok(response),
                None => self.exchange().await?,
            }
        }
    }

    /// Sends the queued requests that fit into the windows. Reads only while the socket is full.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        self.advance_until(|this| this.output.is_empty()).await?;
        self.socket.flush().await
    }

    fn begin(&mut self, tag: T, path: &'static str, unary: bool) -> u32 {
        let id = self.next_id;
        self.next_id += 2;
        self.calls.insert(
            id,
            Call { tag, unary, is_stalled: false, received: BytesMut::new(), flow: Flow::default() },
        );
        match self.mode {
            Mode::Fast => self.indexed_headers(id, path),
            Mode::Plain | Mode::Proxy | Mode::Unread => self.literal_headers(id, path),
        }
        id
    }

    /// Sends each header as text, without indexing. Each length is less than 127, so it takes one byte.
    fn literal_headers(&mut self, id: u32, path: &str) {
        let before = b"\0\x07:method\x04POST\0\x07:scheme\x04http\0\x05:path";
        let after = b"\0\x0a:authority\x04node\0\x0ccontent-type\x10application/grpc";
        let block = [&before[..], &[path.len() as u8 + 1, b'/'], path.as_bytes(), after].concat();
        frame(&mut self.output, HEADERS, END_HEADERS, id, &block);
    }

    /// Sends each header as text once, and then as its index in the HPACK table. `[RFC 7541 §6]`
    fn indexed_headers(&mut self, id: u32, path: &'static str) {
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

    /// Writes and reads until `is_done` holds. In `Unread` mode reads time out, because the node may stall such a
    /// client forever.
    async fn advance_until(&mut self, is_done: fn(&Self) -> bool) -> Result<()> {
        loop {
            self.frame_requests();
            if !is_done(self) {
                self.write()?;
            }
            match self.mode {
                _ if is_done(self) => return Ok(()),
                Mode::Unread => timeout(STALL_TIMEOUT, self.read()).await??,
                Mode::Fast | Mode::Plain | Mode::Proxy => self.read().await?,
            }
        }
    }

    async fn exchange(&mut self) -> Result<()> {
        self.frame_requests();
        self.write()?;
        self.read().await
    }

    /// Writes what the socket accepts.
    fn write(&mut self) -> Result<()> {
        if !self.output.is_empty() {
            let length = self.socket.try_write(&self.output)?;
            self.output.advance(length);
        }
        Ok(())
    }

    /// Handles the frames of one read. Returns without reading if the socket accepts more output first.
    async fn read(&mut self) -> Result<()> {
        let read = async {
            if self.mode == Mode::Fast {
                self.input.reserve(BUFFER_BYTES);
                self.socket.read_into(&mut self.input).await
            } else {
                self.socket.read(BUFFER_BYTES).await.map(|bytes| self.input.put_slice(&bytes))
            }
        };
        tokio::select! {
            biased;
            result = read => result?,
            written = self.socket.write(&self.output), if !self.output.is_empty() => self.output.advance(written?),
        }
        while let Some(head) = self.input.first_chunk().map(Head::decode)
            && self.input.len() >= HEAD_BYTES + head.length
        {
            let bytes = self.input.split_to(HEAD_BYTES + head.length);
            self.receive(head, &bytes[HEAD_BYTES..])?;
        }
        Ok(())
    }

    fn receive(&mut self, Head { kind, flags, id, .. }: Head, mut payload: &[u8]) -> Result<()> {
        match kind {
            DATA if self.mode != Mode::Unread => {
                if flags & (PADDED | END_STREAM) != 0 {
                    return Err(Error::other(format!("a DATA frame has the flags {flags}, expected 0")));
                }
                self.flow.consume(self.mode, 0, payload.len(), &mut self.output);
                let Some(call) = self.calls.get_mut(&id).filter(|call| !call.is_stalled) else {
                    return Ok(());
                };
                call.flow.consume(self.mode, id, payload.len(), &mut self.output);
                call.received.put_slice(payload);
                while !call.unary
                    && let Some(message) = call.take_message()
                {
                    self.responses.push_back((call.tag, Some(message)));
                }
            }
            DATA | HEADERS if flags & END_STREAM == 0 => {}
            DATA | HEADERS | RST_STREAM => {
                let Some(mut call) = self.calls.remove(&id) else { return Ok(()) };
                let message = call.take_message().filter(|_| kind == HEADERS && call.received.is_empty());
                self.responses.push_back((call.tag, message));
            }
            SETTINGS if flags & ACK == 0 => {
                while !payload.is_empty() {
                    match (payload.try_get_u16()?, payload.try_get_u32()?) {
                        (INITIAL_WINDOW_SIZE, size) => self.call_window = size,
                        (MAX_CONCURRENT_STREAMS, count) => self.max_calls = count as usize,
                        (HEADER_TABLE_SIZE, size @ ..DEFAULT_TABLE_BYTES) => {
                            return Err(Error::other(format!(
                                "the node's header table has {size} bytes, expected {DEFAULT_TABLE_BYTES}"
                            )));
                        }
                        _ => {}
                    }
                }
                self.has_settings = true;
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
                return Err(Error::other(format!(
                    "the node sent GOAWAY with the code {code} {}",
                    String::from_utf8_lossy(payload)
                )));
            }
            _ => {}
        }
        Ok(())
    }
}

/// These methods wait for the node's limits instead of queueing, so the caller can count what the node accepts.
impl Connection {
    /// Starts a call, and returns its id. A unary call ends its side after the first [`Self::send`].
    pub(crate) async fn start_call(&mut self, path: &'static str, unary: bool) -> Result<u32> {
        self.advance_until(|this| this.calls.len() < this.max_calls && this.output.len() <= BUFFER_BYTES)
            .await?;
        Ok(self.begin((), path, unary))
    }

    /// Puts `bytes` into frames of their own. Discards them if the node has ended the call.
    pub(crate) async fn send(&mut self, id: u32, bytes: &[u8]) -> Result<()> {
        self.unsent.push_back((id, Bytes::copy_from_slice(bytes)));
        self.advance_until(|this| this.unsent.is_empty()).await
    }

    /// Like [`Self::send`], but leaves a unary call open for the rest of its request.
    pub(crate) async fn send_part(&mut self, id: u32, bytes: &[u8]) -> Result<()> {
        self.calls.entry(id).and_modify(|call| call.unary = false);
        self.send(id, bytes).await?;
        self.calls.entry(id).and_modify(|call| call.unary = true);
        Ok(())
    }

    /// Waits for the next response of any call. A failed call is an error.
    pub(crate) async fn next_response(&mut self) -> Result<Bytes> {
        self.next().await?.1.ok_or_else(|| Error::other("the node ended a call without a response"))
    }

    /// Lets the node send `bytes` more, and waits for a frame.
    pub(super) async fn read_some(&mut self, bytes: u32) -> Result<()> {
        for id in self.calls.keys().chain([&0]) {
            frame(&mut self.output, WINDOW_UPDATE, 0, *id, &bytes.to_be_bytes());
        }
        self.flush().await?;
        self.read().await
    }
}

impl<T> Call<T> {
    /// Takes the next message, if it is complete.
    fn take_message(&mut self) -> Option<Bytes> {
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

    fn consume(&mut self, mode: Mode, id: u32, bytes: usize, output: &mut BytesMut) {
        self.received += bytes as u32;
        let threshold = if mode == Mode::Fast { mode.window() / 4 } else { 1 };
        if self.received >= threshold {
            frame(output, WINDOW_UPDATE, 0, id, &self.received.to_be_bytes());
            self.received = 0;
        }
    }
}
