//! Sends random requests of a limited role through the leader's accounts into a store, with several writes in flight, and
//! compares the limits with what the log and the store have really received.

mod rate;
mod size;

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::FutureExt;
use kv_client::command::{
    AccessChange, Command, Envelope, Operation, Outcome, PasswordHash, Permission, Put, ROOT, Transaction,
    UserId,
};
use raft_core::block::{BlockBuilder, EntryKind, ROW_BYTES};
use raft_core::state_machine::StateMachine;
use raft_core::testing::dice::Dice;
use raft_core::types::Term;
use tokio::time::Instant;

use crate::service::role_limits::{Charge, Lane, RoleAccounts, Unapplied, needs_charge};
use crate::store::{Activity, KEY_OVERHEAD_BYTES, Store, VERSION_7, encode_header};

const TEAM: &str = "team";
const PASSWORD: PasswordHash = PasswordHash { iterations: 1, salt: [0; 16], hash: [0; 32] };

/// A leader, and the user and role [`TEAM`], which may write the prefix `t/`.
struct World {
    store: Store,
    activity: Arc<Activity>,
    accounts: Arc<RoleAccounts>,
    user: UserId,
    in_flight: VecDeque<InFlight>,
    /// What the team's applied writes have added, in the order of their admission.
    added: Vec<Added>,
    dice: Dice,
    now: Instant,
}

struct InFlight {
    command: Vec<u8>,
    admitted_at: Instant,
    is_alone: bool,
    _held: (Option<Charge>, Unapplied),
}

/// What one entry has really added.
struct Added {
    command: Vec<u8>,
    admitted_at: Instant,
    /// Whether no earlier write was in flight when this one was admitted.
    is_alone: bool,
    log_bytes: u64,
    history_bytes: u64,
    removed_keys: u64,
    outcome: Outcome,
}

fn encode(command: &Command<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode_wide(&mut bytes).unwrap();
    bytes
}

fn put<'a>(key: &'a str, value: &'a [u8], lease: u64) -> Operation<'a> {
    Operation::Put(Put { key: key.as_bytes(), value: Some(value), lease: Some(lease), previous: false })
}

fn all_of(then: Vec<Operation<'_>>) -> Command<'_> {
    Command::Transaction(Transaction { then, ..Transaction::default() })
}

impl World {
    fn new(seed: u64) -> Self {
        let activity = Arc::<Activity>::default();
        let mut store = Store::new().with_activity(Arc::clone(&activity));
        store.continue_in_new_cluster(VERSION_7, 0);
        let mut world = Self {
            store,
            activity,
            accounts: Arc::default(),
            user: UserId::NONE,
            in_flight: VecDeque::new(),
            added: Vec::new(),
            dice: Dice::new(seed, 0),
            now: Instant::now(),
        };
        world.change(AccessChange::AddRole { name: TEAM.to_owned() });
        let permission = Permission { start: b"t/".to_vec(), end: b"t0".to_vec(), read: true, write: true };
        world.change(AccessChange::Permit { role: TEAM.to_owned(), permission });
        for name in [ROOT, TEAM] {
            world.change(AccessChange::AddUser { name: name.to_owned(), password: Some(PASSWORD) });
            world.change(AccessChange::GrantRole { user: name.to_owned(), role: name.to_owned() });
        }
        world.change(AccessChange::Enable);
        world.user = world.store.access().find(TEAM).unwrap().0;
        world
    }

    fn change(&mut self, change: AccessChange<PasswordHash>) {
        self.without_limits(&Command::ChangeAccess { secret: Box::new([1; 32]), change: Box::new(change) });
    }

    fn without_limits(&mut self, command: &Command<'_>) -> Added {
        self.settle();
        self.apply(UserId::CLUSTER, encode(command))
    }

    fn apply(&mut self, user: UserId, command: Vec<u8>) -> Added {
        let header = encode_header(&Envelope { user, ..Envelope::default() }, false, Some(1));
        let before = self.store.stats();
        let mut block = BlockBuilder::new();
        block.push(EntryKind::Normal, &[&header, &command]);
        let block = block.finish(before.applied_index.next(), Term(1)).unwrap();
        let mut replies = Vec::new();
        self.store.apply(&[block], &mut replies).unwrap();
        let after = self.store.stats();
        Added {
            admitted_at: self.now,
            is_alone: true,
            log_bytes: (ROW_BYTES + header.len() + command.len()) as u64,
            history_bytes: after.history_bytes - before.history_bytes,
            removed_keys: before.keys.saturating_sub(after.keys),
            outcome: replies[0].outcome,
            command,
        }
    }

    /// Applies the oldest write in flight. Returns false if there is none.
    fn apply_next(&mut self) -> bool {
        let Some(write) = self.in_flight.pop_front() else { return false };
        let added = self.apply(self.user, write.command);
        self.added.push(Added { admitted_at: write.admitted_at, is_alone: write.is_alone, ..added });
        true
    }

    fn settle(&mut self) {
        while self.apply_next() {}
    }

    /// Takes the steps of the service's admission control. Returns whether the write is now in flight.
    fn propose(&mut self, command: &Command<'_>) -> bool {
        let roles = self.activity.roles.of(self.user).unwrap();
        let encoded = encode(command);
        let grows = command.grows_store();
        let mut charge = None;
        let mut next_lane = needs_charge(&roles, grows).then(|| Lane::first(grows, command.copies_values()));
        while let Some(lane) = next_lane {
            let Some(turn) = self.accounts.turn(&roles, lane).now_or_never() else {
                assert!(self.apply_next(), "a write waits for its turn behind nothing");
                continue;
            };
            let measured = Charge::new(turn, &self.store, self.user, &encoded);
            next_lane = measured.next_lane();
            charge = next_lane.is_none().then_some(measured);
        }
        let operations = match command {
            Command::Transaction(transaction) => transaction.then.len() + transaction.or_else.len(),
            _ => 1,
        };
        let growth = if grows { encoded.len() as u64 + operations as u64 * KEY_OVERHEAD_BYTES } else { 0 };
        let Ok(unapplied) = self.accounts.admit(roles, growth, charge.as_ref(), self.now) else {
            return false;
        };
        self.in_flight.push_back(InFlight {
            command: encoded,
            admitted_at: self.now,
            is_alone: self.in_flight.is_empty(),
            _held: (charge, unapplied),
        });
        true
    }
}
