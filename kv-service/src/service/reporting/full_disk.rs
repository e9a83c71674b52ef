//! Detects that this node cannot store its log although a majority can.
//!
//! Neither a nearly full disk nor a delay proves that: the log may still store entries in its reserve, and the link or the
//! disk may be slow. The proof is a write that waits for space, or a leader's snapshot that did not fit. If all disks are
//! full, every member still takes the calls that free space.

use raft_core::Status;
use raft_core::types::LogIndex;
use tokio::time::sleep;

use crate::limits::APPLY_CHECK_INTERVAL;
use crate::node::health::ProblemKind;
use crate::node::poller::Poller;
use crate::service::Service;
use crate::service::reporting::status::StatusMessage;

/// What the other members report.
struct Survey {
    /// The highest commit index that one of them knows.
    committed: LogIndex,
    are_all_disks_full: bool,
}

impl Service {
    /// Keeps [`Condition::is_disk_full`](crate::service::Condition) up to date. Returns when the node has stopped.
    pub(in crate::service) async fn track_full_disk(&self) -> Option<()> {
        let mut poller = Poller::new(&self.parts.node);
        let refused_snapshots = &self.parts.traffic.snapshots_without_space;
        loop {
            let refused_before = refused_snapshots.get();
            poller.wait(APPLY_CHECK_INTERVAL, false).await;
            if self.is_left_behind(refused_snapshots.get() > refused_before).await? {
                tracing::warn!(
                    "this node takes no etcd clients, because its disk is full and it cannot store entries that a \
                     majority has stored: add space to the data directory"
                );
                self.health().update(|condition| condition.is_disk_full = true);
                while self.stays_behind().await {}
                self.health().update(|condition| condition.is_disk_full = false);
                tracing::info!("the full disk no longer keeps etcd clients away from this node");
            }
        }
    }

    /// Whether the node lacks space for its next write although a majority is ahead. It first gets two election timeouts
    /// to free space, for example by compacting its log.
    async fn is_left_behind(&self, has_refused_snapshot: bool) -> Option<bool> {
        let before = self.parts.node.status().await?.raft;
        let lacks_space = |status: &Status| {
            self.parts.log.is_waiting_for_space() || (has_refused_snapshot && !status.is_receiving_snapshot)
        };
        let is_behind =
            |survey: Survey| !survey.are_all_disks_full && survey.committed > before.durable_index;
        if !lacks_space(&before) || !self.survey().await.is_some_and(is_behind) {
            return Some(false);
        }
        sleep(2 * self.parts.election_timeout).await;
        let after = self.parts.node.status().await?.raft;
        Some(lacks_space(&after) && after.durable_index == before.durable_index)
    }

    /// Waits briefly for the node to catch up. Its data is known to be old, so it stays behind while nobody answers.
    async fn stays_behind(&self) -> bool {
        let survey = self.survey().await;
        sleep(APPLY_CHECK_INTERVAL).await;
        let Some(survey) = survey else { return true };
        let has_caught_up = self.has_leader() && survey.committed <= self.parts.node.applied_index();
        !survey.are_all_disks_full && !has_caught_up
    }

    /// Returns `None` if no other member answers.
    async fn survey(&self) -> Option<Survey> {
        let others = self.query_members().await;
        let committed = others.iter().map(|other| other.status.log.commit_index).max()?;
        let is_full = |other: &StatusMessage| {
            other.status.problems.iter().any(|problem| problem.code == ProblemKind::DiskStuck.code())
        };
        Some(Survey { committed: LogIndex(committed), are_all_disks_full: others.iter().all(is_full) })
    }
}
