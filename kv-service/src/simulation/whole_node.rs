//! Simulates clusters of whole nodes and their clients from a seed.
//!
//! Each node is the `Daemon` of `kvd`, with its service, both client APIs, the leader's tasks, the transport, the log
//! and the snapshots. Only the machine, the disk and the network are simulated. The [`ledger`] records what the cluster
//! commits, and the clients compare each response with it. Most scenarios inject random faults while the clients run.
//! Others test the procedures of a simulated [`operator`], a continuous [`backup`], replication over [`slow_links`], or a
//! [`preferred_leader`].
//!
//! `KV_SEEDS=COUNT` or `KV_SEEDS=FIRST..END` selects the seeds. `KV_SCENARIO=TEXT` runs only the seeds whose scenario
//! name contains `TEXT`. Set `KV_LOG=debug` to print the log when running a single seed.
//!
//! The module needs `--cfg tokio_unstable`, which `.cargo/config.toml` sets, to seed tokio's random numbers.

mod backup;
mod clients;
mod ended_calls;
mod faults;
mod ledger;
mod machine;
mod network;
mod node;
mod operator;
mod preferred_leader;
mod replacement;
mod scenario;
mod slow_links;
mod target;
mod world;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::panic;
use std::sync::Once;

use ledger::{Summary, Violation};
use parking_lot::Mutex;
use scenario::{
    IDLE_SCENARIOS, PREFERENCE_SCENARIOS, SCENARIOS, SILENT_SCENARIOS, SLOW_LINK_SCENARIOS, Scenario,
};
use world::World;

use super::store::{on_all_cores, seeds};

const DEFAULT_SEEDS: u64 = 9 * SCENARIOS.len() as u64;

/// The default number of seeds for the *silent* scenarios, which inject no faults and expect no node to report a
/// problem.
const DEFAULT_SILENT_SEEDS: u64 = 8 * SILENT_SCENARIOS.len() as u64;

thread_local! {
    /// The first panic of the current run. Recorded by a panic hook, because tokio catches panics in tasks.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

fn run(seed: u64, scenario: &'static Scenario) -> Result<Summary, Violation> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            PANIC.with_borrow_mut(|first| _ = first.get_or_insert(info.to_string()));
            print(info);
        }));
    });
    let result = panic::catch_unwind(|| World::new(seed, scenario).run());
    PANIC.take().map_or_else(|| result.unwrap(), |detail| Err(Violation { rule: "Panic", detail }))
}

/// Runs seeds in parallel until one fails, and returns the results by seed. Skips a seed unless its scenario name
/// contains `name_filter`.
fn run_all(
    scenarios: &'static [Scenario],
    seeds: Range<u64>,
    name_filter: &str,
) -> BTreeMap<u64, Result<Summary, Violation>> {
    let known = [SCENARIOS, SLOW_LINK_SCENARIOS, PREFERENCE_SCENARIOS, SILENT_SCENARIOS, IDLE_SCENARIOS];
    assert!(
        known.into_iter().flatten().any(|scenario| scenario.name.contains(name_filter)),
        "no scenario name contains `{name_filter}`"
    );
    let results = Mutex::new(BTreeMap::new());
    on_all_cores(seeds, |seed| {
        let scenario = Scenario::for_seed(seed, scenarios);
        if !scenario.name.contains(name_filter) {
            return ControlFlow::Continue(());
        }
        let result = run(seed, scenario);
        let flow = if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        results.lock().insert(seed, result);
        flow
    });
    results.into_inner()
}

/// Runs the seeds selected by `KV_SCENARIO`, and panics on a violation. Returns the total count of each event.
fn check(scenarios: &'static [Scenario], seeds: Range<u64>) -> BTreeMap<&'static str, u64> {
    if let Ok(filter) = std::env::var("KV_LOG") {
        _ = tracing_subscriber::fmt().with_env_filter(filter).without_time().with_test_writer().try_init();
    }
    let mut counts = BTreeMap::new();
    let scenario = std::env::var("KV_SCENARIO").unwrap_or_default();
    let results = run_all(scenarios, seeds.clone(), &scenario);
    let runs = results.len();
    for (seed, result) in results {
        let summary = result.unwrap_or_else(|Violation { rule, detail }| {
            // `cargo xtask bugs` reads this line.
            println!("\n{rule} after {} seeds", seed - seeds.start + 1);
            panic!(
                "{}: {detail}\nrepeat it with KV_SEEDS={seed}..{}",
                Scenario::for_seed(seed, scenarios).name,
                seed + 1
            );
        });
        summary.counts.into_iter().for_each(|(name, count)| *counts.entry(name).or_default() += count);
    }
    println!("{runs} seeds: {counts:#?}");
    counts
}

fn assert_each_happened(counts: &BTreeMap<&'static str, u64>, expected: &[&str]) {
    let missing: Vec<_> = expected.iter().filter(|name| !counts.contains_key(**name)).collect();
    assert!(missing.is_empty(), "these events never occurred in the simulation: {missing:?}");
}

#[test]
#[ignore = "slow"]
fn whole_nodes_keep_writing_on_slow_links() {
    check(SLOW_LINK_SCENARIOS, seeds(6 * SLOW_LINK_SCENARIOS.len() as u64));
}

#[test]
#[ignore = "slow"]
fn whole_nodes_keep_a_preferred_leader() {
    check(PREFERENCE_SCENARIOS, seeds(PREFERENCE_SCENARIOS.len() as u64));
}

#[test]
#[ignore = "slow"]
fn whole_nodes_keep_silent_in_correct_operation() {
    let seeds = seeds(DEFAULT_SILENT_SEEDS);
    let counts = check(SILENT_SCENARIOS, seeds.clone());
    if std::env::var("KV_SCENARIO").is_err() && seeds.end - seeds.start >= DEFAULT_SILENT_SEEDS {
        let expected = [
            "clean shutdowns of all",
            "days without a node",
            "moves",
            "moves back",
            "replacements",
            "finished trials",
            "restores",
            "repeated restores",
            "slow buckets",
            "idle periods",
        ];
        assert_each_happened(&counts, &expected);
    }
}

#[test]
#[ignore = "slow"]
fn a_node_that_idles_for_days_reports_no_problem() {
    check(IDLE_SCENARIOS, seeds(1));
}

#[test]
#[ignore = "slow"]
fn whole_nodes_keep_the_guarantees_of_etcd_under_faults() {
    let seeds = seeds(DEFAULT_SEEDS);
    let counts = check(SCENARIOS, seeds.clone());
    let scenario = std::env::var("KV_SCENARIO").unwrap_or_default();
    if scenario.is_empty() && seeds.end - seeds.start >= DEFAULT_SEEDS {
        let expected = [
            "writes",
            "writes across a leader change",
            "reads",
            "monotonic reads",
            "repeatable puts",
            "native writes",
            "native changes",
            "events",
            "fragments",
            "progress reports",
            "resumptions after a header",
            "compacted watches",
            "renewals",
            "reads beside a long command",
            "renewals beside a long command",
            "expired leases",
            "locks",
            "cancelled calls",
            "timed-out calls",
            "locks after a retry",
            "failed lock calls",
            "proclamations",
            "installed snapshots",
            "removed members",
            "adopted ids",
            "refused claims",
            "members that require a login",
            "moves",
            "recoveries",
            "superseded nodes",
            "rehearsals",
            "forgotten flags",
            "overrides",
            "drills",
            "copies",
            "old machines",
            "hanging majorities",
            "restores",
            "restores on each machine",
            "restores beside running members",
            "returns after a restore",
            "unstarted restores",
            "restore drills",
            "second restores",
            "wiped lone founders",
            "restored revisions",
            "restored times",
            "refused times of wrong clocks",
            "refused choices",
            "runs with removed full backups",
        ];
        assert_each_happened(&counts, &expected);
    }
}

#[test]
#[ignore = "slow"]
fn the_same_seed_gives_the_same_run() {
    let seeds = seeds(SCENARIOS.len() as u64);
    let first = run_all(SCENARIOS, seeds.clone(), "");
    let second = run_all(SCENARIOS, seeds, "");
    for (seed, summary) in &first {
        assert_eq!(summary.as_ref().unwrap(), second[seed].as_ref().unwrap(), "seed {seed}");
    }
    let mut traces: Vec<_> = first.values().flatten().map(|summary| summary.trace).collect();
    traces.dedup();
    assert_eq!(traces.len(), first.len(), "different seeds give different runs");
}
