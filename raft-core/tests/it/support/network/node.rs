//! The interface that a [`Network`] needs from its nodes, implemented for [`Peer`] and [`DriverNode`].

use std::time::Duration;

use raft_core::driver::Event;
use raft_core::transport::TransportEvent;
use raft_core::{Input, RoleName};

use super::Network;
use crate::support::wire::Connections;
use crate::support::{DriverNode, Peer, id};

/// A node of a [`Network`].
pub(crate) trait Node: Sized {
    /// Connects the transports of the nodes.
    type Links: Default;

    /// Whether the node has a transport, which reports the messages that it loses on a cut link.
    const HAS_TRANSPORT: bool;

    /// The maximum number of campaigns in [`Network::elect`].
    const MAX_CAMPAIGNS: usize;

    /// Connects the transport of a node that has started.
    fn joins(&self, _links: &mut Self::Links) {}

    /// Cuts or restores the link between two transports.
    fn set_link(_links: &mut Self::Links, _one: u64, _other: u64, _connected: bool) {}

    /// Delivers the next messages. Returns false if there are none.
    fn deliver_next(network: &mut Network<Self>) -> bool;

    fn role(&self) -> RoleName;

    /// Advances the clock. No timer fires.
    fn time_passes(&mut self, duration: Duration);

    /// Lets the election timer fire.
    #[track_caller]
    fn times_out(&mut self);

    /// Lets the heartbeat timer fire.
    #[track_caller]
    fn heartbeats(&mut self);

    /// Learns that messages to node `peer` may be lost.
    fn cannot_reach(&mut self, peer: u64);

    /// Simulates a power failure, and starts again.
    fn restarts(&mut self);
}

impl Node for Peer {
    type Links = ();

    const HAS_TRANSPORT: bool = false;
    const MAX_CAMPAIGNS: usize = 2;

    fn deliver_next(network: &mut Network<Self>) -> bool {
        network.deliver_one()
    }

    fn role(&self) -> RoleName {
        Self::role(self)
    }

    fn time_passes(&mut self, duration: Duration) {
        Self::time_passes(self, duration);
    }

    fn times_out(&mut self) {
        Self::times_out(self);
    }

    fn heartbeats(&mut self) {
        Self::heartbeats(self);
    }

    fn cannot_reach(&mut self, peer: u64) {
        self.step(Input::Unreachable(id(peer)));
    }

    fn restarts(&mut self) {
        Self::restarts(self);
    }
}

impl Node for DriverNode {
    type Links = Connections;

    const HAS_TRANSPORT: bool = true;
    const MAX_CAMPAIGNS: usize = 1;

    fn joins(&self, links: &mut Connections) {
        links.join(self.number, &self.wire);
    }

    fn set_link(links: &mut Connections, one: u64, other: u64, connected: bool) {
        links.set_link(one, other, connected);
    }

    fn deliver_next(network: &mut Network<Self>) -> bool {
        network.nodes.iter_mut().for_each(Self::settles);
        let events = network.links.deliver_all();
        let delivered = !events.is_empty();
        for (to, event) in events {
            network.node(to).handles(Event::Transport(event));
        }
        delivered
    }

    fn role(&self) -> RoleName {
        Self::role(self)
    }

    fn time_passes(&mut self, duration: Duration) {
        self.now = self.now + duration;
    }

    fn times_out(&mut self) {
        self.timer_fires();
    }

    fn heartbeats(&mut self) {
        self.timer_fires();
    }

    fn cannot_reach(&mut self, peer: u64) {
        self.handles(Event::Transport(TransportEvent::Unreachable { peer: id(peer) }));
    }

    fn restarts(&mut self) {
        self.restarts_from(self.crashes());
    }
}
