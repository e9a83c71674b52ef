//! Whether this node is able to campaign and to vote. A follower reports this with each heartbeat response,
//! so that the leader can choose a successor.

use crate::raft::server::Server;
use crate::types::EntryId;

impl Server {
    /// Whether this node may campaign: it is a voter, its disk does not hang, and its log has lost no
    /// entries.
    ///
    /// A voter that is being removed may campaign until its removal is committed. Before that commit, this
    /// voter can be the only node whose log is long enough to win. `[Ongaro §4.2.2]`
    pub(in crate::raft) fn may_campaign(&self) -> bool {
        let previous_config = self.history.before_uncommitted(self.commit_index);
        let is_still_needed = previous_config.is_some_and(|members| members.quorum().contains(self.id));
        // Enforces invariant `no-ack-over-hole`: a node that has lost entries does not campaign.
        (self.is_voter() || is_still_needed)
            && !self.disk_hangs()
            && self.corruption.is_intact(self.terms.last())
    }

    /// Returns this node's voting threshold: a candidate's last entry must be at least as up-to-date as this
    /// entry. `None` if the disk is too slow to store a vote soon. Also `None` if the node must never vote,
    /// because it does not know which entries it has lost.
    pub(in crate::raft) fn vote_floor(&self) -> Option<EntryId> {
        let is_stalled = self.disk_stalled_for(self.options.election_timeout / 2);
        self.corruption.vote_floor(self.terms.last()).filter(|_| !is_stalled)
    }

    /// Whether this node would campaign if it received `TimeoutNow`.
    ///
    /// The node refuses if its disk has stalled for half an election timeout. A leader starts a transfer only
    /// after its own disk has stalled for a whole election timeout. So if all disks stall at the same time,
    /// the followers already refuse, and no useless transfer takes place.
    pub(in crate::raft) fn can_take_over(&self) -> bool {
        self.may_campaign() && !self.disk_stalled_for(self.options.election_timeout / 2)
    }
}
