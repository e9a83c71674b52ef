//! Runs an application in simulated clusters. Its state machine, [`Ledger`], replies with a `usize`.

use std::sync::Arc;

use raft_core::LogIndex;
use raft_core::testing::cluster::{
    Application, Command, REFUSED, Request, Service, Started, View, Violation,
};
use raft_core::testing::world::{Plan, Report, run_seed};

use crate::support::ledger::Ledger;

const SEEDS: std::ops::Range<u64> = 0..10;

/// Runs a [`Ledger`]. `reply_to_u64` converts its replies for the checker.
#[derive(Debug)]
struct LedgerApp {
    reply_to_u64: fn(&usize) -> u64,
    is_on_disk: bool,
}

impl Application for LedgerApp {
    fn start(&self) -> Started {
        Started::new(Ledger::default(), self.reply_to_u64, Box::new(Passive))
    }

    fn is_on_disk(&self) -> bool {
        self.is_on_disk
    }
}

/// A service that sends no requests of its own.
struct Passive;

impl Service for Passive {
    fn encode(&mut self, _: View, command: Command, _: Option<LogIndex>) -> Vec<u8> {
        command.client.to_string().into_bytes()
    }

    fn step(&mut self, _: View, _: Vec<(u64, bool)>, _: &mut Vec<Request>) -> Result<(), String> {
        Ok(())
    }

    fn is_idle(&self) -> bool {
        true
    }
}

fn run(seed: u64, reply_to_u64: fn(&usize) -> u64) -> Result<Report, Violation> {
    let mut plan = Plan::draw(seed).small();
    plan.setup.application = Some(Arc::new(LedgerApp { reply_to_u64, is_on_disk: false }));
    run_seed(seed, &plan)
}

/// A ledger has no sessions, so it executes a retry again. The checker accepts this if each reply counts as
/// [`REFUSED`].
#[test]
fn the_simulator_runs_a_state_machine_with_any_type_of_reply() {
    for seed in SEEDS {
        let report = run(seed, |_| REFUSED).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        assert!(report.tally.committed > 0, "seed {seed}");
    }
}

#[test]
fn the_converted_replies_show_that_a_command_takes_effect_twice() {
    let mut violations = SEEDS.filter_map(|seed| run(seed, |count| *count as u64).err());
    let violation = violations.next().expect("a client retries a command");
    assert!(violation.to_string().contains("ExactlyOnce"), "{violation}");
}

/// The checker verifies that a restarted node resumes applying right after the last entry in its on-disk state.
#[test]
#[ignore = "slow"]
fn a_state_on_disk_gets_each_entry_once_under_all_faults() {
    let seeds = std::env::var("KV_SEEDS").map_or(20, |count| count.parse().unwrap());
    let mut crashes = 0;
    for seed in 0..seeds {
        let mut plan = Plan::draw(seed);
        plan.setup.application = Some(Arc::new(LedgerApp { reply_to_u64: |_| REFUSED, is_on_disk: true }));
        crashes += run_seed(seed, &plan)
            .unwrap_or_else(|violation| panic!("seed {seed}: {violation}"))
            .tally
            .crashes;
    }
    assert!(crashes > seeds, "{crashes}");
}
