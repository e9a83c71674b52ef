//! Starts, kills and stops the replicas of one run, and lends them to callers.

use std::cell::{Cell, RefCell};
use std::fmt::{Display, Write};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use kv_service_replica::{ExtraOptions, Options, StartError};
use tempfile::TempDir;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use crate::Violation;
use crate::network::Network;
use crate::node::{Binary, Node, with_replica};
use crate::schedule::{FOUNDERS, Outage, REPLICAS, Restart, Schedule, Target};
use crate::tally::Tally;

/// How long a dropped replica may keep its port and its directory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a fault that is aimed at the leader waits for one.
const ELECTION_WAIT: Duration = Duration::from_secs(1);

const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The place of one replica, which outlasts its restarts.
pub(crate) struct Slot {
    pub(crate) name: String,
    pub(crate) address: RefCell<String>,
    /// `Options::replicas`. Only a move updates it, so the other replicas must learn the new address by themselves.
    list: RefCell<Vec<String>>,
    binary: Cell<Binary>,
    timeout: Duration,
    running: watch::Sender<Option<Rc<Node>>>,
    /// Held from a replica's end until its next start.
    outage: Mutex<()>,
    is_retired: Cell<bool>,
    corrupted: Corrupted,
}

/// The name of the replica whose state the run has corrupted.
type Corrupted = Rc<RefCell<Option<String>>>;

impl Slot {
    /// Returns `None` if the replica is down, or ends during the call.
    pub(crate) async fn call<T>(&self, call: impl AsyncFnOnce(&Node) -> T) -> Option<T> {
        let mut running = self.running.subscribe();
        let node = running.borrow().clone()?;
        tokio::select! {
            biased;
            result = call(&node) => Some(result),
            _ = running.changed() => None,
        }
    }

    pub(crate) async fn wait_until_running(&self) {
        drop(self.running.subscribe().wait_for(Option::is_some).await);
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.borrow().is_some()
    }

    pub(crate) fn is_leader(&self) -> bool {
        let leads = |node: &Node| with_replica!(node, replica => replica.leaders().next().now_or_never());
        self.running.borrow().as_deref().and_then(leads).flatten().is_some_and(|now| now.is_leader)
    }

    /// Cancels the replica's calls, and takes it. Fails if the replica has halted or reports a divergence that the run
    /// has not caused.
    pub(crate) async fn take(&self) -> Result<Option<Node>, Violation> {
        let Some(node) = self.running.send_replace(None) else { return Ok(None) };
        while Rc::strong_count(&node) > 1 {
            tokio::task::yield_now().await;
        }
        let stopped = with_replica!(&*node, replica => replica.stopped().now_or_never());
        if let Some(stopped) = stopped.filter(|stopped| !stopped.is_orderly) {
            return Err(Violation { rule: "KeepsRunning", detail: format!("{}: {stopped}", self.name) });
        }
        let is_innocent = |name: &String| self.corrupted.borrow().as_ref() != Some(name);
        if let Some(difference) = with_replica!(&*node, replica => replica.difference())
            && difference.groups.iter().filter(|group| group.iter().any(is_innocent)).count() > 1
        {
            return Err(Violation { rule: "EqualStates", detail: format!("{}: {difference}", self.name) });
        }
        Ok(Rc::into_inner(node))
    }
}

pub(crate) struct Cluster {
    pub(crate) slots: Vec<Slot>,
    pub(crate) network: Arc<Network>,
    pub(crate) tally: Arc<Tally>,
    pub(crate) log: RefCell<String>,
    pub(crate) corrupted: Corrupted,
    seed: u64,
    began: Instant,
    dir: TempDir,
}

impl Cluster {
    pub(crate) fn new(schedule: &Schedule, tally: Arc<Tally>) -> Self {
        let network = Network::new(Arc::clone(&tally));
        let addresses: Vec<_> = (0..REPLICAS).map(|replica| network.new_address(replica)).collect();
        let corrupted = Corrupted::default();
        let slot = |replica: usize| Slot {
            name: format!("r{replica}"),
            address: RefCell::new(addresses[replica].clone()),
            list: RefCell::new(addresses[..FOUNDERS].to_vec()),
            binary: Cell::new(Binary { is_on_disk: schedule.is_on_disk, is_upgraded: replica >= FOUNDERS }),
            timeout: schedule.timeouts[replica],
            running: watch::Sender::new(None),
            outage: Mutex::new(()),
            is_retired: Cell::new(false),
            corrupted: Rc::clone(&corrupted),
        };
        Self {
            slots: (0..REPLICAS).map(slot).collect(),
            network,
            tally,
            log: RefCell::default(),
            corrupted,
            seed: schedule.seed,
            began: Instant::now(),
            dir: tempfile::tempdir().expect("a temporary directory"),
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub(crate) fn directory(&self, slot: &Slot) -> PathBuf {
        self.dir.path().join(&slot.name)
    }

    pub(crate) fn note(&self, text: impl Display) {
        tracing::info!(seed = self.seed, "{text}");
        _ = writeln!(self.log.borrow_mut(), "{:>9.2?} {text}", self.now());
    }

    pub(crate) fn note_problems(&self) {
        for slot in &self.slots {
            if let Some(node) = &*slot.running.borrow() {
                let problem = with_replica!(&**node, replica => replica.problem());
                self.note(format_args!("{} (leader: {}) reports {problem:?}", slot.name, slot.is_leader()));
            }
        }
    }

    pub(crate) async fn resolve(&self, target: Target) -> usize {
        if let Target::Replica(replica) = target {
            return replica;
        }
        let deadline = Instant::now() + ELECTION_WAIT;
        loop {
            match self.slots.iter().position(Slot::is_leader) {
                Some(leader) => return leader,
                None if Instant::now() >= deadline => return 0,
                None => sleep(RETRY_DELAY).await,
            }
        }
    }

    pub(crate) async fn start(&self, replica: usize) -> Result<(), Violation> {
        let slot = &self.slots[replica];
        let address = slot.address.borrow().parse().expect("an address");
        let mut options = Options::new(self.directory(slot), address, slot.list.borrow().iter());
        options.name.clone_from(&slot.name);
        // A replica that misses about a second of writes needs a snapshot.
        options.snapshots.every_bytes = 64 << 10;
        options.snapshots.alignment = 16;
        options.raft.retained_entries = 16;
        options.raft.max_lag_bytes = 4 << 10;
        let mut extra = ExtraOptions::default().with_connector(self.network.connector(replica));
        extra.timeout = slot.timeout;
        extra.log.segment_bytes = 256 << 10;
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        let node = loop {
            match Node::start(slot.binary.get(), options.clone(), extra.clone()).await {
                Ok(node) => break node,
                Err(error) if is_in_use(&error) && Instant::now() < deadline => {
                    sleep(RETRY_DELAY).await;
                }
                Err(error) => {
                    return Err(Violation { rule: "Restarts", detail: format!("{}: {error}", slot.name) });
                }
            }
        };
        let id = with_replica!(&node, replica => replica.node().status().await).map(|status| status.raft.id);
        self.note(format_args!("{} runs at {} as {id:?}", slot.name, options.address));
        slot.running.send_replace(Some(Rc::new(node)));
        Ok(())
    }

    /// Ends the replica, cleanly or by dropping it.
    async fn end(&self, slot: &Slot, is_clean: bool) -> Result<(), Violation> {
        let was_leader = slot.is_leader();
        let Some(node) = slot.take().await? else { return Ok(()) };
        self.note(format_args!("{} ends (clean: {is_clean}, leader: {was_leader})", slot.name));
        if is_clean {
            self.tally.count("clean stops");
            let stopped = with_replica!(node, replica => replica.stop().await);
            return stopped.map_err(|halt| Violation {
                rule: "KeepsRunning",
                detail: format!("{}: {halt}", slot.name),
            });
        }
        self.tally.count("kills");
        if was_leader {
            self.tally.count("kills of a leader");
        }
        Ok(())
    }

    pub(crate) async fn restart(&self, replica: usize, outage: Outage) -> Result<(), Violation> {
        let slot = &self.slots[replica];
        let _outage = slot.outage.lock().await;
        if slot.is_retired.get() {
            return Ok(());
        }
        self.end(slot, outage.is_clean).await?;
        sleep(outage.lasts).await;
        match outage.restart {
            Restart::Unchanged => {}
            Restart::Upgraded => slot.binary.set(Binary { is_upgraded: true, ..slot.binary.get() }),
            Restart::Moved => {
                let others = self.slots.iter().filter(|other| other.name != slot.name);
                slot.list.replace(others.map(|other| other.address.borrow().clone()).collect());
                slot.address.replace(self.network.new_address(replica));
                self.tally.count("moves");
            }
        }
        self.start(replica).await
    }

    /// Stops the replica for good.
    pub(crate) async fn retire(&self, slot: &Slot) -> Result<(), Violation> {
        let _outage = slot.outage.lock().await;
        slot.is_retired.set(true);
        self.end(slot, true).await
    }
}

/// A dropped replica releases its port and its locks in the background.
fn is_in_use(error: &StartError) -> bool {
    let text = error.to_string();
    ["in use", "is already open", "holds this lock"].iter().any(|phrase| text.contains(phrase))
}
