//! Runs simulated clusters with lost, repeated and reordered messages, partitions, crashes, pauses, disk
//! failures and membership changes. The simulator checks all safety properties after each step. The command
//! `cargo xtask sim` runs more seeds.

use std::process::Command;

use raft_core::testing::cluster::{Action, Delivery};
use raft_core::testing::replay::{replay, retrace};
use raft_core::testing::world::{Plan, RecordedRun, Step, record_seed, run_seed};

/// The seeds that the tests run. These runs take a few seconds in a debug build. CI runs more seeds in a
/// release build.
const SEEDS: std::ops::Range<u64> = 0..100;

/// The environment variable with which a test asks a second process to print the trace hash of a seed.
const PRINT_TRACE_OF: &str = "SIMULATION_PRINT_TRACE_OF";

fn short_plan(seed: u64) -> Plan {
    let mut plan = Plan::draw(seed);
    plan.events /= 4;
    plan
}

#[test]
#[ignore = "slow"]
fn no_seed_violates_a_safety_property() {
    let (mut elections, mut crashes, mut installs, mut reads, mut changes) = (0, 0, 0, 0, 0);
    for seed in SEEDS {
        let report =
            run_seed(seed, &short_plan(seed)).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        elections += report.tally.elections;
        crashes += report.tally.crashes;
        installs += report.tally.installs;
        reads += report.tally.reads;
        changes += report.tally.configurations;
    }
    // The test is useful only if the runs contain enough of these events.
    assert!(elections > 1_000 && crashes > 1_000, "{elections} elections, {crashes} crashes");
    assert!(installs > 100 && reads > 5_000, "{installs} snapshots installed, {reads} reads");
    assert!(changes > 100, "{changes} membership changes");
}

#[test]
fn a_seed_repeats_its_run() {
    for seed in 1_000..1_010 {
        let [first, second] = [(), ()].map(|()| run_seed(seed, &short_plan(seed)).unwrap());
        assert_eq!(first, second);
        let other = run_seed(seed + 1, &short_plan(seed + 1)).unwrap();
        assert_ne!(first.tally.trace_hash, other.tally.trace_hash);
    }
}

#[test]
fn a_seed_repeats_its_run_in_another_process() {
    const SEED: u64 = 1_017;
    let trace = run_seed(SEED, &short_plan(SEED)).unwrap().tally.trace_hash;
    if std::env::var(PRINT_TRACE_OF).is_ok_and(|seed| seed == SEED.to_string()) {
        println!("trace={trace}");
        return;
    }
    let name = "simulation::a_seed_repeats_its_run_in_another_process";
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args([name, "--exact", "--nocapture"]).env(PRINT_TRACE_OF, SEED.to_string());
    let output = String::from_utf8(child.output().unwrap().stdout).unwrap();
    assert!(output.contains(&format!("trace={trace}")), "{output}");
}

#[test]
fn a_recorded_run_replays_to_the_last_message() {
    for seed in 1_020..1_024 {
        let plan = short_plan(seed);
        let RecordedRun { outcome, recording } = record_seed(seed, &plan);
        let report = outcome.unwrap();
        assert_eq!(report, run_seed(seed, &plan).unwrap(), "recording does not change the run");
        assert_eq!(report.tally.trace_hash, recording.trace_hash());
        assert_eq!(retrace(&plan.setup, &recording), Ok(None));
    }
}

/// Two heartbeats of one leader may be identical except for `read_seq` and the send time. If a replay
/// delivers the wrong heartbeat, the replay must report that it differs from the recording.
#[test]
fn a_replay_detects_delivery_of_the_wrong_message() {
    let (seed, plan) = (1_020, short_plan(1_020));
    let mut recording = record_seed(seed, &plan).recording;
    let delivery = |at: &usize| match recording.steps[*at].action {
        Action::Deliver(delivery) => Some((recording.steps[*at].node, delivery)),
        _ => None,
    };
    // A recording can contain deliveries to nodes that are down. Such deliveries have no effect, so the test
    // ignores them.
    let happened = replay(&plan.setup, &recording.steps).happened;
    let arrives = |at: &usize| happened[*at] && delivery(at).is_some();
    let deliveries: Vec<usize> = (0..recording.steps.len()).filter(arrives).collect();
    let looks_alike = |early: Delivery, late: Delivery| {
        early.kind == "Heartbeat" && early.content == late.content && early.digest != late.digest
    };
    let (at, early) = deliveries
        .windows(200)
        .find_map(|window| {
            let (late, earlier) = window.split_last()?;
            let early = earlier.iter().find(|early| {
                let ((to, early), (late_to, late)) = (delivery(early).unwrap(), delivery(late).unwrap());
                (early.from, to) == (late.from, late_to) && looks_alike(early, late)
            });
            Some((*late, delivery(early?)?.1))
        })
        .unwrap();
    recording.steps[at].action = Action::Deliver(early);
    let diverged = retrace(&plan.setup, &recording).unwrap_err();
    assert_eq!(diverged.step, at + 1, "{diverged}");
}

#[test]
fn steps_that_a_replay_skips_have_no_effect() {
    let (seed, plan) = (1_021, short_plan(1_021));
    let recording = record_seed(seed, &plan).recording;
    let happened = replay(&plan.setup, &recording.steps).happened;
    let steps = recording.steps.iter().zip(&happened).filter(|(_, happened)| **happened);
    let steps: Vec<Step> = steps.map(|(step, _)| step.clone()).collect();
    assert!(steps.len() < recording.steps.len());
    assert_eq!(replay(&plan.setup, &steps).traces.last(), Some(&recording.trace_hash()));
}
