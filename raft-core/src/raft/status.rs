//! The status of a node, for operators and tests.

use std::time::Duration;

use crate::raft::Raft;
use crate::raft::leader::progress::{Progress, ProgressState};
use crate::raft::role::{Role, RoleName};
use crate::raft::server::snapshots::Installing;
use crate::raft::server::transfers::AutomaticTransfer;
use crate::time::Time;
use crate::types::{EntryId, HardState, LogIndex, NodeId};

/// A point-in-time view of a node's status.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The id of the node.
    pub id: NodeId,
    /// The role of the node.
    pub role: RoleName,
    /// The leader of the current term, if the node knows it.
    pub leader: Option<NodeId>,
    /// The time since the node last received a message from a leader. Reset to `None` when the node starts,
    /// campaigns, or learns that the leader's process has ended.
    pub leader_silent_for: Option<Duration>,
    /// The term, vote and cluster id.
    pub hard_state: HardState,
    /// The entry before the first one in the log.
    pub base: EntryId,
    /// The last entry of the log, which may not be durable yet.
    pub last: EntryId,
    /// The last entry that is durable on this node.
    pub durable_index: LogIndex,
    /// The last entry that is known to be committed.
    pub commit_index: LogIndex,
    /// The last entry of the newest snapshot.
    pub snapshot: EntryId,
    /// Whether the node is receiving the chunks of a snapshot from a leader.
    pub is_receiving_snapshot: bool,
    /// The first corrupt or possibly lost entry. Until it is repaired, the node does not campaign, and acknowledges and
    /// applies only earlier entries.
    pub first_hole: Option<LogIndex>,
    /// False if the node must never vote again, because it has lost log entries and does not know which ones.
    /// Replace such a node by a new one.
    pub may_vote: bool,
    /// Whether the disk is full or nearly full. If so, a follower delays campaigning, and a leader transfers leadership
    /// to a voter with free space.
    pub disk_is_full: bool,
    /// Whether the disk has had writes pending for an election timeout without completing any. If so, a follower does
    /// not campaign, and a leader transfers leadership.
    pub disk_hangs: bool,
    /// Whether the node stepped down because its connections kept failing, and has no entry from a later term yet. If so,
    /// it delays campaigning.
    pub failed_to_replicate: bool,
    /// What this node knows about the other members, if it is the leader. Otherwise empty.
    pub peers: Vec<PeerStatus>,
}

impl Status {
    /// Whether the node has lost the snapshot that precedes its log, and waits for one from the leader. Until
    /// then, the node has no state to read, and may not know its configuration.
    #[must_use]
    pub fn has_lost_snapshot(&self) -> bool {
        self.base.index > self.snapshot.index
    }
}

/// What a leader knows about one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerStatus {
    /// The id of the peer.
    pub id: NodeId,
    /// The last entry that is known to be durable on the peer.
    pub match_index: LogIndex,
    /// The next entry that the leader sends to the peer.
    pub next_index: LogIndex,
    /// The replication state: `probe` (the leader searches for the last entry that both logs share),
    /// `replicate` or `snapshot`.
    pub state: &'static str,
    /// Whether a snapshot is being sent to the peer, or the peer is reachable and installing one.
    pub is_getting_snapshot: bool,
    /// Whether the peer lacks entries that it has acknowledged, see
    /// [`Effect::PeerLostEntries`](crate::Effect::PeerLostEntries). The leader sends these entries again.
    pub lost_acknowledged: bool,
    /// Whether the peer has reported corrupt or missing entries. The leader sends these entries again.
    pub has_hole: bool,
    /// The time since the peer last answered. If it has not answered yet, the time since the leader started
    /// to replicate to it.
    pub silent_for: Duration,
    /// Whether the peer has answered since the leader started to replicate to it.
    pub was_heard: bool,
    /// The round-trip time of the last heartbeat that the peer has answered.
    pub round_trip: Option<Duration>,
    /// How long connections have been failing since the peer's match index last advanced. Zero until the third failure.
    /// `None` if there was no recent failure, the peer is unresponsive, or its disk hangs.
    pub connection_fails_for: Option<Duration>,
    /// Whether the peer has recently taken much longer than the leader to store an entry, not counting the round trip.
    /// The peer then has a slow disk, lags behind, or is down.
    pub is_slow: bool,
}

impl Raft {
    /// The time at which a former leader reports the outcomes of its waiting proposals as unknown. `None` if
    /// the node leads, or has not led since it started.
    ///
    /// A leader that lost its quorum reports them immediately, because a partition can last for hours. Any other former
    /// leader waits one election timeout, because it usually learns the outcomes from the next leader. If it stepped
    /// down because of a slow disk, the wait is extended by twice its write latency.
    #[must_use]
    pub const fn outcomes_expire_at(&self) -> Option<Time> {
        self.server.outcomes_expire_at
    }

    /// The successor, if this node leads and is transferring leadership.
    #[must_use]
    pub fn transferring_to(&self) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        leader.transfer.map(|transfer| transfer.to)
    }

    /// This node's most recent automatic leadership transfer since startup.
    #[must_use]
    pub const fn last_automatic_transfer(&self) -> Option<AutomaticTransfer> {
        self.server.transfers.automatic
    }

    /// Whether this node is the leader and can reach a quorum, but too few of the reachable voters have free
    /// disk space to form a quorum. Small entries, such as commands that delete data, may still be committed.
    #[must_use]
    pub fn lacks_room(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.quorum_lacks_space(&self.server))
    }

    /// See [`Status::failed_to_replicate`].
    #[cfg(feature = "node")]
    pub(crate) fn failed_to_replicate(&self) -> bool {
        self.server.failed_to_replicate()
    }

    /// Returns the current status.
    #[must_use]
    pub fn status(&self) -> Status {
        let server = &self.server;
        let last = server.terms.last();
        Status {
            id: server.id,
            role: self.role(),
            leader: self.leader_id(),
            leader_silent_for: server.leader_contact.map(|at| server.now.saturating_since(at)),
            hard_state: server.hard_state,
            base: server.terms.base(),
            last,
            durable_index: server.writes.durable_last(),
            commit_index: server.commit_index,
            snapshot: server.snapshot.last,
            is_receiving_snapshot: matches!(server.installing, Some(Installing::Receiving(_))),
            first_hole: server.first_hole(),
            may_vote: server.corruption.vote_floor(last).is_some(),
            disk_is_full: server.disk_is_full,
            disk_hangs: server.disk_hangs(),
            failed_to_replicate: server.failed_to_replicate(),
            peers: self.peers(),
        }
    }

    fn peers(&self) -> Vec<PeerStatus> {
        let Role::Leader(leader) = &self.role else { return Vec::new() };
        let peer = |(id, progress): (NodeId, &Progress)| PeerStatus {
            id,
            match_index: progress.match_index,
            next_index: progress.next_index,
            state: match progress.state {
                ProgressState::Probe(_) => "probe",
                ProgressState::Replicate(_) => "replicate",
                ProgressState::Snapshot { .. } => "snapshot",
            },
            is_getting_snapshot: progress.is_sending_snapshot()
                || progress.received_snapshot > progress.match_index && progress.is_active(&self.server),
            lost_acknowledged: progress.lost_through.is_some(),
            has_hole: progress.has_hole,
            silent_for: self.server.now.saturating_since(progress.heard_at),
            was_heard: progress.has_responded,
            round_trip: progress.round_trip,
            connection_fails_for: progress.connection_failures.map(|failures| failures.duration()),
            is_slow: leader.is_slow(&self.server, progress),
        };
        leader.progress.iter().map(peer).collect()
    }

    /// The last entry that is known to be durable on each peer, if this node leads.
    #[cfg(feature = "testing")]
    pub(crate) fn match_indexes(&self) -> impl Iterator<Item = (NodeId, LogIndex)> {
        let leader = if let Role::Leader(leader) = &self.role { Some(leader) } else { None };
        leader
            .into_iter()
            .flat_map(|leader| leader.progress.iter().map(|(id, progress)| (id, progress.match_index)))
    }
}
