//! Compares each role's usage with a recount, after random writes, expiries, changed grants, snapshots and restores.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use kv_client::command::{
    AccessChange, Command, Delete, Envelope, KeyRange, Keys, Operation, Outcome, PasswordHash, Permission,
    Put, ROOT, Transaction, UserId,
};
use raft_core::block::{BlockBuilder, EntryKind};
use raft_core::state_machine::StateMachine;
use raft_core::testing::dice::Dice;
use raft_core::types::Term;

use super::{on_all_cores, seeds};
use crate::store::testing::snapshot;
use crate::store::{Activity, KEY_OVERHEAD_BYTES, Store, VERSION_3, VERSION_7};

const NAMES: [&str; 3] = ["ann", "bob", "cat"];
const PASSWORD: PasswordHash = PasswordHash { iterations: 1, salt: [0; 16], hash: [0; 32] };

/// Enough for a tree of three levels.
const KEYS: u64 = 3000;

struct World {
    store: Store,
    activity: Arc<Activity>,
    dice: Dice,
    /// The name of the user who granted each lease id last.
    granters: BTreeMap<u64, &'static str>,
}

fn key(number: u64) -> Vec<u8> {
    format!("{number:04}").into_bytes()
}

impl World {
    fn apply(&mut self, user: UserId, command: &Command<'_>) -> Outcome {
        let mut entry = Envelope { user, ..Envelope::default() }.to_bytes().to_vec();
        command.encode(&mut entry).unwrap();
        let (mut block, mut replies) = (BlockBuilder::new(), Vec::new());
        block.push(EntryKind::Normal, &[&entry]);
        let block = block.finish(self.store.stats().applied_index.next(), Term(1)).unwrap();
        self.store.apply(&[block], &mut replies).unwrap();
        replies[0].outcome
    }

    fn change(&mut self, change: AccessChange<PasswordHash>) {
        self.apply(
            UserId::CLUSTER,
            &Command::ChangeAccess { secret: Box::new([1; 32]), change: Box::new(change) },
        );
    }

    fn change_grants(&mut self) {
        let [name, role] = [(); 2].map(|()| self.dice.pick(&NAMES).to_owned());
        let start = key(self.dice.below(10) * KEYS / 10);
        let end = if self.dice.chance(200) { Vec::new() } else { key(self.dice.below(10) * KEYS / 10) };
        let change = match self.dice.below(20) {
            0..2 => AccessChange::AddUser { name, password: None },
            2..4 => AccessChange::AddRole { name: role },
            4..7 => AccessChange::GrantRole { user: name, role },
            7 => AccessChange::RevokeRole { user: name, role },
            8 => AccessChange::SetPassword { name, password: PASSWORD },
            9 if self.dice.chance(300) => AccessChange::RemoveUser { name },
            10 if self.dice.chance(300) => AccessChange::RemoveRole { name: role },
            9..13 => AccessChange::Forbid { role, start, end },
            13..17 => AccessChange::Permit {
                role,
                permission: Permission { start, end, read: true, write: self.dice.chance(800) },
            },
            _ => AccessChange::Limit { role, bytes: Some(self.dice.below(4) * 60_000), write_rate: None },
        };
        self.change(change);
    }

    fn write(&mut self) {
        let first = self.dice.below(KEYS);
        let keys = Vec::from_iter((first..first + 1 + self.dice.below(200)).map(key));
        let (value, lease) = (vec![0; self.dice.place(300)], Some(self.dice.below(8).saturating_sub(3)));
        let range = KeyRange { start: &keys[0], end: &keys[keys.len() - 1] };
        let then = match self.dice.below(10) {
            0 => vec![Operation::Delete(Delete { keys: Keys::Range(range), previous: false })],
            1 => keys.iter().step_by(3).map(|key| Operation::delete(key)).collect(),
            2 => vec![Operation::Append { key: &keys[0], value: &value }],
            _ => keys
                .iter()
                .map(|key| Operation::Put(Put { key, value: Some(&value), lease, previous: false }))
                .collect(),
        };
        self.apply(UserId::CLUSTER, &Command::Transaction(Transaction { then, ..Transaction::default() }));
    }

    fn change_leases(&mut self) {
        let (lease, name) = (1 + self.dice.below(8), self.dice.pick(&NAMES));
        match (self.store.lease(lease), self.store.access().find(name)) {
            (Some(known), _) if self.dice.chance(500) => {
                self.apply(
                    UserId::CLUSTER,
                    &Command::ExpireLeases { term: 1, leases: vec![(lease, known.granted)] },
                );
            }
            (Some(_), _) => _ = self.apply(UserId::CLUSTER, &Command::RevokeLease { lease }),
            (None, Some((user, _))) => {
                assert_eq!(
                    self.apply(user, &Command::GrantLease { lease, ttl_ms: 1000 }),
                    Outcome::LeaseGranted { lease }
                );
                self.granters.insert(lease, name);
            }
            (None, None) => {}
        }
    }

    /// Loads a snapshot, sometimes by way of a restore into a new cluster, which starts at an older version.
    fn restore(&mut self) {
        if self.dice.chance(500) {
            self.store.continue_in_new_cluster(VERSION_3, 0);
            self.store.restore(&mut &snapshot(&self.store)[..]).unwrap();
            self.store.continue_in_new_cluster(VERSION_7, 0);
        }
        let limits = self.store.access().limits().clone();
        self.store.restore(&mut &snapshot(&self.store)[..]).unwrap();
        assert_eq!(*self.store.access().limits(), limits);
    }

    fn recount(&self, role: &str) -> u64 {
        let access = self.store.access();
        let may_write = |key| {
            access.permissions_of(role).unwrap().iter().any(|known| known.write && known.keys().contains(key))
        };
        let keys = self
            .store
            .keys()
            .filter(|pair| may_write(pair.key))
            .map(|pair| (pair.key.len() + pair.value.len()) as u64);
        let holders = BTreeSet::from_iter(
            NAMES.into_iter().filter(|name| access.roles_of(name).is_some_and(|roles| roles.contains(role))),
        );
        let leases =
            self.store.leases().filter(|lease| holders.contains(self.granters[&lease.id])).map(|_| 0);
        keys.chain(leases).map(|bytes| bytes + KEY_OVERHEAD_BYTES).sum()
    }

    /// Returns how many times it has seen a full role.
    fn check(&self, seed: u64) -> u64 {
        let recounted = BTreeMap::from_iter(self.store.role_usage(|_| true).into_iter().map(|usage| {
            assert_eq!(usage.bytes, self.recount(&usage.role), "seed {seed}: {usage:?}");
            (usage.role, usage.bytes)
        }));
        let mut full = 0;
        let users = NAMES.iter().filter_map(|name| self.store.access().find(name));
        for gauges in users.filter_map(|(user, _)| self.activity.roles.of(user)) {
            for gauge in gauges.iter() {
                let (limit, measured, used) =
                    (gauge.limits.bytes, gauge.used.load(Relaxed), recounted[&gauge.role]);
                let holds = if measured >= limit {
                    used == measured
                } else {
                    used <= measured + (limit - measured) / 2
                };
                assert!(holds, "seed {seed}: {used} bytes, but {gauge:?}");
                full += u64::from(used >= limit);
            }
        }
        full
    }
}

fn run(seed: u64) -> u64 {
    let activity = Arc::<Activity>::default();
    let mut store = Store::new().with_activity(Arc::clone(&activity));
    store.continue_in_new_cluster(VERSION_7, 0);
    let mut world = World { store, activity, dice: Dice::new(seed, 0), granters: BTreeMap::new() };
    world.change(AccessChange::AddUser { name: ROOT.to_owned(), password: Some(PASSWORD) });
    world.change(AccessChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() });
    world.change(AccessChange::Enable);
    let step = |_| {
        match world.dice.below(100) {
            0 => world.restore(),
            1..4 => world.store.compact_to_newest(),
            4..40 => world.change_grants(),
            40..55 => world.change_leases(),
            _ => world.write(),
        }
        world.check(seed)
    };
    (0..400).map(step).sum()
}

#[test]
#[ignore = "slow"]
fn the_usage_of_each_role_equals_a_recount() {
    let full = std::sync::atomic::AtomicU64::new(0);
    on_all_cores(seeds(20), |seed| {
        full.fetch_add(run(seed), Relaxed);
        ControlFlow::Continue(())
    });
    assert!(full.into_inner() > 0, "no role reached its limit");
}
