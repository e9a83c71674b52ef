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

/// The metadata and the frozen state of a snapshot that is not written yet.
type Frozen = (SnapshotMeta, Box<dyn SnapshotView>);

/// Decides when this node starts to write a snapshot to disk.
#[derive(Default)]
pub(super) struct Turns {
    waiting: Option<Frozen>,
    frozen_at: Time,
    /// The start time of this node's snapshot write: first the planned time, then the actual one.
    starts_at: Time,
    /// How long the store took to write the last snapshot.
    took: Duration,
}

impl Turns {
    /// Schedules the write of a snapshot. This node (`id`) waits one turn for each member with a lower id. If
    /// snapshots are frequent, the delay is shortened, so that the last member still finishes before the next
    /// snapshot is due. The members' writes then overlap.
    pub(super) fn wait(&mut self, now: Time, id: NodeId, (meta, view): Frozen) {
        let members = meta.configuration.as_ref().map_or(&[][..], |configuration| configuration.members());
        let before = members.iter().filter(|member| member.id < id).count() as u32;
        let idle = now.saturating_since(self.frozen_at).saturating_sub(self.took);
        let turn = self.took.min(idle / members.len().max(1) as u32);
        (self.waiting, self.frozen_at, self.starts_at) = (Some((meta, view)), now, now + turn * before);
    }

    /// Returns the snapshot to write if its scheduled time has come, or if `is_urgent` is true.
    pub(super) fn start(&mut self, now: Time, is_urgent: bool) -> Option<Frozen> {
        let frozen = self.waiting.take_if(|_| is_urgent || now >= self.starts_at)?;
        self.starts_at = now;
        Some(frozen)
    }

    /// Records that the store has published the snapshot.
    pub(super) fn done(&mut self, now: Time) {
        self.took = now.saturating_since(self.starts_at);
    }
}

impl fmt::Debug for Turns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Turns").field("starts_at", &self.starts_at).finish_non_exhaustive()
    }
}
