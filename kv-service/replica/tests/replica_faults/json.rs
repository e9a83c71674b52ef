//! The test of `main.rs`, for applications that encode their commands, states and records as JSON.

#[path = "../../../testkit/addresses.rs"]
mod addresses;
mod applications;
mod callers;
mod cluster;
mod corruption;
#[path = "json_encoding.rs"]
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
