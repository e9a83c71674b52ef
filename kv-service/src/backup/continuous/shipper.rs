//! The leader's task that uploads committed log entries to the backup target every few seconds. It takes them from the
//! *journal*, an in-memory buffer of applied entries, and appends them to a backup chain. While the cluster is idle, it
//! uploads a *mark* instead: a heartbeat proving that the backup is still current.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_core::node::Consistency;
use tokio::time::{Instant, sleep, timeout};

use super::catalog::Catalog;
use super::entries::Mark;
use super::full::{self, IntegrityCache};
use super::health::Activity;
use super::names::UPLOAD_INTERVAL;
use super::retention;
use super::shared::{ActiveChain, Leadership, Shared, UploadProgress, was_skewed};
use super::upload_cursor::{Position, PositionLost, Writer, require_object};
use super::vanished::Seen;
use crate::store::journal::HistoryPoint;
use crate::store::{Store, VERSION_5};

/// The initial retry delay. It doubles up to [`UPLOAD_INTERVAL`].
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);

/// How long to wait for a quorum to confirm a mark.
const MARK_TIMEOUT: Duration = Duration::from_secs(1);

/// After uploads have failed for this long, the leader tries to start a new chain with a full backup.
const NEW_CHAIN_AFTER: Duration = Duration::from_secs(20);

pub(super) async fn run(shared: Arc<Shared>) {
    let mut last_term = None;
    let mut is_running = true;
    while is_running {
        is_running = shared.wait(Duration::MAX, || shared.leadership().is_some()).await;
        // Even during shutdown, upload once for a term that this loop has not handled yet.
        let is_due = |leadership: &Leadership| is_running || last_term != Some(leadership.term);
        let Some(leadership) = shared.leadership().filter(is_due) else { continue };
        last_term = Some(leadership.term);
        let mut shipper = Shipper {
            shared: &shared,
            leadership,
            position: None,
            active_chain: Arc::default(),
            new_chain_at: None,
            unreadable_since: None,
            flush_at: Instant::now(),
        };
        shipper.run_term().await;
        *shared.active_chain.lock() = None;
    }
}

/// Returns a mark if the whole log is applied and a quorum confirms that this node is still the leader. `[Ongaro §6.4]`
pub(super) async fn take_mark(shared: &Shared, leadership: &Leadership) -> Option<Mark> {
    let index = shared.journal.last_index();
    let time_ms = shared.clock.now_ms()?;
    let cluster_ms = shared.cluster_clock.micros(leadership.term) / 1000;
    // Sleep so that any entry proposed after the quorum check has a later timestamp than the mark.
    sleep(Duration::from_millis(2)).await;
    let query = |store: &Store| (store.stats().revision, store.cluster_version());
    let (revision, cluster_version) = shared.read(Consistency::Linearizable, query).await?;
    let raft = shared.node.status().await?.raft;
    let is_idle = raft.last.index.0 == index && raft.hard_state.current_term == leadership.term;
    (is_idle && cluster_version >= VERSION_5)
        .then_some(Mark { at: HistoryPoint { index, revision, time_ms }, cluster_ms })
}

/// The upload state for one leadership term.
struct Shipper<'a> {
    shared: &'a Arc<Shared>,
    leadership: Leadership,
    position: Option<Position>,
    active_chain: Arc<ActiveChain>,
    /// When to fall back to a new full backup. Set only while uploads are failing.
    new_chain_at: Option<Instant>,
    /// Since when the target has listed its objects, but failed to return those at the end of the chain.
    unreadable_since: Option<Instant>,
    /// When all pending entries are next uploaded. Until then, a journal segment is uploaded only once it has filled
    /// up.
    flush_at: Instant,
}

impl Shipper<'_> {
    /// Uploads entries until leadership ends, then flushes the remaining applied entries.
    async fn run_term(&mut self) {
        let shared = self.shared;
        shared.health.set_leading(true);
        let mut backoff = FAILURE_BACKOFF;
        loop {
            let had_full = self.active_chain.has_full();
            let result = self.upload_or_fall_back().await;
            let delay = match &result {
                Ok(()) if self.position.is_none() => FAILURE_BACKOFF,
                Ok(()) => self.flush_at.saturating_duration_since(Instant::now()),
                Err(_) => backoff,
            };
            backoff = if result.is_ok() { FAILURE_BACKOFF } else { UPLOAD_INTERVAL.min(2 * backoff) };
            let has_ended = || shared.leadership().as_ref() != Some(&self.leadership);
            let has_work = || {
                self.full_segments_end().is_some()
                    || self.active_chain.flush_requested.load(Ordering::Relaxed)
                    || self.active_chain.has_full() != had_full
            };
            let is_running = shared.wait(delay, || has_ended() || (result.is_ok() && has_work())).await;
            if !is_running || has_ended() {
                break;
            }
        }
        let result = self.final_upload().await;
        shared.health.record(Activity::Entries, result.err().map(|error| error.to_string()));
    }

    async fn upload_or_fall_back(&mut self) -> io::Result<()> {
        let mut result = self.upload().await;
        if result.is_ok() || self.position.is_none() {
            self.new_chain_at = None;
        } else if *self.new_chain_at.get_or_insert(Instant::now() + NEW_CHAIN_AFTER) <= Instant::now() {
            let began = Instant::now();
            if self.fall_back_to_new_chain().await.is_ok() {
                result = self.upload().await;
            }
            // Each attempt may encode the whole store, so back off enough to spend at most 25% of the time on retries.
            self.new_chain_at = Some(Instant::now() + NEW_CHAIN_AFTER.max(3 * began.elapsed()));
        }
        self.shared.health.record(Activity::Entries, result.as_ref().err().map(ToString::to_string));
        result
    }

    fn full_segments_end(&self) -> Option<u64> {
        self.shared.journal.full_segment_end(self.position.as_ref()?.next_index)
    }

    async fn upload(&mut self) -> io::Result<()> {
        let is_due =
            self.flush_at <= Instant::now() || self.active_chain.flush_requested.load(Ordering::Relaxed);
        if let Some(index) = self.full_segments_end().filter(|_| !is_due) {
            return self.ship(index, None).await;
        }
        self.flush_at = Instant::now() + UPLOAD_INTERVAL;
        if self.position.is_none() {
            let catalog = self.list().await.inspect_err(|_| self.unreadable_since = None)?;
            // A linearizable read ensures that the journal has every entry that was committed before the listing.
            if self.shared.read(Consistency::Linearizable, |_| ()).await.is_none() {
                return Ok(());
            }
            self.init_position(catalog, true).await?;
        }
        let mark = timeout(MARK_TIMEOUT, take_mark(self.shared, &self.leadership)).await;
        self.ship_all(mark.ok().flatten()).await
    }

    /// Uploads the remaining entries at shutdown or after losing leadership. Never starts a new chain, because the node
    /// can no longer confirm that its journal is current.
    async fn final_upload(&mut self) -> io::Result<()> {
        if self.position.is_none() {
            let catalog = self.list().await?;
            self.init_position(catalog, false).await?;
        }
        let mark = self.shared.final_mark.lock().take();
        self.ship_all(mark).await
    }

    async fn list(&self) -> io::Result<Catalog> {
        let cluster = self.leadership.cluster.clone();
        let job = move |shared: &Shared, writer: Writer<'_>| {
            let catalog = Catalog::list(writer.target, &cluster)?;
            shared.witness.check(writer.target, &shared.health, &cluster, &catalog)?;
            shared.compare_clocks(writer.target, was_skewed(catalog.directories(&cluster).next_back()))?;
            Ok(catalog)
        };
        self.shared.with_target(job).await
    }

    async fn init_position(&mut self, catalog: Catalog, may_start_chain: bool) -> io::Result<()> {
        let cluster = self.leadership.cluster.clone();
        let is_overdue = self.unreadable_since.is_some_and(|since| since.elapsed() >= NEW_CHAIN_AFTER);
        let job = move |_: &Shared, writer: Writer<'_>| {
            let found = match Position::find(writer, &cluster, &catalog) {
                // The target lists its objects, but has long failed to return one that the comparison needs.
                Err(error) if is_overdue && may_start_chain => {
                    tracing::warn!("cannot compare the backup with this node's log: {error}");
                    None
                }
                found => found?,
            };
            if !may_start_chain {
                return Ok(found);
            }
            let stored = catalog.objects().map(|object| object.end).max();
            if let Some(stored) = stored.filter(|_| found.is_none()) {
                report_gap(stored.revision);
            }
            Ok(found.or_else(|| Some(Position::new_chain(writer, &cluster, &catalog))))
        };
        let position = self.shared.with_target(job).await;
        self.unreadable_since = position.is_err().then(|| self.unreadable_since.unwrap_or_else(Instant::now));
        self.position = position?;
        self.active_chain = Arc::default();
        Ok(())
    }

    async fn ship_all(&mut self, mark: Option<Mark>) -> io::Result<()> {
        self.active_chain.flush_requested.store(false, Ordering::Relaxed);
        self.ship(self.shared.journal.last_index(), mark).await
    }

    async fn ship(&mut self, index: u64, mark: Option<Mark>) -> io::Result<()> {
        let Some(mut position) = self.position.take() else { return Ok(()) };
        let began = Instant::now();
        let full_backup = self.active_chain.full_backup.lock().clone();
        let cluster = self.leadership.cluster.clone();
        let job = move |shared: &Shared, writer: Writer<'_>| {
            let shipped = position.ship(writer, index, mark).and_then(|bytes| {
                if !position.path.is_empty() {
                    let seen = if full_backup.is_some() { Seen::FullBackup } else { Seen::AnyObject };
                    shared.witness.record(&cluster, seen);
                }
                // A slow move of the chain, or an expiry rule, takes the full backup but leaves the latest entries.
                require_object(writer.target, full_backup.as_deref())?;
                Ok(bytes)
            });
            Ok((position, shipped))
        };
        let (position, shipped) = self.shared.with_target(job).await?;
        if shipped.as_ref().is_err_and(PositionLost::is_cause_of) {
            *self.shared.active_chain.lock() = None;
            return shipped.map(drop);
        }
        let position = self.position.insert(position);
        let index = position.next_index - 1;
        self.shared.journal.set_uploaded(index);
        let bytes = shipped? + self.active_chain.progress.lock().bytes;
        *self.active_chain.progress.lock() =
            UploadProgress { directory: position.path.clone(), index, time_ms: position.time_ms, bytes };
        *self.shared.active_chain.lock() = Some(Arc::clone(&self.active_chain));
        if self.active_chain.has_full() {
            self.shared.health.record_restorable(index, began);
        }
        Ok(())
    }

    /// Starts a new chain with a full backup when the target has no space for more entries. This leaves a gap, but the
    /// latest state matters more than earlier restore points, and retention cannot free space without a newer full
    /// backup.
    async fn fall_back_to_new_chain(&mut self) -> io::Result<()> {
        let catalog = self.list().await?;
        let Some(mut old) = self.position.clone() else { return Ok(()) };
        let cluster = self.leadership.cluster.clone();
        let start = move |_: &Shared, writer: Writer<'_>| {
            Ok((Position::new_chain(writer, &cluster, &catalog), catalog))
        };
        let (mut new, catalog) = self.shared.with_target(start).await?;
        let store = self.shared.read(Consistency::Linearizable, Store::clone).await;
        let store = store.ok_or_else(|| io::Error::other("the store is not available"))?;
        let cutoff = retention::cutoff(self.shared, &self.leadership);
        new.next_index = store.stats().applied_index.0;
        let job = move |shared: &Shared, writer: Writer<'_>| {
            let make_space = |bytes| match catalog.chain(&old.path) {
                Some(chain) => retention::make_space(writer.target, &chain, bytes, cutoff),
                None => Ok(false),
            };
            let stored = start_chain(shared, writer, &mut new, store, make_space);
            // If the target has recovered meanwhile, the old chain continues without a gap.
            if stored.is_ok() && old.ship(writer, old.next_index, None).is_err() {
                return Ok(new);
            }
            discard_chain(writer, &new)?;
            stored.map(|()| old)
        };
        let position = self.shared.with_target(job).await?;
        if self
            .position
            .as_ref()
            .is_some_and(|old| old.next_index + 1 < position.next_index && old.path != position.path)
        {
            tracing::warn!(
                "the backup target has no space for log entries, so a new full backup is used in their place"
            );
            self.active_chain = Arc::default();
        }
        self.position = Some(position);
        Ok(())
    }
}

/// Stores the first objects of a new chain.
fn start_chain(
    shared: &Shared,
    writer: Writer<'_>,
    position: &mut Position,
    store: Store,
    make_space: impl FnOnce(u64) -> io::Result<bool>,
) -> io::Result<()> {
    position.ship(writer, position.next_index, None)?;
    let time_ms = writer.clock.ms_ignoring_step().unwrap_or(position.time_ms);
    let directory = &shared.settings.data_dir;
    let attempt = || {
        full::upload_and_verify(
            writer.target,
            &mut IntegrityCache::default(),
            &position.path,
            store.clone(),
            time_ms,
            directory,
        )
        .map(drop)
    };
    match attempt() {
        Err(error) if raft_core::fs::is_full(&error) && make_space(full::encoded_len(&store)?)? => attempt(),
        result => result,
    }
}

/// Deletes what `start_chain` uploaded, when the old chain continues instead.
fn discard_chain(writer: Writer<'_>, position: &Position) -> io::Result<()> {
    if position.path.is_empty() {
        return Ok(());
    }
    let listed = writer.target.list(&position.path, "")?;
    writer.target.remove(&listed.iter().map(|(key, _)| key.as_str()).collect::<Vec<_>>())
}

fn report_gap(revision: u64) {
    tracing::warn!(
        "this node cannot continue the backup after revision {revision}, so it is taking a new full backup; the \
         revisions in between cannot be restored"
    );
}
