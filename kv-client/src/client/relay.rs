//! Sends requests through a follower when the client cannot connect to the leader, for example because only the
//! follower's port is forwarded.
//!
//! A *relay* is a second connection to the follower. The follower forwards all requests on that connection to the
//! leader. The client switches to a relay only after a redirect. A redirected attempt had no effect, so switching
//! cannot duplicate a write.
//!
//! A follower may still name a leader that just stopped, and a write forwarded there can have an unknown outcome. The
//! client therefore uses a relay only after a linearizable read through the follower succeeds.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::{Client, decode};
use crate::connection::deadline::Deadline;
use crate::protocol::{Body, Leader, NodeStatus};
use crate::routing::node::Node;

/// How long to wait for a direct connection to the leader before trying a relay, excluding round-trip time.
const DIRECT_CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// Checking that a follower can reach its leader times out after a fifth of the call's timeout, but no sooner than
/// this. The rest of the time is left for other nodes, in case the follower is partitioned.
const MIN_CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// Round trips needed for the first request on a connection: TCP, TLS, the handshake and the request itself.
const FIRST_REQUEST_ROUND_TRIPS: u32 = 4;

impl Client {
    /// Lets followers forward the requests of this client and its clones while the client cannot reach the leader.
    pub fn allow_relays(&self) {
        self.cluster.allow_relays();
    }

    /// Returns the node for the next attempt, after `follower` has redirected a call to `leader`. Returns `None` if
    /// the leader must not get the password, and the follower cannot relay.
    pub(super) async fn route_to(
        &self,
        leader: &Leader,
        follower: &Node,
        deadline: Deadline,
    ) -> Option<Arc<Node>> {
        // A redirect can overtake the first member list, which decides where the password may go.
        if self.cluster.withholds_password_from(&leader.client_address)
            && let Some(connection) = follower.open_connection()
        {
            drop(timeout_at(deadline.ends_at, self.cluster.discover(&connection)).await);
        }
        let direct = self.cluster.redirect_target(leader);
        let is_connected = || direct.as_ref().is_some_and(|direct| direct.has_id(leader.id));
        let round_trip = follower.open_connection().map_or(Duration::ZERO, |open| open.round_trip());
        if let Some(node) = &direct {
            if !self.cluster.allows_relays() {
                return direct;
            }
            let connect_deadline = deadline
                .ends_at
                .min(Instant::now() + DIRECT_CONNECT_TIMEOUT + FIRST_REQUEST_ROUND_TRIPS * round_trip);
            drop(timeout_at(connect_deadline, node.connection(&self.cluster)).await);
        }
        // Check the node ID, because another node may be listening at the leader's address.
        if is_connected() {
            return direct;
        }
        let relay = follower.relay();
        let timeout = MIN_CONFIRM_TIMEOUT.max(deadline.timeout / 5) + FIRST_REQUEST_ROUND_TRIPS * round_trip;
        let confirmed = timeout_at(deadline.ends_at, self.confirm_leader(&relay, timeout)).await;
        let confirmed_leader = confirmed.ok().flatten().and_then(|status| status.leader_id);
        // Recheck the direct connection, which may have opened in the meantime.
        if confirmed_leader != Some(format!("{:016x}", leader.id)) || is_connected() {
            return direct;
        }
        self.cluster.record_success(&relay, true);
        Some(relay)
    }

    /// Sends a linearizable read to `node`, and then requests its status. Each request takes at most `timeout`.
    async fn confirm_leader(&self, node: &Arc<Node>, timeout: Duration) -> Option<NodeStatus> {
        // Use `Access` as the read: any user may list their own roles, whereas reading a key requires a permission.
        self.send(node, &Body::Access, Deadline::after(timeout)).await.ok()?;
        let response = self.send(node, &Body::Status, Deadline::after(timeout)).await.ok()?;
        let (answer, tail) = response.value;
        decode::status(answer, tail).ok()
    }
}
