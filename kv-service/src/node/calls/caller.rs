//! Calls other nodes. Each stream has a task, which opens it and matches the answers with the requests.
//!
//! Invariant (sent is known): either the task claims a request and sends it, or the caller claims it and the
//! request is never sent. So a caller that stops waiting knows whether its request can have an effect.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use raft_core::types::{ClusterId, NodeId};
use raft_net::{PeerStream, Peers};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout_at};

use super::wire::{ANSWER_LIMITS, REQUEST_LIMITS, Wire};
use super::{Answer, AnswerStart, GOODBYE, Message, PING};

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
    /// The queue of each stream, by the peer's id. The callers hold the memory of their requests.
    queues: Mutex<BTreeMap<NodeId, mpsc::UnboundedSender<Request>>>,
}

type Done = oneshot::Sender<Result<Answer, CallError>>;

struct Request {
    cluster: Option<ClusterId>,
    message: Message,
    is_claimed: Arc<AtomicBool>,
    done: Done,
}

impl Calls {
    pub(crate) fn new(peers: Peers) -> Self {
        Self(Arc::new(Shared { peers, queues: Mutex::default() }))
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
        let ((done, answered), is_claimed) = (oneshot::channel(), Arc::<AtomicBool>::default());
        self.enqueue(to, Request { cluster, message, is_claimed: Arc::clone(&is_claimed), done });
        let answered = tokio::select! {
            biased;
            answered = answered => answered.ok(),
            () = give_up => None,
        };
        answered.unwrap_or_else(|| match is_claimed.swap(true, Ordering::Relaxed) {
            true => Err(CallError::Lost),
            false => Err(CallError::NotSent),
        })
    }

    fn enqueue(&self, to: NodeId, request: Request) {
        // A panic never leaves the map invalid, so a poisoned lock is safe to use.
        let mut queues = self.0.queues.lock().unwrap_or_else(PoisonError::into_inner);
        let request = match queues.get(&to) {
            Some(queue) => match queue.send(request) {
                Ok(()) => return,
                Err(ended) => ended.0,
            },
            None => request,
        };
        let (queue, requests) = mpsc::unbounded_channel();
        // The send cannot fail, because the receiver exists.
        drop(queue.send(request));
        queues.retain(|_, queue| !queue.is_closed());
        queues.insert(to, queue);
        tokio::spawn(run(self.0.peers.clone(), to, requests));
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
async fn run(peers: Peers, to: NodeId, mut requests: mpsc::UnboundedReceiver<Request>) {
    match peers.open_stream(to).await {
        Ok(Some(PeerStream { stream, .. })) => {
            let wire = Wire::new(stream, ANSWER_LIMITS, REQUEST_LIMITS);
            let mut link = Link { wire, waiting: BTreeMap::new(), last_id: PING };
            match link.run(&mut requests).await {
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
                request = requests.recv() => match request {
                    Some(request) => self.send(request)?,
                    None => break,
                },
                transferred = self.wire.transfer() => {
                    transferred?;
                    (idle, silent) = (0, 0);
                    if let Some(end) = self.answer_callers()? {
                        return Ok(end);
                    }
                }
                _ = checks.tick() => {
                    idle += 1;
                    if silent > 0 || !self.waiting.is_empty() {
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

    fn send(&mut self, Request { cluster, message, is_claimed, done }: Request) -> io::Result<()> {
        if done.is_closed() || is_claimed.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        self.last_id += 1;
        self.waiting.insert(self.last_id, done);
        self.wire.push(&(self.last_id, cluster), &message)
    }

    fn answer_callers(&mut self) -> io::Result<Option<End>> {
        while let Some(((id, verdict), message)) = self.wire.pop::<AnswerStart>()? {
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
