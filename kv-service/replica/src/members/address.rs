//! Records the addresses of a replica that has moved, so that `members()` lists them and every member can find it.
//!
//! Invariant (the leader checks): the leader records an address only if the member responds there, and no longer
//! responds at its recorded address. A request is thus only a hint, which any member may repeat or pass on. Neither a
//! stale request nor a copy of a running member can replace an address that works. The client address comes from the
//! member's greeting at its recorded address.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_service_node::bootstrap::{GREETING_TIMEOUT, Introduction, MAX_GREETING_TIMEOUT};
use kv_service_node::calls::call_once;
use kv_service_node::calls::forward::Forwarder;
use kv_service_node::reconfiguration::change_members;
use parking_lot::Mutex;
use raft_core::configuration::{Configuration, Member, MemberChange};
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
        let Local { node_id: id, peer_address: address, client_address, .. } = &self.local;
        let is_outdated = |member: &Member| {
            member.id == *id && (member.peer_address != *address || member.client_address != *client_address)
        };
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
            } else if members.iter().any(is_outdated) {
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
        let Some(old) = now.configuration.as_ref().and_then(|members| members.member(id)) else { return };
        if old.peer_address != address {
            match self.check_move(old, &address).await {
                Ok(greeting) => return self.replace(old, address, greeting).await,
                Err(reason) if self.refusals.lock().insert(id, reason) != Some(reason) => {
                    let from = &old.peer_address;
                    tracing::info!(member = %id, from, to = address, reason, "did not record a member's new address");
                }
                Err(_) => {}
            }
        }
        if let Some(greeting) = self.introduction(id, &old.peer_address).await {
            self.replace(old, old.peer_address.clone(), greeting).await;
        }
    }

    /// Enforces invariant `the leader checks`. The error is the reason for keeping the old address.
    async fn check_move(&self, old: &Member, address: &str) -> Result<Introduction, &'static str> {
        if !address.parse::<Address>().is_ok_and(|address| !address.is_unspecified()) {
            return Err("other members cannot dial it");
        }
        let greeting = self.introduction(old.id, address).await.ok_or("the member does not respond there")?;
        match self.greet(old.id, &old.peer_address, GREETING_TIMEOUT).await {
            Some(_) => Err("the member still responds at its recorded address"),
            None => Ok(greeting),
        }
    }

    /// If the change does not complete, the member asks again.
    async fn replace(&self, old: &Member, peer_address: String, greeting: Introduction) {
        // A replica without a client address states its peer address, which a proxy may hide.
        let has_client_address = greeting.client_address != greeting.peer_address;
        let client_address = if has_client_address { greeting.client_address } else { peer_address.clone() };
        let new = Member { peer_address, client_address, ..old.clone() };
        let plan = |members: &Configuration| match members.member(old.id) == Some(old) {
            true => Ok((vec![MemberChange::Put(new.clone())], Default::default())),
            false => Err(()),
        };
        if new != *old
            && change_members(&self.node, None, None, Instant::now() + RETRY_DELAY, plan).await.is_ok()
        {
            self.refusals.lock().remove(&old.id);
            let Member { id, peer_address: to, client_address, .. } = &new;
            let from = &old.peer_address;
            tracing::info!(member = %id, from, to, client_address, "recorded a member's new address");
        }
    }

    async fn introduction(&self, id: NodeId, address: &str) -> Option<Introduction> {
        // Behind NAT, a leader may be unable to dial its own address.
        if id == self.local.node_id && address == self.local.peer_address {
            return Some(Introduction::from_local(&self.local));
        }
        self.greet(id, address, MAX_GREETING_TIMEOUT).await
    }

    /// Returns `None` unless member `id` responds at `address`.
    async fn greet(&self, id: NodeId, address: &str, limit: Duration) -> Option<Introduction> {
        let local = Local { cluster_id: self.node.observe().borrow().cluster_id, ..self.local.clone() };
        let greeting = Dialer::new(&*self.connector, &local, limit).greet(address).await.ok()?;
        let peer = Introduction::from_hello(&greeting.hello);
        // A new member has no cluster until the leader reaches it. A voter without one has forgotten its votes.
        let members = self.node.observe().borrow().configuration.clone();
        let may_be_new = members.is_some_and(|members| !members.quorum().contains(id));
        let is_of_cluster = peer.cluster_id == local.cluster_id || may_be_new && peer.cluster_id.is_none();
        (peer.id == id && is_of_cluster).then_some(peer)
    }
}
