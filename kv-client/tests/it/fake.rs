//! A fake cluster. The fake nodes use the real protocol on any kind of stream, and share one store.
//! A script determines how a node handles each request.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use kv_client::command::{AccessList, Command, SESSION_WINDOW, SessionTag};
use kv_client::model::Model;
use kv_client::protocol::{
    Answer, Body, ClientHello, Consistency, HelloRefusal, Leader, LogStatus, Member, MemberRole,
    MemberStatus, NodeStatus, PREAMBLE, Refusal, Reply, Request, Role, SIGN_OF_LIFE, ServerHello, StateHash,
    StoreStatus, Welcome, decode_head, encode_head,
};
use kv_client::{BoxStream, ByteStream, Client, Connector, FRAME_LIMITS, Options};
use raft_net::frame::{FrameDecoder, WriteBuffer};
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt, split};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, interval_at, sleep};

pub(crate) const CLUSTER_ID: u128 = 0xc1;

/// The size of the buffer of a stream. The buffer is small, so that a node that reads nothing soon
/// blocks its client.
const STREAM_BYTES: usize = 4096;

/// The reaction of a fake node to a request.
pub(crate) enum Action {
    Serve,
    Refuse(Refusal),
    /// Serves the request, but sends no reply.
    ServeSilently,
    /// Serves the request, and closes the connection without a reply.
    ServeAndClose,
    Ignore,
    /// Closes the connection without serving the request.
    Close,
    /// Serves the request after the test has called [`release`](Fake::release).
    Hold,
    /// Sends this reply without serving the request.
    Respond(Answer),
    /// Sends a reply with this payload without serving the request.
    RespondWithPayload(Bytes),
}

#[derive(Clone, Debug)]
pub(crate) struct SeenRequest {
    pub(crate) node: usize,
    pub(crate) request: Request,
    pub(crate) command: Bytes,
}

impl SeenRequest {
    pub(crate) fn tag(&self) -> Option<SessionTag> {
        match self.request.body {
            Body::Write { tag } => tag,
            _ => None,
        }
    }

    pub(crate) fn is_write(&self) -> bool {
        matches!(self.request.body, Body::Write { .. })
    }

    /// Whether the request is a write in a session. The requests to open and to close a session
    /// have no tag.
    pub(crate) fn is_tagged(&self) -> bool {
        self.tag().is_some()
    }
}

type Script = Box<dyn FnMut(&SeenRequest) -> Action + Send>;

/// A fake cluster. Clones refer to the same cluster.
#[derive(Clone)]
pub(crate) struct Fake {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    seen: watch::Sender<Vec<SeenRequest>>,
    hung: watch::Sender<bool>,
    read_delay_ms: AtomicU64,
    disconnect: watch::Sender<()>,
}

pub(crate) struct State {
    pub(crate) nodes: Vec<FakeNode>,
    pub(crate) leader: Option<usize>,
    pub(crate) store: Model,
    pub(crate) access: AccessList,
    /// The nodes to which clients have connected, in order.
    pub(crate) dials: Vec<usize>,
    /// How long the nodes ignore a new connection.
    pub(crate) handshake_time: Duration,
    /// How long the nodes take to check a password.
    pub(crate) login_time: Duration,
    /// Whether the nodes then close the connection, as kvd does at its handshake timeout.
    pub(crate) abandons_logins: bool,
    script: Script,
    held: Vec<oneshot::Sender<()>>,
}

pub(crate) struct FakeNode {
    /// Whether the status of the node names no leader.
    pub(crate) is_partitioned: bool,
    pub(crate) address: String,
    pub(crate) reachability: Reachability,
    pub(crate) cluster_id: u128,
    pub(crate) refusal: Option<HelloRefusal>,
    pub(crate) state_hash: String,
    pub(crate) note: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reachability {
    Up,
    /// The node refuses connections.
    Down,
    /// Connection attempts get no answer.
    BlackHole,
    /// Another program listens at the address.
    WebServer,
}

impl Fake {
    /// Creates a cluster of nodes with these addresses. The first node leads.
    pub(crate) fn new(addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let node = |address: String| FakeNode {
            is_partitioned: false,
            address,
            reachability: Reachability::Up,
            cluster_id: CLUSTER_ID,
            refusal: None,
            state_hash: "ab".repeat(16),
            note: None,
        };
        let state = State {
            nodes: addresses.into_iter().map(Into::into).map(node).collect(),
            leader: Some(0),
            store: Model { applied: 1, ..Model::default() },
            access: AccessList { enabled: false, revision: 0, users: Vec::new(), roles: Vec::new() },
            dials: Vec::new(),
            handshake_time: Duration::ZERO,
            login_time: Duration::ZERO,
            abandons_logins: false,
            script: Box::new(|_| Action::Serve),
            held: Vec::new(),
        };
        let (seen, hung, read_delay_ms, disconnect) = Default::default();
        Self { shared: Arc::new(Shared { state: Mutex::new(state), seen, hung, read_delay_ms, disconnect }) }
    }

    /// Creates three nodes in memory: the leader `n0`, and the followers `n1` and `n2`.
    pub(crate) fn three() -> Self {
        Self::new(["n0", "n1", "n2"])
    }

    pub(crate) fn client(&self, endpoints: &[&str]) -> Client {
        self.client_with(endpoints, Options::default())
    }

    pub(crate) fn client_with(&self, endpoints: &[&str], options: Options) -> Client {
        Client::with_connector(endpoints, options, self.clone()).unwrap()
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock().unwrap()
    }

    /// Uses `script` for all further requests. `Body::Members` requests bypass it and are always served.
    pub(crate) fn script(&self, script: impl FnMut(&SeenRequest) -> Action + Send + 'static) {
        self.state().script = Box::new(script);
    }

    /// Makes the nodes pause before each read from their streams, to simulate a slow connection.
    pub(crate) fn set_read_delay(&self, milliseconds: u64) {
        self.shared.read_delay_ms.store(milliseconds, Relaxed);
    }

    /// Makes node `n0` hang (`true`) or resume (`false`). A hung node reads and sends nothing.
    pub(crate) fn hang(&self, is_hung: bool) {
        self.shared.hung.send_replace(is_hung);
    }

    pub(crate) fn close_connections(&self) {
        self.shared.disconnect.send_replace(());
    }

    pub(crate) fn seen(&self) -> Vec<SeenRequest> {
        self.shared.seen.borrow().clone()
    }

    /// Returns the session tags of all writes that the nodes have received.
    pub(crate) fn tags(&self) -> Vec<SessionTag> {
        self.seen().iter().filter_map(SeenRequest::tag).collect()
    }

    /// Waits until the nodes have received this many requests.
    pub(crate) async fn wait_for(&self, count: usize) {
        self.shared.seen.subscribe().wait_for(|seen| seen.len() >= count).await.unwrap();
    }

    /// Serves all requests that [`Action::Hold`] has held back, starting with the newest request.
    pub(crate) fn release(&self) {
        let held = std::mem::take(&mut self.state().held);
        for release in held.into_iter().rev() {
            release.send(()).unwrap();
        }
    }

    async fn pause_before_handshake(&self) {
        let handshake_time = self.state().handshake_time;
        if !handshake_time.is_zero() {
            sleep(handshake_time).await;
        }
    }

    pub(crate) async fn serve(self, node: usize, stream: impl ByteStream) {
        self.pause_before_handshake().await;
        let (mut reader, mut writer) = split(stream);
        if !read_preamble(&mut reader).await || writer.write_all(&PREAMBLE).await.is_err() {
            return;
        }
        let (mut decoder, mut buffer) = (FrameDecoder::new(FRAME_LIMITS), BytesMut::new());
        let mut out = WriteBuffer::new(FRAME_LIMITS);
        let (replies, mut reply_rx) = mpsc::unbounded_channel();
        let mut hung = self.shared.hung.subscribe();
        let mut disconnect = self.shared.disconnect.subscribe();
        let mut hello_received = false;
        let (mut pending_replies, mut needs_keepalive) = (0_u32, false);
        let mut keepalives = interval_at(Instant::now() + SIGN_OF_LIFE, SIGN_OF_LIFE);
        loop {
            let is_hung = *hung.borrow() && node == 0;
            // Like a real node, the fake node sends keepalives (empty frames) only while a reply is
            // outstanding, or while it has read only a part of a request.
            if needs_keepalive != (hello_received && (pending_replies > 0 || !buffer.is_empty())) {
                needs_keepalive = !needs_keepalive;
                keepalives.reset();
            }
            tokio::select! {
                _ = keepalives.tick(), if needs_keepalive && !is_hung => {
                    out.push(&[], []).unwrap();
                    if writer.write_all_buf(&mut out).await.is_err() {
                        return;
                    }
                    continue;
                }
                Some((head, tail)) = reply_rx.recv() => {
                    let (head, tail): (Vec<u8>, Bytes) = (head, tail);
                    // An empty head is the signal to close the connection.
                    if head.is_empty() {
                        return;
                    }
                    pending_replies = pending_replies.saturating_sub(1);
                    out.push(&head, [&tail]).unwrap();
                    if writer.write_all_buf(&mut out).await.is_err() {
                        return;
                    }
                    continue;
                }
                _ = disconnect.changed() => return,
                read = async {
                    hung.wait_for(|hung| !hung || node != 0).await.unwrap();
                    self.pause_before_read().await;
                    reader.read_buf(&mut buffer).await
                } => {
                    if !read.is_ok_and(|count| count > 0) {
                        return;
                    }
                }
            }
            while let Some(frame) = decoder.decode(&mut buffer).unwrap() {
                if hello_received {
                    pending_replies += 1;
                    let request = decode_head(&frame.head).unwrap();
                    self.receive(SeenRequest { node, request, command: frame.tail }, &replies);
                } else {
                    hello_received = true;
                    if !self.check_password(&frame.head).await {
                        return;
                    }
                    replies.send((encode_head(&self.hello(node)), Bytes::new())).unwrap();
                }
            }
        }
    }

    /// Returns whether the handshake continues.
    async fn check_password(&self, hello: &[u8]) -> bool {
        let login_time = self.state().login_time;
        if !login_time.is_zero() && decode_head::<ClientHello>(hello).unwrap().credentials.is_some() {
            sleep(login_time).await;
            return !self.state().abandons_logins;
        }
        true
    }

    async fn pause_before_read(&self) {
        let delay_ms = self.shared.read_delay_ms.load(Relaxed);
        if delay_ms > 0 {
            sleep(Duration::from_millis(delay_ms)).await;
        }
    }

    fn hello(&self, node: usize) -> ServerHello {
        let state = self.state();
        let FakeNode { cluster_id, refusal, .. } = &state.nodes[node];
        match refusal {
            Some(refusal) => ServerHello::Refused(refusal.clone()),
            None => ServerHello::Welcome(Welcome {
                protocol: kv_client::protocol::ProtocolRange::OURS.newest,
                cluster_id: Some(*cluster_id),
                node_id: node as u64 + 1,
                name: format!("n{node}"),
            }),
        }
    }

    fn receive(&self, seen: SeenRequest, replies: &mpsc::UnboundedSender<(Vec<u8>, Bytes)>) {
        if seen.request.body == Body::Members {
            let reply = self.state().reply(&seen);
            return replies.send(reply).unwrap_or_default();
        }
        let action = (self.state().script)(&seen);
        self.shared.seen.send_modify(|all| all.push(seen.clone()));
        let close = || replies.send((Vec::new(), Bytes::new())).unwrap();
        let id = seen.request.id;
        match action {
            Action::Serve => replies.send(self.state().reply(&seen)).unwrap(),
            Action::Refuse(refusal) => replies.send((reply(id, 0, 0, Err(refusal)), Bytes::new())).unwrap(),
            Action::Respond(answer) => replies.send((reply(id, 0, 0, Ok(answer)), Bytes::new())).unwrap(),
            Action::RespondWithPayload(tail) => {
                replies.send((reply(id, 0, 0, Ok(Answer::Value(None))), tail)).unwrap()
            }
            Action::ServeSilently => drop(self.state().reply(&seen)),
            Action::ServeAndClose => {
                self.state().reply(&seen);
                close();
            }
            Action::Ignore => {}
            Action::Close => close(),
            Action::Hold => {
                let (release, released) = oneshot::channel();
                self.state().held.push(release);
                let (fake, replies) = (self.clone(), replies.clone());
                tokio::spawn(async move {
                    released.await.unwrap();
                    replies.send(fake.state().reply(&seen)).unwrap();
                });
            }
        }
    }
}

fn reply(id: u64, revision: u64, index: u64, result: Result<Answer, Refusal>) -> Vec<u8> {
    encode_head(&Reply { id, revision, term: 1, index, result })
}

impl State {
    /// Returns the reply of a node that works correctly.
    fn reply(&mut self, seen: &SeenRequest) -> (Vec<u8>, Bytes) {
        let is_leader = self.leader == Some(seen.node);
        let served = match &seen.request.body {
            Body::Read { consistency: Consistency::Serializable, query, .. } => Ok(self.store.read(query)),
            Body::Status => Ok((Answer::Status, self.status(seen.node).encode().into())),
            Body::Access => Ok((Answer::Access, encode_head(&self.access).into())),
            Body::RoleUsage => Ok((Answer::Access, encode_head(&[(); 0][..].to_vec()).into())),
            Body::Certificates => Ok((Answer::Access, encode_head(&None::<()>).into())),
            Body::Members => Ok((Answer::Members(self.members()), Bytes::new())),
            Body::Write { tag } if is_leader => {
                let window = tag.map_or(0, |tag| tag.sequence - tag.lowest_unacknowledged);
                assert!(window < SESSION_WINDOW, "{tag:?}");
                let done = self.store.apply(*tag, 0, &Command::validate(&seen.command).unwrap());
                Ok((Answer::Applied(done.outcome), done.results))
            }
            Body::StampedRead { consistency, query, .. }
                if is_leader || *consistency == Consistency::Serializable =>
            {
                let (answer, records) = self.store.read(query);
                Ok((answer, [&encode_head(&[(); 0][..].to_vec()), &records[..]].concat().into()))
            }
            Body::Read { query, .. } if is_leader => Ok(self.store.read(query)),
            Body::ChangeMembers { .. } if is_leader => Ok((Answer::MembersChanged, Bytes::new())),
            _ => Err(self.not_leader()),
        };
        let (result, tail) = match served {
            Ok((answer, tail)) => (Ok(answer), tail),
            Err(refusal) => (Err(refusal), Bytes::new()),
        };
        (reply(seen.request.id, self.store.revision, self.store.applied, result), tail)
    }

    fn not_leader(&self) -> Refusal {
        self.leader.map_or(Refusal::NoLeader, |at| {
            let leader = Leader { id: at as u64 + 1, client_address: self.nodes[at].address.clone() };
            Refusal::NotLeader { leader: Some(leader) }
        })
    }

    pub(crate) fn members(&self) -> Vec<Member> {
        let member = |(at, node): (usize, &FakeNode)| Member {
            id: at as u64 + 1,
            name: format!("n{at}"),
            voter: true,
            peer_address: format!("{}-peer", node.address),
            client_address: node.address.clone(),
        };
        self.nodes.iter().enumerate().map(member).collect()
    }

    fn status(&self, at: usize) -> NodeStatus {
        let member = |member: Member| MemberStatus {
            node_id: format!("{:016x}", member.id),
            name: member.name,
            voter: member.voter,
            peer_address: member.peer_address,
            client_address: member.client_address,
            role: MemberRole::Voter,
            newest_version: 1,
            ..MemberStatus::default()
        };
        let (members, index) = (self.members(), self.store.applied);
        NodeStatus {
            cluster_id: Some(format!("{CLUSTER_ID:032x}")),
            node_id: format!("{:016x}", members[at].id),
            name: members[at].name.clone(),
            peer_address: members[at].peer_address.clone(),
            client_address: members[at].client_address.clone(),
            role: if self.leader == Some(at) { Role::Leader } else { Role::Follower },
            leader_id: self
                .leader
                .filter(|_| !self.nodes[at].is_partitioned)
                .map(|leader| format!("{:016x}", members[leader].id)),
            term: 1,
            log: LogStatus {
                last_index: index,
                commit_index: index,
                applied_index: index,
                syncs: 5,
                entries_written: 7,
                ..LogStatus::default()
            },
            store: StoreStatus {
                revision: self.store.revision,
                keys: self.store.pairs(self.store.revision).count() as u64,
                state_hash: StateHash { index, hash: self.nodes[at].state_hash.clone() },
                ..StoreStatus::default()
            },
            members: members.into_iter().map(member).collect(),
            note: self.nodes[at].note.clone(),
            problems: Vec::from_iter(self.nodes[at].note.iter().map(|note| {
                kv_client::protocol::NodeProblem::new(
                    "test",
                    kv_client::protocol::Severity::Error,
                    note,
                    "troubleshooting.md",
                )
            })),
            ..NodeStatus::default()
        }
    }
}

#[async_trait]
impl Connector for Fake {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let (at, reachability) = {
            let mut state = self.state();
            let at = state.nodes.iter().position(|node| node.address == address);
            let at = at.ok_or(io::ErrorKind::AddrNotAvailable)?;
            state.dials.push(at);
            (at, state.nodes[at].reachability)
        };
        let (client_end, mut server_end) = tokio::io::duplex(STREAM_BYTES);
        match reachability {
            Reachability::Up => drop(tokio::spawn(self.clone().serve(at, server_end))),
            Reachability::Down => return Err(io::ErrorKind::ConnectionRefused.into()),
            Reachability::BlackHole => std::future::pending().await,
            Reachability::WebServer => {
                server_end.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await?;
                tokio::spawn(async move { server_end.read_to_end(&mut Vec::new()).await });
            }
        }
        Ok(Box::new(client_end))
    }
}

/// Returns whether the connection starts with the native preamble. The alternative is an HTTP request, which `kvctl`
/// sends if it can reach only some members.
async fn read_preamble(reader: &mut (impl AsyncReadExt + Unpin)) -> bool {
    let mut preamble = [0; PREAMBLE.len()];
    if reader.read_exact(&mut preamble).await.is_err() || preamble == *b"GET " {
        return false;
    }
    assert_eq!(preamble, PREAMBLE);
    true
}
