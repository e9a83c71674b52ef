//! Accepts incoming connections and delivers their messages.
//!
//! This node sends only keepalives on an incoming connection. To send messages to the same peer, it opens its
//! own connection. So each connection has one sender, and the sender alone decides when to reconnect.
//!
//! Connections without a completed handshake have a separate limit (`pending_handshakes`). So they never use
//! up the connection slots (`max_incoming`) that peers need.
//!
//! Invariant (greeted-first): while this node has no cluster, each connection reports the peer's cluster id
//! in a `Greeted` event before it delivers any message. So the node can store the cluster id before it acts
//! on a message.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raft_core::transport::TransportEvent;
use raft_core::types::NodeId;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::connector::{Accepted, Listener};
use crate::host_port::without_port;
use crate::transport::codec::decode_message;
use crate::transport::error::ConnectionError;
use crate::transport::framed_stream::FramedStream;
use crate::transport::handshake::exchange::{Answered, accept_handshake};
use crate::transport::handshake::{Hello, Lane, Refused};
use crate::transport::keepalive::KeepaliveSender;
use crate::transport::peer_stream::PeerStream;
use crate::transport::pending_handshakes::{PendingHandshake, PendingHandshakes};
use crate::transport::shared::{IncomingConnection, Shared, greeting_log_key};
use crate::transport::snapshot_transfer::receive_snapshot;

/// Delay before retrying a failed `accept`, for example after "too many open files".
pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections until the future is dropped. Dropping the future also closes all accepted connections.
pub(crate) async fn accept_connections(shared: Arc<Shared>, mut listener: Box<dyn Listener>) {
    let mut connections = JoinSet::new();
    let handshakes = PendingHandshakes::new(shared.options.max_pending_handshakes);
    loop {
        let has_capacity = connections.len() < shared.options.max_incoming;
        tokio::select! {
            biased;
            accepted = listener.accept(), if has_capacity => match accepted {
                Ok(accepted) => drop(connections.spawn(serve(Arc::clone(&shared), accepted, handshakes.begin()))),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection; retrying");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(ended) = connections.join_next() => {
                if let Err(error) = ended {
                    tracing::error!(%error, "a connection task failed");
                }
            }
        }
    }
}

async fn serve(shared: Arc<Shared>, accepted: Accepted, mut handshake: PendingHandshake) {
    let (Accepted { stream, remote, access }, opening) = (accepted, shared.opening());
    // The TLS handshake completes during the first read, so ask about the client certificate only in the callback,
    // after the peer's hello has been read.
    let answering = accept_handshake(stream, opening, shared.accept_timeouts.clone(), |call| {
        shared.admit(call, access.has_certificate())
    });
    let too_many = ConnectionError::TooManyHandshakes { allowed: shared.options.max_pending_handshakes };
    let answered = handshake.run(answering).await.unwrap_or(Err(too_many));
    drop(handshake);
    let Answered { stream, caller, admitted: connection, objection } = match answered {
        Ok(answered) => answered,
        Err(error) => return log_refusal(&shared, &remote, &error),
    };
    // An application stream has no `IncomingConnection`, because it is handed over to the application.
    let Some(connection) = connection else {
        if let (Some(streams), Ok(stream)) = (&shared.extra.streams, stream.into_stream()) {
            // If the application does not take the stream, dropping it closes the connection.
            drop(streams.try_send(PeerStream { peer: caller, stream }));
        }
        return;
    };
    if let Some(objection) = objection {
        log_objection(&shared, &remote, &objection);
    }
    let (peer, lane) = (&caller.opening.node, caller.body.lane);
    let Err(error) = run_lane(&shared, stream, &caller, connection).await else { return };
    match error {
        ConnectionError::Frame(_) | ConnectionError::Codec(_) | ConnectionError::Unexpected { .. } => {
            tracing::warn!(%peer, %lane, %remote, %error, "incoming connection dropped");
        }
        _ => tracing::debug!(%peer, %lane, %remote, %error, "incoming connection ended"),
    }
}

/// Serves an accepted connection until it ends. Returns `Ok` only if a snapshot connection has ended
/// normally.
async fn run_lane(
    shared: &Arc<Shared>,
    mut stream: FramedStream,
    caller: &Hello,
    mut connection: IncomingConnection,
) -> Result<(), ConnectionError> {
    if let Some(cluster_id) = connection.greeted {
        shared.report(TransportEvent::Greeted { cluster_id }).await?;
    }
    let from = caller.opening.node.id;
    let with_keepalives = |stream| KeepaliveSender::new(stream, shared.started_at);
    let ended = match caller.body.lane {
        Lane::Greeting => connection.cancel.run_until_cancelled(with_keepalives(stream).ended()).await,
        Lane::Control | Lane::Append => {
            stream.set_limits(shared.options.limits);
            let reading = read_messages(shared, from, with_keepalives(stream));
            connection.cancel.run_until_cancelled(reading).await.map(|Err(error)| error)
        }
        Lane::Snapshot => {
            stream.set_limits(shared.options.limits);
            receive_snapshot(shared, from, stream, &mut connection.cancel).await?;
            return Ok(());
        }
    };
    Err(ended.unwrap_or(ConnectionError::Superseded))
}

/// Delivers a peer's messages to the node. One read can return many messages. While the event queue is full,
/// this task reads nothing, and the peer's own bounded queue fills up.
async fn read_messages(
    shared: &Shared,
    from: NodeId,
    mut stream: KeepaliveSender,
) -> Result<!, ConnectionError> {
    let statistics = &shared.statistics;
    loop {
        let frame = stream.next_frame().await?;
        statistics.bytes_received.add(frame.encoded_len() as u64);
        let message = decode_message(frame)?;
        statistics.messages_received.add(1);
        stream.while_busy(shared.report(TransportEvent::Message { from, message })).await?;
    }
}

/// Logs that a connection was refused, unless the error repeats the last one logged for the same remote node
/// or host.
fn log_refusal(shared: &Shared, remote: &str, error: &ConnectionError) {
    shared.statistics.callers_refused.add(1);
    let subject = match error {
        // The listener rejected a certificate and has already logged it.
        ConnectionError::Io(error) if error.kind() == io::ErrorKind::PermissionDenied => return,
        // A load balancer or a TCP probe closes its connection without a handshake.
        ConnectionError::Closed | ConnectionError::Io(_) if error.is_closed_by_peer() => {
            return tracing::debug!(%remote, %error, "incoming connection closed before its handshake");
        }
        ConnectionError::Refused(refused) => refused.sender.id.to_string(),
        // Omit the port, because it changes with each attempt and would make a repeated error look new.
        _ => without_port(remote).to_owned(),
    };
    match shared.should_log(&subject, error.to_string()) {
        true => tracing::warn!(%remote, %error, "incoming connection refused"),
        false => tracing::trace!(%remote, %error, "incoming connection refused again"),
    }
}

/// Warns once about a greeting (a connection that only exchanges identities) from a peer whose Raft messages this node
/// would refuse.
fn log_objection(shared: &Shared, remote: &str, objection: &Refused) {
    match shared.should_log(&greeting_log_key(objection.sender.id), objection.to_string()) {
        true => {
            tracing::warn!(%remote, %objection, "accepted a discovery handshake, but Raft messages from the same peer would be refused")
        }
        false => tracing::trace!(%remote, %objection, "accepted another discovery handshake"),
    }
}
