//! State shared by a node's three continuous backup tasks. The shipper uploads log entries, the maintenance task takes
//! full backups, and the monitor checks the *target* (the backup directory or bucket).
//!
//! The tasks are async. Every access to the target runs on a blocking thread, so a hung target delays nothing else.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use raft_core::RoleName;
use raft_core::node::{Consistency, NodeHandle};
use raft_core::types::Term;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::entries::Mark;
use super::health::{Health, Warning};
use super::host::OpenTarget;
use super::names::Directory;
use super::target::Target;
use super::upload_cursor::Writer;
use super::vanished::Witness;
use crate::config::BackupConfig;
use crate::store::Store;
use crate::store::journal::Journal;
use crate::store::wall_clock::{TOLERANCE_MS, WallClock};
use crate::tasks::clock::ClusterClock;

/// How often to poll the node's role and journal.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const READ_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Shared {
    pub(super) settings: BackupConfig,
    pub(super) node: NodeHandle<Store>,
    pub(super) journal: Journal,
    pub(super) clock: WallClock,
    pub(super) cluster_clock: ClusterClock,
    pub(super) health: Health,
    pub(super) opener: OpenTarget,
    pub(super) target: OnceLock<Arc<dyn Target>>,
    /// Whether [`Target::prepare`] has succeeded.
    pub(super) is_target_prepared: AtomicBool,
    pub(super) witness: Witness,
    /// The seed of the next random number.
    pub(super) seed: AtomicU64,
    pub(super) is_stopping: watch::Sender<bool>,
    pub(super) active_chain: Mutex<Option<Arc<ActiveChain>>>,
    /// The final mark (idle heartbeat), taken during shutdown while the leader still had a quorum.
    pub(super) final_mark: Mutex<Option<Mark>>,
}

/// The chain that this leader is extending. The shipper replaces it whenever it resets its upload position.
#[derive(Default)]
pub(super) struct ActiveChain {
    pub(super) progress: Mutex<UploadProgress>,
    /// The key of the full backup from which the end of the chain can be restored, if there is one.
    pub(super) full_backup: Mutex<Option<String>>,
    /// Whether the maintenance task is waiting for entries to be uploaded so that it can store a full backup.
    pub(super) flush_requested: AtomicBool,
}

impl ActiveChain {
    pub(super) fn has_full(&self) -> bool {
        self.full_backup.lock().is_some()
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct UploadProgress {
    /// The path of the directory with the last object.
    pub(super) directory: String,
    pub(super) index: u64,
    pub(super) time_ms: u64,
    /// Uncompressed bytes of entries uploaded since the upload position was last reset.
    pub(super) bytes: u64,
}

/// This node's term as leader, and its cluster's directory in the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Leadership {
    pub(super) term: Term,
    pub(super) cluster: String,
}

impl Shared {
    /// Waits up to `max_wait` for `condition` to hold. Returns `false` if the node is shutting down.
    pub(super) async fn wait(&self, max_wait: Duration, condition: impl Fn() -> bool) -> bool {
        let start = Instant::now();
        let mut stopping = self.is_stopping.subscribe();
        let due = async {
            while start.elapsed() < max_wait && !condition() {
                sleep(POLL_INTERVAL.min(max_wait.saturating_sub(start.elapsed()))).await;
            }
        };
        tokio::select! {
            biased;
            _ = stopping.wait_for(|is_stopping| *is_stopping) => false,
            () = due => true,
        }
    }

    pub(super) fn cluster(&self) -> Option<String> {
        self.node.observe().borrow().cluster_id.map(|id| id.to_string())
    }

    pub(super) fn leadership(&self) -> Option<Leadership> {
        let observed = self.node.observe();
        let state = observed.borrow();
        let cluster =
            state.cluster_id.filter(|_| state.role == RoleName::Leader && state.own_term_committed)?;
        Some(Leadership { term: state.term, cluster: cluster.to_string() })
    }

    pub(super) fn active_chain(&self) -> Option<Arc<ActiveChain>> {
        self.active_chain.lock().clone()
    }

    /// Reads from the store. Returns `None` on timeout or failure, for example after losing leadership.
    pub(super) async fn read<R: Send + 'static>(
        &self,
        consistency: Consistency,
        query: fn(&Store) -> R,
    ) -> Option<R> {
        timeout(READ_TIMEOUT, self.node.read(consistency, query)).await.ok()?.ok()
    }

    /// Returns the target without preparing it for uploads. May block.
    pub(super) fn open_target(&self) -> io::Result<&dyn Target> {
        if let Some(target) = self.target.get() {
            return Ok(&**target);
        }
        let opened = (self.opener)()?;
        Ok(&**self.target.get_or_init(|| opened))
    }

    /// Runs a job that uses the target, on a blocking thread.
    pub(super) async fn with_target<R: Send + 'static>(
        self: &Arc<Self>,
        job: impl FnOnce(&Self, Writer<'_>) -> io::Result<R> + Send + 'static,
    ) -> io::Result<R> {
        let shared = Arc::clone(self);
        let run = move || {
            let target = shared.open_target()?;
            if !shared.is_target_prepared.load(Ordering::Relaxed) {
                target.prepare()?;
                shared.is_target_prepared.store(true, Ordering::Relaxed);
            }
            let random = || xxh3_64_with_seed(&[], shared.seed.fetch_add(1, Ordering::Relaxed)) as u32;
            job(&shared, Writer { target, journal: &shared.journal, clock: &shared.clock, random: &random })
        };
        spawn_blocking(run).await?
    }

    /// Checks for clock skew between this node and the target. `was_skewed` describes the previous leader's clock; see
    /// the function [`was_skewed`].
    pub(super) fn compare_clocks(&self, target: &dyn Target, was_skewed: bool) -> io::Result<()> {
        let before = self.clock.unchecked_ms();
        let target_ms = target.now_ms()?;
        let after = self.clock.unchecked_ms();
        let skew_ms = target_ms
            .map_or(0, |target_ms| before.saturating_sub(target_ms).max(target_ms.saturating_sub(after)));
        self.clock.record_comparison(skew_ms <= TOLERANCE_MS, was_skewed);
        let warning = (skew_ms > TOLERANCE_MS).then(|| {
            format!(
                "is on a server whose clock differs from the cluster's time by {} s, so --to-time can fail or warn: \
                 synchronise both clocks",
                skew_ms / 1000
            )
        });
        self.health.set_warning(Warning::Clock, warning);
        Ok(())
    }
}

/// Whether the previous leader's clock was skewed against the target's, or never compared with it.
pub(super) fn was_skewed(newest: Option<&Directory>) -> bool {
    newest.is_none_or(|directory| directory.is_skewed || directory.is_format_1())
}
