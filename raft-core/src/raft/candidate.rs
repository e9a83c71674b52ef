//! A candidate or pre-candidate runs one campaign: it requests votes, retries, and tallies the responses. `[Raft Figure
//! 2, Candidates]`

#[cfg(feature = "testing")]
mod fingerprint;

use crate::membership::quorum::VoteResult;
use crate::raft::follower::Follower;
use crate::raft::message::{Message, RequestVote};
use crate::raft::server::Server;
use crate::time::Time;
use crate::types::NodeId;

/// A pre-candidate asks the voters whether it would win an election. A pre-candidate does not change its
/// term, so a node that cannot win does not disturb the leader. `[Ongaro §9.6]`
#[derive(Clone, Debug)]
pub(super) struct PreCandidate {
    pub(super) campaign: Campaign,
    /// The node's follower state, kept so that the node can resume following if the leader is still alive.
    /// The state remains valid, because a pre-vote does not change the term.
    pub(super) follower: Follower,
}

/// A campaign for votes or pre-votes. `[Raft §5.2]`
///
/// A campaign ends when a node wins the election, or when the election timer expires. Refusals do not end a campaign,
/// because they can be temporary. For example, after a leader fails, a voter keeps refusing until an election timeout
/// has passed since it last heard from that leader.
#[derive(Clone, Debug)]
pub(super) struct Campaign {
    request: RequestVote,
    /// Whether each voter that has responded granted its vote. A refusal can later become a grant, but not the reverse,
    /// because votes are never retracted.
    votes: Vec<(NodeId, bool)>,
    /// When to repeat the request. `[Raft §5.1]`: "Servers retry RPCs if they do not receive a response in a
    /// timely manner".
    retry_at: Time,
}

impl Campaign {
    /// Starts a campaign, and sends `request` to all other voters.
    pub(super) fn begin(server: &mut Server, request: RequestVote) -> Self {
        let retry_at = server.now + server.options.heartbeat_interval;
        let campaign = Self { request, votes: Vec::new(), retry_at };
        campaign.request_votes(server);
        campaign
    }

    /// Asks each other voter that has not granted its vote yet.
    fn request_votes(&self, server: &mut Server) {
        let voters = server.configuration().map_or_else(Vec::new, |members| members.quorum().voters());
        for voter in voters {
            if voter != server.id && self.vote_of(voter) != Some(true) {
                self.request_vote(server, voter);
            }
        }
    }

    pub(super) fn request_vote(&self, server: &mut Server, voter: NodeId) {
        let request = Message::RequestVote(self.request);
        if self.is_pre_vote() {
            server.send(voter, request);
        } else {
            // Enforces invariant `vote-requests-are-durable`: the request waits until this node's vote for
            // itself is durable.
            server.send_when_vote_is_durable(voter, request);
        }
    }

    /// Repeats the request when it is due, to each voter that has not granted its vote yet.
    pub(super) fn tick(&mut self, server: &mut Server) {
        if server.now < self.retry_at {
            return;
        }
        self.retry_at = server.now + server.options.heartbeat_interval;
        // The initial requests are held until the candidate's own vote is durable, so there is nothing to retry before
        // then.
        if server.vote_is_durable() {
            self.request_votes(server);
        }
    }

    pub(super) const fn retry_at(&self) -> Time {
        self.retry_at
    }

    pub(super) const fn is_pre_vote(&self) -> bool {
        self.request.pre
    }

    /// Whether a competing pre-candidate, which has sent `request`, could still vote for this node.
    pub(super) fn can_win_against(&self, request: RequestVote) -> bool {
        request.term == self.request.term
            && (!self.is_pre_vote() || request.last_entry < self.request.last_entry)
    }

    pub(super) fn record(&mut self, voter: NodeId, granted: bool) {
        match self.votes.iter_mut().find(|(id, _)| *id == voter) {
            Some((_, earlier)) => *earlier |= granted,
            None => self.votes.push((voter, granted)),
        }
    }

    fn vote_of(&self, voter: NodeId) -> Option<bool> {
        self.votes.iter().find(|(id, _)| *id == voter).map(|(_, granted)| *granted)
    }

    /// Whether a quorum has granted its vote. Responses from non-voters are ignored.
    pub(super) fn has_won(&self, server: &Server) -> bool {
        let quorum = server.configuration().map(|members| members.quorum());
        quorum.is_some_and(|quorum| quorum.vote(|voter| self.vote_of(voter)) == VoteResult::Won)
    }
}
