use std::collections::HashMap;
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::*;

const CORRECT: u8 = 0;
const ITERATES_HASH_MAP: u8 = 1;
const READS_NANOSECONDS: u8 = 2;
const READS_SECONDS: u8 = 3;
const SKIPS_A_FIELD: u8 = 4;
const SKIPS_AN_UNCOMPARED_FIELD: u8 = 5;
const PANICS: u8 = 6;

/// An application that counts page visits. `FAULT` selects a deliberate bug from the constants above.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Visits<const FAULT: u8> {
    counts: HashMap<u64, u64>,
    #[serde(skip)]
    total: u64,
}

impl<const FAULT: u8> PartialEq for Visits<FAULT> {
    fn eq(&self, other: &Self) -> bool {
        self.counts == other.counts && (FAULT != SKIPS_A_FIELD || self.total == other.total)
    }
}

impl<const FAULT: u8> Application for Visits<FAULT> {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, page: u64) -> u64 {
        *self.counts.entry(page).or_default() += 1;
        self.total += 1;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        match FAULT {
            ITERATES_HASH_MAP => *self.counts.keys().next().unwrap(),
            READS_NANOSECONDS => now.subsec_nanos().into(),
            READS_SECONDS => now.as_secs(),
            SKIPS_AN_UNCOMPARED_FIELD => self.total,
            PANICS if self.counts[&page] == 3 => panic!("the third visit"),
            _ => self.counts[&page],
        }
    }
}

fn simulation<const FAULT: u8>() -> Simulation<Visits<FAULT>> {
    Simulation::new(Visits::default, |dice, _| dice.below(8))
}

/// Checks the cause, the text and the chart of a failure.
fn assert_fails<const FAULT: u8>(simulation: Simulation<Visits<FAULT>>, cause: Cause, message: &str) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("chart.html");
    let failure = simulation.chart(&path).run().unwrap_err();
    assert!(failure.cause == cause && failure.to_string().contains(message), "{failure}");
    assert_eq!(failure.chart.as_ref(), Some(&path));
    let chart = fs::read_to_string(path).unwrap();
    assert!(chart.contains("class=\"leader\"") && chart.contains("class=\"violation\""), "{chart}");
}

#[test]
#[ignore = "slow"]
fn correct_application_passes_and_seeds_are_reproducible() {
    let report = simulation::<CORRECT>().seeds(0..10).run().unwrap();
    assert!(report.commands > 1000 && report.crashes > 0 && report.restores > 0, "{report:?}");
    assert_eq!(simulation::<CORRECT>().seeds(0..10).run(), Ok(report));
}

#[test]
fn hash_map_order_and_clock_reads_are_reported_as_nondeterminism() {
    assert_fails(
        simulation::<ITERATES_HASH_MAP>(),
        Cause::Nondeterminism,
        "not deterministic: two replicas have different replies",
    );
    assert_fails(simulation::<READS_NANOSECONDS>(), Cause::Nondeterminism, "do not read a clock");
    assert_fails(simulation::<READS_SECONDS>().seeds(0..1), Cause::Nondeterminism, "not deterministic");
}

#[test]
fn field_missing_from_snapshots_is_detected() {
    assert_fails(
        simulation::<SKIPS_A_FIELD>(),
        Cause::Snapshot,
        "the snapshot is wrong: a loaded state differs",
    );
    assert_fails(simulation::<SKIPS_AN_UNCOMPARED_FIELD>(), Cause::Snapshot, "has loaded a snapshot");
}

#[test]
fn a_panic_and_a_broken_invariant_name_their_command() {
    assert_fails(simulation::<PANICS>(), Cause::Panic, "the third visit");
    let few_pages = simulation::<CORRECT>().invariant("few pages", |visits| visits.counts.len() < 8);
    assert_fails(few_pages, Cause::Invariant, "the invariant \"few pages\" does not hold after entry");
    let first_visit = simulation::<CORRECT>()
        .transition("new", |step| step.before.counts.contains_key(step.command) || *step.reply > 1);
    assert_fails(first_visit, Cause::Invariant, "reply: 1)");
}

#[test]
fn a_nan_is_not_reported_as_nondeterminism() {
    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Ratio(f64);

    impl Application for Ratio {
        type Command = f64;
        type Reply = ();

        fn apply(&mut self, divisor: f64) {
            self.0 /= divisor;
        }
    }

    let chart = tempfile::NamedTempFile::new().unwrap();
    let failure = Simulation::new(Ratio::default, |_, ratio| ratio.0).chart(chart.path()).run().unwrap_err();
    assert!(failure.description.contains("look for a NaN"), "{failure}");
}
