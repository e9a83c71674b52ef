//! The leader's maintenance task for the continuous backup: takes full backups and deletes expired objects. It runs
//! separately from the shipper, which uploads log entries, so a slow full backup never delays them.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::node::Consistency;
use tokio::time::Instant;

use super::catalog::{Catalog, Chain};
use super::divergence;
use super::full::{self, FullBackupDue, IntegrityCache};
use super::health::{Warning, Work};
use super::retention;
use super::shared::{ActiveChain, Leadership, Shared, locked};
use super::shipping::Writer;
use super::target::Target;
use crate::store::Store;

/// The maximum interval between maintenance passes, each of which lists all objects.
const MAX_PASS_INTERVAL: Duration = Duration::from_secs(600);

/// The initial retry delay. It doubles up to [`MAX_FAILURE_BACKOFF`].
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);
const MAX_FAILURE_BACKOFF: Duration = Duration::from_secs(15);

/// How long a full backup waits for the entries before it to be uploaded.
const ENTRIES_TIMEOUT: Duration = Duration::from_secs(30);

const BACKUPS_PER_RETENTION: u32 = 3;

struct Maintenance<'a> {
    shared: &'a Arc<Shared>,
    checks: Arc<Mutex<IntegrityCache>>,
    /// When this process last uploaded a full backup.
    stored_at: Option<Instant>,
}

/// Runs maintenance passes on the leader. They continue while uploads are failing, because a full target relies on
/// retention to free space.
pub(super) async fn run(shared: &Arc<Shared>) {
    let mut maintenance = Maintenance { shared, checks: Arc::default(), stored_at: None };
    let mut backoff = FAILURE_BACKOFF;
    while shared.wait(Duration::MAX, || shared.leadership().is_some() && shared.target.get().is_some()).await
    {
        let Some(leadership) = shared.leadership() else { continue };
        let current = shared.current();
        let shipped_bytes = || current.as_ref().map_or(0, |current| locked(&current.shipped).bytes);
        let began = Instant::now();
        let before = shipped_bytes();
        let result = maintenance.run_pass(&leadership, current.clone()).await;
        shared.health.record(Work::FullBackups, result.as_ref().err().map(ToString::to_string));
        let is_replaced = || shared.current().as_ref().map(Arc::as_ptr) != current.as_ref().map(Arc::as_ptr);
        match result {
            Ok(bytes) => {
                backoff = FAILURE_BACKOFF;
                let interval = (shared.settings.retention / 10).min(MAX_PASS_INTERVAL);
                shared.wait(interval, || shipped_bytes() - before >= bytes || is_replaced()).await;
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
        let old_ms = self.old_ms();
        let cutoff = retention::cutoff(self.shared, leadership);
        let directory = current.as_ref().map(|current| locked(&current.shipped).directory.clone());
        let cluster = leadership.cluster.clone();
        let list = move |_: &Shared, Writer { target, .. }: Writer<'_>| {
            // Ignore errors: retention already warns if the target refuses deletes.
            _ = target.remove_unfinished(&cluster);
            let catalog = Catalog::list(target, &cluster)?;
            let own = directory.and_then(|directory| catalog.chain(&directory));
            let diverged = own.as_ref().map(|own| divergence::find(target, &catalog, own)).transpose()?;
            Ok((catalog, own, diverged))
        };
        let (catalog, own, found) = self.shared.with_target(list).await?;
        let diverged = match own.as_ref().zip(found) {
            Some((own, found)) => self.report(leadership, own, found).await?,
            None => None,
        };
        let listed = current.clone();
        let checks = Arc::clone(&self.checks);
        let job = move |shared: &Shared, Writer { target, .. }: Writer<'_>| {
            let checks = &mut *locked(&checks);
            if let Some(diverged) = diverged
                && own.as_ref().is_some_and(|own| !own.directory.has_format_1())
            {
                divergence::update_flags(target, &catalog, &diverged);
            }
            // Only warn if deletion fails, so that full backups continue.
            let refusal = retention::apply(target, checks, &catalog, own.as_ref(), cutoff).err();
            shared.health.set_warning(Warning::Removal, refusal.as_ref().map(describe_refusal));
            match own.zip(listed) {
                Some((own, current)) => checked_due(target, checks, &own, &current, old_ms),
                None => Ok(FullBackupDue::First),
            }
        };
        let due = self.shared.with_target(job).await?;
        let Some(current) = current else { return Ok(u64::MAX) };
        current.has_full.store(due != FullBackupDue::First, Ordering::Relaxed);
        match due {
            FullBackupDue::After(bytes) => Ok(bytes),
            FullBackupDue::First | FullBackupDue::Next => self.store(&current).await,
        }
    }

    /// Returns the time before which a full backup is due for replacement. Returns `None` if this process took one
    /// recently, so that a wrong wall clock cannot trigger a flood of full backups.
    fn old_ms(&self) -> Option<u64> {
        let interval = self.shared.settings.retention / BACKUPS_PER_RETENTION;
        if self.stored_at.is_some_and(|time| time.elapsed() < interval) {
            return None;
        }
        Some(self.shared.clock.unchecked_ms().saturating_sub(interval.as_millis() as u64))
    }

    /// Reports and returns the diverged chains. Returns `None` if this node is no longer the leader, because its
    /// successor's chain would look diverged too.
    async fn report(
        &self,
        leadership: &Leadership,
        own: &Chain,
        mut found: Vec<Chain>,
    ) -> io::Result<Option<Vec<Chain>>> {
        if !found.is_empty() {
            let is_leading = || self.shared.leadership().is_some_and(|now| now.term == leadership.term);
            if self.shared.read(Consistency::Linearizable, |_| ()).await.is_none() || !is_leading() {
                return Ok(None);
            }
            let own_end = own.end().index;
            let check = move |_: &Shared, writer: Writer<'_>| {
                divergence::without_predecessors(writer, own_end, found)
            };
            found = self.shared.with_target(check).await?;
        }
        self.shared.health.set_warning(Warning::Divergence, divergence::describe(&found, own));
        Ok(Some(found))
    }

    async fn store(&mut self, current: &Arc<ActiveChain>) -> io::Result<u64> {
        let store = self.shared.read(Consistency::Serializable, Store::clone).await;
        let store = store.ok_or_else(|| io::Error::other("the store is not available"))?;
        let now_ms = self.shared.clock.steady_ms();
        // Wait for the preceding entries to be uploaded: only they prove which chain the full backup belongs to.
        let index = store.stats().applied_index.0;
        let is_shipped = || locked(&current.shipped).index >= index;
        let is_replaced = || self.shared.current().is_none_or(|now| !Arc::ptr_eq(&now, current));
        current.is_awaited.store(!is_shipped(), Ordering::Relaxed);
        self.shared.wait(ENTRIES_TIMEOUT, || is_shipped() || is_replaced()).await;
        if !is_shipped() {
            return Ok(u64::MAX);
        }
        let shipped = locked(&current.shipped).clone();
        let checks = Arc::clone(&self.checks);
        let job = move |shared: &Shared, Writer { target, .. }: Writer<'_>| {
            let time_ms = now_ms.unwrap_or(shipped.time_ms);
            let data_dir = &shared.settings.data_dir;
            full::store_checked(target, &mut locked(&checks), &shipped.directory, store, time_ms, data_dir)
        };
        let object = self.shared.with_target(job).await?;
        self.stored_at = Some(Instant::now());
        current.has_full.store(true, Ordering::Relaxed);
        Ok(full::entries_bytes(&object))
    }
}

fn describe_refusal(error: &io::Error) -> String {
    format!(
        "still contains expired objects that could not be deleted: {error}. Allow the node to delete objects. If \
         the target expires objects itself, you can instead set --backup-retention longer than that expiry \
         period"
    )
}

/// Like [`full::due`], but also verifies the latest full backup, in case its uploader stopped before doing so.
fn checked_due(
    target: &dyn Target,
    checks: &mut IntegrityCache,
    own: &Chain,
    current: &ActiveChain,
    old_ms: Option<u64>,
) -> io::Result<FullBackupDue> {
    let due = full::due(own, old_ms);
    // Set this first, so that the reported lag does not grow during the download below.
    current.has_full.store(due != FullBackupDue::First, Ordering::Relaxed);
    match (due, own.fulls().next_back()) {
        (FullBackupDue::After(_), Some(newest)) if !checks.is_newest_intact(target, newest)? => {
            Ok(FullBackupDue::First)
        }
        (due, _) => Ok(due),
    }
}
