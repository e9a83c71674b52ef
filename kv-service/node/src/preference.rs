//! Moves leadership to a *preferred* member, through an ordinary transfer. No voting rule changes. `[Ongaro §3.10]`
//!
//! A preferred follower asks the leader once a second whether it could take over. When the answer has been yes for long
//! enough (see `Backoff`), it counts the transfer on disk and requests it. The leader keeps no state.

mod backoff;

use std::time::Duration;

use raft_core::RoleName;
use raft_core::node::{NodeHandle, TransferLeadershipError};
use raft_core::state_machine::StateMachine;
use raft_core::types::{LogIndex, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::calls::forward::Forwarder;
use super::calls::{Message, Verdict};
use super::data_dir::{SideFiles, SmallFile};
use backoff::{Backoff, CHECK_INTERVAL, FIRST_WAIT};

/// The minimum interval between log lines that explain why the member does not lead.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// A preferred member's request. The order of the variants is part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeadRequest {
    /// Asks whether the leader would transfer leadership to this member.
    Check(NodeId),
    Transfer(NodeId),
}

/// The tail of the response. On success, it lists the other followers that the leader reaches.
pub(crate) type LeadResponse = Result<Vec<NodeId>, Obstacle>;

/// Why a preferred member cannot take over now. The order of the variants is part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Obstacle {
    #[error("no leader responds")]
    NoLeader,
    /// No supported release sends this. It keeps the later variants at their numbers.
    #[error("the leader's release does not support the setting")]
    OldLeader,
    #[error("the leader is preferred too")]
    LeaderIsPreferred,
    #[error("it is not a voter")]
    NotVoter,
    #[error("it stores or applies entries much later than the leader")]
    Slow,
    #[error("its disk is full, hung or corrupt")]
    Disk,
    #[error("it is short of memory")]
    Memory,
    #[error("the members' states differ")]
    Diverged,
    #[error("a membership change, a snapshot transfer or another leadership transfer is in progress")]
    Busy,
    #[error("it cannot reach a member that the leader reaches")]
    Partitioned,
    #[error("it cannot write the file `takeovers` in its data directory")]
    Unrecorded,
    /// Only the member itself knows this, so it is never sent.
    #[error("its leader task has panicked")]
    TaskPanicked,
}

/// Both sides of the protocol. Every member responds, whether or not it is preferred.
pub struct Preference<'a, M: StateMachine> {
    pub is_preferred: bool,
    pub node: &'a NodeHandle<M>,
    pub forwarder: &'a Forwarder,
    /// Wraps a request in the program's peer protocol.
    pub encode: fn(LeadRequest) -> Message,
}

impl<M: StateMachine> Preference<'_, M> {
    /// Serves a member's request. `states_differ` tells whether this node knows of a divergence.
    pub async fn respond(&self, request: LeadRequest, states_differ: bool) -> LeadResponse {
        let (LeadRequest::Check(member) | LeadRequest::Transfer(member)) = request;
        let status = self.node.status().await.ok_or(Obstacle::NoLeader)?.raft;
        if status.role != RoleName::Leader {
            return Err(Obstacle::NoLeader);
        }
        let observed = self.forwarder.observed.borrow().clone();
        let is_voter = observed.configuration.is_some_and(|members| members.quorum().contains(member));
        let peer = status.peers.iter().find(|peer| peer.id == member);
        let peer = peer.filter(|_| is_voter).ok_or(Obstacle::NotVoter)?;
        if states_differ {
            return Err(Obstacle::Diverged);
        }
        if peer.is_slow {
            return Err(Obstacle::Slow);
        }
        if self.is_preferred {
            return Err(Obstacle::LeaderIsPreferred);
        }
        // A new leader would have to send a snapshot from its beginning.
        let sends_snapshot = status.peers.iter().any(|peer| peer.is_getting_snapshot);
        if sends_snapshot || !observed.configuration_committed {
            return Err(Obstacle::Busy);
        }
        if request == LeadRequest::Transfer(member) {
            match self.node.transfer_leadership(Some(member)).await {
                Err(TransferLeadershipError::Refused(_)) => return Err(Obstacle::Busy),
                Err(error) => tracing::warn!(%error, "the preferred member did not take over leadership"),
                Ok(to) => tracing::info!(%to, "leadership transferred to a preferred member"),
            }
        }
        let others = status.peers.iter().filter(|peer| peer.id != member && peer.was_heard);
        let responsive = others.filter(|peer| peer.silent_for < self.forwarder.election_timeout);
        Ok(responsive.map(|peer| peer.id).collect())
    }

    /// Seeks leadership until the node stops. Returns at once if the node is not preferred. `local_obstacle` reports what
    /// Raft does not know: a divergence, or a shortage of memory.
    pub async fn run<F: Future<Output = Option<Obstacle>>>(
        self,
        files: SideFiles,
        local_obstacle: impl Fn() -> F,
    ) {
        if !self.is_preferred {
            return;
        }
        let mut backoff = Backoff::new(files.load(SmallFile::Takeovers).unwrap_or_default());
        let mut reporter = Reporter { reported: None, due_at: Instant::now() + FIRST_WAIT };
        let mut earlier_commit = LogIndex::ZERO;
        while let Some(status) = self.node.status().await {
            let raft = status.raft;
            if raft.role == RoleName::Leader {
                backoff.record_leading();
                reporter.reported = None;
            } else {
                let is_corrupt = !raft.may_vote || raft.first_hole.is_some() || raft.has_lost_snapshot();
                let has_bad_disk = is_corrupt || raft.disk_is_full || raft.disk_hangs;
                let result = if has_bad_disk {
                    Err(Obstacle::Disk)
                } else if let Some(obstacle) = local_obstacle().await {
                    Err(obstacle)
                } else if status.applied.index < earlier_commit {
                    Err(Obstacle::Slow)
                } else {
                    self.try_to_lead(&mut backoff, &files).await
                };
                backoff.record_following(result);
                reporter.report(result);
            }
            if backoff.reset_if_quiet() {
                files.update(SmallFile::Takeovers, None::<u32>).await;
            }
            earlier_commit = raft.commit_index;
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Checks with the leader, and requests the transfer if the wait is over.
    async fn try_to_lead(&self, backoff: &mut Backoff, files: &SideFiles) -> Result<(), Obstacle> {
        let id = self.forwarder.id;
        let leader = self.forwarder.observed.borrow().leader.filter(|leader| *leader != id);
        let leader = leader.ok_or(Obstacle::NoLeader)?;
        let followers = self.ask(leader, LeadRequest::Check(id)).await.ok_or(Obstacle::NoLeader)??;
        if !backoff.is_over() {
            return Ok(());
        }
        // A follower that this node cannot reach would be left without a leader. Any response proves the link.
        for follower in followers {
            _ = self.ask(follower, LeadRequest::Check(id)).await.ok_or(Obstacle::Partitioned)?;
        }
        // Count the transfer before it happens, because leading may be what crashes this node.
        let transfers = backoff.transfers().saturating_add(1);
        files.update(SmallFile::Takeovers, Some(transfers)).await;
        if !files.try_load(SmallFile::Takeovers).is_ok_and(|stored| stored == Some(transfers)) {
            *backoff = Backoff::new(transfers);
            return Err(Obstacle::Unrecorded);
        }
        tracing::info!(%leader, "requesting leadership, because this node is a preferred leader");
        if let Some(Err(refusal)) = self.ask(leader, LeadRequest::Transfer(id)).await {
            files.update(SmallFile::Takeovers, Some(backoff.transfers())).await;
            return Err(refusal);
        }
        // A transfer that failed, or whose outcome is unknown, counts too: it may have paused the writes.
        *backoff = Backoff::new(transfers);
        Ok(())
    }

    /// Returns `None` if the member does not respond in time, or the outcome is unknown.
    async fn ask(&self, member: NodeId, request: LeadRequest) -> Option<LeadResponse> {
        let cluster = self.forwarder.observed.borrow().cluster_id;
        let give_up = sleep(CHECK_INTERVAL + 2 * self.forwarder.election_timeout);
        let response =
            self.forwarder.calls.call(member, cluster, (self.encode)(request), give_up).await.ok()?;
        if response.verdict == Verdict::Unknown {
            return None;
        }
        postcard::from_bytes(&response.message.tail).ok()
    }
}

/// Logs why the member does not lead, but not the same reason twice in a row.
struct Reporter {
    reported: Option<Obstacle>,
    due_at: Instant,
}

impl Reporter {
    fn report(&mut self, result: Result<(), Obstacle>) {
        if let Err(obstacle) = result
            && Instant::now() >= self.due_at
            && self.reported.replace(obstacle) != Some(obstacle)
        {
            self.due_at = Instant::now() + REPORT_INTERVAL;
            tracing::info!("this node is a preferred leader, but cannot take over yet: {obstacle}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_obstacle_that_shows_at_only_some_checks_is_reported() {
        let mut reporter = Reporter { reported: None, due_at: Instant::now() };
        reporter.report(Ok(()));
        reporter.report(Err(Obstacle::Partitioned));
        reporter.report(Err(Obstacle::Slow));
        assert_eq!(reporter.reported, Some(Obstacle::Partitioned));
        sleep(REPORT_INTERVAL).await;
        reporter.report(Err(Obstacle::Slow));
        assert_eq!(reporter.reported, Some(Obstacle::Slow));
    }
}
