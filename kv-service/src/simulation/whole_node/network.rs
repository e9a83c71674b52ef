//! A simulated TCP-like network. Bytes arrive in order after a delay, and are held while their link is blocked. A slow
//! reader blocks the writer. A link with a [`Shape`] also models bandwidth, round-trip time and queueing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use raft_core::testing::dice::Dice;
use raft_core::testing::hash::TraceHash;
use raft_net::connector::{Accepted, BoxStream, Connector, Listener};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::machine::TICK;

/// The maximum number of nodes. Hosts numbered `NODES` and above are clients.
pub(super) const NODES: usize = 5;
pub(super) const HOSTS: usize = 24;

/// The flow-control window: a writer blocks once this many bytes are unread.
const WINDOW_BYTES: usize = 64 << 10;

/// The properties of a slow link, in each direction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    /// Bandwidth, shared equally among the connections with queued bytes.
    pub(super) bytes_per_second: usize,
    pub(super) round_trip: Duration,
    /// The buffer space per connection, in both kernels and in any proxy. The writer blocks when it is full.
    pub(super) queue_bytes: usize,
}

impl Shape {
    pub(super) const fn bytes_in(self, time: Duration) -> usize {
        self.bytes_per_second * time.as_millis() as usize / 1000
    }
}

/// Clones share the same network.
#[derive(Clone)]
pub(super) struct Network(Arc<Mutex<State>>);

struct State {
    now: Duration,
    dice: Dice,
    /// The maximum delay on a healthy link.
    latency: Duration,
    /// The number of faults that block the link from one host to another.
    blocks: [[u8; HOSTS]; HOSTS],
    shapes: BTreeMap<(usize, usize), Shape>,
    /// Total bytes written to shaped links.
    shaped_bytes: usize,
    listeners: BTreeMap<String, (usize, mpsc::UnboundedSender<Accepted>)>,
    /// Simulated DNS: the addresses each name resolves to. A lookup takes `lookup_time`.
    names: BTreeMap<String, Vec<String>>,
    lookup_time: Duration,
    /// Addresses not assigned to any machine. Connection attempts to them hang.
    vacant: BTreeSet<String>,
    /// Open connections by id. Each end writes to the pipe at index `Socket::side`. A reset removes the connection.
    connections: BTreeMap<u64, [Pipe; 2]>,
    last_id: u64,
    trace: TraceHash,
    /// The sender and the bytes of each write between nodes. `None` until the first call that takes them.
    peer_traffic: Option<Vec<(usize, Bytes)>>,
}

/// One direction of a connection.
#[derive(Default)]
struct Pipe {
    from: usize,
    to: usize,
    /// Chunks in flight, with their arrival times. An empty chunk marks the end of the stream.
    in_flight: VecDeque<(Duration, Bytes)>,
    arrived: BytesMut,
    unread: usize,
    at_eof: bool,
    reader_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Pipe {
    const fn link(&self) -> (usize, usize) {
        (self.from, self.to)
    }

    /// The number of queued bytes whose delay has elapsed, and which are only waiting for bandwidth.
    fn due_bytes(&self, now: Duration) -> usize {
        self.in_flight.iter().take_while(|(due, _)| *due <= now).map(|(_, bytes)| bytes.len()).sum()
    }

    /// Delivers at most `allowance` of the bytes that are due.
    fn deliver(&mut self, now: Duration, mut allowance: usize) {
        while allowance > 0
            && let Some((due, mut bytes)) = self.in_flight.pop_front_if(|(due, _)| *due <= now)
        {
            if bytes.len() > allowance {
                self.in_flight.push_front((due, bytes.split_off(allowance)));
            }
            allowance -= bytes.len();
            self.at_eof |= bytes.is_empty();
            self.arrived.extend_from_slice(&bytes);
            wake(&mut self.reader);
        }
    }
}

impl State {
    /// How many bytes each connection on `link` may deliver in this tick. Unused bandwidth is redistributed.
    fn fair_share(&self, link: (usize, usize), shape: Shape) -> usize {
        let pipes = self.connections.values().flatten().filter(|pipe| pipe.link() == link);
        let mut demands: Vec<_> = pipes.map(|pipe| pipe.due_bytes(self.now)).collect();
        demands.sort_unstable();
        let mut left = shape.bytes_in(TICK);
        for (served, demand) in demands.iter().enumerate() {
            let share = left / (demands.len() - served);
            if *demand > share {
                return share;
            }
            left -= demand;
        }
        usize::MAX
    }
}

pub(super) fn client_address(node: usize) -> String {
    format!("n{node}:7101")
}

pub(super) fn peer_address(node: usize) -> String {
    format!("n{node}:7201")
}

fn wake(waker: &mut Option<Waker>) {
    waker.take().into_iter().for_each(Waker::wake);
}

impl Network {
    pub(super) fn new(dice: Dice, latency: Duration) -> Self {
        let (listeners, names, vacant, connections, trace) = Default::default();
        let blocks = [[0; HOSTS]; HOSTS];
        Self(Arc::new(Mutex::new(State {
            now: Duration::ZERO,
            dice,
            latency,
            blocks,
            shapes: BTreeMap::new(),
            shaped_bytes: 0,
            listeners,
            names,
            lookup_time: Duration::ZERO,
            vacant,
            connections,
            last_id: 0,
            trace,
            peer_traffic: None,
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// A hash of each write's time and connection id. Lengths are left out, because a node's status includes
    /// nondeterministic figures from the real process, such as memory usage.
    pub(super) fn trace(&self) -> u64 {
        self.state().trace.value()
    }

    /// The writes between nodes since the last call.
    pub(super) fn take_peer_traffic(&self) -> Vec<(usize, Bytes)> {
        self.state().peer_traffic.replace(Vec::new()).unwrap_or_default()
    }

    pub(super) fn connector(&self, host: usize) -> Arc<dyn Connector> {
        Arc::new(Dialer { network: self.clone(), host })
    }

    pub(super) fn listen(&self, host: usize, address: String) -> Box<dyn Listener> {
        let (sender, accepted) = mpsc::unbounded_channel();
        self.state().vacant.remove(&address);
        let replaced = self.state().listeners.insert(address, (host, sender));
        drop(replaced);
        Box::new(SimListener(accepted))
    }

    pub(super) fn set_name(&self, name: String, addresses: Vec<String>) {
        self.state().names.insert(name, addresses);
    }

    pub(super) fn set_lookup_time(&self, time: Duration) {
        self.state().lookup_time = time;
    }

    pub(super) fn vacate(&self, address: String) {
        self.state().vacant.insert(address);
    }

    pub(super) fn shape(&self, a: usize, b: usize, shape: Shape) {
        self.state().shapes.extend([((a, b), shape), ((b, a), shape)]);
    }

    pub(super) fn shaped_bytes(&self) -> usize {
        self.state().shaped_bytes
    }

    /// The time for the TCP and TLS handshakes, if the link has a shape.
    fn handshake_time(&self, from: usize, address: &str) -> Option<Duration> {
        let state = self.state();
        let (to, _) = state.listeners.get(address)?;
        Some(2 * state.shapes.get(&(from, *to))?.round_trip)
    }

    /// Increments or decrements each link's block count.
    pub(super) fn block(&self, links: &[(usize, usize)], is_blocked: bool) {
        let blocks = &mut self.state().blocks;
        for &(from, to) in links {
            blocks[from][to] = if is_blocked { blocks[from][to] + 1 } else { blocks[from][to] - 1 };
        }
    }

    /// Resets about half of a host's connections. Bytes in flight are lost.
    pub(super) fn reset(&self, host: usize) {
        let State { connections, dice, .. } = &mut *self.state();
        connections.retain(|_, pipes| {
            let stays = !pipes.iter().any(|pipe| pipe.from == host) || dice.chance(500);
            for pipe in pipes.iter_mut().filter(|_| !stays) {
                wake(&mut pipe.reader);
                wake(&mut pipe.writer);
            }
            stays
        });
    }

    /// Delivers the bytes that arrive in the tick that ends at `now`.
    pub(super) fn deliver(&self, now: Duration) {
        let state = &mut *self.state();
        state.now = now;
        let shares: BTreeMap<_, _> =
            state.shapes.iter().map(|(link, shape)| (*link, state.fair_share(*link, *shape))).collect();
        for pipes in state.connections.values_mut() {
            for side in 0..2 {
                let pipe = &mut pipes[side];
                if pipe.in_flight.is_empty() || state.blocks[pipe.from][pipe.to] > 0 {
                    continue;
                }
                pipe.deliver(now, shares.get(&pipe.link()).copied().unwrap_or(usize::MAX));
                if pipe.at_eof {
                    wake(&mut pipes[1 - side].writer);
                }
            }
        }
    }
}

struct Dialer {
    network: Network,
    host: usize,
}

#[async_trait]
impl Connector for Dialer {
    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        let (found, time) = {
            let state = self.network.state();
            (state.names.get(address).cloned(), state.lookup_time)
        };
        let Some(found) = found else { return Ok(vec![address.to_owned()]) };
        sleep(time).await;
        Ok(found)
    }

    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        if let Some(time) = self.network.handshake_time(self.host, address) {
            sleep(time).await;
        }
        loop {
            sleep(TICK).await;
            let (id, listener) = {
                let (mut state, from) = (self.network.state(), self.host);
                if state.vacant.contains(address) {
                    continue;
                }
                let (to, listener) =
                    state.listeners.get(address).cloned().ok_or(io::ErrorKind::ConnectionRefused)?;
                if state.blocks[from][to] > 0 || state.blocks[to][from] > 0 {
                    continue;
                }
                state.last_id += 1;
                let id = state.last_id;
                state.connections.insert(
                    id,
                    [(from, to), (to, from)].map(|(from, to)| Pipe { from, to, ..Pipe::default() }),
                );
                (id, listener)
            };
            let [local, remote] = [0, 1].map(|side| Socket { network: self.network.clone(), id, side });
            listener
                .send(Accepted::new(remote, format!("h{}:{id}", self.host)))
                .map_err(|_| io::ErrorKind::ConnectionRefused)?;
            return Ok(Box::new(local));
        }
    }
}

struct SimListener(mpsc::UnboundedReceiver<Accepted>);

#[async_trait]
impl Listener for SimListener {
    async fn accept(&mut self) -> io::Result<Accepted> {
        self.0.recv().await.ok_or_else(|| io::ErrorKind::AddrInUse.into())
    }
}

/// One end of a connection.
struct Socket {
    network: Network,
    id: u64,
    side: usize,
}

impl Socket {
    fn send(&self, state: &mut State, bytes: &[u8]) {
        state.trace.add_all([state.now.as_millis() as u64, self.id]);
        let mut due = state.now + state.dice.between(Duration::ZERO, state.latency);
        if let Some(pipes) = state.connections.get_mut(&self.id) {
            if let Some(shape) = state.shapes.get(&pipes[self.side].link()) {
                due += shape.round_trip / 2;
                state.shaped_bytes += bytes.len();
            }
            let (from, to) = pipes[self.side].link();
            if let Some(traffic) = state.peer_traffic.as_mut().filter(|_| from < NODES && to < NODES) {
                traffic.push((from, Bytes::copy_from_slice(bytes)));
            }
            pipes[self.side].unread += bytes.len();
            pipes[self.side].in_flight.push_back((due, Bytes::copy_from_slice(bytes)));
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.network.state();
        let pipe = &mut state
            .connections
            .get_mut(&self.id)
            .ok_or(io::Error::from(io::ErrorKind::ConnectionReset))?[1 - self.side];
        if pipe.arrived.is_empty() && !pipe.at_eof {
            pipe.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let count = buffer.remaining().min(pipe.arrived.len());
        buffer.put_slice(&pipe.arrived.split_to(count));
        pipe.unread -= count;
        wake(&mut pipe.writer);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let state = &mut *self.network.state();
        let pipes =
            state.connections.get_mut(&self.id).ok_or(io::Error::from(io::ErrorKind::ConnectionReset))?;
        if pipes[self.side].reader_closed && pipes[1 - self.side].at_eof {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let shape = state.shapes.get(&pipes[self.side].link());
        let window = shape.map_or(WINDOW_BYTES, |shape| shape.bytes_in(shape.round_trip) + shape.queue_bytes);
        let count = bytes.len().min(window.saturating_sub(pipes[self.side].unread));
        if count > 0 {
            self.send(state, &bytes[..count]);
        } else if !bytes.is_empty() {
            pipes[self.side].writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.send(&mut self.network.state(), &[]);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // The order in which a runtime drops its tasks depends on other runtimes. To stay deterministic, send the EOF
        // without a random delay and leave it out of the trace.
        let state = &mut *self.network.state();
        let Some(pipes) = state.connections.get_mut(&self.id) else { return };
        pipes[self.side].in_flight.push_back((state.now, Bytes::new()));
        pipes[1 - self.side].reader_closed = true;
        if pipes[self.side].reader_closed {
            state.connections.remove(&self.id);
        }
    }
}
