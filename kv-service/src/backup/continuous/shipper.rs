//! The leader's task that uploads committed log entries to the backup target every few seconds. While the cluster is
//! idle it uploads a *mark* instead, a heartbeat that proves that the backup is still current.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_core::node::Consistency;
use tokio::time::{Instant, sleep, timeout};

use super::catalog::Catalog;
use super::entries::Mark;
use super::full::{self, IntegrityCache};
use super::health::Work;
use super::names::INTERVAL;
use super::retention;
use super::shared::{ActiveChain, Leadership, Shared, Shipped, locked, was_skewed};
use super::shipping::{Position, PositionLost, Writer};
use crate::store::journal::Moment;
use crate::store::{Store, VERSION_5};

/// The initial retry delay. It doubles up to [`INTERVAL`].
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);

/// How long to wait for a quorum to confirm a mark.
const MARK_TIMEOUT: Duration = Duration::from_secs(1);

/// After uploads have failed for this long, the leader tries to start a new chain with a full backup.
const RESCUE_AFTER: Duration = Duration::from_secs(20);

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
            current: Arc::default(),
            rescue_at: None,
            due_at: Instant::now(),
        };
        shipper.lead().await;
        *locked(&shared.current) = None;
    }
}

/// Returns a mark if the whole log is applied and a quorum confirms that this node is still the leader. `[Ongaro §6.4]`
pub(super) async fn take_mark(shared: &Shared, leadership: &Leadership) -> Option<Mark> {
    let index = shared.journal.last();
    let time_ms = shared.clock.now_ms()?;
    let cluster_ms = shared.cluster_clock.micros(leadership.term) / 1000;
    // Sleep so that any entry proposed after the quorum check has a later timestamp than the mark.
    sleep(Duration::from_millis(2)).await;
    let look = |store: &Store| (store.stats().revision, store.cluster_version());
    let (revision, cluster_version) = shared.read(Consistency::Linearizable, look).await?;
    let raft = shared.node.status().await?.raft;
    let is_quiet = raft.last.index.0 == index && raft.hard_state.current_term == leadership.term;
    (is_quiet && cluster_version >= VERSION_5)
        .then_some(Mark { at: Moment { index, revision, time_ms }, cluster_ms })
}

/// The upload state for one leadership term.
struct Shipper<'a> {
    shared: &'a Arc<Shared>,
    leadership: Leadership,
    position: Option<Position>,
    current: Arc<ActiveChain>,
    /// When to fall back to a new full backup. Set only while uploads are failing.
    rescue_at: Option<Instant>,
    /// When to next upload all pending entries. Until then, only full segments are uploaded.
    due_at: Instant,
}

impl Shipper<'_> {
    /// Uploads entries until leadership ends, then flushes the remaining applied entries.
    async fn lead(&mut self) {
        let shared = self.shared;
        shared.health.set_leading(true);
        let mut backoff = FAILURE_BACKOFF;
        loop {
            let had_full = self.current.has_full.load(Ordering::Relaxed);
            let result = self.round().await;
            let pause = match &result {
                Ok(()) if self.position.is_none() => FAILURE_BACKOFF,
                Ok(()) => self.due_at.saturating_duration_since(Instant::now()),
                Err(_) => backoff,
            };
            backoff = if result.is_ok() { FAILURE_BACKOFF } else { INTERVAL.min(2 * backoff) };
            let has_ended = || shared.leadership().as_ref() != Some(&self.leadership);
            let has_work = || {
                self.full_until().is_some()
                    || self.current.is_awaited.load(Ordering::Relaxed)
                    || self.current.has_full.load(Ordering::Relaxed) != had_full
            };
            let is_running = shared.wait(pause, || has_ended() || (result.is_ok() && has_work())).await;
            if !is_running || has_ended() {
                break;
            }
        }
        let result = self.last_round().await;
        shared.health.record(Work::Entries, result.err().map(|error| error.to_string()));
    }

    async fn round(&mut self) -> io::Result<()> {
        let mut result = self.try_round().await;
        if result.is_ok() || self.position.is_none() {
            self.rescue_at = None;
        } else if *self.rescue_at.get_or_insert(Instant::now() + RESCUE_AFTER) <= Instant::now() {
            let began = Instant::now();
            if self.rescue().await.is_ok() {
                result = self.try_round().await;
            }
            // Each attempt may encode the whole store, so back off enough to spend at most 25% of the time on retries.
            self.rescue_at = Some(Instant::now() + RESCUE_AFTER.max(3 * began.elapsed()));
        }
        self.shared.health.record(Work::Entries, result.as_ref().err().map(ToString::to_string));
        result
    }

    fn full_until(&self) -> Option<u64> {
        self.shared.journal.full_until(self.position.as_ref()?.next)
    }

    async fn try_round(&mut self) -> io::Result<()> {
        let is_due = self.due_at <= Instant::now() || self.current.is_awaited.load(Ordering::Relaxed);
        if let Some(index) = self.full_until().filter(|_| !is_due) {
            return self.ship(index, None).await;
        }
        self.due_at = Instant::now() + INTERVAL;
        if self.position.is_none() {
            let catalog = self.list().await?;
            if self.shared.read(Consistency::Linearizable, |_| ()).await.is_none() {
                return Ok(());
            }
            self.take_position(catalog, true).await?;
        }
        let mark = timeout(MARK_TIMEOUT, take_mark(self.shared, &self.leadership)).await;
        self.ship_all(mark.ok().flatten()).await
    }

    /// The final upload. It never starts a new chain, because the node can no longer confirm that its journal is
    /// current.
    async fn last_round(&mut self) -> io::Result<()> {
        if self.position.is_none() {
            let catalog = self.list().await?;
            self.take_position(catalog, false).await?;
        }
        let mark = locked(&self.shared.last_mark).take();
        self.ship_all(mark).await
    }

    async fn list(&self) -> io::Result<Catalog> {
        let cluster = self.leadership.cluster.clone();
        let job = move |shared: &Shared, writer: Writer<'_>| {
            let catalog = Catalog::list(writer.target, &cluster)?;
            shared.compare_clocks(writer.target, was_skewed(catalog.directories(&cluster).next_back()))?;
            Ok(catalog)
        };
        self.shared.with_target(job).await
    }

    async fn take_position(&mut self, catalog: Catalog, may_start: bool) -> io::Result<()> {
        let cluster = self.leadership.cluster.clone();
        let job = move |_: &Shared, writer: Writer<'_>| {
            let found = Position::find(writer, &cluster, &catalog)?;
            if !may_start {
                return Ok(found);
            }
            let stored = catalog.objects().map(|object| object.end).max();
            if let Some(stored) = stored.filter(|_| found.is_none()) {
                report_gap(stored.revision);
            }
            Ok(found.or_else(|| Some(Position::start(writer, &cluster, &catalog))))
        };
        self.position = self.shared.with_target(job).await?;
        self.current = Arc::default();
        Ok(())
    }

    async fn ship_all(&mut self, mark: Option<Mark>) -> io::Result<()> {
        self.current.is_awaited.store(false, Ordering::Relaxed);
        self.ship(self.shared.journal.last(), mark).await
    }

    async fn ship(&mut self, index: u64, mark: Option<Mark>) -> io::Result<()> {
        let Some(mut position) = self.position.take() else { return Ok(()) };
        let began = Instant::now();
        let job = move |_: &Shared, writer: Writer<'_>| {
            let shipped = position.ship(writer, index, mark);
            Ok((position, shipped))
        };
        let (position, shipped) = self.shared.with_target(job).await?;
        if shipped.as_ref().is_err_and(PositionLost::is_cause_of) {
            *locked(&self.shared.current) = None;
            return shipped.map(drop);
        }
        let position = self.position.insert(position);
        let bytes = shipped? + locked(&self.current.shipped).bytes;
        let index = position.next - 1;
        *locked(&self.current.shipped) =
            Shipped { directory: position.path.clone(), index, time_ms: position.time_ms, bytes };
        *locked(&self.shared.current) = Some(Arc::clone(&self.current));
        if self.current.has_full.load(Ordering::Relaxed) {
            self.shared.health.stored(index, began);
        }
        Ok(())
    }

    /// Starts a new chain with a full backup when the target has no space for more entries. This leaves a gap, but the
    /// latest state matters more than earlier restore points, and retention cannot free space without a newer full
    /// backup.
    async fn rescue(&mut self) -> io::Result<()> {
        let catalog = self.list().await?;
        let Some(mut old) = self.position.clone() else { return Ok(()) };
        let cluster = self.leadership.cluster.clone();
        let start =
            move |_: &Shared, writer: Writer<'_>| Ok((Position::start(writer, &cluster, &catalog), catalog));
        let (mut new, catalog) = self.shared.with_target(start).await?;
        let store = self.shared.read(Consistency::Linearizable, Store::clone).await;
        let store = store.ok_or_else(|| io::Error::other("the store is not available"))?;
        let cutoff = retention::cutoff(self.shared, &self.leadership);
        new.next = store.stats().applied_index.0;
        let job = move |shared: &Shared, writer: Writer<'_>| {
            let make_space = |bytes| match catalog.chain(&old.path) {
                Some(chain) => retention::make_space(writer.target, &chain, bytes, cutoff),
                None => Ok(false),
            };
            let stored = store_start(shared, writer, &mut new, store, make_space);
            // If the target has recovered meanwhile, the old chain continues without a gap.
            if stored.is_ok() && old.ship(writer, old.next, None).is_err() {
                return Ok(new);
            }
            discard_start(writer, &new)?;
            stored.map(|()| old)
        };
        let position = self.shared.with_target(job).await?;
        if self.position.as_ref().is_some_and(|old| old.next + 1 < position.next && old.path != position.path)
        {
            tracing::warn!(
                "the backup target has no space for log entries, so a new full backup is used in their place"
            );
            self.current = Arc::default();
        }
        self.position = Some(position);
        Ok(())
    }
}

/// Stores the first objects of a new chain.
fn store_start(
    shared: &Shared,
    writer: Writer<'_>,
    position: &mut Position,
    store: Store,
    make_space: impl FnOnce(u64) -> io::Result<bool>,
) -> io::Result<()> {
    position.ship(writer, position.next, None)?;
    let time_ms = writer.clock.steady_ms().unwrap_or(position.time_ms);
    let directory = &shared.settings.data_dir;
    let attempt = || {
        full::store_checked(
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
        Err(error) if raft_core::fs::is_full(&error) && make_space(full::length(&store)?)? => attempt(),
        result => result,
    }
}

/// Removes what [`store_start`] has stored, when the old chain continues instead.
fn discard_start(writer: Writer<'_>, position: &Position) -> io::Result<()> {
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
