//! The server side of `protocol`: handles forwarded commands, membership changes and other requests from peers.

use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use kv_service_node::bootstrap::{ClusterView, Restore};
use kv_service_node::calls::forward::Forwarder;
use kv_service_node::calls::{Handler, Message, Origin, Responder, Verdict};
use kv_service_node::data_dir::SideFiles;
use kv_service_node::preference::{LeadRequest, Obstacle, Preference};
use kv_service_node::proposals::{Admissions, Attempt};
use raft_core::configuration::MemberRole;
use raft_core::driver::Applied;
use raft_core::error::ProposeError;
use raft_core::node::{NodeHandle, Submitted};
use raft_core::state_machine::StateMachine;
use serde::Serialize;

use super::changes::MembershipChanger;
use super::cluster_version::ClusterVersions;
use super::comparison::Comparison;
use super::gate::Gate;
use super::health::{Health, state_problem};
use super::members::address::AddressRecorder;
use super::members::removal;
use super::protocol::{Change, Purpose, Request, SupportedVersions};
use super::schemas::Schemas;
use super::standing::Fitness;
use super::upgrade_snapshot::OldEntries;
use super::versions::Versions;

pub(super) struct RequestHandler<M: StateMachine> {
    node: NodeHandle<M>,
    forwarder: Forwarder,
    is_preferred_leader: bool,
    admissions: Arc<Admissions>,
    addresses: Arc<AddressRecorder<M>>,
    pub(super) changer: Arc<MembershipChanger<M>>,
    pub(super) versions: Arc<Versions<M>>,
    pub(super) comparison: Arc<Comparison<M>>,
    pub(super) schemas: Arc<Schemas>,
    pub(super) health: Arc<Health>,
    /// Admits forwarded commands without a tag, whose senders can learn the outcome only from this replica's response.
    pub(super) untagged: Gate,
}

pub(super) struct HandlerParts<M: StateMachine> {
    pub(super) supported: SupportedVersions,
    pub(super) cluster: ClusterVersions,
    pub(super) is_preferred_leader: bool,
    pub(super) comparison: Comparison<M>,
    pub(super) schemas: Arc<Schemas>,
    pub(super) old_entries: Arc<OldEntries>,
    pub(super) restore: Restore,
    pub(super) addresses: Arc<AddressRecorder<M>>,
}

impl<M: StateMachine> RequestHandler<M> {
    pub(super) fn new(node: &NodeHandle<M>, forwarder: &Forwarder, parts: HandlerParts<M>) -> Self {
        let HandlerParts {
            supported,
            cluster,
            is_preferred_leader,
            comparison,
            schemas,
            old_entries,
            restore,
            addresses,
        } = parts;
        let comparison = Arc::new(comparison);
        let versions = Versions::new(
            supported,
            cluster,
            node.clone(),
            forwarder.clone(),
            Arc::clone(&comparison),
            Arc::clone(&schemas),
        );
        let changer = MembershipChanger {
            node: node.clone(),
            election_timeout: forwarder.election_timeout,
            old_entries,
            restore,
        };
        Self {
            node: node.clone(),
            forwarder: forwarder.clone(),
            is_preferred_leader,
            admissions: Arc::default(),
            addresses,
            changer: Arc::new(changer),
            versions: Arc::new(versions),
            comparison,
            schemas,
            health: Arc::default(),
            untagged: Gate::default(),
        }
    }

    pub(super) async fn seek_leadership(self: Arc<Self>, files: SideFiles) {
        let obstacle = || match self.comparison.standing.current().fitness() {
            _ if self.states_differ() => Some(Obstacle::Diverged),
            Fitness::Unsound => Some(Obstacle::Diverged),
            Fitness::Stuck => Some(Obstacle::Slow),
            Fitness::WithoutTask => Some(Obstacle::TaskPanicked),
            Fitness::Fit => None,
        };
        self.preference().run(files, || ready(obstacle())).await;
    }

    fn preference(&self) -> Preference<'_, M> {
        Preference {
            is_preferred: self.is_preferred_leader,
            node: &self.node,
            forwarder: &self.forwarder,
            encode: |request| Request::Lead(request).encode(Bytes::new()),
        }
    }

    fn states_differ(&self) -> bool {
        state_problem(&self.schemas, &self.comparison).is_some()
    }

    async fn serve_lead_request(self: Arc<Self>, request: LeadRequest, responder: Responder) {
        let response = self.preference().respond(request, self.states_differ()).await;
        let tail = postcard::to_vec(&response).expect("serializing to memory cannot fail").into();
        responder.send(Verdict::Done { committed: None }, Message { head: Bytes::new(), tail });
    }

    fn propose(&self, attempt: Option<Attempt>, command: Bytes, responder: Responder) -> Submitted {
        if let Some(attempt) = attempt {
            let done = move |outcome| responder.send(verdict(&outcome), Message::default());
            return self.admissions.submit(&self.node, attempt, command.into(), done);
        }
        let Some(pass) = self.untagged.enter() else {
            responder.send(Verdict::Retry, Message::default());
            return Submitted::done();
        };
        self.node.submit(command.into(), move |outcome| {
            responder.send(verdict(&outcome), Message::default());
            drop(pass);
        })
    }

    async fn change(
        self: Arc<Self>,
        mut change: Change,
        tail: Bytes,
        role: MemberRole,
        responder: Responder,
    ) {
        if let Some(new) = &mut change.add {
            new.client_address = String::from_utf8_lossy(&tail).into_owned();
        }
        let (verdict, head) = match self.changer.perform(&change, role).await {
            Some(result) => (Verdict::Done { committed: None }, result.err().unwrap_or_default().into()),
            None => (Verdict::Unknown, Bytes::new()),
        };
        responder.send(verdict, Message { head, tail: Bytes::new() });
    }
}

impl<M: StateMachine> Handler for RequestHandler<M> {
    fn call(self: &Arc<Self>, origin: Origin, request: Message, responder: Responder) -> Submitted {
        let is_member = origin.is_member(&self.node.observe().borrow());
        let this = Arc::clone(self);
        // `Moved` is only a hint, and a new member that sends it may not know its cluster yet.
        let is_allowed = |request: &Request| {
            is_member
                || matches!(
                    request,
                    Request::Version
                        | Request::Shapes(_)
                        | Request::Moved(..)
                        | Request::Cluster
                        | Request::Removal(..)
                )
        };
        match postcard::from_bytes(&request.head).ok().filter(is_allowed) {
            None => responder.send(Verdict::Retry, Message::default()),
            Some(Request::Version) => {
                drop(tokio::spawn(async move { respond(responder, Some(this.versions.advertised().await)) }));
            }
            Some(Request::Shapes(from)) => drop(tokio::spawn(async move {
                let tail = this
                    .schemas
                    .handle_offer(is_member.then_some(from), &request.tail, &this.forwarder)
                    .await;
                responder.send(Verdict::Done { committed: None }, Message { head: Bytes::new(), tail });
            })),
            Some(Request::Digest(digest_request)) => {
                let purpose = Purpose::decode(&request.tail);
                drop(tokio::spawn(async move {
                    respond(responder, this.comparison.serve_digest(digest_request, purpose).await)
                }));
            }
            Some(Request::Compared(difference)) => {
                self.comparison.record(difference);
                respond(responder, None::<()>);
            }
            Some(Request::Agreed(digest_request, agreed)) => drop(tokio::spawn(async move {
                this.comparison.record_agreement(digest_request, agreed, false).await;
                respond(responder, None::<()>);
            })),
            Some(Request::Fitness) => respond(responder, Some(self.comparison.standing.current().fitness())),
            Some(Request::Cluster) => {
                respond(responder, Some(ClusterView::from_observation(&self.node.observe().borrow())));
            }
            Some(Request::Removal(cluster, id)) => {
                respond(responder, removal::proof(&self.node.observe().borrow(), cluster, id));
            }
            Some(Request::Stuck) => respond(responder, self.health.cluster_problem()),
            Some(Request::Propose(attempt)) => return self.propose(attempt, request.tail, responder),
            Some(Request::ChangeMembers(change)) => {
                drop(tokio::spawn(this.change(change, request.tail, MemberRole::Voter, responder)));
            }
            Some(Request::ChangeLearner(change)) => {
                drop(tokio::spawn(this.change(change, request.tail, MemberRole::Learner, responder)));
            }
            Some(Request::Lead(request)) => drop(tokio::spawn(this.serve_lead_request(request, responder))),
            Some(Request::Moved(id, address)) => {
                respond(responder, None::<()>);
                drop(tokio::spawn(async move { this.addresses.record(id, address).await }));
            }
        }
        Submitted::done()
    }
}

/// Sends a `Done` response with `value` as its head.
fn respond(responder: Responder, value: Option<impl Serialize>) {
    let head = value.map(|value| postcard::to_vec(&value).expect("serializing to memory cannot fail"));
    responder.send(
        Verdict::Done { committed: None },
        Message { head: head.unwrap_or_default().into(), tail: Bytes::new() },
    );
}

const fn verdict<R>(outcome: &Result<Applied<R>, ProposeError>) -> Verdict {
    match outcome {
        Ok(applied) => Verdict::Done { committed: Some(applied.id) },
        Err(ProposeError::Unknown) => Verdict::Unknown,
        Err(_not_applied) => Verdict::Retry,
    }
}
