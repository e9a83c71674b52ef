//! A client that sends arbitrary bytes, to test requests that the client library would not send.

use std::assert_matches;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use kv_client::FRAME_LIMITS;
use kv_client::command::{
    AccessChange, Command, Comparison, Operation, Query, RangeQuery, SessionTag, Transaction,
};
use kv_client::protocol::{
    Answer, Body, ClientHello, Consistency, MemberChange, PREAMBLE, ProtocolRange, Refusal, Reply, Request,
    ServerHello, WatchQuery, decode_head, encode_head,
};
use raft_net::frame::{Frame, FrameDecoder, FrameLimits, WriteBuffer};

/// The timeout for each read and write on the socket. Successful tests need much less time.
const TIMEOUT: Duration = Duration::from_secs(20);

const NO_LIMITS: FrameLimits = FrameLimits { head_bytes: u32::MAX, tail_bytes: u32::MAX };

/// A connection that the node has accepted.
pub(crate) struct Client {
    pub(crate) stream: TcpStream,
    decoder: FrameDecoder,
    inbox: BytesMut,
    last_id: u64,
}

/// Connects to a node without sending any bytes.
pub(crate) fn dial(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).expect("the port is open");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a time limit");
    stream.set_write_timeout(Some(TIMEOUT)).expect("a time limit");
    stream
}

/// Encodes a frame of any length.
pub(crate) fn frame(head: &[u8], tail: &[u8]) -> Vec<u8> {
    let mut out = WriteBuffer::new(NO_LIMITS);
    out.push(head, [&Bytes::copy_from_slice(tail)]).expect("there is no limit");
    out.copy_to_bytes(out.remaining()).to_vec()
}

impl Client {
    pub(crate) fn connect(address: &str) -> Self {
        let (client, hello) = Self::handshake(address, ProtocolRange::OURS);
        assert_matches!(hello, ServerHello::Welcome(_));
        client
    }

    /// Connects, offering these protocol versions. The returned hello may be a refusal.
    pub(crate) fn handshake(address: &str, protocol: ProtocolRange) -> (Self, ServerHello) {
        let stream = dial(address);
        let mut client =
            Self { stream, decoder: FrameDecoder::new(FRAME_LIMITS), inbox: BytesMut::new(), last_id: 0 };
        let hello = frame(&encode_head(&ClientHello { protocol, credentials: None, forward: false }), &[]);
        client.send(&[&PREAMBLE[..], &hello].concat());
        let mut preamble = [0; PREAMBLE.len()];
        client.stream.read_exact(&mut preamble).expect("an answer");
        assert_eq!(preamble, PREAMBLE);
        let hello = decode_head(&client.next_frame().expect("an answer").head).expect("a hello");
        (client, hello)
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("the node reads");
    }

    /// Returns the next frame, or `None` if the node has closed the connection.
    pub(crate) fn next_frame(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.inbox).expect("frames") {
                return Some(frame);
            }
            let mut bytes = [0; 64 << 10];
            match self.stream.read(&mut bytes) {
                Ok(0) => return None,
                Ok(count) => self.inbox.extend_from_slice(&bytes[..count]),
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => return None,
                // Retries the read. With a socket timeout, any signal can interrupt it, for example when
                // another test's child process exits.
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => panic!("no frame: {error}"),
            }
        }
    }

    pub(crate) fn reply(&mut self) -> (Reply, Bytes) {
        loop {
            let frame = self.next_frame().expect("a reply");
            let is_keepalive = frame.head.is_empty();
            if !is_keepalive {
                return (decode_head(&frame.head).expect("a reply"), frame.tail);
            }
        }
    }

    /// Sends a request with `tail` as the payload of its frame. Returns the id of the request.
    pub(crate) fn request(&mut self, body: Body, tail: &[u8], deadline_ms: u32) -> u64 {
        self.last_id += 1;
        let id = self.last_id;
        let bytes = frame(&encode_head(&Request { id, deadline_ms, user: None, body }), tail);
        self.send(&bytes);
        id
    }

    pub(crate) fn call(&mut self, body: Body, deadline_ms: u32) -> Result<(Answer, Vec<u8>), Refusal> {
        self.call_with_payload(body, &[], deadline_ms)
    }

    pub(crate) fn call_with_payload(
        &mut self,
        body: Body,
        tail: &[u8],
        deadline_ms: u32,
    ) -> Result<(Answer, Vec<u8>), Refusal> {
        let id = self.request(body, tail, deadline_ms);
        let (reply, tail) = self.reply();
        assert_eq!(reply.id, id);
        reply.result.map(|answer| (answer, tail.to_vec()))
    }

    pub(crate) fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        deadline_ms: u32,
    ) -> Result<(Answer, Vec<u8>), Refusal> {
        self.call_with_payload(Body::Write { tag: None }, &put(key, value), deadline_ms)
    }
}

/// Encodes a put command for the tail (the payload) of a request frame.
pub(crate) fn put(key: &[u8], value: &[u8]) -> Vec<u8> {
    encode(&Command::Transaction(Transaction::of(Operation::put(key, value))))
}

fn encode(command: &Command<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode(&mut bytes).expect("the command is within the limits");
    bytes
}

/// Returns one valid request of each kind, with its raw payload.
pub(crate) fn every_request() -> Vec<(Body, Vec<u8>)> {
    let range = || Query::Range(RangeQuery { total: true, ..RangeQuery::default() });
    let inner =
        Transaction::of(Operation::Increment { key: b"n", delta: 1 }).or_else(Operation::delete(b"k"));
    let outer = Transaction::of(Operation::Transaction(inner.when(Comparison::absent(b"k"))));
    let commands = [
        Command::Transaction(Transaction::of(Operation::put(b"k", b"a value"))),
        Command::Transaction(Transaction::of(Operation::get(b"k"))),
        Command::Transaction(Transaction::of(Operation::Append { key: b"k", value: b"v" })),
        Command::Transaction(outer.then(Operation::Read(range()))),
        Command::Compact { revision: 5 },
        Command::SkipRevisions { to: 9 },
        Command::OpenSession,
        Command::CloseSession { session: 9 },
        Command::GrantLease { lease: 1, ttl_ms: 1000 },
        Command::RevokeLease { lease: 1 },
    ];
    let read = |consistency| Body::Read { consistency, min_revision: 0, query: range() };
    let others = [
        read(Consistency::Linearizable),
        read(Consistency::Serializable),
        read(Consistency::Lease),
        Body::Watch(WatchQuery { revision: 2, ..WatchQuery::default() }),
        Body::RenewLease { lease: 1 },
        Body::Leases { after: 0 },
        Body::Lease { lease: 1, after: Vec::new() },
        Body::Status,
        Body::Members,
        Body::ChangeMembers { changes: vec![MemberChange::Remove { id: 1 }], force: true },
        Body::MoveLeader { to: None },
        Body::Hash { revision: 0 },
        Body::ChangeAccess(AccessChange::Disable),
        Body::Access,
    ];
    let tag = Some(SessionTag { session: 5, sequence: 1, lowest_unacknowledged: 1 });
    let writes = commands.iter().map(|command| (Body::Write { tag: None }, encode(command)));
    writes
        .chain([(Body::Write { tag }, put(b"k", b"v"))])
        .chain(others.map(|body| (body, Vec::new())))
        .collect()
}
