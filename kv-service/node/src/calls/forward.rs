//! Forwards requests to the leader, for any state machine.
//!
//! The forwarder waits for a leader, and retries a request as long as it is known to have had no effect. The leader's
//! response names the committed entry, and the forwarder tells the local node immediately. Otherwise, the node could
//! apply the entry only after the leader's delayed commit notification.

use std::time::Duration;

use raft_core::message::{self, Committed};
use raft_core::node::Observation;
use raft_core::transport::TransportEvent;
use raft_core::types::{EntryId, NodeId};
use raft_net::StatisticsByPeer;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{BACKLOG_THRESHOLD_BYTES, CallError, CallResponse, Calls, Message, Verdict};

/// Initial and maximum backoff for retrying a request on the same leader.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(100);

/// Time allowed for a call that must first open its stream: four round trips with TLS, at up to 500 ms each.
const WAN_CALL_TIME: Duration = Duration::from_secs(2);

/// Sends requests to the leader. Clones share the same streams.
#[derive(Clone)]
pub struct Forwarder {
    pub id: NodeId,
    pub calls: Calls,
    pub peers: StatisticsByPeer,
    pub observed: watch::Receiver<Observation>,
    /// The channel through which this node receives messages.
    pub inbox: mpsc::Sender<TransportEvent>,
    pub election_timeout: Duration,
}

/// Whether a request may be repeated after an attempt with an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeat {
    Never,
    Allowed,
}

#[derive(Clone, Debug)]
pub enum Forwarded {
    /// The leader's response, and the entry that it committed for the request.
    Done(Message, Option<EntryId>),
    /// This node has become the leader, so the caller must execute the request itself.
    BecameLeader,
    /// The request had no effect, and the deadline passed, the node stopped or the caller withdrew it.
    NotApplied,
    /// The request may or may not have taken effect.
    Unknown,
}

impl Forwarder {
    /// Extends a short timeout when a long election timeout suggests high latency between members.
    pub fn extend_for_latency(&self, timeout: Duration) -> Duration {
        timeout.max(self.election_timeout.min(WAN_CALL_TIME))
    }

    /// Waits until this node knows a leader. Returns `None` at the deadline, or if the node stops.
    pub async fn wait_for_leader(&self, deadline: Instant) -> Option<Observation> {
        if let Some(observation) = Some(self.observed.borrow()).filter(|current| current.leader.is_some()) {
            return Some(observation.clone());
        }
        let mut observed = self.observed.clone();
        let leader_known = observed.wait_for(|observation| observation.leader.is_some());
        Some(timeout_at(deadline, leader_known).await.ok()?.ok()?.clone())
    }

    /// Sends a request to the leader, and waits for the response until `deadline`.
    pub async fn forward(&self, request: Message, repeat: Repeat, deadline: Instant) -> Forwarded {
        self.forward_while(|| request.clone(), repeat, deadline, |_| true).await
    }

    /// Like [`forward`](Self::forward), but builds the request for each attempt, and sends it only while
    /// `may_send` returns true.
    pub async fn forward_while(
        &self,
        request: impl Fn() -> Message,
        repeat: Repeat,
        deadline: Instant,
        may_send: impl Fn(&Observation) -> bool + Clone + Send + Sync + 'static,
    ) -> Forwarded {
        let (mut observed, mut backoff) = (self.observed.clone(), INITIAL_BACKOFF);
        // Exit if the node has stopped. Its last observation may still name a leader, and this loop would then spin.
        while Instant::now() < deadline && observed.has_changed().is_ok() {
            let Some(observation) = self.wait_for_leader(deadline).await.filter(&may_send) else { break };
            let Some(leader) = observation.leader.filter(|leader| *leader != self.id) else {
                return Forwarded::BecameLeader;
            };
            let Observation { term, cluster_id, .. } = observation;
            let is_replaced = |current: &Observation| (current.term, current.leader) != (term, Some(leader));
            let give_up = async {
                let replaced = async {
                    loop {
                        let has_stopped = observed.wait_for(is_replaced).await.is_err();
                        // Wait a little longer: after a leadership transfer, the old leader can still report the outcome
                        // of its last entries.
                        if repeat == Repeat::Never {
                            sleep(2 * self.election_timeout).await;
                        }
                        // Congestion can delay heartbeats, so that the leader appears lost for a while. If this node
                        // follows the same leader again, keep waiting, because the request is still in flight.
                        if has_stopped || is_replaced(&observed.borrow()) {
                            break;
                        }
                    }
                };
                _ = timeout_at(deadline, replaced).await;
            };
            let began = Instant::now();
            let request = request();
            let payload_bytes = request.tail.len();
            let may_send = may_send.clone();
            match self
                .calls
                .call_if(leader, cluster_id, request, move || may_send(&observation), give_up)
                .await
            {
                Ok(CallResponse { verdict: Verdict::Done { committed }, message }) => {
                    if let Some(entry) = committed {
                        self.report_commit(leader, entry);
                    }
                    return Forwarded::Done(message, committed);
                }
                Ok(CallResponse { verdict: Verdict::Unknown, .. }) | Err(CallError::Lost)
                    if repeat == Repeat::Never =>
                {
                    return Forwarded::Unknown;
                }
                Ok(_) => backoff = backoff.max(backoff_after_refusal(payload_bytes, began.elapsed())),
                Err(CallError::NotSent | CallError::Lost) => {}
            }
            let changed = async { drop(observed.wait_for(is_replaced).await) };
            _ = timeout(backoff.min(deadline.saturating_duration_since(Instant::now())), changed).await;
            backoff = MAX_BACKOFF.min(2 * backoff);
        }
        Forwarded::NotApplied
    }

    /// Injects the commit notification that the leader would send shortly anyway. This is safe even if the leader has
    /// since been replaced, because it appended the entry and the entry is committed.
    fn report_commit(&self, from: NodeId, entry: EntryId) {
        let message = message::Message::Committed(Committed { term: entry.term, leader_commit: entry.index });
        // If the channel is full, the node learns of the commit from the leader's next message.
        drop(self.inbox.try_send(TransportEvent::Message { from, message }));
    }
}

/// Returns the minimum backoff after a refused attempt. A large request waits three times as long as the attempt took,
/// so that its retries occupy the link to a busy leader at most a quarter of the time.
pub(super) fn backoff_after_refusal(payload_bytes: usize, attempt_time: Duration) -> Duration {
    if payload_bytes > BACKLOG_THRESHOLD_BYTES { 3 * attempt_time } else { Duration::ZERO }
}
