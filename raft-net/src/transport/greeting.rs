//! Greetings: two nodes exchange their identities, but no Raft messages. A new node uses greetings to find
//! its cluster, or to create one.

use std::fmt;
use std::future::ready;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::connector::Listener;
use crate::transport::error::ConnectionError;
use crate::transport::framed_stream::FramedStream;
use crate::transport::handshake::exchange::{Dialed, HandshakeRequest, Purpose, Welcome, accept_handshake};
use crate::transport::handshake::{Hello, Lane, Local, Refusal, Refused};
use crate::transport::incoming::ACCEPT_RETRY_DELAY;
use crate::transport::keepalive::{KeepaliveMonitor, KeepaliveSender};
use crate::transport::options::Options;
use crate::transport::pending_handshakes::PendingHandshakes;

/// The response to a greeting, along with its connection, which stays open.
///
/// The responding node closes the connection when it joins a cluster or stops, so the response is current as long as the
/// connection is open. Dropping this value closes the connection.
pub struct Greeting {
    /// The responding node's identity and addresses.
    pub hello: Hello,
    /// Why the other node would refuse messages from this one. `None` if the other node would accept the
    /// messages, or if neither node has a cluster yet.
    pub objection: Option<Refused>,
    connection: FramedStream,
    monitor: KeepaliveMonitor,
}

/// Answers greetings for a node that has no cluster and has not started its transport yet. Refuses all other
/// connections. Dropping the future closes the connections, and leaves the listener for the transport.
/// `on_call` receives the identity of each caller, refused or not.
pub async fn answer_greetings(
    listener: &mut dyn Listener,
    local: &Local,
    on_call: impl Fn(&Hello) + Clone + Send + Sync + 'static,
) -> ! {
    let (options, mut connections) = (Options::default(), JoinSet::new());
    let (handshakes, timeouts) = (PendingHandshakes::new(options.max_pending_handshakes), options.timeouts());
    loop {
        let Ok(accepted) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        let (local, mut slot) = (local.clone(), handshakes.begin());
        let timeouts = timeouts.clone();
        let on_call = on_call.clone();
        let serve = async move {
            let admit = |HandshakeRequest { hello: caller, purpose, .. }| {
                on_call(&caller);
                let hello = local.hello(Lane::Greeting, Some(caller.opening.node.id)).body;
                let is_greeting = (caller.body.lane, purpose) == (Lane::Greeting, Purpose::Lane);
                let welcome = Welcome { admitted: (), hello, process: None, objection: None };
                ready(is_greeting.then_some(welcome).ok_or(Refusal::NoCluster))
            };
            let error = match accept_handshake(accepted.stream, local.opening(), timeouts, admit).await {
                Ok(answered) => KeepaliveSender::new(answered.stream, Instant::now()).ended().await,
                Err(error) => error,
            };
            tracing::debug!(%error, "incoming connection ended");
        };
        connections.spawn(async move { slot.run(serve).await });
    }
}

impl Greeting {
    pub(super) fn from_dialed(dialed: Dialed) -> Self {
        Self {
            hello: dialed.answer,
            objection: dialed.objection,
            connection: dialed.stream,
            monitor: KeepaliveMonitor::new(Options::default().stall_timeout),
        }
    }

    /// Waits until the connection ends or its keepalives stop, and returns the reason. Cancel-safe.
    pub async fn ended(&mut self) -> ConnectionError {
        self.monitor.ended(&mut self.connection).await
    }
}

impl fmt::Debug for Greeting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { hello, objection, .. } = self;
        f.debug_struct("Greeting").field("hello", hello).field("objection", objection).finish_non_exhaustive()
    }
}
