//! Serves the calls of other nodes.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use raft_core::node::Submitted;
use raft_core::types::{ClusterId, NodeId};
use raft_net::PeerStream;
use raft_net::connector::BoxStream;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use super::wire::{ANSWER_LIMITS, REQUEST_LIMITS, Wire};
use super::{AnswerStart, Message, PING, RequestStart, Verdict};

/// The maximum number of streams. At the limit, a new stream replaces the oldest one.
const MOST_STREAMS: usize = 64;

/// Executes the requests of other nodes.
pub(crate) trait Handler: Send + Sync + 'static {
    /// Starts a request. `cluster` is the cluster to which the caller belongs. The stream waits for the returned
    /// future before it takes the next request.
    fn call(
        self: &Arc<Self>,
        cluster: Option<ClusterId>,
        request: Message,
        responder: Responder,
    ) -> Submitted;
}

/// Answers one request.
pub(crate) struct Responder {
    id: u64,
    /// The queue needs no limit, because the caller limits its requests in flight.
    answers: mpsc::UnboundedSender<(AnswerStart, Message)>,
}

impl Responder {
    /// Sends the answer. The caller ignores all answers after the first one.
    pub(crate) fn send(&self, verdict: Verdict, message: Message) {
        // The send fails if the stream has ended. The caller then notices the end.
        drop(self.answers.send(((self.id, verdict), message)));
    }

    /// Whether the stream of the request has ended.
    pub(crate) fn is_closed(&self) -> bool {
        self.answers.is_closed()
    }
}

/// Serves the streams that the transport accepts, until the transport ends. A node needs only one stream, so
/// its new stream replaces its old one.
pub(crate) async fn serve(mut streams: mpsc::Receiver<PeerStream>, handler: Arc<impl Handler>) {
    let (mut tasks, mut callers) = (JoinSet::new(), VecDeque::<(NodeId, AbortHandle)>::new());
    while let Some(PeerStream { peer, stream, .. }) = streams.recv().await {
        while tasks.try_join_next().is_some() {}
        callers.retain(|(_, task)| !task.is_finished());
        let (caller, handler) = (peer.opening.node, Arc::clone(&handler));
        let replaced = callers.iter().position(|(id, _)| *id == caller.id);
        if let Some((_, task)) =
            replaced.or((callers.len() >= MOST_STREAMS).then_some(0)).and_then(|at| callers.remove(at))
        {
            task.abort();
        }
        let id = caller.id;
        let task = tasks.spawn(async move {
            let Err(error) = serve_stream(stream, &handler).await;
            tracing::debug!(%caller, %error, "the stream of a peer's calls ended");
        });
        callers.push_back((id, task));
    }
}

async fn serve_stream(stream: BoxStream, handler: &Arc<impl Handler>) -> io::Result<Infallible> {
    let mut wire = Wire::new(stream, REQUEST_LIMITS, ANSWER_LIMITS);
    let (sender, mut answers) = mpsc::unbounded_channel();
    loop {
        tokio::select! {
            biased;
            Some((start, message)) = answers.recv() => wire.push(&start, &message)?,
            transferred = wire.transfer() => transferred?,
        }
        while let Some(((id, cluster), request)) = wire.pop::<RequestStart>()? {
            let responder = Responder { id, answers: sender.clone() };
            match id {
                PING => responder.send(Verdict::Retry, Message::default()),
                _ => handler.call(cluster, request, responder).await,
            }
        }
    }
}
