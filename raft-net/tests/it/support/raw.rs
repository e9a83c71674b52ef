use bytes::{Buf, BytesMut};
use raft_core::message::Message;
use raft_net::codec::{CodecError, Encoder, SnapshotMessage, decode_message};
use raft_net::connector::{BoxStream, Connector, Listener};
use raft_net::frame::{Frame, FrameDecoder, WriteBuffer};
use raft_net::handshake::{Answer, AnswerBody, Hello, HelloBody, Opening, decode_body};
use raft_net::preamble::Preamble;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::{LIMITS, WAIT_TIMEOUT};

/// One end of a connection that the test controls frame by frame.
pub(crate) struct RawPeer {
    pub stream: BoxStream,
    inbox: BytesMut,
    decoder: FrameDecoder,
}

impl RawPeer {
    pub(crate) fn new(stream: BoxStream) -> Self {
        Self { stream, inbox: BytesMut::new(), decoder: FrameDecoder::new(LIMITS) }
    }

    /// Connects and sends nothing.
    pub(crate) async fn connect(connector: &dyn Connector, address: &str) -> Self {
        Self::new(connector.connect(address).await.unwrap())
    }

    /// Connects, sends `hello` and waits for the answer.
    pub(crate) async fn handshake(
        connector: &dyn Connector,
        address: &str,
        hello: &Hello,
    ) -> (Self, AnswerBody) {
        let mut raw = Self::connect(connector, address).await;
        raw.write(&Preamble::Peer.bytes()).await;
        raw.send(|_, out| hello.encode(out)).await;
        let answer = raw.read_answer().await;
        (raw, answer)
    }

    /// Waits for the answer to a hello.
    pub(crate) async fn read_answer(&mut self) -> AnswerBody {
        self.read_preamble().await;
        let frame = self.frame().await.expect("an answer");
        let (_, body) = Opening::decode(&frame.head).unwrap();
        decode_body(body).unwrap()
    }

    /// Accepts a connection and waits for the caller's hello.
    pub(crate) async fn accept(listener: &mut dyn Listener) -> (Self, Hello) {
        let accepted = timeout(WAIT_TIMEOUT, listener.accept()).await.expect("a caller in time").unwrap();
        let mut raw = Self::new(accepted.stream);
        raw.read_preamble().await;
        let frame = raw.frame().await.expect("a hello");
        let (opening, body) = Opening::decode(&frame.head).unwrap();
        let body: HelloBody = decode_body(body).unwrap();
        (raw, Hello { opening, body })
    }

    pub(crate) async fn send_answer(&mut self, answer: Answer) {
        self.write(&Preamble::Peer.bytes()).await;
        self.send(|_, out| answer.encode(out)).await;
    }

    pub(crate) async fn welcome(&mut self, hello: Hello) {
        let Hello { opening, body } = hello;
        self.send_answer(Answer { opening, body: AnswerBody::Welcome { hello: body, objection: None } })
            .await;
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    pub(crate) async fn send(
        &mut self,
        encode: impl FnOnce(&mut Encoder, &mut WriteBuffer) -> Result<(), CodecError>,
    ) {
        let mut out = WriteBuffer::new(LIMITS);
        encode(&mut Encoder::default(), &mut out).unwrap();
        while out.has_remaining() {
            self.stream.write_buf(&mut out).await.unwrap();
        }
    }

    pub(crate) fn encoded(
        encode: impl FnOnce(&mut Encoder, &mut WriteBuffer) -> Result<(), CodecError>,
    ) -> Vec<u8> {
        let mut out = WriteBuffer::new(LIMITS);
        encode(&mut Encoder::default(), &mut out).unwrap();
        out.copy_to_bytes(out.remaining()).to_vec()
    }

    /// Sends a frame whose last bit is flipped.
    pub(crate) async fn send_corrupt(
        &mut self,
        encode: impl FnOnce(&mut Encoder, &mut WriteBuffer) -> Result<(), CodecError>,
    ) {
        let mut bytes = Self::encoded(encode);
        *bytes.last_mut().unwrap() ^= 1;
        self.write(&bytes).await;
    }

    pub(crate) async fn send_snapshot_message(&mut self, message: &SnapshotMessage) {
        self.send(|encoder, out| encoder.snapshot(message, out)).await;
    }

    /// Waits for the next frame; `None` at the end of the stream.
    pub(crate) async fn frame(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.inbox).unwrap() {
                return Some(frame);
            }
            if self.read_some().await == 0 {
                return None;
            }
        }
    }

    pub(crate) async fn message(&mut self) -> Message {
        decode_message(self.frame().await.expect("a message")).unwrap()
    }

    pub(crate) async fn snapshot_message(&mut self) -> SnapshotMessage {
        SnapshotMessage::decode(self.frame().await.expect("a snapshot message")).unwrap()
    }

    /// Waits until the peer closes the connection.
    pub(crate) async fn closed(&mut self) {
        while self.read_some().await != 0 {}
    }

    async fn read_preamble(&mut self) {
        while self.inbox.len() < 4 {
            assert_ne!(self.read_some().await, 0, "closed before the preamble");
        }
        assert_eq!(self.inbox.split_to(4)[..], Preamble::Peer.bytes());
    }

    /// Reads some bytes. Returns 0 if the stream has ended or was reset.
    async fn read_some(&mut self) -> usize {
        let read = timeout(WAIT_TIMEOUT, self.stream.read_buf(&mut self.inbox)).await;
        read.expect("bytes or the end in time").unwrap_or(0)
    }
}
