//! Uses the names of the first release, as an old program does.

#![expect(deprecated, reason = "the tests cover the deprecated names")]

use raft_net::Counter;
use raft_net::handshake::Refusal;

use crate::support::{Node, Wires, heartbeat};

#[tokio::test(start_paused = true)]
async fn the_statistics_consist_of_counters() {
    let wires = Wires::default();
    let [mut one, mut two] = Node::start_cluster(&wires);
    one.send(2, heartbeat(1));
    two.message().await;
    assert_eq!(Counter::get(&two.transport.statistics().messages_received), 1);
}

#[test]
fn the_old_refusal_works_as_a_pattern() {
    assert!(matches!(Refusal::SameNode, Refusal::Oneself));
}
