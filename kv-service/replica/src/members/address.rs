//! Records the address of a replica that has moved, so that `members()` lists it and every member can find it.
//!
//! Invariant (the leader checks): the leader records an address only if the member responds there, and no longer
//! responds at its recorded address. A request is thus only a hint, which any member may repeat or pass on. Neither a
//! stale request nor a copy of a running member can replace an address that works.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_service_node::bootstrap::{GREETING_TIMEOUT, Introduction, MAX_GREETING_TIMEOUT};
use kv_service_node::calls::call_once;
use kv_service_node::calls::forward::Forwarder;
use kv_service_node::reconfiguration::change_members;
use parking_lot::Mutex;
use raft_core::configuration::{Configuration, MemberChange};
use raft_core::node::NodeHandle;
use raft_core::state_machine::StateMachine;
use raft_core::types::NodeId;
use raft_net::connector::Connector;
use raft_net::{Dialer, Local};
use tokio::time::{Instant, timeout};

use crate::Address;
use crate::protocol::Request;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The delay doubles up to this while the leader keeps the recorded address, as it does for a member behind a proxy.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(16);

pub(crate) struct AddressRecorder<M: StateMachine> {
    node: NodeHandle<M>,
    forwarder: Forwarder,
    connector: Arc<dyn Connector>,
    local: Local,
    /// The logged reason for keeping each member's address. A member behind a proxy repeats its request forever.
    refusals: Mutex<BTreeMap<NodeId, &'static str>>,
}

impl<M: StateMachine> AddressRecorder<M> {
    pub(crate) fn new(
        node: &NodeHandle<M>,
        forwarder: &Forwarder,
        connector: &Arc<dyn Connector>,
        local: &Local,
    ) -> Self {
        Self {
            node: node.clone(),
            forwarder: forwarder.clone(),
            connector: Arc::clone(connector),
            local: local.clone(),
            refusals: Mutex::default(),
        }
    }

    /// Announces this replica's address whenever the cluster may have recorded another, until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let Local { node_id: id, peer_address: address, .. } = &self.local;
        let mut observed = self.node.observe();
        let mut delay = RETRY_DELAY;
        while observed.has_changed().is_ok() {
            let now = observed.borrow_and_update().clone();
            let members = now.configuration.as_deref().map_or(&[][..], Configuration::members);
            if now.leader.is_none() && members.iter().all(|member| member.id != *id) {
                self.announce_to_list().await;
            } else if now.leader.is_none() {
                // A leader that has moved too cannot reach this replica, whose configuration may then be outdated.
                for member in
                    members.iter().filter(|member| self.forwarder.calls.peers().is_connected(member.id))
                {
                    self.send(member.id, *id, address.clone()).await;
                }
            } else if members.iter().any(|member| member.id == *id && member.peer_address != *address) {
                self.record(*id, address.clone()).await;
            }
            let has_changed = timeout(delay, observed.changed()).await.is_ok();
            delay = if has_changed || now.leader.is_none() {
                RETRY_DELAY
            } else {
                MAX_RETRY_DELAY.min(2 * delay)
            };
        }
    }

    /// A replica that moved after it was added, but before it learned of that, knows only its list of replicas.
    async fn announce_to_list(&self) {
        let Local { node_id, peer_address, join, .. } = &self.local;
        // A replica that lists itself does not wait to be added.
        if join.contains(peer_address) {
            return;
        }
        let request = Request::Moved(*node_id, peer_address.clone()).encode(Bytes::new());
        let dialer = Dialer::new(&*self.connector, &self.local, GREETING_TIMEOUT);
        for address in join {
            if let Ok(stream) = dialer.open_stream(address).await {
                call_once(stream, &request, GREETING_TIMEOUT).await;
            }
        }
    }

    async fn send(&self, to: NodeId, id: NodeId, address: String) {
        Request::Moved(id, address).query(self.forwarder.clone(), to, RETRY_DELAY).await;
    }

    /// Makes one attempt to record `address` for member `id`. A follower passes the request on to its leader.
    pub(crate) async fn record(&self, id: NodeId, address: String) {
        let now = self.node.observe().borrow().clone();
        let Some(leader) = now.leader else { return };
        if leader != self.local.node_id {
            return self.send(leader, id, address).await;
        }
        let recorded = now.configuration.as_ref().and_then(|members| members.member(id));
        let Some(old) = recorded.map(|member| &member.peer_address).filter(|old| **old != address) else {
            return;
        };
        match self.replace(id, old, &address).await {
            Ok(()) => {
                self.refusals.lock().remove(&id);
                tracing::info!(member = %id, from = old, to = address, "recorded a member's new address");
            }
            Err(reason) if self.refusals.lock().insert(id, reason) != Some(reason) => {
                tracing::info!(member = %id, from = old, to = address, reason, "did not record a member's new address");
            }
            Err(_) => {}
        }
    }

    /// Enforces invariant `the leader checks`. The error is the reason for keeping `old`.
    async fn replace(&self, id: NodeId, old: &str, address: &str) -> Result<(), &'static str> {
        if !address.parse::<Address>().is_ok_and(|address| !address.is_unspecified()) {
            return Err("other members cannot dial it");
        }
        // Behind NAT, a leader may be unable to dial its own address.
        let is_own = id == self.local.node_id && address == self.local.peer_address;
        if !is_own && !self.responds_at(id, address, MAX_GREETING_TIMEOUT).await {
            return Err("the member does not respond there");
        }
        if self.responds_at(id, old, GREETING_TIMEOUT).await {
            return Err("the member still responds at its recorded address");
        }
        let plan = |members: &Configuration| {
            let mut member =
                members.member(id).filter(|member| member.peer_address == old).ok_or(())?.clone();
            address.clone_into(&mut member.peer_address);
            if member.client_address == old {
                address.clone_into(&mut member.client_address);
            }
            Ok::<_, ()>((vec![MemberChange::Put(member)], Default::default()))
        };
        let changed = change_members(&self.node, None, None, Instant::now() + RETRY_DELAY, plan).await;
        changed.map(drop).map_err(|_| "the membership change did not complete; the member will ask again")
    }

    async fn responds_at(&self, id: NodeId, address: &str, limit: Duration) -> bool {
        let local = Local { cluster_id: self.node.observe().borrow().cluster_id, ..self.local.clone() };
        let greeting = Dialer::new(&*self.connector, &local, limit).greet(address).await;
        let peer = greeting.map(|greeting| Introduction::from_hello(&greeting.hello));
        // A new member has no cluster until the leader reaches it. A voter without one has forgotten its votes.
        let members = self.node.observe().borrow().configuration.clone();
        let may_be_new = members.is_some_and(|members| !members.quorum().contains(id));
        peer.is_ok_and(|peer| {
            peer.id == id && (peer.cluster_id == local.cluster_id || may_be_new && peer.cluster_id.is_none())
        })
    }
}
