//! Tests transports with each other and with invalid peers, over in-memory streams with paused time and over
//! loopback TCP.

#![allow(clippy::unwrap_used, reason = "a helper that fails is a failed test")]

mod bad_input;
mod conformance;
mod greetings;
mod lanes;
mod members;
mod refusals;
mod snapshots;
mod support;
mod tcp;
