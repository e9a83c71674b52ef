//! The write rate bounds the log and the history, whatever the shape of the requests.

use std::sync::Arc;
use std::time::Duration;

use kv_client::command::{
    AccessChange, Command, Comparison, Delete, KeyRange, Keys, Operation, Put, Target, Transaction,
};

use super::{Added, TEAM, World, all_of, put};
use crate::simulation::store::{Broken, check_seeds, require};

const RATE: u64 = 40_000;
const SHAPES: u64 = 14;
const KEYS: u64 = 400;
const LEASES: u64 = 8;

/// Ten sessions per second are free.
const FREE_SESSION_INTERVAL: Duration = Duration::from_millis(100);

fn key(number: u64) -> String {
    format!("t/{number:04}")
}

impl World {
    /// Returns whether the request was admitted.
    fn propose_shape(&mut self, shape: u64) -> bool {
        let first = self.dice.below(KEYS);
        let keys = Vec::from_iter((first..first + 2 + self.dice.below(60)).map(key));
        let hot = key(self.dice.below(2));
        let value = vec![b'x'; self.dice.place(6000)];
        let lease = 1 + self.dice.below(LEASES);
        let range = KeyRange { start: keys[0].as_bytes(), end: keys[keys.len() - 1].as_bytes() };
        let delete_range = Operation::Delete(Delete { keys: Keys::Range(range), previous: false });
        let small_puts = Vec::from_iter(keys.iter().map(|key| put(key, b"1", 0)));
        let absent = format!("t/{}", "x".repeat(1500));
        let fails = Comparison::equal(absent.as_bytes(), Target::Value(&value));
        let append = Operation::Append { key: hot.as_bytes(), value: &value[..value.len() / 20] };
        let command = match shape {
            0 => all_of(small_puts),
            1 => all_of(vec![put(&hot, &value, 0)]),
            2 => all_of(vec![put(&keys[0], b"", 0)]),
            3 => Command::Transaction(Transaction::of(Operation::delete(hot.as_bytes())).when(fails)),
            4 => all_of(vec![Operation::delete(absent.as_bytes())]),
            5 => all_of(keys.iter().map(|key| Operation::delete(key.as_bytes())).collect()),
            6 => all_of(vec![delete_range]),
            7 => all_of(vec![append; 1 + self.dice.place(3)]),
            8 => {
                let keep = Put { key: keys[0].as_bytes(), value: None, lease: Some(0), previous: false };
                all_of(vec![Operation::Put(keep), Operation::Increment { key: b"t/count", delta: 1 }])
            }
            9 => Command::GrantLease { lease: 0, ttl_ms: 1000 },
            10 => Command::OpenSession,
            11 => {
                let nested = Transaction { or_else: small_puts, ..Transaction::default() };
                all_of(vec![Operation::Transaction(nested.when(fails))])
            }
            12 => Command::RevokeLease { lease },
            _ => {
                self.propose(&Command::GrantLease { lease, ttl_ms: 1000 });
                all_of(keys.iter().map(|key| put(key, &value[..value.len() / 50], lease)).collect())
            }
        };
        self.propose(&command)
    }

    /// Lets a user without limits write large values, which the team can then move into the history.
    fn refill(&mut self) {
        let first = self.dice.below(KEYS);
        let keys = Vec::from_iter((first..first + 100).map(key));
        let value = vec![b'x'; self.dice.place(1000)];
        self.without_limits(&all_of(keys.iter().map(|key| put(key, &value, 0)).collect()));
    }
}

impl Added {
    /// The manual's definition of a small delete.
    fn is_small_delete(&self) -> bool {
        let command = Command::parse_wide(&self.command).unwrap();
        let is_delete = matches!(command, Command::Transaction(_)) && !command.grows_store();
        is_delete && self.command.len() <= 1024 && self.removed_keys <= 16
    }

    fn is_revocation(&self) -> bool {
        matches!(Command::parse_wide(&self.command), Ok(Command::RevokeLease { .. }))
    }
}

/// Checks the periods that begin at a write for which `starts_period` holds.
fn check_periods(
    writes: &[&Added],
    bytes_of: impl Fn(&Added) -> u64,
    starts_period: impl Fn(usize) -> bool,
    allowance: u64,
) -> Result<(), Broken> {
    let mut total = 0;
    let mut lowest = f64::INFINITY;
    for (index, write) in writes.iter().enumerate() {
        let earned = (write.admitted_at - writes[0].admitted_at).as_secs_f64() * RATE as f64;
        if starts_period(index) {
            lowest = lowest.min(total as f64 - earned);
        }
        total += bytes_of(write);
        let excess = total as f64 - earned - lowest;
        require("WriteRate", excess <= allowance as f64 + 1.0, || {
            format!("{excess} bytes above the rate after write {index}, but only {allowance} are allowed")
        })?;
    }
    Ok(())
}

/// Checks what one leader has admitted.
fn check_term(added: &[Added], is_first_term: bool) -> Result<(), Broken> {
    let mut counted = Vec::new();
    let mut next_free_session_at = None;
    for write in added.iter().filter(|write| !write.is_small_delete()) {
        let opens_session = matches!(Command::parse(&write.command), Ok(Command::OpenSession));
        if opens_session && next_free_session_at.is_none_or(|at| at <= write.admitted_at) {
            next_free_session_at = Some(write.admitted_at + FREE_SESSION_INTERVAL);
        } else {
            counted.push(write);
        }
    }
    let (revocations, writes): (Vec<&Added>, Vec<&Added>) =
        counted.iter().partition(|write| write.is_revocation());
    let largest = |writes: &[&Added]| {
        writes.iter().map(|write| write.log_bytes.max(write.history_bytes)).max().unwrap_or(0)
    };
    let allowance = RATE + largest(&writes);
    check_periods(&writes, |write| write.log_bytes, |_| true, allowance)?;
    // A write in flight has paid for what the next one moves into the history, so no period begins between them.
    check_periods(&writes, |write| write.history_bytes, |index| writes[index].is_alone, allowance)?;
    if is_first_term {
        // Leased keys have paid for their removal, possibly long before.
        let allowance = allowance + largest(&revocations);
        check_periods(&counted, |write| write.history_bytes, |index| index == 0, allowance)?;
    }
    Ok(())
}

fn run(seed: u64) -> Result<(), Broken> {
    let mut world = World::new(seed);
    world.change(AccessChange::Limit { role: TEAM.to_owned(), bytes: None, write_rate: Some(RATE) });
    // With few shapes, one that pays too little cannot hide behind others that pay too much.
    let mut shapes = vec![seed % SHAPES];
    shapes.extend((0..seed / SHAPES % 4).map(|_| world.dice.below(SHAPES)));
    for term in 0..2 {
        world.accounts = Arc::default();
        for _ in 0..150 {
            if world.dice.chance(150) {
                world.refill();
            }
            world.now += world.dice.between(Duration::ZERO, Duration::from_millis(40));
            for _ in 0..world.dice.below(20) {
                let shape = world.dice.pick(&shapes);
                if !world.propose_shape(shape) {
                    break;
                }
            }
            while world.dice.chance(800) && world.apply_next() {}
        }
        let is_free = world.propose(&all_of(vec![Operation::delete(key(0).as_bytes())]));
        require("FreeDeletes", is_free, || "a small delete was refused".to_owned())?;
        world.settle();
        require("Progress", world.added.len() > 1, || "every write was refused".to_owned())?;
        check_term(&std::mem::take(&mut world.added), term == 0)?;
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn a_role_adds_no_more_to_the_log_and_the_history_than_its_rate() {
    check_seeds(2 * SHAPES, run);
}
