//! Forwards requests to a leader that supports only peer protocol 1, during a rolling upgrade. The follower connects to
//! the leader's client port as an ordinary client.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use kv_client::command::UserId;
use kv_client::protocol::{Body, Credentials, Reason, Refusal};
use kv_client::{Cause, Client, Error, Options, Problem};
use raft_core::configuration::Configuration;
use tokio::time::Instant;

use crate::service::reply::ServiceResponse;
use crate::service::{Service, cluster_credentials};

/// The client that forwards requests to an old leader.
#[derive(Default)]
pub(in crate::service) struct OldLeader(Mutex<Option<CachedClient>>);

struct CachedClient {
    client: Client,
    /// The membership that `client` was created for.
    members: Arc<Configuration>,
    credentials: Option<Credentials>,
}

impl Service {
    pub(in crate::service) async fn forward_to_old_leader(
        &self,
        user: UserId,
        body: &Body,
        command: &Bytes,
        deadline: Instant,
    ) -> ServiceResponse {
        let Some(client) = self.forwarding_client() else { return self.refused(Refusal::NoLeader) };
        let client = client.with_deadline(deadline.saturating_duration_since(Instant::now()));
        match client.forward(user, body, command).await {
            Ok(response) => {
                let (answer, data) = response.value;
                let (revision, term, index) = (response.revision, response.term, response.index);
                ServiceResponse { revision, term, index, result: Ok(answer), data }
            }
            Err(error) => self.refused(refusal(error)),
        }
    }

    /// Returns a client for the other members, or `None` if the node knows no other member.
    fn forwarding_client(&self) -> Option<Client> {
        let configuration = self.observed.borrow().configuration.clone()?;
        // A panic never leaves the client invalid, so a poisoned lock is safe to use.
        let mut cache = self.old_leader.0.lock().unwrap_or_else(PoisonError::into_inner);
        let credentials = cluster_credentials(&self.parts.shared.access);
        if let Some(cached) = &*cache
            && Arc::ptr_eq(&cached.members, &configuration)
            && cached.credentials == credentials
        {
            return Some(cached.client.clone());
        }
        let local_id = self.parts.local.node_id;
        let others = configuration.members().iter().filter(|member| member.id != local_id);
        let others = others.map(|member| &member.client_address);
        let connector = Arc::clone(&self.parts.connector);
        let options = Options { credentials: credentials.clone(), ..Options::default() };
        let client = Client::with_connector(others, options, connector).ok()?;
        *cache = Some(CachedClient { client: client.clone(), members: configuration, credentials });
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
