//! Runs raft-core's conformance suite for transports on `NetTransport`.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::testing::transport_suite::{TransportHarness, check_transport};
use raft_core::transport::TransportEvent;
use raft_core::types::ClusterId;
use raft_net::{Local, NetTransport, Options};
use tokio::runtime::{Builder, Runtime};

use crate::support::{Node, Wires, local, options};

/// Enough for all events that arrive before the suite next drains the channel.
const EVENT_CAPACITY: usize = 1 << 16;

/// How long [`TransportHarness::run`] lets the nodes run. This is longer than any reconnect backoff or
/// handshake.
const RUN_DURATION: Duration = Duration::from_secs(6);

/// Must be longer than the suite takes to respond to a snapshot offer.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Nodes on one thread. Their simulated clock advances only during `run`.
struct NetHarness<'a> {
    runtime: &'a Runtime,
    wires: Wires,
    nodes: BTreeMap<u64, Node>,
}

impl TransportHarness for NetHarness<'_> {
    type Transport = NetTransport;

    fn start(&mut self, number: u64, cluster_id: Option<ClusterId>) {
        let local = Local { cluster_id, ..local(number) };
        let options = Options { stall_timeout: STALL_TIMEOUT, ..options() };
        self.nodes.insert(number, Node::start_with_events(&self.wires, local, options, EVENT_CAPACITY));
    }

    fn addresses(&self, number: u64) -> [String; 3] {
        let local = local(number);
        [local.name, local.peer_address, local.client_address]
    }

    fn transport(&mut self, number: u64) -> &mut NetTransport {
        &mut self.nodes.get_mut(&number).unwrap().transport
    }

    fn run(&mut self) {
        self.runtime.block_on(tokio::time::sleep(RUN_DURATION));
    }

    fn events(&mut self, number: u64) -> Vec<TransportEvent> {
        let Some(node) = self.nodes.get_mut(&number) else { return Vec::new() };
        std::iter::from_fn(|| node.events.try_recv().ok()).collect()
    }

    /// Cuts or repairs all connections to both nodes. The suite calls this method only in two-node tests, so
    /// no other link is affected.
    fn set_link(&mut self, one: u64, other: u64, connected: bool) {
        for number in [one, other] {
            match connected {
                true => self.wires.repair(&format!("n{number}:1")),
                false => self.wires.cut(&format!("n{number}:1")),
            }
        }
    }
}

#[test]
fn the_transport_fulfils_its_contract() {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    // `NetTransport::start` spawns tasks, so it must run inside a runtime.
    let _guard = runtime.enter();
    let fresh = || NetHarness { runtime: &runtime, wires: Wires::default(), nodes: BTreeMap::new() };
    check_transport(fresh).unwrap_or_else(|failure| panic!("{failure}"));
}
