//! Uses the names of the first release, as an old program does.

#![expect(deprecated, reason = "the tests cover the deprecated names")]

use raft_core::configuration::MemberRole::{Incoming, Voter};
use raft_core::driver::{Event, RestoreJob, Restored};
use raft_core::marks::Mark;
use raft_core::recovery::{Recovery, RecoveryError, go_on_alone};
use raft_core::{ClusterId, Input, TransferError};

use crate::driver_snapshots::cluster_with_an_outdated_node;
use crate::support::{Disk, Peer, id, matched, members, voters};

#[test]
fn a_survivor_goes_on_alone() {
    let Disk { log, snapshot } = Disk::with_log(&voters(1..=3), &[1]);
    let Recovery { report, .. } = go_on_alone(id(1), &log.recovered(), &snapshot, ClusterId(9)).unwrap();
    assert_eq!((report.new_cluster, report.dropped.len()), (ClusterId(9), 2));
    let stranger = go_on_alone(id(4), &log.recovered(), &snapshot, ClusterId(9));
    assert!(matches!(stranger, Err(RecoveryError::NoMember { .. })));
}

#[test]
fn a_joint_configuration_is_left() {
    assert_eq!(members(&[(1, Voter), (2, Incoming)]).left(), voters(1..=2));
}

#[test]
fn a_leader_names_the_node_that_it_hands_over_to() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    assert_eq!(node.raft.handing_over_to(), None);
    node.transfers_to(Some(2)).unwrap();
    assert_eq!(node.raft.handing_over_to(), Some(id(2)));
}

#[test]
fn a_full_disk_is_stuck() {
    let mut node = Peer::with_log(&[1]);
    assert!(!node.raft.status().disk_is_stuck);
    node.step_without_effects(Input::DiskFull(true));
    assert!(node.raft.status().disk_is_stuck);
}

#[test]
fn old_variants_work_as_patterns() {
    assert!(matches!(TransferError::NoSuccessor, TransferError::Nobody));
    assert!(matches!(Mark::HoleFilled, Mark::HoleMended));
}

#[test]
fn a_restore_job_loads_the_snapshot_of_the_leader() {
    let [mut other, mut cluster] = [(); 2].map(|()| cluster_with_an_outdated_node());
    other.node(3).state_jobs_stall = true;
    other.heartbeats(1, 4);
    // While the test node holds a job, it leaves the next one in the driver.
    cluster.node(3).job = other.node(3).job.take();
    cluster.node(3).state_jobs_stall = true;
    cluster.heartbeats(1, 4);
    let job: RestoreJob<_> = cluster.node(3).driver.take_restore_job().unwrap();
    let restored: Restored<_> = job.run();
    cluster.node(3).handles(Event::Restored(restored));
    cluster.node(3).settles();
    assert_eq!(cluster.node(3).commands(), cluster.node(1).commands());
}
