//! Runs the seeds, and reports those that fail.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, panic, thread};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::run;
use crate::schedule::Schedule;
use crate::tally::Tally;

/// The seeds of the short run.
const SHORT_RUN: Range<u64> = 0..4;

/// Every kind of event must occur within this many seeds. The short run continues up to here while one is missing.
const ENOUGH_SEEDS: u64 = 48;

/// Counts the panics on all threads, because tokio hides those of background tasks.
static PANICS: AtomicUsize = AtomicUsize::new(0);

/// A broken guarantee.
#[derive(Debug)]
pub(crate) struct Violation {
    pub(crate) rule: &'static str,
    pub(crate) detail: String,
}

#[test]
fn replicas_keep_their_guarantees_under_faults() {
    prepare_process();
    let tally = Tally::default();
    let history = env::var_os("KV_HISTORY").map(|path| File::create(path).unwrap());
    let requested = env::var("KV_SEEDS").ok().map(|text| parse_seeds(&text));
    let mut seeds = requested.clone().unwrap_or(SHORT_RUN);
    run_seeds(seeds.clone(), &tally, history.as_ref());
    while requested.is_none() && !tally.missing().is_empty() && seeds.end < ENOUGH_SEEDS {
        run_seeds(seeds.end..seeds.end + SHORT_RUN.end, &tally, history.as_ref());
        seeds.end += SHORT_RUN.end;
    }
    println!("seeds {seeds:?}: {tally}");
    assert_eq!(PANICS.load(Ordering::Relaxed), 0, "a background task has panicked");
    if seeds.end - seeds.start >= ENOUGH_SEEDS {
        assert_eq!(tally.missing(), BTreeSet::new(), "these events never occurred");
    }
}

fn prepare_process() {
    // Each cluster needs about 200 file descriptors.
    let maximum = getrlimit(Resource::Nofile).maximum;
    _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        report(panic);
    }));
    if let Ok(filter) = env::var("KV_LOG") {
        tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().init();
    }
}

fn parse_seeds(text: &str) -> Range<u64> {
    let number = |text: &str| text.parse().expect("KV_SEEDS is a count or a range");
    let (start, end) = text.split_once("..").unwrap_or(("0", text));
    number(start)..number(end)
}

/// Runs several seeds at once, because a seed mostly waits. Starts no further seed once one has failed.
fn run_seeds(seeds: Range<u64>, tally: &Tally, history: Option<&File>) {
    let parallel = env::var("KV_PARALLEL").map_or(8, |text| text.parse().expect("KV_PARALLEL is a number"));
    let remaining = Mutex::new(seeds.clone());
    let next_seed = || remaining.lock().expect("no panic holds the lock").next();
    let history = Mutex::new(history);
    let work = || {
        while let Some(seed) = next_seed() {
            let outcome = run::run(&Schedule::new(seed));
            tally.merge(&outcome.tally);
            if let Some(file) = &mut *history.lock().expect("no panic holds the lock") {
                file.write_all(outcome.porcupine_lines.as_bytes()).expect("KV_HISTORY is writable");
            }
            if let Err(violation) = outcome.verdict {
                while next_seed().is_some() {}
                return Some((seed, violation, outcome.log));
            }
        }
        None
    };
    let mut failures: Vec<_> = thread::scope(|scope| {
        let workers: Vec<_> = (0..parallel).map(|_| scope.spawn(work)).collect();
        workers.into_iter().filter_map(|worker| worker.join().expect("the run does not panic")).collect()
    });
    failures.sort_by_key(|(seed, ..)| *seed);
    for (seed, Violation { rule, detail }, log) in &failures {
        // `cargo xtask bugs` reads this line.
        println!("\n{rule} after {} seeds", seed - seeds.start + 1);
        println!("seed {seed}: {detail}\n{}what happened:\n{log}", Schedule::new(*seed));
        println!(
            "repeat with: KV_SEEDS={seed}..{} cargo xtask test --slow -p kv-service-replica -- --test {}",
            seed + 1,
            env!("CARGO_CRATE_NAME")
        );
    }
    assert!(failures.is_empty(), "{} seeds failed", failures.len());
}
