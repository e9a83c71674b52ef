//! Tests transports against each other and against misbehaving peers. The tests use loopback TCP, or
//! in-memory streams with tokio's clock paused.

#![allow(clippy::unwrap_used, reason = "a helper that fails is a failed test")]

mod addresses;
mod bad_input;
mod certificates;
mod conformance;
mod example;
mod greetings;
mod keepalives;
mod lanes;
mod members;
mod refusals;
mod slow_peers;
mod snapshots;
mod support;
mod tcp;
