//! Integration tests of raft-core.
//!
//! Some tests cite an issue or a pull request of another Raft implementation, such as `etcd#1234`. Such a
//! test checks that raft-core does not have the bug that is described there.

#![cfg(test)]

mod applications;
mod cache;
mod catch_up_cost;
mod connectivity;
mod corruption;
mod disk_full;
mod driver;
mod driver_failures;
mod driver_snapshots;
mod durability;
mod example;
mod exploration;
mod fingerprint;
mod high_latency;
mod known_bugs;
mod labs;
mod lease;
mod log_stores;
mod lone_survivor;
mod lost_entries;
mod lost_leaders;
mod lost_snapshots;
mod membership;
mod membership_faults;
mod node;
mod ongaro;
mod outdated_snapshots;
mod paper_5_1;
mod paper_5_2;
mod paper_5_3;
mod paper_5_3_flow_control;
mod paper_5_4;
mod paper_6;
mod paper_7;
mod paper_7_receiver;
mod paper_8;
mod quorums;
mod regressions;
mod repair;
mod scripts;
mod simulation;
mod slow_elections;
mod snapshot_stores;
mod start;
mod state_machines;
mod support;
mod transfer;
mod transports;
