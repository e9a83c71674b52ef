//! Tests the store through the interface that the server uses.

mod commands;
mod conformance;
mod sessions;

use bytes::Bytes;
use kv_client::command::{
    AccessChange, Command, ENVELOPE_BYTES, Envelope, Operation, Outcome, SessionTag, Transaction,
};
use kv_service_store::testing::*;
use kv_service_store::{Applied, Store};
use raft_core::block::EntryKind;
use raft_core::state_machine::StateMachine;
