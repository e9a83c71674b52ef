//! Runs clusters of `Replica` and `DiskReplica` on real directories and sockets, under overlapping faults.
//!
//! A seed determines the schedule of faults. Timing is real, so a failure may take several runs of its seed to recur.
//!
//! * `KV_SEEDS`: a count, or a range such as `17..18`.
//! * `KV_PARALLEL`: how many seeds run at once.
//! * `KV_HISTORY`: a file that receives the calls, for `xtask/porcupine`.
//! * `KV_LOG`: a filter for the replicas' log, such as `info`.
//!
//! `json.rs` runs the same test with another encoding.

#[path = "../../../testkit/addresses.rs"]
mod addresses;
mod applications;
mod callers;
mod cluster;
mod corruption;
mod encoding;
mod expectations;
mod history;
mod leader_tasks;
mod network;
mod node;
mod orderly_stop;
mod run;
mod schedule;
mod seeds;
mod session_clients;
mod tally;

use seeds::Violation;
