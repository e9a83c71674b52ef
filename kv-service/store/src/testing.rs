//! Builds logs and stores for the tests of this crate and of the server.

#![allow(clippy::unwrap_used, reason = "a test should fail here")]

pub(crate) mod random_logs;
pub mod samples;

use kv_client::command::{
    AccessChange, Command, Envelope, Operation, Outcome, SessionTag, Transaction, UserId,
};
use raft_core::block::{Block, BlockBuilder, EntryKind};
use raft_core::state_machine::StateMachine;
use raft_core::types::{LogIndex, Term};

use super::{Access, Applied, Store};

/// An entry without an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub kind: EntryKind,
    pub payload: Vec<u8>,
}

impl Entry {
    pub fn command(tag: Option<SessionTag>, cluster_time_micros: u64, command: &Command<'_>) -> Self {
        let mut payload = Envelope { tag, cluster_time_micros, ..Envelope::default() }.to_bytes().to_vec();
        command.encode(&mut payload).unwrap();
        Self { kind: EntryKind::Normal, payload }
    }

    pub fn no_op() -> Self {
        Self { kind: EntryKind::NoOp, payload: Vec::new() }
    }
}

pub fn block(first: u64, entries: &[Entry]) -> Block {
    let mut builder = BlockBuilder::new();
    for entry in entries {
        builder.push(entry.kind, &[&entry.payload]);
    }
    builder.finish(LogIndex(first), Term(1)).unwrap()
}

/// Applies `entries` as one block.
pub fn apply_all(store: &mut Store, entries: &[Entry]) -> Vec<Applied> {
    let mut replies = Vec::new();
    if !entries.is_empty() {
        let block = block(store.stats().applied_index.next().0, entries);
        store.apply(&[block], &mut replies).unwrap();
    }
    replies
}

pub fn apply_entry(store: &mut Store, entry: Entry) -> Applied {
    apply_all(store, &[entry]).remove(0)
}

/// Applies one command without a session.
pub fn apply(store: &mut Store, command: &Command<'_>) -> Outcome {
    apply_at(store, 0, command)
}

/// Applies one command without a session, in term 1, at this cluster time in microseconds.
pub fn apply_at(store: &mut Store, time: u64, command: &Command<'_>) -> Outcome {
    apply_entry(store, Entry::command(None, time, command)).outcome
}

/// Builds a block of `commands` that starts at the store's next log index, without applying it.
pub fn next_block(store: &Store, commands: &[Command<'_>]) -> Block {
    let entries: Vec<_> = commands.iter().map(|command| Entry::command(None, 0, command)).collect();
    block(store.stats().applied_index.next().0, &entries)
}

/// Returns an empty store at cluster version 2.
pub fn store_of_version_2() -> Store {
    let mut store = Store::new();
    store.state.cluster_version = 2;
    store
}

/// Returns an `Access` with a single user, and the id of that user.
pub fn access_with_user(name: &str) -> (Access, UserId) {
    let (mut access, mut secret) = (Access::default(), [0; 32]);
    secret[..name.len()].copy_from_slice(name.as_bytes());
    let user = AccessChange::AddUser { name: name.to_owned(), password: None };
    access.change(5, &secret, &user).unwrap();
    (access, UserId(5))
}

pub fn single_op(operation: Operation<'_>) -> Command<'_> {
    Command::Transaction(Transaction::of(operation))
}

pub fn put<'a>(key: &'a [u8], value: &'a [u8]) -> Command<'a> {
    single_op(Operation::put(key, value))
}

pub fn value(store: &Store, key: &[u8]) -> Option<Vec<u8>> {
    store.get(key).map(|found| found.value.to_vec())
}

pub fn snapshot(store: &Store) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.freeze().write_to(&mut bytes).unwrap();
    bytes
}

pub fn restored(snapshot: &[u8]) -> Store {
    let mut store = Store::new();
    store.restore(&mut &snapshot[..]).unwrap();
    store
}
