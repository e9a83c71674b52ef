//! Requests the status of a node that is not a member yet.

use std::sync::Arc;
use std::time::Duration;

use kv_client::protocol::NodeStatus;
use raft_net::greet;

use super::Service;
use crate::standing::ask;

/// The time limit for the answer at the node's peer address.
const TIMEOUT: Duration = Duration::from_secs(2);

impl Service {
    /// The status of the node with this peer address, or `None` if no node answers at this address.
    pub(crate) async fn ask_newcomer(&self, peer_address: &str) -> Option<NodeStatus> {
        let greeting = greet(&*self.parts.connector, peer_address, &self.parts.local, TIMEOUT).await.ok()?;
        // The request has no credentials, because a non-member must not learn this node's token.
        ask(Arc::clone(&self.parts.connector), None, greeting.hello.body.client_address.clone()).await
    }
}
