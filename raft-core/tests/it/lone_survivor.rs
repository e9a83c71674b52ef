//! Tests how one surviving node continues alone after its cluster has permanently lost a majority.

use raft_core::lone_survivor::recover_alone;
use raft_core::{ClusterId, RoleName};

use crate::support::{Disk, Peer, entry, id, options, voters};

/// The disk of node 1 after [`recover_alone`] has recovered it. `terms` has the terms of the old log entries.
fn recovered_disk(terms: &[u64]) -> Disk {
    let Disk { mut log, snapshot } = Disk::with_log(&voters(1..=3), terms);
    let recovery = recover_alone(id(1), &log.recovered(), &snapshot, ClusterId(99)).unwrap();
    log.apply(&recovery.write);
    Disk { log, snapshot }
}

#[test]
fn the_survivor_leads_alone_and_commits_its_whole_log() {
    let mut node = Peer::start(1, options(), recovered_disk(&[1, 1, 2]));
    assert_eq!(node.raft.hard_state().cluster_id, Some(ClusterId(99)));
    node.times_out();
    assert_eq!((node.role(), node.voters()), (RoleName::Leader, vec![1]));
    assert_eq!(
        (node.last(), node.commit()),
        (entry(4, 5), 5),
        "the old log, the new configuration, and a no-op"
    );
    node.proposes("new command").unwrap();
    assert_eq!(node.commit(), 6);
}
