//! Tests of the whole log, on simulated and real disks.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod bad_input;
mod conformance;
mod corruption;
mod crash;
mod direct;
mod example;
mod full_disk;
mod golden;
mod group_commit;
mod hook_fs;
mod inspection;
mod model;
mod skipping;
mod state;
mod step;
mod support;
mod thread;
mod world;
