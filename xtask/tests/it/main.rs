//! Tests the exit status and the output of xtask. The tests use shell scripts instead of kvd and
//! kvctl, and small temporary workspaces.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cluster;
mod help;
mod tidy;
mod xtask;
