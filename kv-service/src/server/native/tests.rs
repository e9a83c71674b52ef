//! Tests the server over in-memory streams, on tokio's paused clock.

mod removed_leader;
mod restricted;
mod stopping;
mod waiting_reads;

use std::assert_matches;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use kv_client::FRAME_LIMITS;
use kv_client::command::{Command, MAX_KEY_BYTES, Query, RangeQuery};
use kv_client::protocol::{
    Body, ClientHello, Consistency, PREAMBLE, ProtocolRange, Refusal, Reply, Request, SIGN_OF_LIFE,
    decode_head, encode_head,
};
use raft_core::block::Block;
use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::driver::SnapshotPolicy;
use raft_core::message::Message;
use raft_core::node::{self, NodeHandle};
use raft_core::snapshot::{ChunkSink, ChunkSource, SnapshotInfo, SnapshotMeta, SnapshotOffer, SnapshotView};
use raft_core::storage::{LogEvent, LogStore, ReadRequest, Recovered, Sink, SnapshotStore, Write};
use raft_core::testing::SimFs;
use raft_core::transport::{SendError, TransferId, Transport};
use raft_core::{ClusterId, LogIndex, NodeId, Options};
use raft_log::LogStats;
use raft_net::Local;
use raft_net::connector::{Access, TcpConnector};
use raft_net::frame::{FrameDecoder, HEADER_BYTES, WriteBuffer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream, copy, duplex, sink, split};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::limits::{
    HELLO_TIMEOUT, MAX_REQUEST_FRAME_BYTES, MAX_REQUESTS_PER_CONNECTION, REQUEST_ARRIVAL_TIMEOUT,
    REQUEST_FRAME_LIMITS, STALL_TIMEOUT,
};
use crate::node::calls::Calls;
use crate::node::calls::forward::{Forwarded, Forwarder, Repeat};
use crate::node::data_dir::DataDirectory;
use crate::server::*;
use crate::service::cluster::upgrade::report_version;
use crate::service::{Budget, Parts, Shared};
use crate::store::Store;

/// The size of a stream's buffer.
const STREAM_BYTES: usize = 4096;

/// The tolerance for measured times.
const SLACK: Duration = Duration::from_secs(2);

/// A log that reports each write as durable, but stores nothing.
struct NoLog(Sink<LogEvent>);

impl LogStore for NoLog {
    fn submit(&mut self, write: Write) {
        (self.0)(LogEvent::Durable(write.id));
    }

    fn read(&mut self, request: ReadRequest) {
        let answer: Vec<Block> = Vec::new();
        (self.0)(LogEvent::Read { id: request.id, answer: Ok(answer) });
    }

    fn compact(&mut self, _through: LogIndex) {}
}

/// A snapshot store without snapshots, and a network without other nodes.
struct Noop;

impl SnapshotStore for Noop {
    fn latest(&self) -> Option<SnapshotInfo> {
        None
    }

    fn create(&mut self, _meta: SnapshotMeta, _view: Box<dyn SnapshotView>) {}

    fn source(&self) -> Option<(SnapshotInfo, Box<dyn ChunkSource>)> {
        None
    }

    fn sink(&mut self, _offer: &SnapshotOffer) -> Box<dyn ChunkSink> {
        unreachable!("no node sends a snapshot")
    }

    fn publish(&mut self, _info: SnapshotInfo) {}

    fn reader(&self) -> Option<(SnapshotMeta, Box<dyn Read + Send>)> {
        None
    }
}

impl Transport for Noop {
    fn send(&mut self, to: NodeId, _message: Message) -> Result<(), SendError> {
        Err(SendError::UnknownPeer { to })
    }

    fn set_configuration(&mut self, _configuration: &Arc<Configuration>) {}

    fn set_cluster(&mut self, _cluster_id: ClusterId) {}

    fn send_snapshot(&mut self, _to: NodeId, _offer: SnapshotOffer, _source: Box<dyn ChunkSource>) {}

    fn accept_snapshot(&mut self, _transfer: TransferId, _sink: Box<dyn ChunkSink>) {}

    fn refuse_snapshot(&mut self, _transfer: TransferId) {}
}

/// The only node of a cluster.
struct Node {
    context: ServerContext,
    stopping: watch::Sender<bool>,
}

/// Starts a consensus module that stores nothing on disk.
fn start_consensus(
    id: NodeId,
    transport: impl Transport + Send + 'static,
    (sinks, events): (node::Sinks, node::Events),
) -> NodeHandle<Store> {
    let parts = raft_core::driver::Parts {
        id,
        options: Options::default(),
        policy: SnapshotPolicy::default(),
        seed: 1,
        recovered: Recovered::default(),
        log: NoLog(sinks.log),
        transport,
        snapshots: Noop,
        state_machine: Store::new(),
    };
    node::start(parts, events).expect("the options are valid").0
}

fn forwarder(id: NodeId, observed: watch::Receiver<node::Observation>) -> Forwarder {
    Forwarder {
        peers: Default::default(),
        id,
        calls: Calls::new(Default::default()),
        observed,
        inbox: tokio::sync::mpsc::channel(1).0,
        election_timeout: Duration::from_millis(500),
    }
}

impl Node {
    async fn start() -> Self {
        let id = NodeId::new(1).expect("1 is not 0");
        let node = start_consensus(id, Noop, node::channels());
        bootstrap(&node, id, 1).await;
        let started = Self::serve(id, node);
        started.context.service.health().update(|condition| condition.has_caught_up = true);
        started
    }

    fn serve(id: NodeId, node: NodeHandle<Store>) -> Self {
        let (stopping, stop) = watch::channel(false);
        let (_, unavailable_reason) = watch::channel(None);
        let local = Local {
            node_id: id,
            name: "n1".to_owned(),
            peer_address: String::new(),
            client_address: String::new(),
            cluster_id: None,
            join: Vec::new(),
        };
        let service = Service::new(Parts {
            tags: crate::node::proposals::Tags::new(1),
            forwarder: forwarder(id, node.observe()),
            seed: 1,
            node,
            local,
            connector: Arc::new(TcpConnector),
            log: Arc::new(LogStats::default()),
            traffic: Arc::default(),
            dir: PathBuf::new(),
            files: DataDirectory::lock_on(SimFs::new(1), "/node".as_ref()).unwrap().side_files(),
            ancestors: Vec::new(),
            unavailable_reason,
            shared: Shared::default(),
            budget: Budget::new(MAX_REQUEST_FRAME_BYTES),
            memory: crate::memory::Memory::new(None, 1, false, Budget::new(0)),
            config: Default::default(),
            request_limits: Default::default(),
            profile: Default::default(),
            advertised: Default::default(),
            shared_settings: BTreeMap::new(),
            election_timeout: Duration::from_millis(500),
            stopping: stop.clone(),
            tls: Vec::new(),
            backup: None,
        });
        Self { context: ServerContext { service: Arc::new(service), stopping: stop }, stopping }
    }

    /// Opens a connection. Returns the client's side, and the task that serves it.
    fn dial(&self) -> (DuplexStream, JoinHandle<Result<(), ConnectionError>>) {
        self.dial_as(Capacity::Available, Client::new(&self.context.service.parts().budget, None))
    }

    fn dial_as(
        &self,
        capacity: Capacity,
        resources: Arc<Client>,
    ) -> (DuplexStream, JoinHandle<Result<(), ConnectionError>>) {
        let (client, server) = duplex(STREAM_BYTES);
        (
            client,
            tokio::spawn(serve(
                Box::new(server),
                Access::default(),
                capacity,
                resources,
                self.context.clone(),
                Arc::default(),
                Arc::default(),
            )),
        )
    }

    /// Opens a connection and performs the handshake.
    async fn connect(&self) -> (DuplexStream, JoinHandle<Result<(), ConnectionError>>) {
        let (mut client, server_task) = self.dial();
        client_handshake(&mut client).await;
        (client, server_task)
    }
}

async fn client_handshake(client: &mut DuplexStream) {
    let hello =
        encode_head(&ClientHello { protocol: ProtocolRange::OURS, credentials: None, forward: false });
    client.write_all(&PREAMBLE).await.expect("the node reads");
    client.write_all(&frame(&hello)).await.expect("the node reads");
    let mut preamble = [0; PREAMBLE.len()];
    client.read_exact(&mut preamble).await.expect("the node writes");
    assert_eq!(preamble, PREAMBLE);
    next_frame(client).await;
}

fn voter(id: NodeId) -> Member {
    Member {
        id,
        role: MemberRole::Voter,
        newest_version: 1,
        name: format!("n{}", id.get()),
        peer_address: "peer:1".to_owned(),
        client_address: "client:1".to_owned(),
    }
}

async fn bootstrap(node: &NodeHandle<Store>, id: NodeId, cluster_version: u32) {
    let configuration = Configuration::new(cluster_version, vec![voter(id)]).expect("one voter");
    node.initialize(configuration).await.expect("the node is uninitialized");
}

fn frame(head: &[u8]) -> Vec<u8> {
    let mut out = WriteBuffer::new(FRAME_LIMITS);
    let none: [&Bytes; 0] = [];
    out.push(head, none).expect("within the limits");
    out.copy_to_bytes(out.remaining()).to_vec()
}

async fn next_frame(client: &mut (impl AsyncRead + Unpin)) -> Bytes {
    let mut decoder = FrameDecoder::new(FRAME_LIMITS);
    let mut frame = BytesMut::zeroed(HEADER_BYTES);
    client.read_exact(&mut frame).await.expect("the node writes");
    // This function must not read any byte of the next frame.
    let length = |at: usize| u32::from_le_bytes(frame[at..at + 4].try_into().expect("4 bytes")) as usize;
    let rest = length(0) + length(4);
    frame.resize(HEADER_BYTES + rest, 0);
    client.read_exact(&mut frame[HEADER_BYTES..]).await.expect("the node writes");
    decoder.decode(&mut frame).expect("a frame").expect("a complete frame").head
}

/// Creates a read that requires a minimum revision. Tests pass 99, a revision that is never
/// reached, to make the read time out.
fn read(id: u64, min_revision: u64, deadline_ms: u32) -> Vec<u8> {
    let query = Query::Get { key: b"key".to_vec(), revision: 0 };
    let body = Body::Read { consistency: Consistency::Serializable, min_revision, query };
    frame(&encode_head(&Request { id, deadline_ms, user: None, body }))
}

async fn reply(client: &mut (impl AsyncRead + Unpin)) -> Reply {
    reply_after_keep_alives(client).await.0
}

/// Returns the next reply, and the number of keep-alives (empty frames) before it.
async fn reply_after_keep_alives(client: &mut (impl AsyncRead + Unpin)) -> (Reply, usize) {
    let mut keep_alives = 0;
    loop {
        let head = next_frame(client).await;
        if !head.is_empty() {
            return (decode_head(&head).expect("a reply"), keep_alives);
        }
        keep_alives += 1;
    }
}

#[track_caller]
fn assert_elapsed(elapsed: Duration, expected: Duration) {
    assert!(expected <= elapsed && elapsed < expected + SLACK, "after {elapsed:?}, expected {expected:?}");
}

#[tokio::test(start_paused = true)]
async fn a_client_without_a_hello_message_is_disconnected() {
    let node = Node::start().await;
    let began = Instant::now();
    let (mut client, server_task) = node.dial();
    client.write_all(&PREAMBLE[..2]).await.unwrap();
    let result = server_task.await.unwrap();
    assert_matches!(result, Err(ConnectionError::HandshakeTimeout(_)));
    assert_elapsed(began.elapsed(), HELLO_TIMEOUT);
}

/// In the second iteration, the requests exceed `MAX_REQUESTS_PER_CONNECTION`. The node stops reading, but must
/// still send keep-alives.
#[tokio::test(start_paused = true)]
async fn a_waiting_client_receives_keep_alives() {
    for requests in [1, MAX_REQUESTS_PER_CONNECTION as u64 + 1] {
        let node = Node::start().await;
        let (client, _server_task) = node.connect().await;
        let (mut reader, mut writer) = split(client);
        tokio::spawn(async move {
            for id in 1..=requests {
                writer.write_all(&read(id, 99, 2000)).await.unwrap();
            }
            pending::<()>().await;
        });
        let (reply, keep_alives) = reply_after_keep_alives(&mut reader).await;
        assert_matches!(reply.result, Err(Refusal::RevisionNotReached { .. }), "{reply:?}");
        let max = (2000 / SIGN_OF_LIFE.as_millis()) as usize;
        assert!(
            (max - 1..=max).contains(&keep_alives),
            "{keep_alives} keep-alives in 2 s, with {requests} requests"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_stops_in_the_middle_of_a_frame_is_disconnected() {
    let node = Node::start().await;
    let (mut client, server_task) = node.connect().await;
    let request = read(1, 0, 0);
    client.write_all(&request[..request.len() - 1]).await.unwrap();
    let began = Instant::now();
    let result = server_task.await.unwrap();
    assert_matches!(result, Err(ConnectionError::Stalled(_)));
    assert_elapsed(began.elapsed(), STALL_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_read_responses_is_disconnected() {
    let node = Node::start().await;
    let (mut client, server_task) = node.connect().await;
    let began = Instant::now();
    for id in 0.. {
        // When the responses have filled the stream, the node stops reading requests.
        let request = read(id, 0, 0);
        if timeout(Duration::from_secs(1), client.write_all(&request)).await.is_err() {
            break;
        }
    }
    let result = server_task.await.unwrap();
    assert_matches!(result, Err(ConnectionError::Stalled(_)));
    assert_elapsed(began.elapsed(), STALL_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_sends_a_request_too_slowly_is_disconnected() {
    let node = Node::start().await;
    let (client, server_task) = node.connect().await;
    let (mut reader, mut writer) = split(client);
    // The client reads the empty frames that the node sends as keep-alives.
    tokio::spawn(async move { copy(&mut reader, &mut sink()).await });
    let began = Instant::now();
    for byte in read(1, 0, 0) {
        // Each pause is shorter than [`STALL_TIMEOUT`], so the client is slow but never stalled.
        // Errors are ignored here, because the result of the connection is checked below.
        drop(writer.write_all(&[byte]).await);
        sleep(STALL_TIMEOUT / 4).await;
    }
    let result = server_task.await.unwrap();
    assert_matches!(result, Err(ConnectionError::TooSlow(_)));
    let header = u32::try_from(HEADER_BYTES).expect("fits in u32") * STALL_TIMEOUT / 4;
    assert!(began.elapsed() >= REQUEST_ARRIVAL_TIMEOUT + header - STALL_TIMEOUT / 4);
}

/// Creates a write request whose payload is `bytes` long. The payload is all zeros, which is not a valid command.
fn large_write(id: u64, bytes: usize) -> Vec<u8> {
    let mut out = WriteBuffer::new(REQUEST_FRAME_LIMITS);
    let head = encode_head(&Request { id, deadline_ms: 0, user: None, body: Body::Write { tag: None } });
    out.push(&head, [&Bytes::from(vec![0; bytes])]).expect("within the limits");
    out.copy_to_bytes(out.remaining()).to_vec()
}

/// Creates a range read whose keys have the maximum length. The read waits for a revision that is never reached.
fn large_read(id: u64, deadline_ms: u32) -> Vec<u8> {
    let key = || vec![b'k'; MAX_KEY_BYTES];
    let range = RangeQuery { start: key(), end: key(), after: key(), ..RangeQuery::default() };
    let (consistency, query) = (Consistency::Serializable, Query::Range(range));
    frame(&encode_head(&Request {
        user: None,
        id,
        deadline_ms,
        body: Body::Read { consistency, min_revision: 99, query },
    }))
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_memory_without_delaying_smaller_ones() {
    let node = Node::start().await;
    let (mut greedy, _server_task) = node.connect().await;
    let (blocked, _server_task) = node.connect().await;
    let (mut small, _server_task) = node.connect().await;
    let began = Instant::now();
    let read_count = MAX_REQUEST_FRAME_BYTES / 2 / large_read(0, 3_000).len();
    for id in 0..read_count as u64 {
        greedy.write_all(&large_read(id, 3_000)).await.unwrap();
    }
    small.write_all(&read(1, 0, 0)).await.unwrap();
    assert!(reply(&mut small).await.result.is_ok(), "there is enough memory for a small request");

    let write = large_write(1, MAX_REQUEST_FRAME_BYTES * 3 / 4);
    let (mut blocked, mut out) = split(blocked);
    let writing = tokio::spawn(async move { out.write_all(&write).await });
    sleep(Duration::from_secs(2)).await;
    assert!(!writing.is_finished(), "the node must not read the request yet");
    writing.await.unwrap().unwrap();
    assert_elapsed(began.elapsed(), Duration::from_secs(3));
    let response = reply(&mut blocked).await;
    assert_matches!(response.result, Err(Refusal::BadRequest(_)), "{response:?}");
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_stays_connected() {
    let node = Node::start().await;
    let (mut client, server_task) = node.connect().await;
    sleep(20 * STALL_TIMEOUT).await;
    client.write_all(&read(7, 0, 0)).await.unwrap();
    let response = reply(&mut client).await;
    assert!(response.id == 7 && response.result.is_ok(), "{response:?}");
    drop(client);
    assert!(server_task.await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn each_request_is_answered_at_its_own_deadline() {
    let node = Node::start().await;
    let (mut client, _server_task) = node.connect().await;
    let began = Instant::now();
    for (id, deadline_ms) in [(1, 8_000), (2, 2_000), (3, 5_000), (4, 0)] {
        client.write_all(&read(id, 99, deadline_ms)).await.unwrap();
    }
    for (id, expected) in [(2, 2), (3, 5), (1, 8), (4, 10)] {
        let response = reply(&mut client).await;
        let refusal = Refusal::RevisionNotReached { wanted: 99, found: 1 };
        assert_eq!((response.id, response.result), (id, Err(refusal)));
        assert_elapsed(began.elapsed(), Duration::from_secs(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_answers_waiting_requests_before_it_disconnects() {
    let node = Node::start().await;
    let (mut client, server_task) = node.connect().await;
    client.write_all(&read(1, 99, 3_000)).await.unwrap();
    sleep(Duration::from_millis(10)).await;
    node.stopping.send_replace(true);
    let response = reply(&mut client).await;
    assert_eq!(response.id, 1);
    assert!(server_task.await.unwrap().is_ok());
    assert_eq!(client.read(&mut [0; 16]).await.unwrap(), 0, "closed");
}

#[tokio::test(start_paused = true)]
async fn commands_of_a_newer_version_are_refused_until_all_members_support_it() {
    let id = NodeId::new(1).expect("1 is not 0");
    let consensus = start_consensus(id, Noop, node::channels());
    bootstrap(&consensus, id, 0).await;
    let node = Node::serve(id, consensus);
    let (mut client, _server_task) = node.connect().await;
    let mut command = Vec::new();
    Command::OpenSession.encode(&mut command).unwrap();
    let mut write = async || {
        let head =
            encode_head(&Request { id: 1, deadline_ms: 0, user: None, body: Body::Write { tag: None } });
        let mut out = WriteBuffer::new(REQUEST_FRAME_LIMITS);
        out.push(&head, [&Bytes::from(command.clone())]).expect("within the limits");
        client.write_all_buf(&mut out).await.unwrap();
        reply(&mut client).await.result
    };
    assert_eq!(write().await, Err(Refusal::NotSupportedYet { needed: 1, found: 0 }));
    report_version(&node.context.service, id, 2).await.unwrap();
    let configuration =
        node.context.service.observe().borrow().configuration.clone().expect("the cluster is bootstrapped");
    assert_eq!(configuration.cluster_version(), 2);
    assert!(write().await.is_ok());
}

#[tokio::test]
async fn a_stopped_node_forwards_nothing_to_its_last_leader() {
    let id = NodeId::new(1).unwrap();
    let mut last = start_consensus(id, Noop, node::channels()).observe().borrow().clone();
    last.leader = NodeId::new(2);
    let forwarder = forwarder(id, watch::channel(last).1);
    let (request, deadline) = (
        crate::node::calls::Message { head: Bytes::new(), tail: Bytes::new() },
        Instant::now() + Duration::from_secs(20),
    );
    let forwarded = forwarder.forward(request, Repeat::Allowed, deadline).await;
    assert!(matches!(forwarded, Forwarded::NotApplied) && Instant::now() < deadline);
}
