//! The network side of clone detection. A *copy* is a process that runs on a clone of a member's data directory.
//!
//! Before a connection with a new process carries any traffic, this node probes the member's last known address to see
//! whether the original still runs there. A node that learns that it is a copy is *fenced*: it stops taking part in
//! Raft. The `clone_detection` module makes these decisions.

use std::sync::Arc;
use std::time::Duration;

use raft_core::types::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::transport::clone_detection::{Claim, Probe, ProbeResponse, RefusedCopy};
use crate::transport::dialing::Attempt;
use crate::transport::error::ConnectionError;
use crate::transport::handshake::exchange::{Dialed, HandshakeRequest, Process, Purpose};
use crate::transport::handshake::{Hello, Lane, Refusal, Refused};
use crate::transport::shared::{Shared, State};

/// A member that does not respond to a probe within this time is presumed down. A member that has moved may have to wait
/// this long to reconnect.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The process that accepted an outgoing connection.
pub(super) struct Responder {
    pub(super) hello: Hello,
    process: Option<Process>,
    resolved: String,
}

impl Responder {
    pub(super) fn from_dialed(dialed: &Dialed) -> Self {
        Self { hello: dialed.answer.clone(), process: dialed.process, resolved: dialed.resolved.clone() }
    }
}

impl Shared {
    /// Fails if the connecting peer is a copy.
    pub(super) async fn check_caller(&self, call: &HandshakeRequest) -> Result<(), Refusal> {
        let Hello { opening, body } = &call.hello;
        let Some(Process { incarnation, descent }) =
            call.process.filter(|_| self.is_same_cluster(&call.hello))
        else {
            return Ok(());
        };
        // Except on the greeting lane, `join` holds the caller's locally configured address if that differs from its
        // address in the cluster configuration.
        let configured_address = body.join.first().filter(|_| body.lane != Lane::Greeting);
        let address = configured_address.unwrap_or(&body.peer_address).clone();
        self.check_claim(Claim { member: opening.node.id, incarnation, descent, address }).await
    }

    /// Records that a peer responded at `address`. Fails if the responder is a copy.
    pub(super) async fn record_reached(
        &self,
        address: &str,
        responder: &Responder,
    ) -> Result<(), ConnectionError> {
        let peer = &responder.hello.opening.node;
        if let Err(refusal) = self.check_responder(address, responder).await {
            return Err(
                Box::new(Refused { sender: peer.clone(), receiver: self.opening().node, refusal }).into()
            );
        }
        let mut state = self.state();
        let serving = responder.process.map(|process| (process.incarnation, responder.resolved.clone()));
        state.directory.record_reached(peer.id, address);
        state.directory.registry.record_reached(peer.id, address, serving);
        state.directory.registry.record_run(peer.id, responder.process.and_then(|process| process.descent));
        self.publish_places(&state);
        Ok(())
    }

    /// Fences this node if `error` shows that a peer has identified it as a copy.
    pub(super) fn fence_if_caught(self: &Arc<Self>, peer: NodeId, address: &str, error: &ConnectionError) {
        let ConnectionError::Refused(refused) = error else { return };
        let Refusal::Copy { original, is_lasting: true, .. } = &refused.refusal else { return };
        let mut state = self.state();
        if state.directory.registry.fence(peer, address, original) {
            self.publish_places(&state);
            state.enforce_fence();
            self.connect_peers(&mut state);
        }
    }

    /// Called when `peer` has accepted a connection from this node. Lifts this node's fence if `peer` imposed it.
    pub(super) fn lift_fence(self: &Arc<Self>, peer: NodeId) {
        let mut state = self.state();
        if state.directory.registry.unfence(peer) {
            self.publish_places(&state);
            self.connect_peers(&mut state);
        }
    }

    async fn check_responder(&self, address: &str, responder: &Responder) -> Result<(), Refusal> {
        let Some(Process { incarnation, descent }) =
            responder.process.filter(|_| self.is_same_cluster(&responder.hello))
        else {
            return Ok(());
        };
        self.check_claim(Claim {
            member: responder.hello.opening.node.id,
            incarnation,
            descent,
            address: address.to_owned(),
        })
        .await
    }

    async fn check_claim(&self, claim: Claim) -> Result<(), Refusal> {
        let probe = {
            let state = self.state();
            state.directory.registry.probe(&claim, state.connected_process(claim.member))
        };
        let Some(probe) = probe else { return Ok(()) };
        let limit = PROBE_TIMEOUT.min(self.options.handshake_timeout / 2);
        let response = timeout(limit, Box::pin(self.greet_member(claim.member, &probe))).await.ok().flatten();
        let holder = response.map(|responder| ProbeResponse {
            incarnation: responder.process.map(|process| process.incarnation),
            descent: responder.process.and_then(|process| process.descent),
            address: responder.hello.body.peer_address,
        });
        let mut state = self.state();
        let verdict = state.directory.registry.check_claim(claim, holder, Instant::now());
        self.publish_places(&state);
        verdict
    }

    /// Returns `None` unless the expected member of this cluster responds and is not fenced.
    async fn greet_member(&self, member: NodeId, Probe { address, resolved }: &Probe) -> Option<Responder> {
        let hello = self.hello(Lane::Greeting, None);
        let connector = self.connector_for(member);
        let process = self.process(&self.state());
        let attempt = Attempt::new(&*connector, &hello, Purpose::Lane, self.dial_timeouts.clone())
            .with_process(process);
        let dialed = match resolved {
            Some(resolved) => attempt.dial_resolved(address, resolved).await.ok()?,
            None => attempt.dial(address).await.ok()?,
        };
        if dialed
            .objection
            .as_ref()
            .is_some_and(|objection| matches!(objection.refusal, Refusal::Copy { .. }))
        {
            return None;
        }
        let responder = Responder::from_dialed(&dialed);
        (responder.hello.opening.node.id == member && self.is_same_cluster(&responder.hello))
            .then_some(responder)
    }

    /// Connects to `member`, so that `member` runs its own clone check on this fenced node.
    async fn announce_to(self: Arc<Self>, member: NodeId, address: String) {
        let hello = self.hello(Lane::Greeting, Some(member));
        let connector = self.connector_for(member);
        let process = self.process(&self.state());
        let attempt = Attempt::new(&*connector, &hello, Purpose::Stream, self.dial_timeouts.clone());
        if let Err(error) = attempt.with_process(process).dial(&address).await {
            self.fence_if_caught(member, &address, &error);
        }
    }

    fn is_same_cluster(&self, hello: &Hello) -> bool {
        hello.body.cluster_id.is_some() && hello.body.cluster_id == self.state().directory.local().cluster_id
    }
}

impl State {
    /// Fails if this node is fenced and may not communicate with the connecting peer.
    pub(super) fn check_fence(&self, call: &HandshakeRequest) -> Result<(), Refusal> {
        if self.directory.registry.may_talk_to(call.hello.opening.node.id) {
            return Ok(());
        }
        Err(self.fenced_refusal(call).unwrap_or(Refusal::WrongReceiver { meant: call.hello.body.receiver }))
    }

    /// If this node is fenced, returns a refusal that identifies it as a copy. `None` if the caller runs no transport.
    pub(super) fn fenced_refusal(&self, call: &HandshakeRequest) -> Option<Refusal> {
        let original = self.directory.registry.original_address().filter(|_| call.process.is_some())?;
        let address = self.directory.local().peer_address.clone();
        Some(Refusal::Copy { address, original: original.clone(), is_lasting: false })
    }

    /// The copies that this node has refused. Includes this node itself if members have identified it as a copy.
    pub(super) fn refused_copies(&self) -> Vec<RefusedCopy> {
        let registry = &self.directory.registry;
        let local = self.directory.local();
        let mut copies = registry.refused_copies();
        copies.extend(registry.original_address().map(|original| RefusedCopy {
            member: local.node_id,
            address: local.peer_address.clone(),
            original: original.clone(),
            at: Instant::now(),
        }));
        copies
    }
}

/// While this node is fenced, contacts the members that have not identified it as a copy yet. Those members then also
/// refuse this node and report it as a copy, and any of them can later lift the fence. Runs until dropped.
pub(super) async fn announce_while_fenced(shared: Arc<Shared>) {
    loop {
        sleep(shared.options.backoff.longest).await;
        let mut unaware = shared.state().directory.registry.unaware_members();
        unaware.retain(|(member, _)| *member != shared.opening().node.id);
        let calls =
            unaware.into_iter().map(|(member, address)| Arc::clone(&shared).announce_to(member, address));
        calls.collect::<JoinSet<_>>().join_all().await;
    }
}

/// Probes the addresses that members have moved away from, in case an old machine restarts there. If every member has
/// moved, such a machine cannot reach any of them. Without these probes, it would go undetected and could later
/// displace the member whose id it uses. Runs until dropped.
pub(super) async fn watch_vacated_addresses(shared: Arc<Shared>) {
    loop {
        sleep(shared.options.backoff.longest).await;
        let vacated = shared.state().directory.registry.vacated_addresses();
        let mut greetings = JoinSet::new();
        for (member, address) in vacated {
            let shared = Arc::clone(&shared);
            greetings.spawn(async move {
                let probe = Probe { address, resolved: None };
                let responder = shared.greet_member(member, &probe).await?;
                shared.check_responder(&probe.address, &responder).await.ok()
            });
        }
        greetings.join_all().await;
    }
}
