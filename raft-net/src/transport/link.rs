//! A *link* is an outgoing connection, on which this node sends one kind of traffic (one [`Lane`]) to one peer. If
//! dialing fails or the connection breaks, the link backs off and dials again.
//!
//! The link's send queue is open during the first attempt to connect, so that a node loses no messages at startup.
//! After that, it is open only while connected, so a message to an unreachable peer is rejected at once instead of
//! arriving late.
//!
//! When a process ends, its operating system closes its connections and refuses new ones. The link uses this
//! behaviour to detect that the peer's process has ended. After the peer has closed a connection, the link
//! reconnects quickly. If the new connection is refused, and the peer's own connection to this node has closed too, the
//! link reports the peer as gone. A refusal alone can come from a restarting proxy in front of a live peer.
//!
//! When the peer restarts, it connects to this node. The link then cuts its backoff pause short and
//! reconnects. Otherwise, the restarted peer would miss heartbeats and vote requests until the pause ends. If
//! the link is already trying to connect, that attempt continues, unless the peer has a new address.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_core::message::Message;
use raft_core::rng::Rng;
use raft_core::transport::TransportEvent;
use raft_core::types::NodeId;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::transport::backoff::Backoff;
use crate::transport::cancellation::{CancelOnDrop, spawn_cancellable};
use crate::transport::error::ConnectionError;
use crate::transport::framed_stream::FramedStream;
use crate::transport::handshake::Lane;
use crate::transport::handshake::exchange::{Dialed, Purpose};
use crate::transport::keepalive::KeepaliveMonitor;
use crate::transport::lane_queue::{LaneQueue, Rejected};
use crate::transport::shared::Shared;
use crate::transport::statistics::PeerStatistics;

/// Number of quick attempts to reconnect after the peer has closed a connection. One attempt may not be
/// enough, because a process that is exiting can briefly accept connections before its port starts to refuse
/// them.
const QUICK_RETRIES: u32 = 3;

/// Delay before each quick reconnect. A link to a non-member exists only while that peer has a connection to this node,
/// and a peer usually closes the connections in both directions together. The delay gives this node time to notice, so
/// that it does not reconnect a link that it is about to drop.
const QUICK_RETRY_DELAY: Duration = Duration::from_millis(2);

/// The sending end of a link. Dropping it closes the connection.
pub(crate) struct Link {
    queue: Arc<LaneQueue>,
    signals: Arc<Signals>,
    statistics: Arc<PeerStatistics>,
    _cancel_on_drop: CancelOnDrop,
}

/// State shared between a link and its task.
#[derive(Default)]
struct Signals {
    /// See [`Link::retry_soon`].
    peer_is_up: Notify,
    is_connected: AtomicBool,
}

impl Link {
    /// Starts connecting to `peer`.
    pub(crate) fn spawn(shared: &Arc<Shared>, peer: NodeId, lane: Lane, rng: Rng) -> Self {
        let bounds = match lane {
            Lane::Append => shared.options.append,
            Lane::Control | Lane::Snapshot | Lane::Greeting => shared.options.control,
        };
        let (queue, signals) = (Arc::new(LaneQueue::new(bounds)), Arc::<Signals>::default());
        let statistics = Arc::clone(shared.peers.lock().entry(peer).or_default());
        let outgoing = Outgoing {
            statistics: Arc::clone(&statistics),
            shared: Arc::clone(shared),
            peer,
            lane,
            queue: Arc::clone(&queue),
            signals: Arc::clone(&signals),
            backoff: Backoff::new(shared.options.backoff, rng),
            last_error: None,
        };
        Self {
            queue,
            signals,
            statistics,
            _cancel_on_drop: spawn_cancellable(&shared.runtime, outgoing.run()),
        }
    }

    /// Shortens the current or next reconnect delay. Called when the peer connects to this node or has a new address.
    pub(crate) fn retry_soon(&self) {
        self.signals.peer_is_up.notify_one();
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.signals.is_connected.load(Ordering::Relaxed)
    }

    /// Queues a message for the peer.
    pub(crate) fn push(&self, message: Message) -> Result<(), Rejected> {
        self.queue.push(message).inspect_err(|Rejected| self.statistics.send_failures.add(1))
    }

    /// Closes the queue. Returns the number of messages that are dropped.
    pub(crate) fn close(&self) -> usize {
        self.queue.close().unwrap_or(0)
    }
}

/// The task that connects and writes.
struct Outgoing {
    statistics: Arc<PeerStatistics>,
    shared: Arc<Shared>,
    peer: NodeId,
    lane: Lane,
    queue: Arc<LaneQueue>,
    signals: Arc<Signals>,
    backoff: Backoff,
    /// The last logged error. `None` after a successful attempt to connect.
    last_error: Option<String>,
}

impl Outgoing {
    async fn run(mut self) {
        // When the peer closed the last established connection, if it did. Its process may then have ended.
        let mut closed_at = None;
        let mut quick_retries = 0;
        loop {
            let error = match self.connect().await {
                Ok((stream, monitor)) => {
                    let connected_at = Instant::now();
                    self.signals.is_connected.store(true, Ordering::Relaxed);
                    let Err(error) = self.write_messages(stream, monitor).await;
                    self.signals.is_connected.store(false, Ordering::Relaxed);
                    closed_at = error.is_closed_by_peer().then(Instant::now);
                    // Skip the quick retries after a short-lived connection. Otherwise a peer that closes
                    // every connection at once would cause a busy loop.
                    let was_stable = connected_at.elapsed() >= self.shared.options.backoff.shortest;
                    quick_retries = if was_stable { QUICK_RETRIES } else { 0 };
                    error
                }
                Err(error) => {
                    self.shared.statistics.connect_failures.add(1);
                    error
                }
            };
            self.disconnected(&error).await;
            if let Some(closed_at) = closed_at
                && error.is_connection_refused()
            {
                let backoff = self.shared.options.backoff;
                if timeout(backoff.shortest, self.shared.await_incoming_closed(self.peer)).await.is_ok() {
                    // Report the peer as gone after every refused attempt, not only the first. A delayed message
                    // from the peer can arrive after a report, and make the node consider the peer alive again.
                    self.report_gone().await;
                } else if closed_at.elapsed() < backoff.longest {
                    // A live leader steps down unless it hears from this node soon, so do not back off yet.
                    continue;
                }
            }
            if quick_retries > 0 && error.is_closed_by_peer() {
                quick_retries -= 1;
                sleep(QUICK_RETRY_DELAY).await;
            } else {
                quick_retries = 0;
                self.back_off().await;
            }
        }
    }

    /// Pauses before the next attempt to connect. A connection from the peer ends the pause early, but only
    /// after `backoff.shortest` has passed. Without this minimum, two nodes whose connections fail right
    /// after the handshake would wake each other in a busy loop.
    async fn back_off(&mut self) {
        let pause = self.backoff.next_delay();
        let peer_is_up = async {
            sleep(self.shared.options.backoff.shortest).await;
            self.signals.peer_is_up.notified().await;
        };
        _ = timeout(pause, peer_is_up).await;
    }

    /// Reports that the peer's process has ended. Each peer has a control link and an append link. Only the
    /// control link reports, to avoid duplicate events.
    async fn report_gone(&self) {
        let peer = self.peer;
        if self.lane == Lane::Control
            && let Err(error) = self.shared.report(TransportEvent::Gone { peer }).await
        {
            tracing::debug!(%error, "event dropped");
        }
    }

    async fn connect(&mut self) -> Result<(FramedStream, KeepaliveMonitor), ConnectionError> {
        let (address, Dialed { mut stream, answer, .. }) =
            self.shared.dial(self.peer, self.lane, Purpose::Lane).await?;
        stream.set_limits(self.shared.options.limits);
        self.shared.statistics.connects.add(1);
        self.backoff.reset();
        self.last_error = None;
        self.queue.open();
        let (peer, lane) = (&answer.opening.node, self.lane);
        match lane {
            Lane::Control => tracing::info!(%peer, %address, "connected"),
            _ => tracing::debug!(%peer, %address, %lane, "connected"),
        }
        Ok((stream, KeepaliveMonitor::new(self.shared.options.stall_timeout)))
    }

    /// Sends the queued messages until the connection ends. Writes as many as possible with one system call.
    async fn write_messages(
        &self,
        mut stream: FramedStream,
        mut monitor: KeepaliveMonitor,
    ) -> Result<!, ConnectionError> {
        let statistics = &self.shared.statistics;
        let mut batch = Vec::new();
        loop {
            tokio::select! {
                biased;
                error = monitor.ended(&mut stream) => return Err(error),
                () = self.queue.take(&mut batch) => {}
            }
            let messages = batch.len();
            for message in batch.drain(..) {
                stream.push(|encoder, out| encoder.message(&message, out))?;
            }
            let bytes = stream.flush().await?;
            self.queue.mark_written();
            statistics.messages_sent.add(messages as u64);
            statistics.bytes_sent.add(bytes as u64);
            statistics.writes.add(1);
        }
    }

    /// Handles a closed connection or a failed attempt, and logs the error unless it repeats the previous one.
    ///
    /// Reports `Unreachable` if the queue was still open. Also reports it if the append lane fails while the control
    /// lane is connected, because heartbeats use the control lane and would not reveal the failure.
    async fn disconnected(&mut self, error: &ConnectionError) {
        let closed = self.queue.close();
        let dropped = closed.unwrap_or(0);
        self.shared.statistics.messages_dropped.add(dropped as u64);
        self.statistics.send_failures.add(dropped.max(1) as u64);
        let (peer, lane) = (self.peer, self.lane);
        let only_append_fails = lane == Lane::Append && self.shared.state().is_connected(peer);
        let text = error.to_string();
        if self.last_error.as_ref() != Some(&text) {
            let address = self.shared.state().directory.addresses(peer).join(",");
            match lane {
                Lane::Control => tracing::warn!(%peer, %address, %error, dropped, "peer unreachable"),
                _ if only_append_fails && error.is_timeout() => tracing::warn!(
                    %peer, %address, %error, dropped,
                    "the connection for log entries failed; if this repeats, check the network path to the peer and its MTU"
                ),
                _ => tracing::debug!(%peer, %address, %lane, %error, dropped, "peer unreachable"),
            }
            self.last_error = Some(text);
        }
        if (closed.is_some() || only_append_fails)
            && let Err(error) = self.shared.report(TransportEvent::Unreachable { peer }).await
        {
            tracing::debug!(%error, "event dropped");
        }
    }
}
