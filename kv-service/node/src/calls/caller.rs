//! The client side of peer RPC. Each stream has a task that opens it and matches responses to requests.
//!
//! Invariant (sent is known): a request is claimed either by the task, which sends it, or by the caller, which cancels
//! it. A caller that gives up therefore always knows whether its request could still take effect.
//!
//! The task does not claim a request until most earlier ones have been written to the socket. On a slow link, waiting
//! requests therefore stay unclaimed, and are never sent if their callers give up.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use raft_core::types::{ClusterId, NodeId};
use raft_net::{PeerStream, Peers};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout_at};

use super::wire::{REQUEST_LIMITS, RESPONSE_LIMITS, Transferred, Wire, log_failure};
use super::{BACKLOG_THRESHOLD_BYTES, CallResponse, GOODBYE, Message, PING, ResponsePrefix};

/// The interval between liveness checks on a stream.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A stream fails if it receives nothing for this many checks while a call or ping is outstanding.
const MAX_SILENT_CHECKS: u32 = 6;

/// The ping interval on an idle stream, measured in checks.
const CHECKS_PER_IDLE_PING: u32 = 4;

/// An idle stream is closed after this many checks.
const MAX_IDLE_CHECKS: u32 = 1200;

/// Backoff before reconnecting to a peer that is shutting down. The peer accepts connections until it exits, and a
/// request in flight when it exits would have an unknown outcome.
const SHUTDOWN_BACKOFF: Duration = Duration::from_millis(250);

/// Why a call got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallError {
    /// The request was not sent, or the peer shut down without starting it.
    NotSent,
    /// The request may have arrived.
    Lost,
}

/// This node's outgoing RPC streams, shared between clones.
#[derive(Clone)]
pub struct Calls(Arc<Shared>);

struct Shared {
    peers: Peers,
    streams: Mutex<BTreeMap<(NodeId, Lane), Stream>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Main,
    Bypass,
}

/// A handle to a stream's task.
struct Stream {
    /// The queue needs no limit, because the callers hold the memory of their requests.
    queue: mpsc::UnboundedSender<Request>,
    /// Whether more than [`BACKLOG_THRESHOLD_BYTES`] are unanswered.
    needs_bypass: Arc<AtomicBool>,
}

/// A message that neither the task nor the caller has claimed yet.
struct Unclaimed<F: ?Sized = dyn Fn() -> bool + Send + Sync> {
    message: Mutex<Option<Message>>,
    /// The task asks this last, because it can run before a caller that is about to give up.
    may_send: F,
}

impl Unclaimed {
    fn claim(&self) -> Option<Message> {
        self.message.lock().take()
    }
}

type ResponseSender = oneshot::Sender<Result<CallResponse, CallError>>;

struct Request {
    cluster: Option<ClusterId>,
    message: Weak<Unclaimed>,
    done: ResponseSender,
}

impl Calls {
    pub fn new(peers: Peers) -> Self {
        Self(Arc::new(Shared { peers, streams: Mutex::default() }))
    }

    pub fn peers(&self) -> &Peers {
        &self.0.peers
    }

    /// Sends a request to peer `to` and waits for the response, or until `give_up` completes. `cluster` is this node's
    /// cluster id.
    pub async fn call(
        &self,
        to: NodeId,
        cluster: Option<ClusterId>,
        message: Message,
        give_up: impl Future<Output = ()>,
    ) -> Result<CallResponse, CallError> {
        self.call_if(to, cluster, message, || true, give_up).await
    }

    /// Like [`call`](Self::call), but sends the request only if `may_send` still returns true when its turn comes.
    pub(crate) async fn call_if(
        &self,
        to: NodeId,
        cluster: Option<ClusterId>,
        message: Message,
        may_send: impl Fn() -> bool + Send + Sync + 'static,
        give_up: impl Future<Output = ()>,
    ) -> Result<CallResponse, CallError> {
        let (done, response) = oneshot::channel();
        let has_payload = !message.tail.is_empty();
        let unclaimed: Arc<Unclaimed> = Arc::new(Unclaimed { message: Mutex::new(Some(message)), may_send });
        let request = Request { cluster, message: Arc::downgrade(&unclaimed), done };
        self.enqueue(to, request, has_payload);
        let response = tokio::select! {
            biased;
            response = response => response.ok(),
            () = give_up => None,
        };
        response.unwrap_or_else(|| match unclaimed.claim() {
            Some(_) => Err(CallError::NotSent),
            None => Err(CallError::Lost),
        })
    }

    /// Queues a request. Requests with a payload always use the main stream, so that pipelined writes stay in order.
    /// Other requests, such as lease renewals, use a second stream (the *bypass* stream) while the main one is
    /// backlogged.
    fn enqueue(&self, to: NodeId, mut request: Request, has_payload: bool) {
        let mut streams = self.0.streams.lock();
        let needs_bypass =
            streams.get(&(to, Lane::Main)).is_some_and(|main| main.needs_bypass.load(Ordering::Relaxed));
        let lane = if needs_bypass && !has_payload { Lane::Bypass } else { Lane::Main };
        if let Some(stream) = streams.get(&(to, lane)) {
            match stream.queue.send(request) {
                Ok(()) => return,
                Err(unsent) => request = unsent.0,
            }
        }
        streams.retain(|_, stream| !stream.queue.is_closed());
        streams.insert((to, lane), self.open(to, request));
    }

    fn open(&self, to: NodeId, first: Request) -> Stream {
        let (queue, requests) = mpsc::unbounded_channel();
        // The send cannot fail, because the receiver exists.
        drop(queue.send(first));
        let needs_bypass = Arc::default();
        tokio::spawn(run(self.0.peers.clone(), to, requests, Arc::clone(&needs_bypass)));
        Stream { queue, needs_bypass }
    }
}

/// Sends a single request to any node, member or not, and waits up to `timeout` for the response.
pub async fn call_once(stream: PeerStream, request: &Message, timeout: Duration) -> Option<Message> {
    let mut wire = Wire::new(stream, RESPONSE_LIMITS, REQUEST_LIMITS);
    wire.push(&(PING + 1, None::<ClusterId>), request).ok()?;
    let deadline = Instant::now() + timeout;
    loop {
        timeout_at(deadline, wire.transfer()).await.ok()?.ok()?;
        if let Some((_, response)) = wire.pop::<ResponsePrefix>().ok()? {
            return Some(response);
        }
    }
}

/// Opens a stream and drives it until it ends. Any remaining requests are then dropped, which fails their calls.
async fn run(
    peers: Peers,
    to: NodeId,
    mut requests: mpsc::UnboundedReceiver<Request>,
    needs_bypass: Arc<AtomicBool>,
) {
    match peers.open_stream(to).await {
        Ok(stream) => {
            let wire = Wire::new(stream, RESPONSE_LIMITS, REQUEST_LIMITS);
            let mut link =
                Link { wire, in_flight: BTreeMap::new(), last_id: PING, unanswered_bytes: 0, needs_bypass };
            let result = link.run(&mut requests).await;
            link.needs_bypass.store(false, Ordering::Relaxed);
            match result {
                Ok(End::Idle) => {}
                Ok(End::Goodbye) => {
                    drop(link);
                    back_off(&mut requests).await;
                }
                Err(error) => log_failure(to, &error),
            }
        }
        Err(error) => tracing::debug!(%to, %error, "cannot open a peer request stream"),
    }
}

/// Fails all requests for [`SHUTDOWN_BACKOFF`].
async fn back_off(requests: &mut mpsc::UnboundedReceiver<Request>) {
    let until = Instant::now() + SHUTDOWN_BACKOFF;
    while Instant::now() < until
        && let Ok(Some(request)) = timeout_at(until, requests.recv()).await
    {
        drop(request.done.send(Err(CallError::NotSent)));
    }
}

/// Why a stream ended cleanly.
enum End {
    Idle,
    Goodbye,
}

/// An open stream.
struct Link {
    wire: Wire,
    /// The caller and the payload size of each unanswered request.
    in_flight: BTreeMap<u64, (ResponseSender, usize)>,
    unanswered_bytes: usize,
    last_id: u64,
    needs_bypass: Arc<AtomicBool>,
}

impl Link {
    async fn run(&mut self, requests: &mut mpsc::UnboundedReceiver<Request>) -> io::Result<End> {
        let mut checks = interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The number of checks since the last call.
        let mut idle = 0;
        // The number of consecutive checks with a response outstanding and nothing received.
        let mut silent = 0;
        while idle < MAX_IDLE_CHECKS {
            let has_backlog = self.unanswered_bytes > BACKLOG_THRESHOLD_BYTES || self.wire.is_full();
            self.needs_bypass.store(has_backlog, Ordering::Relaxed);
            // Hold new requests while a ping is overdue. If the stream turns out to be dead, they are unsent and safe to
            // retry.
            let is_ping_overdue = self.in_flight.is_empty() && silent > 1;
            tokio::select! {
                biased;
                request = requests.recv(), if !self.wire.is_full() && !is_ping_overdue => match request {
                    Some(request) => {
                        idle = 0;
                        self.send(request)?;
                    }
                    None => break,
                },
                transferred = self.wire.transfer() => {
                    if transferred? == Transferred::Drained {
                        continue;
                    }
                    silent = 0;
                    if let Some(end) = self.deliver_responses()? {
                        return Ok(end);
                    }
                }
                _ = checks.tick() => {
                    let has_calls = !self.in_flight.is_empty() || self.wire.is_full();
                    idle = if has_calls { 0 } else { idle + 1 };
                    if silent > 0 || has_calls || idle % CHECKS_PER_IDLE_PING == 0 {
                        silent += 1;
                        self.wire.push(&(PING, None::<ClusterId>), &Message::default())?;
                    }
                    if silent > MAX_SILENT_CHECKS {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                    for (_, (_, bytes)) in self.in_flight.extract_if(.., |_, (done, _)| done.is_closed()) {
                        self.unanswered_bytes -= bytes;
                    }
                }
            }
        }
        Ok(End::Idle)
    }

    fn send(&mut self, Request { cluster, message, done }: Request) -> io::Result<()> {
        let unclaimed = message.upgrade().filter(|unclaimed| (unclaimed.may_send)());
        let Some(message) = unclaimed.and_then(|unclaimed| unclaimed.claim()) else { return Ok(()) };
        self.last_id += 1;
        self.in_flight.insert(self.last_id, (done, message.tail.len()));
        self.unanswered_bytes += message.tail.len();
        self.wire.push(&(self.last_id, cluster), &message)
    }

    fn deliver_responses(&mut self) -> io::Result<Option<End>> {
        while let Some(((id, verdict), message)) = self.wire.pop::<ResponsePrefix>()? {
            if (id, verdict) == GOODBYE
                && let Some(last_started) = message.head.first_chunk().copied().map(u64::from_le_bytes)
            {
                for (_, (done, _)) in self.in_flight.extract_if(.., |id, _| *id > last_started) {
                    drop(done.send(Err(CallError::NotSent)));
                }
                return Ok(Some(End::Goodbye));
            }
            if let Some((done, bytes)) = self.in_flight.remove(&id) {
                self.unanswered_bytes -= bytes;
                // The send fails if the caller has stopped waiting, which is harmless.
                drop(done.send(Ok(CallResponse { verdict, message })));
            }
        }
        Ok(None)
    }
}
