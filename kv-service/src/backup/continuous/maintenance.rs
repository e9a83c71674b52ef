//! The leader's maintenance task for the continuous backup: takes full backups and deletes expired objects. It runs
//! separately from the shipper, which uploads log entries, so a slow full backup never delays those uploads.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use raft_core::node::Consistency;
use tokio::time::Instant;

use super::catalog::{Catalog, Chain};
use super::divergence::{self, Unmatched};
use super::full::{self, FullBackupDue, IntegrityCache};
use super::health::{Activity, Warning};
use super::retention;
use super::scrub::{self, Scrub};
use super::shared::{ActiveChain, Leadership, Shared};
use super::target::Target;
use super::upload_cursor::Writer;
use crate::store::Store;

/// The maximum interval between maintenance passes, each of which lists all objects.
const MAX_PASS_INTERVAL: Duration = Duration::from_secs(600);

/// The initial retry delay. It doubles up to [`MAX_FAILURE_BACKOFF`].
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);
const MAX_FAILURE_BACKOFF: Duration = Duration::from_secs(15);

/// How long a full backup waits for the entries before it to be uploaded.
const ENTRIES_TIMEOUT: Duration = Duration::from_secs(30);

/// How many full backups are scheduled in each retention period.
const BACKUPS_PER_RETENTION: u32 = 3;

struct Maintenance<'a> {
    shared: &'a Arc<Shared>,
    integrity: Arc<Mutex<IntegrityCache>>,
    /// When this process last uploaded a full backup.
    last_full_at: Option<Instant>,
    scrub: Scrub,
}

/// Runs maintenance passes on the leader. They continue while uploads are failing, because the target may be out of
/// space, which deleting expired objects can fix.
pub(super) async fn run(shared: &Arc<Shared>) {
    let mut maintenance =
        Maintenance { shared, integrity: Arc::default(), last_full_at: None, scrub: Scrub::new() };
    let mut backoff = FAILURE_BACKOFF;
    let is_ready = || shared.leadership().is_some() && shared.is_target_prepared.load(Ordering::Relaxed);
    while shared.wait(Duration::MAX, is_ready).await {
        let Some(leadership) = shared.leadership() else { continue };
        let current = shared.active_chain();
        let shipped_bytes = || current.as_ref().map_or(0, |current| current.progress.lock().bytes);
        let began = Instant::now();
        let bytes_before = shipped_bytes();
        let result = maintenance.run_pass(&leadership, current.clone()).await;
        shared.health.record(Activity::FullBackups, result.as_ref().err().map(ToString::to_string));
        let is_replaced =
            || shared.active_chain().as_ref().map(Arc::as_ptr) != current.as_ref().map(Arc::as_ptr);
        match result {
            Ok(bytes) => {
                backoff = FAILURE_BACKOFF;
                let interval = (shared.settings.retention / 10).min(MAX_PASS_INTERVAL);
                let is_scrub_due = || {
                    let shipped_index = current.as_ref().map_or(0, |current| current.progress.lock().index);
                    began.elapsed() >= scrub::MIN_PAUSE && maintenance.scrub.is_due(shipped_index)
                };
                let has_work = || shipped_bytes() - bytes_before >= bytes || is_scrub_due() || is_replaced();
                shared.wait(interval, has_work).await;
            }
            Err(_) => {
                // Each attempt may encode the whole store, so back off enough to spend at most 25% of the time on
                // retries.
                shared.wait(backoff.max(3 * began.elapsed()).min(MAX_PASS_INTERVAL), is_replaced).await;
                backoff = MAX_FAILURE_BACKOFF.min(2 * backoff);
            }
        }
    }
}

impl Maintenance<'_> {
    /// Deletes expired objects, and takes a full backup if one is due. Returns how many bytes of entries may be
    /// uploaded before the next pass.
    async fn run_pass(
        &mut self,
        leadership: &Leadership,
        current: Option<Arc<ActiveChain>>,
    ) -> io::Result<u64> {
        let stale_cutoff_ms = self.stale_cutoff_ms();
        let cutoff = retention::cutoff(self.shared, leadership);
        let progress = current.as_ref().map(|current| current.progress.lock().clone());
        let uploaded = progress.as_ref().map_or(0, |progress| progress.index);
        let cluster = leadership.cluster.clone();
        let integrity = Arc::clone(&self.integrity);
        let list = move |_: &Shared, Writer { target, .. }: Writer<'_>| {
            // Ignore errors: retention already warns if the target refuses deletes.
            _ = target.remove_unfinished(&cluster);
            let catalog = Catalog::list(target, &cluster)?;
            let integrity = &mut *integrity.lock();
            integrity.refresh(target, &catalog);
            let our_chain = progress.and_then(|progress| catalog.chain(&progress.directory));
            let candidates = our_chain
                .as_ref()
                .map(|our_chain| divergence::find(target, integrity, &catalog, our_chain))
                .transpose()?;
            Ok((catalog, our_chain, candidates))
        };
        let (catalog, our_chain, candidates) = self.shared.with_target(list).await?;
        let unmatched = match our_chain.as_ref().zip(candidates) {
            Some((our_chain, candidates)) => {
                self.report_divergence(leadership, our_chain, candidates).await?
            }
            None => None,
        };
        let active_chain = current.clone();
        let integrity = Arc::clone(&self.integrity);
        let mut scrub = self.scrub;
        let job = move |shared: &Shared, Writer { target, .. }: Writer<'_>| {
            let integrity = &mut *integrity.lock();
            if let Some(unmatched) = &unmatched
                && our_chain.as_ref().is_some_and(|our_chain| !our_chain.directory.is_format_1())
            {
                divergence::update_flags(target, &catalog, unmatched);
            }
            // A failed deletion is only a warning, so that full backups continue.
            let delete_error =
                retention::apply(target, integrity, &catalog, our_chain.as_ref(), cutoff).err();
            shared.health.set_warning(Warning::Removal, delete_error.as_ref().map(describe_delete_error));
            let Some((our_chain, current)) = our_chain.zip(active_chain) else {
                return Ok((FullBackupDue::Missing, scrub));
            };
            let due = match scrub.run(target, integrity, &our_chain)? {
                true => due_after_verifying(target, integrity, &our_chain, &current, stale_cutoff_ms)?,
                false => FullBackupDue::Missing,
            };
            let warning = integrity.damages.warning();
            let warning = warning.or_else(|| scrub::describe_gap(&catalog, &our_chain, uploaded));
            let warning = warning.or_else(|| unmatched?.describe_undecided());
            shared.health.set_warning(Warning::Corruption, warning);
            Ok((due, scrub))
        };
        let (due, scrub) = self.shared.with_target(job).await?;
        self.scrub = scrub;
        let Some(current) = current else { return Ok(u64::MAX) };
        if due == FullBackupDue::Missing {
            *current.full_backup.lock() = None;
        }
        match due {
            FullBackupDue::After(bytes) => Ok(bytes),
            FullBackupDue::Missing | FullBackupDue::Stale => self.take_full_backup(&current).await,
        }
    }

    /// Returns a cutoff time: a full backup older than this is due for replacement. Returns `None` if this process took
    /// a full backup recently, so that a wrong wall clock cannot trigger a flood of them.
    fn stale_cutoff_ms(&self) -> Option<u64> {
        let interval = self.shared.settings.retention / BACKUPS_PER_RETENTION;
        if self.last_full_at.is_some_and(|time| time.elapsed() < interval) {
            return None;
        }
        Some(self.shared.clock.unchecked_ms().saturating_sub(interval.as_millis() as u64))
    }

    /// Reports the diverged chains, and returns those to flag. Returns `None` if this node is no longer the leader, because its
    /// successor's chain would look diverged too.
    async fn report_divergence(
        &self,
        leadership: &Leadership,
        our_chain: &Chain,
        mut candidates: Unmatched,
    ) -> io::Result<Option<Unmatched>> {
        if candidates.chains().next().is_some() {
            let is_leading = || self.shared.leadership().is_some_and(|latest| latest.term == leadership.term);
            if self.shared.read(Consistency::Linearizable, |_| ()).await.is_none() || !is_leading() {
                return Ok(None);
            }
            let our_end = our_chain.end().index;
            let check = move |_: &Shared, writer: Writer<'_>| {
                divergence::without_predecessors(writer, our_end, candidates)
            };
            candidates = self.shared.with_target(check).await?;
        }
        self.shared
            .health
            .set_warning(Warning::Divergence, divergence::describe(&candidates.diverged, our_chain));
        Ok(Some(candidates))
    }

    async fn take_full_backup(&mut self, current: &Arc<ActiveChain>) -> io::Result<u64> {
        self.integrity.lock().check_upload_pause()?;
        let store = self.shared.read(Consistency::Serializable, Store::clone).await;
        let store = store.ok_or_else(|| io::Error::other("the store is not available"))?;
        let now_ms = self.shared.clock.ms_ignoring_step();
        // Wait for the preceding entries to be uploaded: only they prove which chain the full backup belongs to.
        let index = store.stats().applied_index.0;
        let is_shipped = || current.progress.lock().index >= index;
        let is_replaced = || self.shared.active_chain().is_none_or(|latest| !Arc::ptr_eq(&latest, current));
        current.flush_requested.store(!is_shipped(), Ordering::Relaxed);
        self.shared.wait(ENTRIES_TIMEOUT, || is_shipped() || is_replaced()).await;
        if !is_shipped() {
            return Ok(u64::MAX);
        }
        let shipped = current.progress.lock().clone();
        let integrity = Arc::clone(&self.integrity);
        let job = move |shared: &Shared, Writer { target, .. }: Writer<'_>| {
            let time_ms = now_ms.unwrap_or(shipped.time_ms);
            let data_dir = &shared.settings.data_dir;
            let integrity = &mut *integrity.lock();
            let object =
                full::upload_and_verify(target, integrity, &shipped.directory, store, time_ms, data_dir)?;
            Ok((integrity.max_replay_bytes(target, &object), object.key))
        };
        let (max_replay_bytes, key) = self.shared.with_target(job).await?;
        self.last_full_at = Some(Instant::now());
        *current.full_backup.lock() = Some(key);
        Ok(max_replay_bytes)
    }
}

fn describe_delete_error(error: &io::Error) -> String {
    format!(
        "still contains expired objects that could not be deleted: {error}. Allow the node to delete objects. If \
         the target expires objects itself, you can instead set --backup-retention longer than that expiry \
         period"
    )
}

/// Like [`full::due`], but also verifies the latest full backup, because the leader that uploaded it may have stopped
/// before verifying it.
fn due_after_verifying(
    target: &dyn Target,
    integrity: &mut IntegrityCache,
    our_chain: &Chain,
    current: &ActiveChain,
    stale_cutoff_ms: Option<u64>,
) -> io::Result<FullBackupDue> {
    // Set this first, so that the reported lag does not grow during the downloads below.
    *current.full_backup.lock() = full::newest(our_chain).map(|full| full.key.clone());
    let due = full::due(target, integrity, our_chain, stale_cutoff_ms);
    match (due, our_chain.full_backups().next_back()) {
        (FullBackupDue::After(_), Some(newest)) if !integrity.is_newest_intact(target, newest)? => {
            Ok(FullBackupDue::Missing)
        }
        (due, _) => Ok(due),
    }
}
