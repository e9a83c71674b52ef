//! Calls other nodes. Each stream has a task, which opens it and matches the answers with the requests.
//!
//! Invariant (sent is known): either the task claims a request and sends it, or the caller claims it and the
//! request is never sent. So a caller that stops waiting knows whether its request can have an effect.
//!
//! The task claims a request only when the socket has taken most of the earlier ones. On a slow link, the backlog thus
//! stays with the callers, and disappears when they give up.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use raft_core::types::{ClusterId, NodeId};
use raft_net::{PeerStream, Peers};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout_at};

use super::wire::{ANSWER_LIMITS, REQUEST_LIMITS, Transferred, Wire};
use super::{Answer, AnswerStart, GOODBYE, MAIN_STREAM_BYTES, Message, PING, PROGRESS};

/// The interval at which a stream checks that the other node sends bytes.
const CHECK: Duration = Duration::from_millis(500);

/// A stream fails after this many checks without a byte, while calls wait.
const MOST_SILENT: u32 = 6;

/// A stream without calls ends after this many checks.
const MOST_IDLE: u32 = 1200;

/// The time until the next attempt to open a stream to a node whose program was too old.
const OLD_FOR: Duration = Duration::from_secs(1);

/// The time until the next attempt to open a stream to a node that stops. Its port is open until its process ends, and a
/// request that arrives at that moment has an unknown outcome.
const STOPPED_FOR: Duration = Duration::from_millis(250);

/// Why a call has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallError {
    /// The request was not sent, or the other node has stopped without starting it.
    NotSent,
    /// The request may have arrived.
    Lost,
    /// The request was not sent, because the program of the other node is too old for calls.
    OldPeer,
}

/// The streams of this node to other nodes. Clones share the same streams.
#[derive(Clone)]
pub(crate) struct Calls(Arc<Shared>);

struct Shared {
    peers: Peers,
    streams: Mutex<BTreeMap<(NodeId, Lane), Stream>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Main,
    Bulk,
}

/// The callers' side of a stream's task.
struct Stream {
    /// The queue needs no limit, because the callers hold the memory of their requests.
    queue: mpsc::UnboundedSender<Request>,
    /// The unused part of [`MAIN_STREAM_BYTES`].
    headroom: Arc<Semaphore>,
    /// Whether the stream is open and the peer has sent [`PROGRESS`] on it.
    accepts_bulk: Arc<AtomicBool>,
}

/// A message that neither the task nor the caller has claimed yet.
struct Unsent(Mutex<Option<Message>>);

impl Unsent {
    fn claim(&self) -> Option<Message> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

type Done = oneshot::Sender<Result<Answer, CallError>>;

struct Request {
    cluster: Option<ClusterId>,
    message: Weak<Unsent>,
    done: Done,
}

impl Calls {
    pub(crate) fn new(peers: Peers) -> Self {
        Self(Arc::new(Shared { peers, streams: Mutex::default() }))
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.0.peers
    }

    /// Sends a request to the peer `to`, and waits for its answer until `give_up` completes.
    /// `cluster` is the cluster of this node.
    pub(crate) async fn call(
        &self,
        to: NodeId,
        cluster: Option<ClusterId>,
        message: Message,
        give_up: impl Future<Output = ()>,
    ) -> Result<Answer, CallError> {
        let (done, answered) = oneshot::channel();
        let payload_bytes = u32::try_from(message.tail.len()).unwrap_or(u32::MAX);
        let unsent = Arc::new(Unsent(Mutex::new(Some(message))));
        let request = Request { cluster, message: Arc::downgrade(&unsent), done };
        let _headroom = self.enqueue(to, request, payload_bytes);
        let answered = tokio::select! {
            biased;
            answered = answered => answered.ok(),
            () = give_up => None,
        };
        answered.unwrap_or_else(|| match unsent.claim() {
            Some(_) => Err(CallError::NotSent),
            None => Err(CallError::Lost),
        })
    }

    /// Queues a request on the main stream if its payload fits there, and returns the headroom that it takes. Requests
    /// without a payload, such as lease renewals, always fit.
    fn enqueue(&self, to: NodeId, mut request: Request, payload_bytes: u32) -> Option<OwnedSemaphorePermit> {
        // A panic never leaves the map invalid, so a poisoned lock is safe to use.
        let mut streams = self.0.streams.lock().unwrap_or_else(PoisonError::into_inner);
        let mut lane = Lane::Main;
        let mut headroom = None;
        if let Some(main) = streams.get(&(to, Lane::Main)) {
            headroom = Arc::clone(&main.headroom).try_acquire_many_owned(payload_bytes).ok();
            if headroom.is_none() && main.accepts_bulk.load(Ordering::Relaxed) {
                lane = Lane::Bulk;
            }
        }
        if let Some(stream) = streams.get(&(to, lane)) {
            match stream.queue.send(request) {
                Ok(()) => return headroom,
                Err(ended) => request = ended.0,
            }
        }
        streams.retain(|_, stream| !stream.queue.is_closed());
        streams.insert((to, lane), self.open(to, request));
        headroom
    }

    fn open(&self, to: NodeId, first: Request) -> Stream {
        let (queue, requests) = mpsc::unbounded_channel();
        // The send cannot fail, because the receiver exists.
        drop(queue.send(first));
        let accepts_bulk = Arc::default();
        tokio::spawn(run(self.0.peers.clone(), to, requests, Arc::clone(&accepts_bulk)));
        Stream { queue, headroom: Arc::new(Semaphore::new(MAIN_STREAM_BYTES)), accepts_bulk }
    }
}

/// Sends one request to a node that need not be a peer, and waits for its answer for at most `limit`.
pub(crate) async fn call_once(stream: PeerStream, request: &Message, limit: Duration) -> Option<Message> {
    let mut wire = Wire::new(stream.stream, ANSWER_LIMITS, REQUEST_LIMITS);
    wire.push(&(PING + 1, None::<ClusterId>), request).ok()?;
    let deadline = Instant::now() + limit;
    loop {
        timeout_at(deadline, wire.transfer()).await.ok()?.ok()?;
        if let Some((_, answer)) = wire.pop::<AnswerStart>().ok()? {
            return Some(answer);
        }
    }
}

/// Opens a stream, and uses it until it ends. The requests that are left then fail, because they are dropped.
async fn run(
    peers: Peers,
    to: NodeId,
    mut requests: mpsc::UnboundedReceiver<Request>,
    accepts_bulk: Arc<AtomicBool>,
) {
    match peers.open_stream(to).await {
        Ok(Some(PeerStream { stream, .. })) => {
            let wire = Wire::new(stream, ANSWER_LIMITS, REQUEST_LIMITS);
            let mut link = Link { wire, waiting: BTreeMap::new(), last_id: PING, accepts_bulk };
            let ended = link.run(&mut requests).await;
            // The peer may be shutting down, and may return with an older release.
            link.accepts_bulk.store(false, Ordering::Relaxed);
            match ended {
                Ok(End::Idle) => {}
                Ok(End::Goodbye) => {
                    drop(link);
                    refuse(&mut requests, CallError::NotSent, STOPPED_FOR).await;
                }
                Err(error) => tracing::debug!(%to, %error, "the stream for calls to a peer failed"),
            }
        }
        Ok(None) => refuse(&mut requests, CallError::OldPeer, OLD_FOR).await,
        Err(error) => tracing::debug!(%to, %error, "cannot open a stream for calls to a peer"),
    }
}

async fn refuse(requests: &mut mpsc::UnboundedReceiver<Request>, error: CallError, time: Duration) {
    let until = Instant::now() + time;
    while Instant::now() < until
        && let Ok(Some(request)) = timeout_at(until, requests.recv()).await
    {
        drop(request.done.send(Err(error)));
    }
}

/// Why a stream has ended without an error.
enum End {
    Idle,
    Goodbye,
}

/// An open stream.
struct Link {
    wire: Wire,
    waiting: BTreeMap<u64, Done>,
    last_id: u64,
    accepts_bulk: Arc<AtomicBool>,
}

impl Link {
    async fn run(&mut self, requests: &mut mpsc::UnboundedReceiver<Request>) -> io::Result<End> {
        let mut checks = interval_at(Instant::now() + CHECK, CHECK);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The checks since the last bytes arrived, and those among them at which the peer owed an answer.
        let (mut idle, mut silent) = (0, 0);
        while idle < MOST_IDLE {
            tokio::select! {
                biased;
                request = requests.recv(), if !self.wire.is_full() => match request {
                    Some(request) => self.send(request)?,
                    None => break,
                },
                transferred = self.wire.transfer() => {
                    if transferred? == Transferred::Drained {
                        continue;
                    }
                    (idle, silent) = (0, 0);
                    if let Some(end) = self.answer_callers()? {
                        return Ok(end);
                    }
                }
                _ = checks.tick() => {
                    idle += 1;
                    if silent > 0 || !self.waiting.is_empty() || self.wire.is_full() {
                        silent += 1;
                        self.wire.push(&(PING, None::<ClusterId>), &Message::default())?;
                    }
                    if silent > MOST_SILENT {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                    self.waiting.retain(|_, done| !done.is_closed());
                }
            }
        }
        Ok(End::Idle)
    }

    fn send(&mut self, Request { cluster, message, done }: Request) -> io::Result<()> {
        let Some(message) = message.upgrade().and_then(|unsent| unsent.claim()) else { return Ok(()) };
        self.last_id += 1;
        self.waiting.insert(self.last_id, done);
        self.wire.push(&(self.last_id, cluster), &message)
    }

    fn answer_callers(&mut self) -> io::Result<Option<End>> {
        while let Some(((id, verdict), message)) = self.wire.pop::<AnswerStart>()? {
            if (id, verdict) == PROGRESS {
                self.accepts_bulk.store(true, Ordering::Relaxed);
            }
            if (id, verdict) == GOODBYE
                && let Some(last_started) = message.head.first_chunk().copied().map(u64::from_le_bytes)
            {
                for (_, done) in self.waiting.extract_if(.., |id, _| *id > last_started) {
                    drop(done.send(Err(CallError::NotSent)));
                }
                return Ok(Some(End::Goodbye));
            }
            if let Some(done) = self.waiting.remove(&id) {
                // The send fails if the caller has stopped waiting, which is harmless.
                drop(done.send(Ok(Answer { verdict, message })));
            }
        }
        Ok(None)
    }
}
