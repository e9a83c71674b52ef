//! [`Peers`], the application's handle for reaching a transport's peers by node id.

use std::fmt;
use std::sync::{Arc, Weak};

use raft_core::types::{ClusterId, NodeId};
use tokio::time::Instant;

use crate::transport::clone_detection::RefusedCopy;
use crate::transport::error::ConnectionError;
use crate::transport::handshake::exchange::Purpose;
use crate::transport::handshake::{Lane, NodeLabel};
use crate::transport::peer_stream::PeerStream;
use crate::transport::shared::Shared;

/// A handle for reaching a [`NetTransport`](crate::NetTransport)'s peers by node id, at the addresses used for Raft
/// messages. The `Default` value is not attached to a transport and has no peers.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Peers(Weak<Shared>);

/// A member of another cluster that connected to this node's address, expecting one of its own peers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForeignCaller {
    /// The node that connected.
    pub caller: NodeLabel,
    /// Its cluster.
    pub cluster_id: ClusterId,
    /// The node that it expected to reach.
    pub expected: NodeId,
    /// The time of its last attempt.
    pub at: Instant,
}

impl Peers {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Self(Arc::downgrade(shared))
    }

    /// Opens a stream to a peer, and checks its node id and its cluster id.
    ///
    /// # Errors
    /// [`ConnectionError`]: the peer is unreachable at all of its known addresses, or the transport has stopped.
    pub async fn open_stream(&self, peer: NodeId) -> Result<PeerStream, ConnectionError> {
        let shared = self.0.upgrade().ok_or(ConnectionError::NodeStopped)?;
        PeerStream::from_dialed(shared.dial(peer, Lane::Greeting, Purpose::Stream).await?.1)
    }

    /// Whether the transport has an outgoing connection to this peer.
    #[must_use]
    pub fn is_connected(&self, peer: NodeId) -> bool {
        self.0.upgrade().is_some_and(|shared| shared.state().is_connected(peer))
    }

    /// The most recently refused [`ForeignCaller`].
    #[must_use]
    pub fn foreign_caller(&self) -> Option<ForeignCaller> {
        self.0.upgrade()?.state().directory.foreign_caller().cloned()
    }

    /// The clones that the transport has refused since it started. A clone is a process that runs on a copy of a
    /// member's data directory. The list includes this node if its peers refuse it as a clone.
    #[must_use]
    pub fn refused_copies(&self) -> Vec<RefusedCopy> {
        self.0.upgrade().map_or_else(Vec::new, |shared| shared.state().refused_copies())
    }

    /// Accepts a member at its configured address, even if a clone was detected there. Changing the address in the
    /// configuration has the same effect.
    pub fn admit_recorded_address(&self, peer: NodeId) {
        let Some(shared) = self.0.upgrade() else { return };
        let mut state = shared.state();
        state.directory.registry.admit_recorded(peer);
        shared.publish_places(&state);
    }
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").finish_non_exhaustive()
    }
}
