//! Tests nodes that have lost a snapshot, so that there is a gap between their newest intact snapshot and the
//! start of their log.

use std::assert_matches;

use raft_core::message::AppendOutcome;
use raft_core::{Effect, Input, LogIndex, Message, Options, RoleName};

use crate::support::{
    DriverNode, ELECTION_TIMEOUT, HEARTBEAT, Network, Peer, Settings, append_response, conflict, entry, id,
    matched, offer, options,
};

/// Creates a cluster that node 1 leads, with the last command in entry 5. Node 3 has two snapshots, which end
/// at entries 4 and 5, and has removed the entries through 4 from its log. The other nodes have no snapshots.
fn with_snapshots_on_3() -> Network<DriverNode> {
    let options = Options { retained_entries: 0, ..options() };
    let mut cluster = Network::with_settings(3, Settings { options, ..Settings::default() });
    cluster.elect(1);
    commit(&mut cluster, "a");
    for command in ["b", "c"] {
        commit(&mut cluster, command);
        take_snapshot(&mut cluster, 3);
    }
    cluster
}

fn commit(cluster: &mut Network<DriverNode>, command: &str) {
    cluster.node(1).proposes(command);
    cluster.deliver();
    cluster.heartbeats(1, 1);
}

fn take_snapshot(cluster: &mut Network<DriverNode>, node: u64) {
    cluster.node(node).driver.trigger_snapshot();
    cluster.deliver();
}

/// Restarts node 3 without its snapshots.
#[track_caller]
fn lose_snapshots(cluster: &mut Network<DriverNode>) {
    cluster.restart_without_snapshots(3, 2);
    let status = cluster.node(3).driver.raft().status();
    assert!(status.has_lost_snapshot() && status.base.index == LogIndex(4), "{status:?}");
}

#[test]
fn the_leader_sends_its_snapshot_and_the_follower_keeps_its_log() {
    let mut cluster = with_snapshots_on_3();
    take_snapshot(&mut cluster, 1);
    lose_snapshots(&mut cluster);
    commit(&mut cluster, "d");
    cluster.heartbeats(1, 1);
    assert_eq!(cluster.node(3).commands(), ["a", "b", "c", "d"]);
    let raft = cluster.node(3).driver.raft();
    assert_eq!((raft.snapshot().last.index, raft.status().first_hole), (LogIndex(5), None));
    assert_eq!(raft.configuration_index(), LogIndex(1), "the snapshot contains the members");
    cluster.restart(3);
    cluster.elect(3);
}

/// The leader takes a snapshot for node 3, although the leader's log still has all entries. Resending the
/// entries would not help, because a follower cannot store entries before the start of its log.
#[test]
fn a_leader_without_a_recent_snapshot_takes_one() {
    let mut cluster = with_snapshots_on_3();
    lose_snapshots(&mut cluster);
    cluster.heartbeats(1, 4);
    assert_eq!(cluster.node(3).commands(), ["a", "b", "c"]);
}

/// The leader is offering node 3 a snapshot that ends at entry 2. Node 3 then reports that it has lost a
/// snapshot that ended at entry 3. The offered snapshot is too old to replace the lost one, so the leader
/// takes a new snapshot.
#[test]
fn a_leader_asks_for_a_new_snapshot_while_it_offers_one_that_is_too_old() {
    let mut node = Peer::with_log(&[1]).with_options(Options { retained_entries: 0, ..options() }).elected();
    node.receives(2, matched(2, 2));
    node.receives(3, matched(2, 1));
    node.time_passes(ELECTION_TIMEOUT);
    node.takes_snapshot();
    node.proposes("a").unwrap();
    node.receives(2, matched(2, 3));
    node.step_without_effects(Input::Unreachable(id(3)));
    node.time_passes(HEARTBEAT);
    node.heartbeats();
    node.receives(3, conflict(2, 2, entry(1, 1)));
    assert_eq!(node.progress(3).state, "snapshot");
    node.receives(3, append_response(2, AppendOutcome::SnapshotLost { base: entry(2, 3) }));
    let is_request = |effect: &Effect| matches!(effect, Effect::CreateSnapshot { through: LogIndex(3) });
    assert!(node.effects().iter().any(is_request));
}

/// The leader repairs node 3 even if node 3 is needed for a quorum. Here node 2 is isolated and the leader
/// has restarted. Until the repair, the leader can commit nothing, and does not know which entries are
/// committed.
#[test]
fn a_node_is_repaired_even_if_the_quorum_depends_on_it() {
    let mut cluster = with_snapshots_on_3();
    cluster.isolate(2);
    lose_snapshots(&mut cluster);
    cluster.restart(1);
    cluster.elect(1);
    let proposal = cluster.node(1).proposes("d");
    cluster.heartbeats(1, 4);
    assert_matches!(cluster.node(1).outcome(proposal), Some(Ok(_)));
    assert_eq!(cluster.node(3).commands(), ["a", "b", "c", "d"]);
}

/// Invariant `no-append-without-snapshot`: a node that has lost its snapshot appends no entries until it has
/// stored a new snapshot.
#[test]
fn a_node_without_its_snapshot_neither_appends_nor_campaigns() {
    let mut cluster = with_snapshots_on_3();
    lose_snapshots(&mut cluster);
    cluster.node(1).snapshots_stall = true;
    cluster.isolate(2);
    let last = cluster.node(3).driver.raft().last_entry();
    let proposal = cluster.node(1).proposes("d");
    cluster.heartbeats(1, 30);
    assert_eq!((cluster.node(3).driver.raft().last_entry(), cluster.node(1).outcome(proposal)), (last, None));
    cluster.time_passes(ELECTION_TIMEOUT * 2);
    cluster.node(3).timer_fires();
    assert_eq!((cluster.node(3).role(), cluster.node(3).sent()), (RoleName::Follower, vec![]));
}

/// While node 3 waits for the leader's snapshot, the leader sends it no entries, because node 3 would discard
/// them.
#[test]
fn the_leader_does_not_resend_entries_while_it_takes_the_snapshot() {
    let mut cluster = with_snapshots_on_3();
    lose_snapshots(&mut cluster);
    cluster.node(1).snapshots_stall = true;
    cluster.heartbeats(1, 3);
    cluster.node(1).proposes("d");
    cluster.node(1).settles();
    let is_append = |(to, message): &(u64, Message)| *to == 3 && matches!(message, Message::AppendEntries(_));
    assert_eq!(cluster.node(1).sent().iter().filter(|sent| is_append(sent)).count(), 0);
    assert!(cluster.node(1).driver.raft().status().peers.iter().any(|peer| peer.has_hole));
}

/// The driver gives no access to the state machine until the new snapshot is loaded. The state machine is
/// empty until then, so a local read would wrongly find no data.
#[test]
fn the_state_is_not_readable_until_the_new_snapshot_is_loaded() {
    let mut cluster = with_snapshots_on_3();
    take_snapshot(&mut cluster, 1);
    lose_snapshots(&mut cluster);
    assert!(cluster.node(3).driver.state().is_none());
    cluster.node(3).snapshots_stall = true;
    cluster.heartbeats(1, 2);
    let node = cluster.node(3);
    assert!(node.snapshots.complete_next(), "the snapshot has arrived");
    node.flushes();
    assert!(!node.driver.raft().status().has_lost_snapshot() && node.driver.state().is_none());
    node.settles();
    assert_eq!(node.commands(), ["a", "b", "c"]);
}

/// A node refuses a snapshot that would leave a gap between the snapshot's last entry and the start of the
/// log.
#[test]
fn a_snapshot_that_ends_before_the_log_is_refused() {
    let mut node = Peer::with_log(&[1, 1, 1, 1, 1]);
    let base = entry(1, 4);
    let [too_old, recent_enough] = [entry(1, 3), base].map(|last| offer(2, node.snapshot_meta_at(last)));
    node.disk.log.compact(base.index);
    node.restarts();
    assert!(!node.accepts_snapshot(2, &too_old));
    let is_report = |message: &Message| matches!(message, Message::AppendEntriesResponse(response) if response.outcome == AppendOutcome::SnapshotLost { base });
    assert!(node.sent_to(2).iter().any(is_report));
    node.installs_snapshot(2, &recent_enough);
    assert_eq!((node.last(), node.raft.status().first_hole), (entry(1, 5), None));
}
