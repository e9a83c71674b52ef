//! Forwards requests from a follower to the leader, for clients that ask for forwarding.
//!
//! Most clients send their writes to the leader. Other clients reach only one node, or use a protocol that
//! cannot redirect them to the leader. The follower sends their requests to the leader's peer port. It sends an
//! untagged write again only if the write certainly had no effect. See `writes` for tagged ones.
//!
//! Invariant (own writes): the follower delays its response until it has applied the write locally, or until the
//! request is about to time out. So the client normally sees its own write on this node, even with a serializable read.

mod legacy_leader;

use std::sync::Arc;

use bytes::Bytes;
use kv_client::command;
use kv_client::protocol::{Body, Reason, Refusal, decode_head};
use raft_core::RoleName;
use raft_core::node::Observation;
use raft_core::types::LogIndex;
use tokio::time::{Instant, timeout_at};

pub(super) use legacy_leader::OldLeader;

use super::peers::{ForwardedRequest, PeerRequest, appends_entry, decode_response};
use super::reply::{Reply, ServiceResponse};
use super::request::{Request, margin_before};
use super::writes::{Identity, allows_tags};
use super::{AFTER_ALL_KEYS, Service, Stage, Work};
use crate::node::calls::Message;
use crate::node::calls::forward::{Forwarded, Repeat};
use crate::node::proposals::{LogWindow, Outcome};
use crate::store::Applied;
use crate::tasks::workers::spawn;

/// The outcome of trying to forward a request to the leader.
pub(super) enum Route {
    /// The leader responded, or the request failed.
    Answered(ServiceResponse),
    /// This node has become the leader.
    Local,
    /// The leader runs a release that supports only peer protocol 1.
    OldLeader,
}

/// Why writes sent to this node cannot complete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteCheckError {
    #[error("writes do not complete: this node or its leader has stopped applying log entries")]
    Stalled,
    #[error("the node cannot forward writes to the leader: {0}")]
    Unreachable(Refusal),
}

impl Service {
    /// True for every role except leader, including candidates and learners.
    pub(super) fn is_follower(&self) -> bool {
        self.observed.borrow().role != RoleName::Leader
    }

    /// Sends a request to the leader, and returns the leader's response to the client.
    pub(super) fn forward(self: &Arc<Self>, identity: Identity, request: Request, mut reply: Reply) {
        reply.enter(Stage::Forward);
        let service = Arc::clone(self);
        spawn(async move {
            let _permit = match is_long_read(&request.body) {
                true => {
                    match service.permit_for_read(&reply, Work::ForwardedRead, request.context.deadline).await
                    {
                        Ok(permit) => Some(permit),
                        Err(refusal) => return reply.send(service.refused(refusal)),
                    }
                }
                false => None,
            };
            let deadline = margin_before(request.context.deadline);
            let route = match identity {
                Identity::LocalTag { .. } => service.forward_tagged(&request, &reply, deadline).await,
                _ => service.forward_untagged(&request, deadline).await,
            };
            let response = match route {
                Route::Answered(response) => response,
                Route::OldLeader => {
                    let user = request.context.caller.user;
                    service.forward_to_old_leader(user, &request.body, &request.command, deadline).await
                }
                Route::Local if !reply.is_awaited() => return,
                Route::Local => return service.admit_request(request, reply.without_admission()).await,
            };
            let must_wait_for_apply = appends_entry(&request.body) && response.result.is_ok();
            drop(request);
            reply.enter(Stage::Apply);
            // If the node stops or does not catch up in time, the client gets the response anyway, because the leader
            // has applied the write.
            let index = LogIndex(response.index);
            if must_wait_for_apply
                && let Ok(Ok(())) = timeout_at(deadline, service.parts.node.wait_applied(index)).await
            {
                service.last_reported.record(response.revision, index);
            }
            reply.send(response);
        });
    }

    async fn forward_untagged(&self, request: &Request, deadline: Instant) -> Route {
        let is_change = request.body.is_write() && !matches!(request.body, Body::RenewLease { .. });
        let repeat = if is_change { Repeat::Never } else { Repeat::Allowed };
        let message =
            PeerRequest::Forward(ForwardedRequest::new(request, deadline)).encode(request.command.clone());
        self.send_to_leader(message, repeat, deadline).await
    }

    async fn forward_tagged(&self, request: &Request, reply: &Reply, deadline: Instant) -> Route {
        if let Some(refusal) = self.refusal_if_removed() {
            return refusal;
        }
        let forwarder = &self.parts.forwarder;
        let Some(Observation { term, .. }) = forwarder.wait_for_leader(deadline).await else {
            return self.route(Forwarded::NotApplied, deadline);
        };
        let _awaited = self.await_results(reply);
        let tag = self.parts.tags.next();
        let window = LogWindow::new(&self.parts.node, term);
        let message = PeerRequest::Propose(tag.attempt(term), ForwardedRequest::new(request, deadline))
            .encode(request.command.clone());
        // A new leader can discard the uncommitted configuration that raised the cluster version.
        let is_wanted = |observation: &Observation| allows_tags(observation) && reply.is_awaited();
        // The leader may have memory for results that this node had to omit.
        let is_partial =
            |applied: &Applied| matches!(applied.outcome, command::Outcome::Ran { dropped: true, .. });
        match tag.forward(forwarder, message, window, deadline, is_wanted, is_partial).await {
            Outcome::Forwarded(forwarded) => self.route(forwarded, deadline),
            Outcome::Settled(settled) => Route::Answered(self.settled_response(settled, deadline)),
        }
    }

    /// Checks that writes sent to this node can complete. A successful read does not prove that.
    pub(crate) async fn check_writes(&self, deadline: Instant) -> Result<(), WriteCheckError> {
        if self.is_stalled().await {
            return Err(WriteCheckError::Stalled);
        }
        let request = PeerRequest::Progress.encode(Bytes::new());
        let Route::Answered(response) = self.send_to_leader(request, Repeat::Allowed, deadline).await else {
            return Ok(());
        };
        match response.result {
            Ok(_) if matches!(decode_head(&response.data), Ok(true)) => Err(WriteCheckError::Stalled),
            // An older leader rejects this request as unknown, which proves that it is reachable.
            Ok(_) | Err(Refusal::BadRequest(_)) => Ok(()),
            Err(refusal) => Err(WriteCheckError::Unreachable(refusal)),
        }
    }

    pub(super) async fn send_to_leader(&self, request: Message, repeat: Repeat, deadline: Instant) -> Route {
        if let Some(refusal) = self.refusal_if_removed() {
            return refusal;
        }
        self.route(self.parts.forwarder.forward(request, repeat, deadline).await, deadline)
    }

    fn refusal_if_removed(&self) -> Option<Route> {
        let is_removed = self.health().current().is_removed;
        is_removed.then(|| Route::Answered(self.refused(Refusal::NotApplied(Reason::NoMember))))
    }

    fn route(&self, forwarded: Forwarded, deadline: Instant) -> Route {
        let unknown = || self.refused(Refusal::Unknown(self.interruption(deadline)));
        Route::Answered(match forwarded {
            Forwarded::Done(answer, _) => decode_response(answer).unwrap_or_else(unknown),
            Forwarded::BecameLeader => return Route::Local,
            Forwarded::LeaderTooOld => return Route::OldLeader,
            Forwarded::NotApplied => self.refused(Refusal::NotApplied(self.interruption(deadline))),
            Forwarded::Unknown => unknown(),
        })
    }
}

/// Whether the leader may need a [`Work::LongRead`] permit for the request.
fn is_long_read(body: &Body) -> bool {
    match body {
        Body::Leases { .. } => true,
        Body::Lease { after, .. } => *after != AFTER_ALL_KEYS,
        _ => false,
    }
}
