//! RPCs between nodes: forwarded client requests, status queries and membership edits.
//!
//! Each message has an encoded *head* and a *tail* of raw bytes. Requests arrive on the peer port, so the client
//! connection limit does not apply. The node trusts the user ID that a member sends, just as it trusts that member's
//! log entries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kv_client::command::{PasswordHash, UserId};
use kv_client::protocol::{
    self, Answer, BadRequest, Body, ChangeRefusal, NodeStatus, Reason, Refusal, decode_head, encode_head,
};
use raft_core::node::Submitted;
use raft_core::types::{EntryId, LogIndex, NodeId, Term};
use raft_net::{PeerStream, open_stream};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::reply::{CallId, Reply, ReplySink, ServiceResponse};
use super::request::millis_until;
use super::{Caller, Request, RequestContext, Service, StatusMessage, Use};
use crate::limits::top::PEER_COUNTS_TIMEOUT;
use crate::limits::{CLAIM_TIMEOUT, PEER_STATUS_TIMEOUT};
use crate::membership::roster::{Applicant, Edit};
use crate::node::bootstrap::GREETING_TIMEOUT;
use crate::node::calls::{Handler, Message, Origin, Responder, Verdict, call_once};
use crate::node::preference::LeadRequest;
use crate::node::proposals::Attempt;
use crate::tasks::workers::spawn;

// A claim must finish before the joining node's handshake times out.
const _: () = assert!(CLAIM_TIMEOUT.as_nanos() < GREETING_TIMEOUT.as_nanos());

/// The head of a request. The order of the variants is part of the protocol. The head of each response is a
/// [`protocol::Reply`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum PeerRequest {
    /// Any node may request the status.
    Status,
    /// A forwarded client request. The tail is its command.
    Forward(ForwardedRequest),
    /// Renews leases. The tail of the response is a list of [`Renewed`](super::Renewed).
    Renew { deadline_ms: u32, user: UserId, leases: Vec<u64> },
    /// A joining node claims the member id reserved for it. The sender writes `CLAIM_TAG` instead of using this enum,
    /// so that constant must equal this variant's index.
    Claim(Applicant),
    /// Changes a member. The tail of the response is an [`EditResult`](crate::membership::roster::EditResult).
    Edit { deadline_ms: u32, user: UserId, edit: Edit },
    /// Measures the round-trip time. The tail of the response is the node's system time, or empty from release 0.1.10.
    Ping,
    /// Requests the counts for `kvctl top`, which are the tail of the response.
    Counts,
    /// Asks whether the node is stalled; the response tail is a `bool`.
    Progress,
    /// Triggers an immediate divergence check.
    Compare,
    /// Announces that an operator confirmed this member's recorded address. The configuration does not change.
    AdmitRecorded(NodeId),
    /// Requests the node's memory [`Report`](crate::memory::Report), returned in the response tail.
    Memory,
    /// Like `Forward`, for a tagged write. Requires cluster version 6.
    Propose(Attempt, ForwardedRequest),
    /// A preferred member asks for leadership.
    Lead(LeadRequest),
    /// A member asks the leader to apply its `initial-root-hash`. Release 0.1.10 rejects this and all later variants.
    RequireAuthentication(PasswordHash),
}

/// A client's request. The order of the fields is part of the protocol.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ForwardedRequest {
    deadline_ms: u32,
    user: UserId,
    wants_whole_results: bool,
    body: Body,
}

impl ForwardedRequest {
    pub(super) fn new(request: &Request, deadline: Instant) -> Self {
        let Caller { user, wants_whole_results, .. } = request.context.caller;
        Self { deadline_ms: millis_until(deadline), user, wants_whole_results, body: request.body.clone() }
    }
}

impl PeerRequest {
    pub(super) fn encode(&self, tail: Bytes) -> Message {
        Message { head: encode_head(self).into(), tail }
    }
}

pub(super) fn decode_response(Message { head, tail }: Message) -> Option<ServiceResponse> {
    let protocol::Reply { revision, term, index, result, .. } = decode_head(&head).ok()?;
    Some(ServiceResponse { revision, term, index, result, data: tail })
}

fn decode_status(response: Message) -> Option<StatusMessage> {
    serde_json::from_slice(&decode_response(response)?.data).ok()
}

/// Requests the status of any node, over its peer port.
pub(crate) async fn query_status(stream: PeerStream) -> Option<StatusMessage> {
    decode_status(call_once(stream, &PeerRequest::Status.encode(Bytes::new()), PEER_STATUS_TIMEOUT).await?)
}

/// The [`ReplySink`] for a single peer request.
struct PeerSink {
    client: Arc<super::Client>,
    responder: Responder,
    deadline: Instant,
    /// Whether a successful response carries the term and index of the request's log entry.
    has_entry: bool,
}

impl ReplySink for PeerSink {
    fn client(&self) -> &super::Client {
        &self.client
    }

    fn is_awaited(&self, _: CallId) -> bool {
        !self.responder.is_closed() && Instant::now() < self.deadline
    }

    fn ended(&self, _: CallId) -> BoxFuture<'_, ()> {
        Box::pin(async { _ = timeout_at(self.deadline, self.responder.closed()).await })
    }

    fn respond(&self, _: CallId, ServiceResponse { revision, term, index, result, data }: ServiceResponse) {
        let verdict = match &result {
            Ok(_) if self.has_entry => {
                Verdict::Done { committed: Some(EntryId::new(Term(term), LogIndex(index))) }
            }
            Err(Refusal::Unknown(_)) => Verdict::Unknown,
            Err(refusal) if is_temporary(refusal) => Verdict::Retry,
            _ => Verdict::Done { committed: None },
        };
        let head = encode_head(&protocol::Reply { id: 0, revision, term, index, result });
        let tail = if data.is_empty() {
            data
        } else {
            self.client.memory.charge(Use::Results, data.len()).attach(data)
        };
        self.responder.send(verdict, Message { head: head.into(), tail });
    }

    /// Does nothing, because the forwarding node handles its client's timeout.
    fn set_timeout_refusal(&self, _: CallId, _: Refusal) {}
}

/// Whether the request had no effect and may succeed if retried, possibly on a new leader.
pub(super) const fn is_temporary(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::NotLeader { .. }
            | Refusal::NoLeader
            | Refusal::Busy
            | Refusal::NotApplied(_)
            | Refusal::MembersUnchanged(ChangeRefusal::TooEarly | ChangeRefusal::InProgress { .. })
    )
}

impl Handler for Service {
    fn call(self: &Arc<Self>, origin: Origin, request: Message, responder: Responder) -> Submitted {
        let (service, began) = (Arc::clone(self), Instant::now());
        let is_member = origin.is_member(&self.observed.borrow());
        let reply = |deadline, has_entry| {
            Reply::new(
                Arc::new(PeerSink { client: Arc::clone(&self.peer_client), responder, deadline, has_entry }),
                CallId(0),
                deadline,
            )
        };
        match decode_head(&request.head) {
            Ok(PeerRequest::Status) => {
                let reply = reply(began + PEER_STATUS_TIMEOUT, false);
                spawn(async move { reply.send(service.peer_status_response().await) });
            }
            Ok(PeerRequest::Forward(head)) if is_member => {
                return self.perform_forwarded(head, request.tail, None, began, reply);
            }
            Ok(PeerRequest::Propose(attempt, head)) if is_member => {
                return self.perform_forwarded(head, request.tail, Some(attempt), began, reply);
            }
            Ok(PeerRequest::Renew { deadline_ms, user, leases }) if is_member => {
                let deadline = began + self.request_timeout(deadline_ms);
                let reply = reply(deadline, false);
                spawn(
                    async move { reply.send_when_ready(service.serve_renewals(&leases, user, deadline)).await },
                );
            }
            Ok(PeerRequest::Claim(node)) => {
                let reply = reply(began + CLAIM_TIMEOUT, false);
                spawn(async move { reply.send(service.handle_claim(node, began + CLAIM_TIMEOUT).await) });
            }
            Ok(PeerRequest::Edit { deadline_ms, user, edit }) if is_member => {
                let deadline = began + self.request_timeout(deadline_ms);
                let reply = reply(deadline, false);
                spawn(async move { reply.send_when_ready(service.handle_edit(&edit, user, deadline)).await });
            }
            Ok(PeerRequest::Ping) => reply(began, false).send(self.ping_response()),
            Ok(PeerRequest::Counts) if is_member => {
                let reply = reply(began + PEER_COUNTS_TIMEOUT, false);
                self.workers().spawn(async move { reply.send(service.counts_response()) });
            }
            Ok(PeerRequest::Progress) if is_member => {
                let reply = reply(began + PEER_STATUS_TIMEOUT, false);
                spawn(async move { reply.send(service.response_with(&service.is_stalled().await)) });
            }
            Ok(PeerRequest::Compare) if is_member => {
                self.compare_soon();
                reply(began, false).send(self.response_with(&()));
            }
            Ok(PeerRequest::AdmitRecorded(member)) if is_member => {
                self.parts.forwarder.calls.peers().admit_recorded_address(member);
                reply(began, false).send(self.response_with(&()));
            }
            Ok(PeerRequest::Memory) if is_member => reply(began, false).send(self.memory_response()),
            Ok(PeerRequest::Lead(request)) if is_member => {
                let reply = reply(began + PEER_STATUS_TIMEOUT, false);
                spawn(async move { reply.send(service.serve_lead_request(request).await) });
            }
            Ok(PeerRequest::RequireAuthentication(password)) if is_member => {
                reply(began, false).send(self.response_with(&()));
                spawn(async move { service.propose_missing_changes(Some(&password)).await });
            }
            Ok(_) => reply(began, false).send(self.refused(Refusal::NotApplied(Reason::NoMember))),
            Err(_) => reply(began, false).send(self.refused_as_undecodable()),
        }
        Submitted::done()
    }
}

/// Whether the leader appends a log entry for this request and returns its index.
pub(super) const fn appends_entry(body: &Body) -> bool {
    matches!(body, Body::Write { .. } | Body::ChangeAccess(_) | Body::ChangePassword { .. })
}

impl Service {
    /// `reply` creates the reply from its deadline and [`PeerSink::has_entry`].
    fn perform_forwarded(
        self: &Arc<Self>,
        ForwardedRequest { deadline_ms, user, wants_whole_results, body }: ForwardedRequest,
        command: Bytes,
        attempt: Option<Attempt>,
        started_at: Instant,
        reply: impl FnOnce(Instant, bool) -> Reply,
    ) -> Submitted {
        let deadline = started_at + self.request_timeout(deadline_ms);
        let caller = Caller { user, wants_whole_results, ..Caller::default() };
        let share = self.peer_client.memory.charge(Use::Running, command.len());
        match Request::new(body, command, RequestContext { started_at, deadline, caller, share }) {
            Ok(request) => {
                let reply = reply(deadline, appends_entry(&request.body) && request.needs_leader());
                self.perform(Request { attempt, ..request }, reply)
            }
            Err(error) => {
                reply(deadline, false).send(self.refused(Refusal::BadRequest(BadRequest::Command(error))));
                Submitted::done()
            }
        }
    }

    /// Creates a response that carries `tail`. The receiver ignores the `Answer` variant.
    pub(super) fn response_with(&self, tail: &impl Serialize) -> ServiceResponse {
        self.response(Ok(Answer::MembersChanged), encode_head(tail).into())
    }

    fn memory_response(&self) -> ServiceResponse {
        self.response_with(&self.parts.memory.report(self.parts.local.node_id))
    }

    pub(super) fn status_timeout(&self) -> Duration {
        self.parts.forwarder.extend_for_latency(PEER_STATUS_TIMEOUT)
    }

    /// Sends a request to all other members. Returns the responses that arrive in time.
    pub(super) async fn call_members(&self, request: &PeerRequest) -> Vec<Message> {
        let observation = self.observed.borrow().clone();
        let members = observation.configuration.iter().flat_map(|members| members.members());
        let timeout = self.status_timeout();
        let mut tasks = JoinSet::new();
        for id in members.map(|member| member.id).filter(|id| *id != self.parts.local.node_id) {
            let calls = self.parts.forwarder.calls.clone();
            let request = request.encode(Bytes::new());
            tasks.spawn(async move { calls.call(id, observation.cluster_id, request, sleep(timeout)).await });
        }
        tasks.join_all().await.into_iter().flatten().map(|response| response.message).collect()
    }

    /// Returns the status of every other member that responds in time.
    pub(super) async fn query_members(&self) -> Vec<StatusMessage> {
        self.call_members(&PeerRequest::Status).await.into_iter().filter_map(decode_status).collect()
    }

    /// Tells the running peers to accept `member` at the address recorded in the configuration, even if they have
    /// refused it for running from a copied data directory. Peers that are down need no message: once accepted,
    /// `member` announces in each handshake that its data directory has replaced the original.
    pub(crate) async fn admit_recorded_address(&self, member: NodeId) {
        self.parts.forwarder.calls.peers().admit_recorded_address(member);
        self.call_members(&PeerRequest::AdmitRecorded(member)).await;
    }

    /// Requests the status of a member. Returns `None` if the member does not answer in time.
    pub(super) async fn query_member(&self, id: NodeId) -> Option<StatusMessage> {
        let request = PeerRequest::Status.encode(Bytes::new());
        let response = self.parts.forwarder.calls.call(id, None, request, sleep(self.status_timeout())).await;
        decode_status(response.ok()?.message)
    }

    /// Requests the status of a node that is not a member yet. Returns `None` if no node answers at this address.
    pub(crate) async fn query_non_member(&self, peer_address: &str) -> Option<NodeStatus> {
        let stream = open_stream(&*self.parts.connector, peer_address, self.local(), GREETING_TIMEOUT).await;
        Some(query_status(stream.ok()??).await?.status)
    }
}
