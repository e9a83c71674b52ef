//! Stores what this node knows about itself, its cluster and the members. Also stores the addresses of
//! *callers* (nodes that have connected to this one), which may not be in any configuration yet.

use std::collections::BTreeMap;
use std::sync::Arc;

use raft_core::configuration::Configuration;
use raft_core::types::{ClusterId, NodeId};

use crate::transport::handshake::rules::Receiver;
use crate::transport::handshake::{Hello, Lane, Local};

/// What this node knows about itself and its peers. Does no I/O.
#[derive(Debug)]
pub(crate) struct Directory {
    local: Local,
    /// The first cluster id that a connecting peer presented while this node had no cluster. Once this field
    /// is set, this node refuses peers from other clusters. But the node does not send this id in its own
    /// handshakes until [`set_cluster`](Self::set_cluster) is called.
    greeted: Option<ClusterId>,
    configuration: Option<Arc<Configuration>>,
    /// The cluster id and the address that each currently connected peer sent in its handshake. With these
    /// addresses, a new node can answer its leader before it has a configuration.
    learned: BTreeMap<NodeId, (ClusterId, String)>,
}

impl Directory {
    pub(crate) const fn new(local: Local) -> Self {
        Self { local, greeted: None, configuration: None, learned: BTreeMap::new() }
    }

    pub(crate) const fn local(&self) -> &Local {
        &self.local
    }

    /// The hello of a connection that this node opens. It contains the address at which the members reach this
    /// node, because a peer without a configuration answers there.
    pub(crate) fn hello(&self, lane: Lane, receiver: Option<NodeId>) -> Hello {
        let mut hello = self.local.hello(lane, receiver);
        let own = self.configuration.as_ref().and_then(|members| members.member(self.local.node_id));
        if let Some(own) = own.filter(|own| !own.peer_address.is_empty()) {
            hello.body.peer_address.clone_from(&own.peer_address);
        }
        hello
    }

    /// The state that this node needs to accept or refuse an incoming handshake.
    pub(crate) fn receiver(&self) -> Receiver<'_> {
        Receiver {
            node_id: self.local.node_id,
            cluster_id: self.local.cluster_id.or(self.greeted),
            configuration: self.configuration.as_deref(),
        }
    }

    /// The peers to connect to, and their addresses. Empty until this node has a cluster. An address in the
    /// configuration overrides the address that the peer sent in its handshake.
    pub(crate) fn addresses(&self) -> BTreeMap<NodeId, String> {
        let Some(own) = self.local.cluster_id else { return BTreeMap::new() };
        let learned = self.learned.iter().filter(|(_, (cluster_id, _))| *cluster_id == own);
        let mut addresses: BTreeMap<_, _> =
            learned.map(|(&id, (_, address))| (id, address.clone())).collect();
        for member in self.configuration.iter().flat_map(|configuration| configuration.members()) {
            addresses.insert(member.id, member.peer_address.clone());
        }
        addresses.remove(&self.local.node_id);
        addresses.retain(|_, address| !address.is_empty());
        addresses
    }

    /// Records the cluster and the address of a peer whose connection was accepted. If this node has no
    /// cluster yet, returns the peer's cluster id, which the transport must report in a `Greeted` event.
    pub(crate) fn learn(&mut self, caller: &Hello) -> Option<ClusterId> {
        if caller.body.lane == Lane::Greeting {
            return None;
        }
        let cluster_id = caller.body.cluster_id?;
        self.learned.insert(caller.opening.node.id, (cluster_id, caller.body.peer_address.clone()));
        match self.local.cluster_id {
            Some(_) => None,
            None => Some(*self.greeted.get_or_insert(cluster_id)),
        }
    }

    /// Forgets the address from a peer's handshake, once the peer has no connection to this node.
    pub(crate) fn forget(&mut self, id: NodeId) {
        self.learned.remove(&id);
    }

    pub(crate) const fn set_cluster(&mut self, cluster_id: ClusterId) {
        self.local.cluster_id = Some(cluster_id);
    }

    /// Stores the new configuration, and returns the members that it removes.
    pub(crate) fn set_configuration(&mut self, configuration: &Arc<Configuration>) -> Vec<NodeId> {
        let old = self.configuration.replace(Arc::clone(configuration));
        let members = old.iter().flat_map(|old| old.members()).map(|member| member.id);
        let removed: Vec<_> = members.filter(|&id| configuration.member(id).is_none()).collect();
        self.learned.retain(|id, _| !removed.contains(id));
        removed
    }
}
