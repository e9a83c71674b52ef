//! The transport's address book: this node's identity and cluster, the members, and the addresses of each peer.
//!
//! Invariant (ids decide): addresses are only hints. Every connection verifies the other end's node id and cluster id,
//! and the `clone_detection` module detects cloned members, so a wrong address only costs time. The directory therefore
//! keeps all of a peer's addresses: where it last responded, those in the configuration, and those it announced as a
//! *caller* (when connecting to this node).

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use raft_core::configuration::Configuration;
use raft_core::types::{ClusterId, NodeId};
use tokio::time::Instant;

use crate::transport::clone_detection::PlaceRegistry;
use crate::transport::handshake::rules::Receiver;
use crate::transport::handshake::{Hello, Lane, Local};
use crate::transport::peers::ForeignCaller;

/// What this node knows about itself and its peers. Does no I/O.
#[derive(Debug)]
pub(crate) struct Directory {
    local: Local,
    /// The first cluster id that a connecting peer presented while this node had no cluster. Once this field
    /// is set, this node refuses peers from other clusters. But the node does not send this id in its own
    /// handshakes until [`set_cluster`](Self::set_cluster) is called.
    tentative_cluster_id: Option<ClusterId>,
    configuration: Option<Arc<Configuration>>,
    /// The addresses announced by each connected peer. They let this node reply to a leader even if this node's
    /// configuration omits the leader or lists an old address for it.
    callers: BTreeMap<NodeId, Caller>,
    /// Each member's additional addresses from the configuration.
    extra_addresses: BTreeMap<NodeId, Vec<String>>,
    /// The address at which each peer last responded.
    reached: BTreeMap<NodeId, String>,
    pub(super) registry: PlaceRegistry,
    foreign_caller: Option<ForeignCaller>,
}

#[derive(Debug)]
struct Caller {
    cluster_id: ClusterId,
    addresses: Vec<String>,
    /// Whether to use the announced addresses even if the configuration has an address for the peer.
    is_trusted: bool,
}

impl Directory {
    pub(crate) fn new(local: Local, registry: PlaceRegistry) -> Self {
        Self {
            local,
            tentative_cluster_id: None,
            configuration: None,
            callers: BTreeMap::new(),
            extra_addresses: BTreeMap::new(),
            reached: BTreeMap::new(),
            registry,
            foreign_caller: None,
        }
    }

    pub(crate) const fn local(&self) -> &Local {
        &self.local
    }

    /// Builds the hello for an outgoing connection. It announces both this node's address in the cluster configuration
    /// and its locally configured address, because either can be outdated.
    pub(crate) fn hello(&self, lane: Lane, receiver: Option<NodeId>) -> Hello {
        let mut hello = self.local.hello(lane, receiver);
        if lane != Lane::Greeting {
            hello.body.join.clear();
            if let Some(configured) = self
                .configured_address(self.local.node_id)
                .filter(|address| **address != self.local.peer_address)
            {
                hello.body.join.push(mem::replace(&mut hello.body.peer_address, configured.clone()));
            }
        }
        hello
    }

    fn configured_address(&self, id: NodeId) -> Option<&String> {
        Some(&self.configuration.as_ref()?.member(id)?.peer_address).filter(|address| !address.is_empty())
    }

    /// The state that this node needs to accept or refuse an incoming handshake.
    pub(crate) fn receiver(&self) -> Receiver<'_> {
        Receiver {
            node_id: self.local.node_id,
            cluster_id: self.local.cluster_id.or(self.tentative_cluster_id),
            configuration: self.configuration.as_deref(),
        }
    }

    /// The peers to connect to. Empty until this node has a cluster.
    pub(crate) fn peers(&self) -> BTreeMap<NodeId, Vec<String>> {
        let members = self.configuration.iter().flat_map(|all| all.members()).map(|member| member.id);
        let peers = members.chain(self.callers.keys().copied()).map(|id| (id, self.addresses(id)));
        peers.filter(|(_, addresses)| !addresses.is_empty()).collect()
    }

    /// The addresses of a peer, in the order in which to try them.
    pub(crate) fn addresses(&self, id: NodeId) -> Vec<String> {
        let Some(cluster_id) = self.local.cluster_id.filter(|_| id != self.local.node_id) else {
            return Vec::new();
        };
        if !self.registry.may_talk_to(id) {
            return Vec::new();
        }
        let configured = self.configured_address(id);
        let caller = self.callers.get(&id).filter(|caller| caller.cluster_id == cluster_id);
        let caller = caller.filter(|caller| caller.is_trusted || configured.is_none());
        let announced = caller.into_iter().flat_map(|caller| &caller.addresses);
        let mut addresses = Vec::new();
        let last = self.reached.get(&id).or_else(|| self.registry.moved_address(id));
        let extra = self.extra_addresses.get(&id).into_iter().flatten();
        for address in last.into_iter().chain(configured).chain(extra).chain(announced) {
            if !address.is_empty() && !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses
    }

    /// The other nodes' addresses in the join list, where the operator told this node to look for its cluster. Entries
    /// with spaces are application data, not addresses.
    pub(crate) fn join_addresses(&self) -> Vec<String> {
        let is_other = |item: &&String| **item != self.local.peer_address && !item.contains(' ');
        self.local.join.iter().filter(is_other).cloned().collect()
    }

    pub(crate) fn reached(&self, id: NodeId) -> Option<&String> {
        self.reached.get(&id)
    }

    /// Records that a peer responded at this address.
    pub(crate) fn record_reached(&mut self, id: NodeId, address: &str) {
        if self.configured_address(id).is_some() || self.callers.contains_key(&id) {
            self.reached.insert(id, address.to_owned());
        }
    }

    pub(crate) const fn foreign_caller(&self) -> Option<&ForeignCaller> {
        self.foreign_caller.as_ref()
    }

    /// Records a refused peer if it belongs to another cluster and expected a different node at this address.
    pub(crate) fn record_refusal(&mut self, Hello { opening, body }: &Hello, at: Instant) {
        if let Some(cluster_id) = body.cluster_id.filter(|theirs| Some(*theirs) != self.receiver().cluster_id)
            && let Some(expected) = body.receiver.filter(|expected| *expected != self.local.node_id)
        {
            self.foreign_caller =
                Some(ForeignCaller { caller: opening.node.clone(), cluster_id, expected, at });
        }
    }

    /// Records the cluster and the addresses of a peer whose connection was accepted. If this node has no
    /// cluster yet, returns the peer's cluster id, which the transport must report in a `Greeted` event.
    pub(crate) fn record_caller(
        &mut self,
        Hello { opening, body }: &Hello,
        is_trusted: bool,
    ) -> Option<ClusterId> {
        if body.lane == Lane::Greeting {
            return None;
        }
        let cluster_id = body.cluster_id?;
        // Outside a greeting, `join` has at most one entry: the peer's alternate address.
        let extra = body.join.first();
        // Ignore the alternate address if it equals this node's own. That happens when both nodes use the default
        // loopback address.
        let extra = extra.filter(|address| **address != self.local.peer_address);
        let addresses = [&body.peer_address].into_iter().chain(extra).cloned().collect();
        if is_trusted || self.callers.get(&opening.node.id).is_none_or(|known| !known.is_trusted) {
            self.callers.insert(opening.node.id, Caller { cluster_id, addresses, is_trusted });
        }
        match self.local.cluster_id {
            Some(_) => None,
            None => Some(*self.tentative_cluster_id.get_or_insert(cluster_id)),
        }
    }

    /// Forgets a peer's announced addresses after its last connection to this node closes.
    pub(crate) fn forget(&mut self, id: NodeId) {
        self.callers.remove(&id);
        if self.configured_address(id).is_none() {
            self.reached.remove(&id);
        }
    }

    pub(crate) const fn set_cluster(&mut self, cluster_id: ClusterId) {
        self.local.cluster_id = Some(cluster_id);
    }

    /// Stores the new configuration, and returns the members that it removes.
    pub(crate) fn set_configuration(
        &mut self,
        configuration: &Arc<Configuration>,
        extra_addresses: BTreeMap<NodeId, Vec<String>>,
    ) -> Vec<NodeId> {
        self.extra_addresses = extra_addresses;
        self.registry.set_configuration(configuration);
        let old = self.configuration.replace(Arc::clone(configuration));
        let members = old.iter().flat_map(|old| old.members()).map(|member| member.id);
        let removed: Vec<_> = members.filter(|&id| configuration.member(id).is_none()).collect();
        removed.iter().for_each(|id| self.forget(*id));
        removed
    }
}
