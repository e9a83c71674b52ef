//! The two threads of a node's continuous backup. One stores the entries. The other stores full backups and applies the
//! retention, so a long full backup never delays the entries.
//!
//! Only the leader writes. A follower checks at intervals that it can reach the target.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use raft_core::RoleName;
use raft_core::node::{Consistency, NodeHandle};
use raft_core::types::Term;
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::catalog::chains;
use super::full::{self, Checks, Need};
use super::health::{Health, Work};
use super::retention;
use super::shipping::Position;
use super::target::{Location, Target};
use crate::store::Store;
use crate::store::journal::{Journal, Moment, now_ms};

/// The time between two objects with entries, unless a segment is full sooner.
const SHIPPING_INTERVAL: Duration = Duration::from_secs(5);

/// The time between two looks at the role of the node and at the journal.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time between two checks of a follower.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// The longest time between two lists of all objects, which the retention needs.
const MAX_REVIEW_INTERVAL: Duration = Duration::from_secs(600);

const FAILURE_BACKOFF: Duration = Duration::from_secs(1);

/// The time for a read of the store.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The time for which a stopping node waits for the last entries to be stored.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// The value of `--backup-to`.
    pub(crate) target: PathBuf,
    pub(crate) retention: Duration,
    pub(crate) data_folder: PathBuf,
}

/// Dropping it tells the threads to end.
pub(crate) struct Archiver {
    shared: Arc<Shared>,
    /// Completes when the thread of the entries has ended.
    ended: oneshot::Receiver<()>,
}

struct Shared {
    settings: Settings,
    node: NodeHandle<Store>,
    journal: Journal,
    health: Health,
    is_stopping: AtomicBool,
    target: OnceLock<Box<dyn Target>>,
    current: Mutex<Option<Arc<Current>>>,
}

/// The chain that this node extends. The thread of the entries replaces this value after each error or election.
#[derive(Default)]
struct Current {
    chain: String,
    /// The size of the entries that were stored since this value was created.
    shipped_bytes: AtomicU64,
    /// Whether a full backup leads to the end of the chain.
    has_full: AtomicBool,
}

impl Archiver {
    pub(crate) fn start(settings: Settings, node: NodeHandle<Store>, journal: Journal) -> io::Result<Self> {
        let health = Health::new(settings.target.display().to_string());
        let (is_stopping, target, current) = Default::default();
        let shared = Arc::new(Shared { settings, node, journal, health, is_stopping, target, current });
        let ((running, ended), for_entries, for_full) =
            (oneshot::channel(), Arc::clone(&shared), Arc::clone(&shared));
        let archiver = Self { shared, ended };
        thread::Builder::new().name("kv-backup".to_owned()).spawn(move || {
            let _until_the_end = running;
            for_entries.run_entries();
        })?;
        thread::Builder::new()
            .name("kv-backup-full".to_owned())
            .spawn(move || for_full.run_full_backups())?;
        Ok(archiver)
    }

    pub(crate) fn health(&self) -> Health {
        self.shared.health.clone()
    }

    /// Lets a leader store its last entries.
    pub(crate) async fn stop(mut self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        _ = timeout(STOP_TIMEOUT, &mut self.ended).await;
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    /// Waits until `time` has passed, or `is_due` holds. Returns `false` if the node stops.
    fn wait(&self, time: Duration, is_due: impl Fn() -> bool) -> bool {
        let start = Instant::now();
        while !self.is_stopping.load(Ordering::Relaxed) {
            if start.elapsed() >= time || is_due() {
                return true;
            }
            thread::sleep(POLL_INTERVAL);
        }
        false
    }

    /// The term in which this node leads, and the folder of its cluster.
    fn leadership(&self) -> Option<(Term, String)> {
        let observed = self.node.observe();
        let seen = observed.borrow();
        let cluster = seen.cluster_id.filter(|_| seen.role == RoleName::Leader && seen.own_term_committed)?;
        Some((seen.term, cluster.to_string()))
    }

    fn current(&self) -> Option<Arc<Current>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_current(&self, current: Option<Arc<Current>>) {
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = current;
    }

    /// Returns `None` if the node does not answer, for example because it no longer leads.
    fn read<R: Send + 'static>(
        &self,
        consistency: Consistency,
        look: fn(&Store) -> R,
    ) -> io::Result<Option<R>> {
        let read = async { timeout(READ_TIMEOUT, self.node.read(consistency, look)).await.ok()?.ok() };
        Ok(Builder::new_current_thread().enable_time().build()?.block_on(read))
    }

    fn open(&self) -> io::Result<&dyn Target> {
        if let Some(target) = self.target.get() {
            return Ok(&**target);
        }
        let location = Location::parse(&self.settings.target).map_err(io::Error::other)?;
        location.create_once(&self.settings.data_folder)?;
        let target = location.open(Some(&self.settings.data_folder))?;
        Ok(&**self.target.get_or_init(|| target))
    }

    fn run_entries(&self) {
        let mut backoff = Duration::ZERO;
        while self.wait(backoff, || false) {
            let result = self.open().and_then(|target| match self.leadership() {
                Some(leadership) => self.lead(target, &leadership),
                None => self.follow(target),
            });
            self.set_current(None);
            backoff = if result.is_err() { FAILURE_BACKOFF } else { Duration::ZERO };
            if let Err(error) = result {
                self.health.record(Work::Entries, Some(error.to_string()));
                if self.leadership().is_none() {
                    self.health.complete_at(Instant::now());
                }
            }
        }
    }

    fn follow(&self, target: &dyn Target) -> io::Result<()> {
        target.list("probe")?;
        self.health.record(Work::Entries, None);
        self.health.record(Work::FullBackups, None);
        self.wait(PROBE_INTERVAL, || {
            self.health.complete_at(Instant::now());
            self.leadership().is_some()
        });
        Ok(())
    }

    /// Stores entries until the leadership ends, and then those that this node has applied by that time.
    fn lead(&self, target: &dyn Target, leadership: &(Term, String)) -> io::Result<()> {
        let (_, cluster) = leadership;
        let listed = chains(target, cluster)?;
        if self.read(Consistency::Linearizable, |_| ())?.is_none() {
            self.wait(FAILURE_BACKOFF, || false);
            return Ok(());
        }
        target.remove_unfinished(cluster)?;
        let mut position = Position::find(target, cluster, &listed, &self.journal)?;
        drop(listed);
        let current = Arc::new(Current { chain: position.chain.clone(), ..Current::default() });
        let has_ended = || self.leadership().as_ref() != Some(leadership);
        let mut is_last = false;
        loop {
            let (began, had_full) = (Instant::now(), current.has_full.load(Ordering::Relaxed));
            let bytes = position.ship(target, &self.journal, self.journal.last())?;
            current.shipped_bytes.fetch_add(bytes, Ordering::Relaxed);
            self.set_current(Some(Arc::clone(&current)));
            self.health.record(Work::Entries, None);
            if had_full {
                self.health.complete_at(began);
            }
            if is_last {
                return Ok(());
            }
            let is_due = || {
                has_ended()
                    || self.journal.is_closed(position.next())
                    || had_full != current.has_full.load(Ordering::Relaxed)
            };
            is_last = !self.wait(SHIPPING_INTERVAL.saturating_sub(began.elapsed()), is_due) || has_ended();
        }
    }

    /// Also runs while no entries can be stored, because a full target needs the retention to make space.
    fn run_full_backups(&self) {
        while self.wait(POLL_INTERVAL, || false)
            && !matches!(self.read(Consistency::Linearizable, |_| ()), Ok(Some(())))
        {}
        self.journal.set_caught_up();
        let mut checks = Checks::default();
        let leading = || self.target.get().zip(self.leadership());
        while self.wait(Duration::MAX, || leading().is_some()) {
            let (Some((target, (_, cluster))), current) = (leading(), self.current()) else { continue };
            let shipped_bytes =
                || current.as_ref().map_or(0, |current| current.shipped_bytes.load(Ordering::Relaxed));
            let (began, before) = (Instant::now(), shipped_bytes());
            let result = self.review(&**target, &cluster, current.as_deref(), &mut checks);
            self.health.record(Work::FullBackups, result.as_ref().err().map(ToString::to_string));
            let is_replaced =
                || self.current().as_ref().map(Arc::as_ptr) != current.as_ref().map(Arc::as_ptr);
            match result {
                Ok(bytes) => self.wait((self.settings.retention / 10).min(MAX_REVIEW_INTERVAL), || {
                    shipped_bytes() - before >= bytes || is_replaced()
                }),
                // Failed attempts take at most a quarter of the time, because each can encode the whole store.
                Err(_) => {
                    self.wait(FAILURE_BACKOFF.max(3 * began.elapsed()).min(MAX_REVIEW_INTERVAL), || false)
                }
            };
        }
    }

    /// Applies the retention, and stores a full backup if one is due. Returns the size of the entries after which the
    /// next review is due.
    fn review(
        &self,
        target: &dyn Target,
        cluster: &str,
        current: Option<&Current>,
        checks: &mut Checks,
    ) -> io::Result<u64> {
        let (listed, keep) = (chains(target, cluster)?, self.settings.retention);
        let cutoff_ms = now_ms().saturating_sub(u64::try_from(keep.as_millis()).unwrap_or(u64::MAX));
        let removal =
            retention::apply(target, checks, &listed, current.map(|current| &*current.chain), cutoff_ms)
                .map_err(|error| io::Error::other(format!("cannot remove old objects: {error}")));
        let Some(current) = current else { return removal.map(|()| u64::MAX) };
        // A target that forbids the removal still gets its full backups.
        let own = listed.iter().find(|chain| chain.folder == current.chain);
        let need = own.map_or(Need::First, |chain| full::need(chain, now_ms(), keep));
        current.has_full.store(need != Need::First, Ordering::Relaxed);
        if let (Need::After(bytes), Some(newest)) = (need, own.and_then(|chain| chain.fulls.last())) {
            // The leader that has stored it may have ended before its own check.
            if checks.is_newest_intact(target, newest)? {
                return removal.map(|()| bytes);
            }
            current.has_full.store(false, Ordering::Relaxed);
        }
        let copy = self.read(Consistency::Serializable, |store| (store.clone(), Moment::now(store)))?;
        let copy = copy.ok_or_else(|| io::Error::other("the store is not available"))?;
        let object = full::store(target, &current.chain, copy, &self.settings.data_folder)?;
        if !checks.is_newest_intact(target, &object)? {
            target.remove(&[&object.key])?;
            return Err(io::Error::other(format!("the target has damaged the new object {}", object.key)));
        }
        tracing::info!(revision = object.end.revision, bytes = object.bytes, "stored a full backup");
        current.has_full.store(true, Ordering::Relaxed);
        removal.map(|()| full::entries_bytes(&object))
    }
}
