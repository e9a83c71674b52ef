//! Serves the calls of other nodes.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use raft_core::node::{Observation, Submitted};
use raft_core::types::{ClusterId, NodeId};
use raft_net::PeerStream;
use raft_net::connector::BoxStream;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use super::wire::{ANSWER_LIMITS, REQUEST_LIMITS, Wire};
use super::{AnswerStart, Message, PING, RequestStart, Verdict};

/// The maximum number of streams. At the limit, a new stream replaces the oldest one.
const MOST_STREAMS: usize = 64;

/// The node that sends a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    node: NodeId,
    cluster: Option<ClusterId>,
}

impl Origin {
    /// Whether the node is a member of the observed cluster. A removed member must get no answers to its writes,
    /// because it would take them as contact with a leader.
    pub(crate) fn is_member(self, seen: &Observation) -> bool {
        let is_listed =
            seen.configuration.as_ref().is_some_and(|members| members.member(self.node).is_some());
        is_listed && self.cluster.is_some() && self.cluster == seen.cluster_id
    }
}

/// Executes the requests of other nodes.
pub(crate) trait Handler: Send + Sync + 'static {
    /// Starts a request. The stream waits for the returned future before it takes the next request.
    fn call(self: &Arc<Self>, origin: Origin, request: Message, responder: Responder) -> Submitted;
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

/// Serves the streams that the transport accepts, until the transport ends. A node needs only one stream to
/// this peer, so its new stream replaces its old one. A stream for any node replaces only another such stream.
pub(crate) async fn serve(mut streams: mpsc::Receiver<PeerStream>, handler: Arc<impl Handler>) {
    let (mut tasks, mut callers) = (JoinSet::new(), VecDeque::<(_, AbortHandle)>::new());
    while let Some(PeerStream { peer, stream, .. }) = streams.recv().await {
        while tasks.try_join_next().is_some() {}
        callers.retain(|(_, task)| !task.is_finished());
        let (caller, handler) = (peer.opening.node, Arc::clone(&handler));
        let key = (caller.id, peer.body.receiver);
        let replaced = callers.iter().position(|(other, _)| *other == key);
        if let Some((_, task)) =
            replaced.or((callers.len() >= MOST_STREAMS).then_some(0)).and_then(|at| callers.remove(at))
        {
            task.abort();
        }
        let id = caller.id;
        let task = tasks.spawn(async move {
            let Err(error) = serve_stream(id, stream, &handler).await;
            tracing::debug!(%caller, %error, "the stream of a peer's calls ended");
        });
        callers.push_back((key, task));
    }
}

async fn serve_stream(
    node: NodeId,
    stream: BoxStream,
    handler: &Arc<impl Handler>,
) -> io::Result<Infallible> {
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
                _ => handler.call(Origin { node, cluster }, request, responder).await,
            }
        }
    }
}
