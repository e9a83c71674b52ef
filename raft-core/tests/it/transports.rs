//! Tests the conformance suite for transports. The in-memory transport passes the suite, and transports with
//! a deliberate bug fail it.

mod broken;

use std::collections::BTreeMap;

use broken::{BrokenHarness, Bug};
use raft_core::testing::transport_suite::{TransportHarness, TransportRule, check_transport};
use raft_core::transport::{Transport, TransportEvent};
use raft_core::types::ClusterId;

use crate::support::wire::{Connections, Wire};

/// A simulated network and its nodes.
#[derive(Default)]
struct WireHarness {
    connections: Connections,
    wires: BTreeMap<u64, Wire>,
    events: BTreeMap<u64, Vec<TransportEvent>>,
}

impl TransportHarness for WireHarness {
    type Transport = Wire;

    fn start(&mut self, number: u64, cluster_id: Option<ClusterId>) {
        let mut wire = Wire::default();
        if let Some(cluster_id) = cluster_id {
            wire.set_cluster(cluster_id);
        }
        self.connections.join(number, &wire);
        self.wires.insert(number, wire);
    }

    fn addresses(&self, number: u64) -> [String; 3] {
        [format!("n{number}"), String::new(), String::new()]
    }

    fn transport(&mut self, number: u64) -> &mut Wire {
        self.wires.get_mut(&number).expect("it was started")
    }

    fn run(&mut self) {
        loop {
            let events = self.connections.deliver_all();
            if events.is_empty() {
                return;
            }
            for (to, event) in events {
                self.events.entry(to).or_default().push(event);
            }
        }
    }

    fn events(&mut self, number: u64) -> Vec<TransportEvent> {
        self.events.remove(&number).unwrap_or_default()
    }

    fn set_link(&mut self, one: u64, other: u64, connected: bool) {
        self.connections.set_link(one, other, connected);
    }
}

#[test]
fn the_transport_in_memory_passes_the_suite() {
    check_transport(WireHarness::default).unwrap_or_else(|failure| panic!("{failure}"));
}

#[track_caller]
fn assert_rejected(bug: Bug, violated_rule: TransportRule) {
    let failure = check_transport(|| BrokenHarness::new(bug)).unwrap_err();
    assert_eq!(failure.rule, violated_rule, "{failure}");
}

#[test]
fn a_transport_that_mixes_senders_up_is_rejected() {
    assert_rejected(Bug::WrongSender, TransportRule::Sender);
}

#[test]
fn a_transport_that_drops_blocks_is_rejected() {
    assert_rejected(Bug::DropsBlocks, TransportRule::Unaltered);
}

#[test]
fn a_transport_that_loses_entries_is_rejected() {
    assert_rejected(Bug::LosesAppends, TransportRule::Arrives);
}

#[test]
fn a_transport_that_accepts_other_clusters_is_rejected() {
    assert_rejected(Bug::AcceptsAnyCluster, TransportRule::OtherCluster);
}

#[test]
fn a_transport_that_greets_after_the_first_message_is_rejected() {
    assert_rejected(Bug::GreetsLate, TransportRule::Greeted);
}

#[test]
fn a_transport_that_accepts_messages_to_unknown_nodes_is_rejected() {
    assert_rejected(Bug::AcceptsUnknownPeers, TransportRule::UnknownPeer);
}

#[test]
fn a_transport_with_unbounded_queues_is_rejected() {
    assert_rejected(Bug::NeverFull, TransportRule::Bounded);
}

#[test]
fn a_transport_with_one_queue_for_all_is_rejected() {
    assert_rejected(Bug::SingleQueue, TransportRule::Lanes);
}

#[test]
fn a_transport_that_does_not_report_lost_messages_is_rejected() {
    assert_rejected(Bug::HidesLostMessages, TransportRule::Told);
}

#[test]
fn a_transport_that_reports_a_finished_transfer_twice_is_rejected() {
    assert_rejected(Bug::ReportsTransferTwice, TransportRule::EndsOnce);
}

#[test]
fn a_transport_that_does_not_report_refusals_is_rejected() {
    assert_rejected(Bug::HidesFailedTransfers, TransportRule::EndsOnce);
}

#[test]
fn a_transport_that_reports_failed_transfers_as_complete_is_rejected() {
    assert_rejected(Bug::AlwaysComplete, TransportRule::TruthfulEnd);
}

#[test]
fn a_transport_that_sends_existing_chunks_again_is_rejected() {
    assert_rejected(Bug::ResendsChunks, TransportRule::FileArrives);
}

#[test]
fn a_transport_that_delays_a_second_transfer_is_rejected() {
    assert_rejected(Bug::DelaysSecondTransfer, TransportRule::OneAtATime);
}
