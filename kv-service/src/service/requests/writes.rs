//! Proposes writes on the leader.
//!
//! If a client relies on this node to reach the leader and has no session, its write gets a tag, so that a leader change
//! does not leave the outcome unknown (see [`crate::node::proposals`]). A write that can no longer commit is refused as
//! not applied. The protocol then retries it as a new request, which passes admission control again.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{Envelope, SessionTag};
use kv_client::protocol::{Body, Reason, Refusal};
use raft_core::RoleName;
use raft_core::driver::Applied;
use raft_core::error::ProposeError;
use raft_core::node::{Hooks, Observation, Submitted};
use raft_core::types::Term;
use tokio::time::Instant;

use crate::node::proposals::{Attempt, LogWindow, Settled, Tags};
use crate::service::{Caller, Reply, Request, Service, ServiceResponse, Share, Stage};
use crate::store::{self, AwaitedResult, Store, VERSION_6};
use crate::tasks::workers::spawn;

/// What identifies a write in the log.
#[derive(Clone, Copy)]
pub(in crate::service) enum Identity {
    None,
    Session(SessionTag),
    /// A new tag of this node, which waits for the outcome until `deadline`.
    LocalTag {
        term: Term,
        deadline: Instant,
    },
    /// The tag of the node that forwarded the write.
    PeerTag(Attempt),
}

/// Makes a node report its applied entries and their replies to `tags`.
pub(crate) fn tag_observers(tags: &Arc<Tags<store::Applied>>) -> Hooks<Store> {
    let for_blocks = Arc::clone(tags);
    let for_replies = Arc::clone(tags);
    let mut parts = Hooks::default();
    parts.applied = Some(Arc::new(move |block| for_blocks.observe(&block, store::tag_of)));
    parts.unclaimed = Some(Arc::new(move |reply| drop(for_replies.offer(reply))));
    parts
}

pub(in crate::service) fn allows_tags(observation: &Observation) -> bool {
    observation.configuration.as_ref().is_some_and(|members| members.cluster_version() >= VERSION_6)
}

impl Service {
    /// The current term, if its entries may carry tags. The configuration that raised the cluster version need not be
    /// committed, because it precedes every entry that this node appends in that term.
    pub(in crate::service) fn term_with_tags(&self) -> Option<Term> {
        let observation = self.observed.borrow();
        allows_tags(&observation).then_some(observation.term)
    }

    pub(in crate::service) fn identity(&self, request: &Request) -> Identity {
        match (&request.body, request.attempt) {
            (Body::Write { tag: Some(session) }, _) => Identity::Session(*session),
            (Body::Write { .. }, Some(attempt)) => Identity::PeerTag(attempt),
            (Body::Write { .. }, None) if request.context.caller.forwards => match self.term_with_tags() {
                Some(term) => Identity::LocalTag { term, deadline: request.context.deadline },
                None => Identity::None,
            },
            _ => Identity::None,
        }
    }

    /// Proposes a command. Holds `share`, the request's reserved memory, until the outcome is known.
    pub(in crate::service) fn write(
        self: &Arc<Self>,
        identity: Identity,
        caller: Caller,
        body: Bytes,
        share: Share,
        mut reply: Reply,
    ) -> Submitted {
        if self.may_be_first_write(caller, &body) {
            self.spawn_first_write(identity, caller, body, share, reply);
            return Submitted::done();
        }
        reply.enter(Stage::Consensus);
        let tag = if let Identity::Session(session) = identity { Some(session) } else { None };
        let envelope = Envelope { tag, user: caller.user, cluster_time_micros: self.cluster_time() };
        let clock = &self.parts.shared.clock;
        let mut command = clock.entry(&envelope, caller.wants_whole_results, self.cluster_version(), body);
        let held = (share, self.await_results(&reply));
        let service = Arc::clone(self);
        let respond = |service: Arc<Self>, reply: Reply, held| {
            move |result| {
                reply.send(service.write_response(result));
                drop(held);
            }
        };
        let node = &self.parts.node;
        match identity {
            Identity::None | Identity::Session(_) => node.submit(command, respond(service, reply, held)),
            Identity::PeerTag(attempt) => {
                store::set_tag(&mut command.head, attempt.tag());
                self.admissions.submit(node, attempt, command, respond(service, reply, held))
            }
            Identity::LocalTag { term, deadline } => {
                let tag = self.parts.tags.next();
                let window = LogWindow::new(node, term);
                store::set_tag(&mut command.head, tag.bytes());
                node.submit_in_term(term, command, move |result| match result {
                    Err(ProposeError::Unknown) => spawn(async move {
                        let _held = held;
                        let settled = pin!(tag.settle(&service.parts.forwarder, window, deadline));
                        if let Some(settled) = reply.wait_for_outcome(settled).await {
                            reply.send(service.settled_response(settled, deadline));
                        }
                    }),
                    result => respond(service, reply, held)(result),
                })
            }
        }
    }

    /// Makes this node's store build the large results that `reply` was admitted for.
    pub(in crate::service) fn await_results(&self, reply: &Reply) -> Option<AwaitedResult> {
        reply.result_bytes().map(|bytes| AwaitedResult::new(&self.parts.shared.activity, bytes))
    }

    pub(in crate::service) fn settled_response(
        &self,
        settled: Settled<store::Applied>,
        deadline: Instant,
    ) -> ServiceResponse {
        match settled {
            Settled::Applied(applied) => self.write_response(Ok(applied)),
            Settled::Superseded => self.refused(Refusal::NotApplied(Reason::LeadershipLost)),
            Settled::Unknown => self.refused(Refusal::Unknown(self.interruption(deadline))),
        }
    }

    /// Why a request ended without a response from the leader.
    pub(in crate::service) fn interruption(&self, deadline: Instant) -> Reason {
        if Instant::now() >= deadline {
            Reason::DeadlinePassed
        } else if self.observed.has_changed().is_err() {
            Reason::Stopping
        } else {
            Reason::LeadershipLost
        }
    }

    fn cluster_time(&self) -> u64 {
        let observation = self.observed.borrow();
        if observation.role == RoleName::Leader {
            self.parts.shared.clock.micros(observation.term)
        } else {
            0
        }
    }

    pub(super) fn write_response(
        &self,
        result: Result<Applied<store::Applied>, ProposeError>,
    ) -> ServiceResponse {
        match result {
            Ok(Applied { id, reply }) => {
                self.last_reported.record(reply.revision, id.index);
                ServiceResponse {
                    revision: reply.revision,
                    term: id.term.0,
                    index: id.index.0,
                    result: Self::access_refusal(reply.outcome),
                    data: reply.results,
                }
            }
            Err(error) => self.refused(self.write_refusal(error)),
        }
    }
}
