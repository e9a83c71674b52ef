//! Tests the store in simulated clusters, with every fault the simulator can inject. The simulated nodes also run the
//! time-dependent parts of the service: the cluster clock and lease expiry.
//!
//! Clients run transactions on several keys, through any node (module `commands`). Lease owners renew their leases
//! through the leader (module `server`), and compete for a lock (module `lock`). Watches read the changes from all
//! nodes. A simple model of the store executes the same log, and an oracle compares the nodes with this model.
//!
//! The environment variable `KV_SEEDS` sets the number of simulated clusters (default 100), or the
//! range of seeds to repeat, for example `42..43`.

mod commands;
mod initial_root;
mod limits;
mod lock;
mod oracle;
mod server;
mod stamps;
mod usage;

use std::io;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_client::command::Outcome;
use parking_lot::Mutex;
use raft_core::Options;
use raft_core::block::{Block, EntryRef};
use raft_core::snapshot::SnapshotView;
use raft_core::state_machine::{ApplyError, StateMachine};
use raft_core::testing::cluster::{Application, REFUSED, Started};
use raft_core::testing::hash::TraceHash;
use raft_core::testing::world::{Plan, run_seed};

use crate::store::{Applied, Store};
use oracle::Oracle;
use server::Server;

/// What `reply_hash` returns for a command that opens a session.
const SESSION_OPENED: u64 = 1;

/// The application that all nodes of one simulated cluster run.
#[derive(Debug)]
struct SimulatedApp {
    oracle: Arc<Mutex<Oracle>>,
    election_timeout: Duration,
}

impl SimulatedApp {
    fn new(options: &Options) -> Self {
        // `drift` is `None` if lease reads are disabled. The simulator then lets clocks jump and
        // drift without limit.
        let drift = options.lease.map(|lease| lease.max_drift_permille);
        Self { oracle: Arc::new(Mutex::new(Oracle::new(drift))), election_timeout: options.election_timeout }
    }
}

impl Application for SimulatedApp {
    fn start(&self) -> Started {
        let store = Arc::default();
        let machine = CheckedStore { store: Arc::clone(&store), oracle: Arc::clone(&self.oracle) };
        let server = Server::new(store, Arc::clone(&self.oracle), self.election_timeout);
        Started::new(machine, reply_hash, Box::new(server))
    }
}

/// The state machine of a simulated node. It shares the store with the node's `Server`, and has the oracle check each
/// reply.
struct CheckedStore {
    store: Arc<Mutex<Store>>,
    oracle: Arc<Mutex<Oracle>>,
}

impl StateMachine for CheckedStore {
    type Reply = Applied;

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<Applied>) -> Result<(), ApplyError> {
        let mut applied = Vec::new();
        self.store.lock().apply(batch, &mut applied)?;
        for (entry, applied) in batch.iter().flat_map(Block::entries).zip(&applied) {
            self.oracle.lock().check_reply(&entry, applied)?;
        }
        self.oracle.lock().check_hash(self.store.lock().checkpoint())?;
        replies.append(&mut applied);
        Ok(())
    }

    fn cost(&self, entry: &EntryRef<'_>) -> u64 {
        self.store.lock().cost(entry)
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        self.store.lock().freeze()
    }

    fn restore(&mut self, reader: &mut dyn io::Read) -> Result<(), ApplyError> {
        self.store.lock().restore(reader)
    }
}

fn reply_hash(applied: &Applied) -> u64 {
    match applied.outcome {
        Outcome::SessionOpened { .. } => SESSION_OPENED,
        Outcome::SequenceStale { .. } | Outcome::SessionUnknown { .. } | Outcome::Malformed => REFUSED,
        _ => {
            let mut hash = TraceHash::default();
            hash.add(applied.revision);
            format!("{:?} {:?}", applied.outcome, applied.results)
                .bytes()
                .for_each(|byte| hash.add(byte.into()));
            hash.value().max(2)
        }
    }
}

/// Parses the seed range from `KV_SEEDS`, which is `COUNT` or `FIRST..END`.
pub(crate) fn seeds(default_count: u64) -> Range<u64> {
    let text = std::env::var("KV_SEEDS").unwrap_or_else(|_| default_count.to_string());
    let (first, end) = text.split_once("..").unwrap_or(("0", &text));
    let number = |text: &str| text.parse().expect("KV_SEEDS is COUNT or FIRST..END");
    number(first)..number(end)
}

/// Calls `run` for each seed, using one thread per core. Starts no more seeds after a `Break`.
pub(crate) fn on_all_cores(seeds: Range<u64>, run: impl Fn(u64) -> ControlFlow<()> + Sync) {
    let next = AtomicU64::new(seeds.start);
    let work = || {
        while let seed = next.fetch_add(1, Ordering::Relaxed)
            && seed < seeds.end
        {
            if run(seed).is_break() {
                next.store(seeds.end, Ordering::Relaxed);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
}

/// A rule that a run has broken.
#[derive(Debug)]
struct Broken {
    rule: &'static str,
    detail: String,
}

fn require(rule: &'static str, holds: bool, detail: impl FnOnce() -> String) -> Result<(), Broken> {
    if holds { Ok(()) } else { Err(Broken { rule, detail: detail() }) }
}

/// Runs the seeds in order, and panics at the first that breaks a rule.
fn check_seeds(default_count: u64, run: impl Fn(u64) -> Result<(), Broken>) {
    for (seed, count) in seeds(default_count).zip(1_u64..) {
        if let Err(Broken { rule, detail }) = run(seed) {
            // `cargo xtask bugs` reads this line.
            println!("\n{rule} after {count} seeds");
            panic!("{detail}\nrepeat it with KV_SEEDS={seed}..{}", seed + 1);
        }
    }
}

/// Simulates one cluster. Returns how many writes the store refused because the writer had lost the lock.
fn run(seed: u64) -> u64 {
    let plan = Plan::draw(seed);
    let mut plan = if seed.is_multiple_of(2) { plan } else { plan.small() };
    let application = Arc::new(SimulatedApp::new(&plan.setup.options));
    plan.setup.application = Some(Arc::clone(&application) as _);
    run_seed(seed, &plan).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    application.oracle.lock().lock.refused
}

#[test]
#[ignore = "slow"]
fn transactions_watches_leases_and_locks_match_the_model_under_all_faults() {
    let seeds = seeds(100);
    let refused = AtomicU64::new(0);
    on_all_cores(seeds.clone(), |seed| {
        refused.fetch_add(run(seed), Ordering::Relaxed);
        ControlFlow::Continue(())
    });
    let (clusters, refused) = (seeds.end - seeds.start, refused.into_inner());
    println!("{clusters} clusters, {refused} refused writes of former lock holders");
    assert!(refused >= clusters / 10, "the lock changed hands too rarely");
}
