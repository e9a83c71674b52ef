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

/// Its clones share the list, and `metrics`, which is not part of the state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Vec<u64>", into = "Vec<u64>")]
struct SharedList<const MUTATES: bool> {
    list: Arc<parking_lot::Mutex<Vec<u64>>>,
    metrics: Arc<std::sync::atomic::AtomicU64>,
}

impl<const MUTATES: bool> From<Vec<u64>> for SharedList<MUTATES> {
    fn from(list: Vec<u64>) -> Self {
        Self { list: Arc::new(list.into()), metrics: Arc::default() }
    }
}

impl<const MUTATES: bool> From<SharedList<MUTATES>> for Vec<u64> {
    fn from(shared: SharedList<MUTATES>) -> Self {
        shared.list.lock().clone()
    }
}

impl<const MUTATES: bool> PartialEq for SharedList<MUTATES> {
    fn eq(&self, other: &Self) -> bool {
        Vec::from(self.clone()) == Vec::from(other.clone())
    }
}

impl<const MUTATES: bool> Application for SharedList<MUTATES> {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, number: u64) {
        self.metrics.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        match number {
            0 if MUTATES => self.list.lock().reverse(),
            0..20 => self.list = Arc::new(vec![number, number + 1].into()),
            _ => {}
        }
    }
}

fn run_one_seed<A: Comparable<Command = u64> + Default>() -> Result<Report, Failure> {
    let chart = tempfile::NamedTempFile::new().unwrap();
    Simulation::new(A::default, |dice, _| dice.below(40)).seeds(0..1).chart(chart.path()).run()
}

#[test]
fn clones_may_share_only_immutable_or_unserialized_data() {
    run_one_seed::<SharedList<false>>().unwrap();
    let failure = run_one_seed::<SharedList<true>>().unwrap_err();
    assert!(failure.cause == Cause::SharedState && failure.description.contains("(command: 0)"), "{failure}");
}

#[test]
fn a_digest_that_depends_on_the_order_of_a_hash_set_is_rejected() {
    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Parities(std::collections::HashSet<u64>);

    impl Application for Parities {
        type Command = u64;
        type Reply = ();

        fn apply(&mut self, number: u64) {
            self.0.insert(number % 2);
        }

        fn state_digest(&self, _: u32) -> Option<u64> {
            crate::digest_of(&format!("{self:?}"))
        }
    }

    let failure = run_one_seed::<Parities>().unwrap_err();
    assert!(failure.cause == Cause::Digest && failure.description.contains("BTreeSet"), "{failure}");
}

#[test]
fn an_unguarded_rule_for_an_aged_state_is_found_and_the_difference_is_shown() {
    /// Version 2 gives up on a job after fewer attempts, whatever the command's version.
    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Attempts<const VERSION: u32>(std::collections::BTreeMap<u64, Result<u8, String>>);

    impl<const VERSION: u32> Application for Attempts<VERSION> {
        type Command = u64;
        type Reply = ();
        const VERSION: u32 = VERSION;

        fn apply(&mut self, job: u64) {
            let attempts = self.0.entry(job).or_insert(Ok(0));
            match attempts {
                Ok(15) if VERSION == 2 && job >= 80 => *attempts = Err("given up".to_owned()),
                Ok(count) => *count += 1,
                Err(_) => {}
            }
        }

        fn old_version(_: u32) -> Option<crate::OldVersion<Self>> {
            Some(crate::OldVersion::commands(|job: u64| job, |job| Some(*job)))
        }
    }

    let chart = tempfile::NamedTempFile::new().unwrap();
    let upgrade = Simulation::new(Attempts::<2>::default, |dice, _| dice.below(100))
        .upgrade_from(Attempts::<1>::default, |dice, _| dice.below(100));
    let failure = upgrade.seeds(0..5).chart(chart.path()).run().unwrap_err();
    assert!(failure.cause == Cause::ChangedRule && failure.description.contains("given up"), "{failure}");
}
