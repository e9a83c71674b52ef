//! Forwards writes from a follower to the leader, for clients that ask for forwarding.
//!
//! Most clients send their writes to the leader. Other clients reach only one node, or use a protocol that
//! cannot redirect them to the leader. For such clients, the follower itself acts as a client of the leader.
//! If a write has a session tag, the follower retries it until the outcome is known, and the store applies
//! this write only once.
//!
//! Invariant (own writes): the follower delays its answer until it has applied the write locally,
//! or until the request is about to time out. So the client normally sees its own write on this
//! node, even with a serializable read.

use std::sync::{Arc, PoisonError};

use kv_client::protocol::{Body, Reason, Refusal};
use kv_client::{Cause, Client, Error, Options, Problem};
use raft_core::RoleName;
use raft_core::types::LogIndex;
use tokio::time::{Instant, timeout_at};

use super::reply::{Answered, Reply};
use super::request::{Request, Terms};
use super::{Others, Service, own_credentials};

impl Service {
    /// Whether this node is not the leader, in which case another node must serve writes.
    pub(super) fn follows(&self) -> bool {
        self.observed.borrow().role != RoleName::Leader
    }

    /// Sends a request to the leader, and returns the leader's answer to the client.
    pub(super) fn forward(self: &Arc<Self>, request: Request, reply: Reply) {
        let Some(client) = self.client_of_others() else {
            return reply.send(self.refused(Refusal::NoLeader));
        };
        let service = Arc::clone(self);
        tokio::spawn(async move {
            let Request { body, command, terms: Terms { deadline, share, caller, .. }, .. } = request;
            let is_write = matches!(body, Body::Write { .. } | Body::ChangeAccess(_));
            let client = client.with_deadline(deadline.saturating_duration_since(Instant::now()));
            let forwarded = client.forward(caller.user, &body, &command).await;
            drop((body, command, share));
            let answered = match forwarded {
                Ok(response) => {
                    if is_write {
                        // If the node stops or does not catch up in time, the client gets the answer anyway,
                        // because the leader has applied the write.
                        let applied = service.parts.node.wait_applied(LogIndex(response.index));
                        let until = deadline - (deadline - Instant::now()) / 10;
                        if let Ok(Ok(())) = timeout_at(until, applied).await {
                            service.seen.note(response.revision, LogIndex(response.index));
                        }
                    }
                    let (answer, data) = response.value;
                    let (revision, term, index) = (response.revision, response.term, response.index);
                    Answered { revision, term, index, result: Ok(answer), data }
                }
                Err(error) => service.refused(refusal(error)),
            };
            reply.send(answered);
        });
    }

    /// Returns a client for the other members, or `None` if the node knows no other member.
    pub(super) fn client_of_others(&self) -> Option<Client> {
        let configuration = self.observed.borrow().configuration.clone()?;
        // A panic never leaves the client invalid, so a poisoned lock is safe to use.
        let mut leader = self.leader.lock().unwrap_or_else(PoisonError::into_inner);
        let credentials = own_credentials(&self.parts.shared.access);
        if let Some(known) = &*leader
            && Arc::ptr_eq(&known.members, &configuration)
            && known.credentials == credentials
        {
            return Some(known.client.clone());
        }
        let own = self.parts.local.node_id;
        let others = configuration.members().iter().filter(|member| member.id != own);
        let others = others.map(|member| &member.client_address);
        let connector = Arc::clone(&self.parts.connector);
        let options = Options { credentials: credentials.clone(), ..Options::default() };
        let client = Client::with_connector(others, options, connector).ok()?;
        *leader = Some(Others { client: client.clone(), members: configuration, credentials });
        Some(client)
    }
}

/// Converts the error of a forwarded request into the refusal for the client.
fn refusal(error: Error) -> Refusal {
    match error {
        Error::NotApplied(Cause::Refused(failure)) => match failure.problem {
            Problem::Refused(refusal) => refusal,
            _ => Refusal::NoLeader,
        },
        Error::NotApplied(_) => Refusal::NotApplied(Reason::DeadlinePassed),
        _ => Refusal::Unknown(Reason::DeadlinePassed),
    }
}
