//! Compares the time and the user of each version with a model, after random writes, expiries, changes of users,
//! compactions, snapshots and restores. One member never loads a snapshot, and the others must agree with it.

use std::collections::BTreeMap;

use kv_client::command::{
    AccessChange, Command, Delete, Envelope, KeyRange, Keys, Operation, PasswordHash, Put, Transaction,
    UserId,
};
use kv_client::{TimeError, Trigger};
use raft_core::block::EntryKind;
use raft_core::state_machine::StateMachine;
use raft_core::testing::dice::Dice;

use super::{Broken, check_seeds, require};
use crate::store::export::{Export, Import};
use crate::store::revision_clock::MIN_PLAUSIBLE_TIME_MS;
use crate::store::testing::{Entry, apply_entry, snapshot};
use crate::store::{ChangeFilter, Keep, Store, VERSION_3, VERSION_7, VERSION_8, encode_header, set_stamped};

const NAMES: [&str; 3] = ["ann", "bob", "cat"];
const PASSWORD: PasswordHash = PasswordHash { iterations: 1, salt: [0; 16], hash: [0; 32] };

/// Enough for a bulk deletion.
const KEYS: u64 = 80;

type Stamp = (Option<u64>, Option<String>, Trigger);

const UNKNOWN: Stamp = (None, None, Trigger::Unknown);

struct World {
    members: [Store; 3],
    dice: Dice,
    now_ms: u64,
    is_upgraded: bool,
    /// What each revision must show.
    stamps: BTreeMap<u64, Stamp>,
    /// When each revision was really written.
    true_times: BTreeMap<u64, u64>,
}

fn key(number: u64) -> Vec<u8> {
    format!("{number:02}").into_bytes()
}

fn plain(stamp: &kv_client::Stamp) -> Stamp {
    (stamp.time_ms, stamp.user.clone(), stamp.trigger)
}

fn through_etcd_format(store: &Store) -> Option<Store> {
    let export = Export::new(store);
    let mut supplement = Vec::new();
    export.write_without_keys(&mut supplement).ok()?;
    let mut supplement = &supplement[..];
    let mut import = Import::new(&mut supplement, Keep::Everything).ok()?;
    export.visit(|record| import.add(record).ok_or_else(|| std::io::Error::other("refused"))).ok()?;
    Some(import.finish().ok()?.store)
}

impl World {
    fn revision(&self) -> u64 {
        self.members[0].stats().revision
    }

    fn apply(&mut self, name: Option<&str>, trigger: Trigger, command: &Command<'_>) {
        self.now_ms += self.dice.below(3) * self.dice.below(5000);
        let time_ms = (!self.dice.chance(30)).then_some(self.now_ms);
        let found = name.and_then(|name| self.members[0].access().find(name));
        let user = found.map_or(UserId::NONE, |(user, _)| user);
        let name = name.filter(|_| user != UserId::NONE).map(str::to_owned);
        let user = if trigger == Trigger::Expire { UserId::CLUSTER } else { user };
        let mut payload = encode_header(&Envelope { user, ..Envelope::default() }, false, time_ms).to_vec();
        set_stamped(&mut payload);
        command.encode(&mut payload).unwrap();
        let before = self.revision();
        for member in &mut self.members {
            apply_entry(member, Entry { kind: EntryKind::Normal, payload: payload.clone() });
        }
        if self.revision() > before {
            self.stamps
                .insert(self.revision(), if self.is_upgraded { (time_ms, name, trigger) } else { UNKNOWN });
            self.true_times.insert(self.revision(), self.now_ms);
        }
    }

    fn write(&mut self) {
        let first = self.dice.below(KEYS);
        let count = if self.dice.chance(200) { 1 + self.dice.below(KEYS - first) } else { 1 };
        let keys = Vec::from_iter((first..first + count).map(key));
        let lease = Some(self.dice.below(6).saturating_sub(3));
        let then = if self.dice.chance(200) {
            let keys = Keys::Range(KeyRange { start: &keys[0], end: &[] });
            vec![Operation::Delete(Delete { keys, previous: false })]
        } else {
            let put = |key| Operation::Put(Put { key, value: Some(b"value"), lease, previous: false });
            keys.iter().map(|key| put(key)).collect()
        };
        let name = self.dice.pick(&NAMES);
        self.apply(
            Some(name),
            Trigger::Write,
            &Command::Transaction(Transaction { then, ..Transaction::default() }),
        );
    }

    fn change_lease(&mut self) {
        let lease = 1 + self.dice.below(2);
        let name = Some(self.dice.pick(&NAMES));
        match self.members[0].lease(lease) {
            Some(known) if self.dice.chance(500) => {
                let expiry = Command::ExpireLeases { term: 1, leases: vec![(lease, known.granted)] };
                self.apply(None, Trigger::Expire, &expiry);
            }
            Some(_) => self.apply(name, Trigger::Revoke, &Command::RevokeLease { lease }),
            None => self.apply(name, Trigger::Write, &Command::GrantLease { lease, ttl_ms: 1000 }),
        }
    }

    fn change_user(&mut self) {
        let name = self.dice.pick(&NAMES).to_owned();
        let change = match self.dice.below(4) {
            0 => AccessChange::RemoveUser { name },
            1 => AccessChange::SetPassword { name, password: PASSWORD },
            _ => AccessChange::AddUser { name, password: None },
        };
        let command = Command::ChangeAccess { secret: Box::new([1; 32]), change: Box::new(change) };
        self.apply(None, Trigger::Write, &command);
    }

    fn compact(&mut self) {
        let revision = self.revision().saturating_sub(self.dice.below(20));
        self.apply(None, Trigger::Write, &Command::Compact { revision });
    }

    /// A restored cluster starts at an older version. It keeps stamping if it has ever done so.
    fn restore(&mut self) {
        let has_stamps = self.stamps.values().any(|stamp| *stamp != UNKNOWN);
        let version = if has_stamps { VERSION_3 } else { self.members[0].cluster_version() };
        let skipped = self.dice.below(2) * 1000;
        self.members.iter_mut().for_each(|member| member.continue_in_new_cluster(version, skipped));
    }

    fn reload(&mut self) -> Result<(), Broken> {
        let saved = snapshot(&self.members[1]);
        let loaded = self.members[1].restore(&mut &saved[..]);
        require("stamps are lost", loaded.is_ok(), || format!("a snapshot does not open: {loaded:?}"))?;
        let imported = through_etcd_format(&self.members[2]);
        require("stamps are lost", imported.is_some(), || {
            "a backup in etcd's format does not open".to_owned()
        })?;
        self.members[2] = imported.unwrap();
        let [first, others @ ..] = self.members.each_ref().map(snapshot);
        require("members disagree", others.iter().all(|other| *other == first), || {
            "their snapshots differ".to_owned()
        })?;
        require("a new format is written early", self.is_upgraded || first[1] < 7, || {
            format!("format {}", first[1])
        })
    }

    fn check_stamps(&self, member: &Store) -> Result<(), Broken> {
        let agrees = member.checkpoint() == self.members[0].checkpoint();
        require("members disagree", agrees, || "their hashes differ".to_owned())?;
        let filter = ChangeFilter { after: 0, before: u64::MAX, limit: 500, only_deletes: false };
        let changes = member.view(UserId::CLUSTER).unwrap().changes_of_prefix(b"", filter).revisions;
        let changes = changes.into_iter().map(|change| (change.revision, change.stamp));
        let keys = Vec::from_iter((0..KEYS).map(key));
        let stamps_at = |revision| member.stamps_of_keys(keys.iter().map(Vec::as_slice), revision);
        for (revision, stamp) in changes.chain(stamps_at(0)).chain(stamps_at(member.stats().oldest_revision))
        {
            let expected = &self.stamps[&revision];
            let detail = || format!("revision {revision} has {stamp:?}, expected {expected:?}");
            require("a stamp is wrong", plain(&stamp) == *expected, detail)?;
        }
        Ok(())
    }

    fn check_time(&self, member: &Store, time_ms: u64) -> Result<(), Broken> {
        let current =
            self.true_times.iter().rfind(|(_, time)| **time <= time_ms).map_or(1, |(revision, _)| *revision);
        let has_time = |revision| self.stamps.get(&revision).is_some_and(|stamp| stamp.0.is_some());
        let is_known = current >= member.stats().oldest_revision
            && (current == 1 || has_time(current))
            && (current == self.revision() || has_time(current + 1));
        let found = member.revision_at(time_ms, Some(self.now_ms));
        let is_right = match &found {
            Ok(revision) => is_known && *revision == current,
            Err(error) => {
                !is_known && matches!(error, TimeError::TooEarly { .. } | TimeError::Unknown { .. })
            }
        };
        require("a time finds the wrong revision", is_right, || {
            format!("{found:?} at {time_ms}, expected {current}")
        })
    }
}

fn run(seed: u64) -> Result<(), Broken> {
    let mut store = Store::new();
    store.continue_in_new_cluster(VERSION_7, 0);
    let mut world = World {
        members: [store.detached(), store.detached(), store],
        dice: Dice::new(seed, 0),
        now_ms: MIN_PLAUSIBLE_TIME_MS + 100_000,
        is_upgraded: false,
        stamps: BTreeMap::new(),
        true_times: BTreeMap::new(),
    };
    let upgrade_step = world.dice.below(2) * 30;
    for step in 0..200 {
        if step == upgrade_step {
            world.members.iter_mut().for_each(|member| member.continue_in_new_cluster(VERSION_8, 0));
            world.is_upgraded = true;
        }
        match world.dice.below(100) {
            0 => world.restore(),
            1..8 => world.reload()?,
            8..12 => world.compact(),
            12..24 => world.change_user(),
            24..40 => world.change_lease(),
            _ => world.write(),
        }
        let time_ms = world.now_ms - world.dice.below(3) * world.dice.below(30_000);
        for member in &world.members {
            world.check_stamps(member)?;
            world.check_time(member, time_ms)?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn times_and_users_equal_the_model_on_all_members() {
    check_seeds(30, run);
}
