//! A runaway writer cannot take a role beyond its byte limit and the reserve, and cannot prevent a failover.

use kv_client::command::{AccessChange, Command, Operation, Outcome};

use super::{TEAM, World, all_of, put};
use crate::simulation::store::{Broken, check_seeds, require};

const LIMIT: u64 = 100_000;
const RESERVE: u64 = 256 << 10;
const LARGE_BYTES: usize = 30_000;

const HOUR_LEASE: u64 = 1;
const SHORT_LEASE: u64 = 2;
const STANDBY_LEASE: u64 = 3;

/// The last kind of runaway writer is the only one that may prevent a failover.
const KINDS: u64 = 7;

impl World {
    fn used(&self) -> u64 {
        self.store.role_usage(|role| role == TEAM)[0].bytes
    }

    fn run_away(&mut self, kind: u64, step: u64) {
        let key = format!("t/data/{step}");
        let large = vec![b'x'; LARGE_BYTES];
        let small = &large[..self.dice.place(3000)];
        let command = match kind {
            0 => all_of(vec![put(&key, &large, 0)]),
            1 => all_of(vec![put(&key, small, 0)]),
            2 => all_of(vec![put(&key, small, HOUR_LEASE)]),
            3 => Command::GrantLease { lease: 0, ttl_ms: 3_600_000 },
            4 => all_of(vec![Operation::Append { key: b"t/data/log", value: small }]),
            5 => all_of(vec![Operation::delete(b"t/data/old"), put(&key, &large, 0)]),
            _ => all_of(vec![put(&key, small, SHORT_LEASE)]),
        };
        self.propose(&command);
    }

    fn must_pass(&mut self, what: &str, command: &Command<'_>) -> Result<(), Broken> {
        let is_admitted = self.propose(command);
        self.settle();
        let outcome = self.added.last().map(|added| added.outcome).filter(|_| is_admitted);
        let has_passed = matches!(outcome, Some(Outcome::Ran { .. } | Outcome::LeaseGranted { .. }));
        require("Recovery", has_passed, || format!("{what}: {outcome:?} at {} bytes", self.used()))
    }

    fn recover(&mut self, kinds: &[u64]) -> Result<(), Broken> {
        if !kinds.contains(&(KINDS - 1)) {
            self.must_pass("grant", &Command::GrantLease { lease: STANDBY_LEASE, ttl_ms: 30_000 })?;
            self.must_pass("election", &all_of(vec![put("t/db/leader", &[0; 4000 - 200], STANDBY_LEASE)]))?;
            if !kinds.contains(&4) {
                self.must_pass("first status", &all_of(vec![put("t/db/status", b"1", 0)]))?;
                self.must_pass("longer object", &all_of(vec![put("t/data/object", &[0; 12_000], 0)]))?;
            }
        }
        self.settle();
        for _ in 0..3 {
            self.propose(&all_of(vec![put("t/data/object", &[0; 9500], 0)]));
        }
        let in_flight = self.in_flight.len();
        // A role that is not full has no headroom to spare for this, so it may be told to retry.
        let is_full = self.used() >= LIMIT;
        require("Overwrites", in_flight == 3 || !is_full, || format!("only {in_flight} run at once"))?;
        self.settle();
        self.must_pass("shrinking", &all_of(vec![put("t/data/object", &[0; 9000], 0)]))?;
        self.must_pass(
            "renaming",
            &all_of(vec![Operation::delete(b"t/data/object"), put("t/data/second", &[0; 9000], 0)]),
        )
    }
}

fn run(seed: u64) -> Result<(), Broken> {
    let mut world = World::new(seed);
    world.change(AccessChange::Limit { role: TEAM.to_owned(), bytes: Some(LIMIT), write_rate: None });
    world.propose(&Command::GrantLease { lease: HOUR_LEASE, ttl_ms: 3_600_000 });
    world.propose(&Command::GrantLease { lease: SHORT_LEASE, ttl_ms: 30_000 });
    let large = vec![b'x'; LARGE_BYTES];
    let object = put("t/data/object", &large[..10_000], 0);
    world.without_limits(&all_of(vec![object, put("t/data/old", &large, 0), put("t/data/log", b"", 0)]));
    let kinds = [seed % KINDS, if seed < KINDS { seed } else { world.dice.below(KINDS) }];
    let reserve = if kinds.contains(&4) || kinds.contains(&(KINDS - 1)) { RESERVE } else { 0 };
    let mut ceiling = LIMIT + LARGE_BYTES as u64 + 200 + reserve;
    let overfill_at = world.dice.below(1000);
    for step in 0..700 {
        if step == overfill_at {
            let ballast = vec![0; 1 << 20];
            world.without_limits(&all_of(vec![put("t/ballast", &ballast, 0)]));
            ceiling = world.used() + reserve;
        }
        let kind = world.dice.pick(&kinds);
        world.run_away(kind, step);
        while world.dice.chance(400) && world.apply_next() {}
        let used = world.used();
        require("ByteLimit", used <= ceiling, || format!("{used} bytes, above {ceiling}, with {kinds:?}"))?;
    }
    world.settle();
    world.recover(&kinds)
}

#[test]
fn a_full_role_stays_within_its_reserve_and_can_recover() {
    check_seeds(2 * KINDS, run);
}
