//! Detects that this node cannot store its log although a majority can.
//!
//! A full disk alone proves nothing: the node may still store entries in its reserve, and if most disks are full, every
//! member must take the calls that free space.

use std::collections::BTreeMap;

use raft_core::types::{LogIndex, NodeId};
use tokio::time::sleep;

use crate::limits::APPLY_CHECK_INTERVAL;
use crate::node::health::ProblemKind;
use crate::node::poller::Poller;
use crate::service::Service;

/// What the members report about their disks and logs.
struct Survey {
    /// The highest commit index that a member knows.
    committed: LogIndex,
    /// Whether each member that answered reports a working disk.
    has_working_disk: BTreeMap<NodeId, bool>,
    /// Whether the cluster refuses writes for lack of space, which tells full disks from a brief hang.
    lacks_space: bool,
}

impl Service {
    /// Keeps [`Condition::is_disk_full`](crate::service::Condition) up to date. Returns when the node has stopped.
    pub(in crate::service) async fn track_full_disk(&self) -> Option<()> {
        let mut poller = Poller::new(&self.parts.node);
        loop {
            poller.wait(APPLY_CHECK_INTERVAL, false).await;
            if self.is_left_behind().await? {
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

    /// Whether the disk is full, and stores no entry for two election timeouts although a majority is ahead.
    async fn is_left_behind(&self) -> Option<bool> {
        let before = self.parts.node.status().await?.raft;
        if !before.disk_is_full {
            return Some(false);
        }
        let survey = self.survey().await;
        let majority_works = self.quorum_agrees(|voter| survey.has_working_disk.get(&voter) == Some(&true));
        if !majority_works || survey.committed <= before.durable_index {
            return Some(false);
        }
        sleep(2 * self.parts.election_timeout).await;
        let after = self.parts.node.status().await?.raft;
        Some(after.disk_is_full && after.durable_index == before.durable_index)
    }

    /// Waits briefly for the node to catch up. Members that do not answer change nothing, because the node's data is
    /// known to be old.
    async fn stays_behind(&self) -> bool {
        let survey = self.survey().await;
        sleep(APPLY_CHECK_INTERVAL).await;
        let majority_is_full = survey.lacks_space
            && !self.quorum_agrees(|voter| survey.has_working_disk.get(&voter) != Some(&false));
        let has_caught_up = self.has_leader()
            && survey.has_working_disk.len() > 1
            && survey.committed <= self.parts.node.applied_index();
        !majority_is_full && !has_caught_up
    }

    async fn survey(&self) -> Survey {
        let (local, others) = tokio::join!(self.status_message(), self.query_members());
        let mut survey =
            Survey { committed: LogIndex::ZERO, has_working_disk: BTreeMap::new(), lacks_space: false };
        for message in others.into_iter().chain(local) {
            let Some(id) = message.id() else { continue };
            let problems = &message.report.problems;
            let is_stuck = problems.iter().any(|problem| problem.code == ProblemKind::DiskStuck.code());
            survey.has_working_disk.insert(id, !is_stuck);
            survey.lacks_space |= message.report.status.store.lacks_room;
            survey.committed = survey.committed.max(LogIndex(message.report.status.log.commit_index));
        }
        survey
    }

    fn quorum_agrees(&self, holds: impl Fn(NodeId) -> bool) -> bool {
        let configuration = self.observed.borrow().configuration.clone();
        configuration.is_some_and(|members| members.quorum().agrees(holds))
    }
}
