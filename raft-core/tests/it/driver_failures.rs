//! Tests the failures that stop a [`Driver`](raft_core::Driver).

use std::assert_matches;
use std::io;
use std::sync::Arc;

use raft_core::driver::Event;
use raft_core::error::Halt;
use raft_core::storage::LogEvent;
use raft_core::transport::TransportEvent;
use raft_core::{LogIndex, Message};

use crate::support::ledger::{NO_REPLY, POISON};
use crate::support::{DriverNode, Network, Settings, append, entry, heartbeat, id};

fn receive(node: &mut DriverNode, from: u64, message: Message) {
    node.handles(Event::Transport(TransportEvent::Message { from: id(from), message }));
}

/// Regression test for openraft#1816: a node must stop if its state machine returns too few replies for a
/// batch. Otherwise each later caller would get the reply to another command.
#[test]
fn a_missing_reply_stops_the_node() {
    let mut cluster = Network::single_node(Settings::default());
    let [mute, after] = [NO_REPLY, "after"].map(|command| cluster.node(1).proposes(command));
    cluster.deliver();
    let node = cluster.node(1);
    let miscounted = matches!(node.driver.halt(), Some(Halt::RepliesMiscounted { found, expected, .. }) if found < expected);
    assert!(miscounted, "{:?}", node.driver.halt());
    assert_eq!((node.outcome(mute), node.outcome(after)), (None, None));
}

/// A node stops if its state machine cannot apply an entry. After that, the node applies, acknowledges and
/// sends nothing.
#[test]
fn an_entry_that_cannot_be_applied_stops_the_node() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    let before = cluster.node(1).proposes("before");
    cluster.deliver();
    let [poison, after] = [POISON, "after"].map(|command| cluster.node(1).proposes(command));
    let read = cluster.node(1).is_asked_to_read();
    cluster.deliver();
    let node = cluster.node(1);
    match node.driver.halt() {
        Some(Halt::StateMachineFailed { id, reason }) => {
            assert_eq!((*id, reason.to_string().as_str()), (entry(2, 5), "poisoned"));
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(node.outcome(before), Some(Ok(1)));
    assert_eq!(
        (node.outcome(poison), node.outcome(after)),
        (None, None),
        "the caller of the driver answers them"
    );
    drop(node.sent());
    let late = [node.proposes("late"), node.is_asked_to_read()];
    receive(node, 2, append(9, entry(2, 3), &[9], 9));
    receive(node, 2, heartbeat(9, 9));
    for _ in 0..3 {
        node.timer_fires();
    }
    assert_eq!((node.sent(), node.applied(), node.driver.raft().commit_index()), (vec![], 3, LogIndex(5)));
    assert_eq!(
        (node.outcome(late[0]), node.read_outcome(late[1]), node.log.pending_writes()),
        (None, None, 0)
    );
    assert!(!matches!(node.read_outcome(read), Some(Ok(index)) if index > LogIndex(3)));
}

/// Regression test for convex#168: a node stops if its log reports an error. After that, the node writes
/// nothing to the log and acknowledges no entries.
#[test]
fn a_failed_log_stops_the_node() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    cluster.heartbeats(1, 1);
    let node = cluster.node(2);
    node.log_stalls = true;
    receive(node, 1, append(2, entry(2, 2), &[2], 2));
    node.settles();
    node.handles(Event::Log(LogEvent::Failed(Arc::new(io::Error::other("fdatasync: EIO")))));
    node.settles();
    assert_eq!(
        node.driver.halt().map(ToString::to_string).as_deref(),
        Some("log store failed: fdatasync: EIO")
    );
    drop(node.sent());
    receive(node, 1, append(2, entry(2, 3), &[2], 3));
    receive(node, 1, heartbeat(2, 3));
    node.timer_fires();
    assert_eq!((node.sent(), node.log.pending_writes(), node.applied()), (vec![], 1, 2));
}

/// If `Raft` halts because a leader contradicts a committed entry, the driver stops too.
#[test]
fn a_halt_of_the_core_stops_the_driver() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    cluster.heartbeats(1, 1);
    let node = cluster.node(2);
    receive(node, 3, append(9, entry(8, 2), &[9], 9));
    node.settles();
    assert_matches!(node.driver.halt(), Some(Halt::CommittedEntryContradicted { .. }));
}
