//! Forwards requests from a follower to the leader, for clients that ask for forwarding.
//!
//! Most clients send their writes to the leader. Other clients reach only one node, or use a protocol that
//! cannot redirect them to the leader. The follower sends their requests to the leader's peer port. It sends an
//! untagged write again only if the write certainly had no effect. See `writes` for tagged ones.
//!
//! Invariant (own writes): the follower delays its response until it has applied the write locally, or until the
//! request is about to time out. So the client normally sees its own write on this node, even with a serializable read.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use kv_client::command;
use kv_client::protocol::{Body, Reason, Refusal, decode_head};
use raft_core::RoleName;
use raft_core::node::Observation;
use raft_core::types::{LogIndex, Term};
use tokio::time::{Instant, timeout_at};

use super::writes::{Identity, allows_tags};
use crate::node::calls::forward::{Forwarded, Repeat};
use crate::node::proposals::{LogWindow, Outcome, Proposal};
use crate::service::cancellation::Cancellation;
use crate::service::peers::{ForwardedRequest, PeerRequest, appends_entry, decode_response};
use crate::service::reply::{Reply, ServiceResponse};
use crate::service::request::{Request, margin_before};
use crate::service::{AFTER_ALL_KEYS, Parts, Service, Stage, Work};
use crate::store::Applied;
use crate::tasks::workers::spawn;

/// The outcome of trying to forward a request to the leader.
pub(in crate::service) enum Route {
    /// The leader responded, or the request failed.
    Answered(ServiceResponse),
    /// This node has become the leader.
    Local,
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
    pub(in crate::service) fn is_follower(&self) -> bool {
        self.observed.borrow().role != RoleName::Leader
    }

    /// Sends a request to the leader, and returns the leader's response to the client.
    pub(in crate::service) fn forward(
        self: &Arc<Self>,
        identity: Identity,
        request: Request,
        mut reply: Reply,
    ) {
        reply.enter(Stage::Forward);
        let service = Arc::clone(self);
        spawn(async move {
            let _permit = match is_long_read(&request.body) {
                true => match reply.wait(service.permit(reply.client(), Work::ForwardedRead)).await {
                    Some(permit) => Some(permit),
                    None => return,
                },
                false => None,
            };
            let deadline = margin_before(request.context.deadline);
            let Some(route) = service.ask_leader(identity, &request, &mut reply, deadline).await else {
                return;
            };
            let response = match route {
                Route::Answered(response) => response,
                Route::Local => {
                    reply.release_admission();
                    return service.admit_request(request, reply).await;
                }
            };
            let must_wait_for_apply = appends_entry(&request.body) && response.result.is_ok();
            drop(request);
            reply.enter(Stage::Apply);
            // If the node stops or does not catch up in time, the client gets the response anyway, because the leader
            // has applied the write.
            let index = LogIndex(response.index);
            let node = &service.parts.node;
            if must_wait_for_apply && node.applied_index() < index {
                reply.cancellation().run(pin!(timeout_at(deadline, node.wait_applied(index)))).await;
            }
            if must_wait_for_apply && node.applied_index() >= index {
                service.last_reported.record(response.revision, index);
            }
            reply.send(response);
        });
    }

    /// Returns `None` if the call ends first.
    async fn ask_leader(
        &self,
        identity: Identity,
        request: &Request,
        reply: &mut Reply,
        deadline: Instant,
    ) -> Option<Route> {
        if let Some(refusal) = self.refusal_if_removed() {
            return Some(refusal);
        }
        let leader = reply.wait(pin!(self.parts.forwarder.wait_for_leader(deadline))).await?;
        let Some(Observation { term, .. }) = leader else {
            return Some(self.route(Forwarded::NotApplied, deadline));
        };
        let cancellation = reply.cancellation().clone();
        if let Identity::LocalTag { .. } = identity {
            let _awaited = self.await_results(reply);
            reply.wait_for_outcome(pin!(self.forward_tagged(request, term, cancellation, deadline))).await
        } else {
            reply.wait_for_outcome(pin!(self.forward_untagged(request, cancellation, deadline))).await
        }
    }

    async fn forward_untagged(
        &self,
        request: &Request,
        cancellation: Cancellation,
        deadline: Instant,
    ) -> Route {
        let is_change = request.body.is_write() && !matches!(request.body, Body::RenewLease { .. });
        let repeat = if is_change { Repeat::Never } else { Repeat::Allowed };
        let message =
            || PeerRequest::Forward(ForwardedRequest::new(request, deadline)).encode(request.command.clone());
        let is_wanted = move |_: &Observation| !cancellation.has_ended();
        self.route(self.parts.forwarder.forward_while(message, repeat, deadline, is_wanted).await, deadline)
    }

    async fn forward_tagged(
        &self,
        request: &Request,
        term: Term,
        cancellation: Cancellation,
        deadline: Instant,
    ) -> Route {
        let Parts { node, forwarder, tags, .. } = &self.parts;
        let tag = tags.next();
        let message = || {
            PeerRequest::Propose(tag.attempt(term), ForwardedRequest::new(request, deadline))
                .encode(request.command.clone())
        };
        let proposal = Proposal {
            message,
            window: LogWindow::new(node, term),
            deadline,
            // A new leader can discard the uncommitted configuration that raised the cluster version.
            is_wanted: move |observation: &Observation| allows_tags(observation) && !cancellation.has_ended(),
            // The leader may have memory for results that this node had to omit.
            is_partial: |applied: &Applied| {
                matches!(applied.outcome, command::Outcome::Ran { dropped: true, .. })
            },
        };
        match tag.forward(node, forwarder, proposal).await {
            Outcome::Forwarded(forwarded) => self.route(forwarded, deadline),
            Outcome::Settled(settled) => Route::Answered(self.settled_response(settled, deadline)),
        }
    }

    /// Checks that writes sent to this node can complete. A successful read does not prove that.
    pub(crate) async fn check_writes(&self, deadline: Instant) -> Result<(), WriteCheckError> {
        if self.is_stalled().await {
            return Err(WriteCheckError::Stalled);
        }
        let request = || PeerRequest::Progress;
        let Route::Answered(response) = self.send_to_leader(request, Repeat::Allowed, deadline).await else {
            return Ok(());
        };
        match response.result {
            Ok(_) if matches!(decode_head(&response.data), Ok(true)) => Err(WriteCheckError::Stalled),
            Ok(_) => Ok(()),
            Err(refusal) => Err(WriteCheckError::Unreachable(refusal)),
        }
    }

    /// Calls `request` for each attempt, so that the leader learns how much time is left.
    pub(in crate::service) async fn send_to_leader(
        &self,
        request: impl Fn() -> PeerRequest,
        repeat: Repeat,
        deadline: Instant,
    ) -> Route {
        if let Some(refusal) = self.refusal_if_removed() {
            return refusal;
        }
        let message = || request().encode(Bytes::new());
        self.route(self.parts.forwarder.forward_while(message, repeat, deadline, |_| true).await, deadline)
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
