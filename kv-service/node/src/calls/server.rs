//! The server side of peer RPC: reads requests from other nodes, passes them to a [`Handler`], and sends the responses.

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use raft_core::node::{Observation, Submitted};
use raft_core::types::{ClusterId, NodeId};
use raft_net::PeerStream;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::wire::{REQUEST_LIMITS, RESPONSE_LIMITS, Transferred, Wire, log_failure};
use super::{GOODBYE, Message, PING, PROGRESS, RequestPrefix, ResponsePrefix, Verdict};

/// The maximum number of streams. At the limit, a new stream replaces the oldest one.
const MAX_STREAMS: usize = 64;

/// The per-caller limit. A caller uses a main stream and a bypass stream (for overtaking a backlog), and may reopen
/// each before this node notices that the old one has closed.
const MAX_STREAMS_PER_CALLER: usize = 4;

/// The node sends [`PROGRESS`] after receiving data for this long without sending anything back.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// How long shutdown waits for running requests.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The node that sends a request.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    node: NodeId,
    cluster: Option<ClusterId>,
}

impl Origin {
    /// Whether the sender is a current cluster member. Writes from a removed member must not be answered, because it
    /// would conclude that it still has a leader.
    pub fn is_member(self, observation: &Observation) -> bool {
        let is_listed =
            observation.configuration.as_ref().is_some_and(|members| members.member(self.node).is_some());
        is_listed && self.cluster.is_some() && self.cluster == observation.cluster_id
    }
}

/// Executes the requests of other nodes.
pub trait Handler: Send + Sync + 'static {
    /// Starts a request. The stream waits for the returned future before it takes the next request.
    fn call(self: &Arc<Self>, origin: Origin, request: Message, responder: Responder) -> Submitted;
}

/// Sends the response to one request.
pub struct Responder {
    id: u64,
    /// The queue needs no limit, because the caller limits its requests in flight.
    responses: mpsc::UnboundedSender<(ResponsePrefix, Message)>,
}

impl Responder {
    /// The caller ignores every response after the first.
    pub fn send(&self, verdict: Verdict, message: Message) {
        // The send fails only if the stream has closed, which the caller detects by itself.
        drop(self.responses.send(((self.id, verdict), message)));
    }

    /// Whether the request's stream has closed.
    pub fn is_closed(&self) -> bool {
        self.responses.is_closed()
    }

    /// Waits until the request's stream has closed.
    pub async fn closed(&self) {
        self.responses.closed().await;
    }
}

/// Serves the streams that the transport accepts, until it is closed or dropped.
pub struct Server {
    closing: watch::Sender<bool>,
    task: JoinSet<()>,
}

impl Server {
    pub fn start(streams: mpsc::Receiver<PeerStream>, handler: Arc<impl Handler>) -> Self {
        let (closing, closing_rx) = watch::channel(false);
        Self { closing, task: JoinSet::from_iter([serve(streams, handler, closing_rx)]) }
    }

    /// Stops accepting requests and drains the running ones, so that callers learn every outcome. Call this before
    /// stopping the consensus module.
    pub async fn close(&mut self) {
        self.closing.send_replace(true);
        _ = timeout(CLOSE_TIMEOUT, self.task.join_next()).await;
    }
}

async fn closed(closing: &mut watch::Receiver<bool>) {
    drop(closing.wait_for(|is_closing| *is_closing).await);
}

/// Serves each incoming stream on its own task. Streams from `call_once`, whose handshake names no receiver, count
/// separately towards the per-caller limit, so that they cannot evict the caller's regular streams.
async fn serve(
    mut streams: mpsc::Receiver<PeerStream>,
    handler: Arc<impl Handler>,
    mut closing: watch::Receiver<bool>,
) {
    let (mut tasks, mut callers) = (JoinSet::new(), VecDeque::<(_, AbortHandle)>::new());
    loop {
        let all_ended = async {
            closed(&mut closing).await;
            while tasks.join_next().await.is_some() {}
        };
        let stream = tokio::select! {
            biased;
            Some(stream) = streams.recv() => stream,
            () = all_ended => return,
        };
        while tasks.try_join_next().is_some() {}
        callers.retain(|(_, task)| !task.is_finished());
        let caller = stream.peer.opening.node.id;
        let key = (caller, stream.peer.body.receiver);
        let replaced = if callers.iter().filter(|(other, _)| *other == key).count() >= MAX_STREAMS_PER_CALLER
        {
            callers.iter().position(|(other, _)| *other == key)
        } else {
            (callers.len() >= MAX_STREAMS).then_some(0)
        };
        if let Some((_, task)) = replaced.and_then(|at| callers.remove(at)) {
            task.abort();
        }
        let handler = Arc::clone(&handler);
        let closing = closing.clone();
        let task = tasks.spawn(async move {
            if let Err(error) = serve_stream(stream, &handler, closing).await {
                log_failure(caller, &error);
            }
        });
        callers.push_back((key, task));
    }
}

async fn serve_stream(
    stream: PeerStream,
    handler: &Arc<impl Handler>,
    mut closing: watch::Receiver<bool>,
) -> io::Result<()> {
    let node = stream.peer.opening.node.id;
    // Send no progress frames if the stream names no receiver: it comes from `call_once`, which would mistake one for the
    // response.
    let reports_progress = stream.peer.body.receiver.is_some();
    let mut wire = Wire::new(stream, REQUEST_LIMITS, RESPONSE_LIMITS);
    // Release 0.1.9 opens its bypass stream only after a progress frame. Send the first one as soon as data arrives,
    // but no earlier, or the caller's handshake would fail.
    let mut report_at = Some(Instant::now());
    let (sender, mut responses) = mpsc::unbounded_channel();
    // `sender` is dropped on shutdown, so that the channel closes once the running requests finish.
    let (mut sender, mut last_started) = (Some(sender), PING);
    let mut closed = pin!(closed(&mut closing));
    loop {
        tokio::select! {
            biased;
            response = responses.recv() => {
                let Some((prefix, message)) = response else { break };
                wire.push(&prefix, &message)?;
                report_at = None;
            }
            () = &mut closed, if sender.is_some() => sender = None,
            transferred = wire.transfer() => {
                if transferred? == Transferred::Received && reports_progress {
                    let now = Instant::now();
                    if now >= *report_at.get_or_insert(now + PROGRESS_INTERVAL) {
                        wire.push(&PROGRESS, &Message::default())?;
                        report_at = Some(now + PROGRESS_INTERVAL);
                    }
                }
            }
        }
        while let Some(((id, cluster), request)) = wire.pop::<RequestPrefix>()? {
            match sender.clone().filter(|_| id != PING) {
                Some(responses) => {
                    last_started = id;
                    let submitted =
                        handler.call(Origin { node, cluster }, request, Responder { id, responses });
                    tokio::select! {
                        biased;
                        () = submitted => {}
                        Err(error) = report_busy(&mut wire), if reports_progress => return Err(error),
                    }
                }
                None => wire.push(&(id, Verdict::Retry), &Message::default())?,
            }
        }
    }
    wire.push(&GOODBYE, &Message { head: last_started.to_le_bytes().to_vec().into(), ..Message::default() })?;
    wire.finish().await
}

/// Sends periodic [`PROGRESS`] frames, so that the caller does not mistake backpressure for a dead connection.
async fn report_busy(wire: &mut Wire) -> io::Result<!> {
    loop {
        sleep(PROGRESS_INTERVAL).await;
        wire.push(&PROGRESS, &Message::default())?;
        wire.flush().await?;
    }
}
