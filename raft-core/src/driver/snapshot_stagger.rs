//! Staggers snapshot writes, so that the disks of a cluster's members are not all busy at once.
//!
//! All members *freeze* their states (take an immutable copy for the snapshot) at the same index. If they
//! also wrote their snapshots at the same time, every commit would wait for a busy disk. So each member
//! delays its write until the members with lower ids should be done. The time in which a member writes is its
//! *turn*. The members exchange no messages about their turns. Each member estimates the length of a turn
//! from the time that its own last snapshot took.

use std::fmt;
use std::time::Duration;

use crate::snapshot::{SnapshotMeta, SnapshotView};
use crate::time::Time;
use crate::types::NodeId;

/// Grace period: a snapshot write is overdue after twice the previous write's duration plus this time.
const OVERDUE_AFTER: Duration = Duration::from_secs(60);

/// The metadata and the frozen state of a snapshot that is not written yet.
type Frozen = (SnapshotMeta, Box<dyn SnapshotView>);

/// Decides when this node starts writing a snapshot to disk. Writes normally run one at a time, but the driver starts a
/// queued write immediately if it is about to publish a snapshot received from the leader.
#[derive(Default)]
pub(super) struct SnapshotStagger {
    queued: Option<Frozen>,
    frozen_at: Time,
    /// When the queued snapshot write is planned to start.
    starts_at: Time,
    /// When the current snapshot write started.
    writing_since: Option<Time>,
    last_write_duration: Duration,
}

impl SnapshotStagger {
    /// Queues a snapshot write, and returns the previously queued snapshot that it replaces, if any. This node (`id`)
    /// waits one turn for each member with a lower id. If snapshots are frequent, turns are shortened so that the last
    /// member still finishes before the next snapshot is due. The members' writes then overlap.
    pub(super) fn enqueue(&mut self, now: Time, id: NodeId, (meta, view): Frozen) -> Option<Frozen> {
        let members = meta.configuration.as_ref().map_or(&[][..], |configuration| configuration.members());
        let members_ahead = members.iter().filter(|member| member.id < id).count() as u32;
        let idle = now.saturating_since(self.frozen_at).saturating_sub(self.last_write_duration);
        let turn = self.last_write_duration.min(idle / members.len().max(1) as u32);
        (self.frozen_at, self.starts_at) = (now, now + turn * members_ahead);
        self.queued.replace((meta, view))
    }

    /// Lets the queued write start as soon as the store is idle.
    pub(super) const fn skip_delay(&mut self) {
        self.starts_at = Time::ZERO;
    }

    /// Whether the queued write can start: the store is idle, and the write is either due or urgent.
    pub(super) fn may_start(&self, now: Time) -> bool {
        let Some((_, view)) = &self.queued else { return false };
        self.writing_since.is_none() && (now >= self.starts_at || view.is_urgent())
    }

    /// Whether the current snapshot write has taken so long that the store may be hung.
    pub(super) fn is_overdue(&self, now: Time) -> bool {
        self.writing_since.is_some_and(|since| now >= since + self.last_write_duration * 2 + OVERDUE_AFTER)
    }

    /// Takes the queued snapshot and records that its write has started. The caller passes the snapshot to the store.
    pub(super) fn start(&mut self, now: Time) -> Option<Frozen> {
        let frozen = self.queued.take()?;
        self.writing_since = Some(now);
        Some(frozen)
    }

    pub(super) fn on_published(&mut self, now: Time) {
        self.last_write_duration =
            self.writing_since.take().map_or(self.last_write_duration, |since| now.saturating_since(since));
    }

    pub(super) const fn on_write_failed(&mut self) {
        self.writing_since = None;
    }
}

impl fmt::Debug for SnapshotStagger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotStagger").field("starts_at", &self.starts_at).finish_non_exhaustive()
    }
}
