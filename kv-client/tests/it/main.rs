//! Tests the client library and `kvctl` with a fake cluster, whose faults the tests control.

#![allow(clippy::unwrap_used, reason = "a helper that fails is a failed test")]

mod access;
mod apply;
mod arguments;
mod deadlines;
mod failover;
mod fake;
mod hung_nodes;
mod import;
mod input;
mod kvctl;
mod leader;
mod leases;
mod link;
mod many_in_flight;
mod members;
mod output;
mod reads;
mod sessions;
mod shell;
mod slow_links;
mod txn;
