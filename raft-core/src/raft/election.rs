//! Elections: when a node campaigns, and when it grants a pre-vote or a vote. `[Raft §5.2, §5.4.1]`,
//! `[Ongaro §4.2.3, §9.6]`
//!
//! The pictures show an election, and an election while the old leader is disconnected.
//!
#![doc = include_str!("../../docs/election.svg")]
#![doc = include_str!("../../docs/lost-leader.svg")]
//!
//! Invariant (one-vote): a node votes for at most one candidate in a term. The vote is durable before the
//! node sends it.
//! Invariant (vote-requests-are-durable): a candidate's term and its vote for itself are durable before it
//! requests votes. Otherwise the candidate could lose both in a crash and then vote for another node, and two
//! nodes could win the same term.

use std::time::Duration;

use crate::raft::Raft;
use crate::raft::candidate::{Campaign, PreCandidate};
use crate::raft::follower::Follower;
use crate::raft::leader::Leader;
use crate::raft::message::{Message, RequestVote, RequestVoteResponse, TimeoutNow};
use crate::raft::role::{Role, RoleName};
use crate::raft::server::Server;
use crate::raft::server::timer::ElectionTimer;
use crate::time::Time;
use crate::types::{EntryId, HardState, NodeId, Term};

impl Raft {
    /// Handles an election timeout by starting a campaign. `[Raft §5.2]`
    ///
    /// If the node is not allowed to campaign, a follower instead forgets its leader and fails its forwarded reads, and
    /// a candidate or pre-candidate abandons its campaign.
    pub(super) fn on_election_timeout(&mut self) {
        self.server.restart_election_timer();
        self.server.request_repair();
        // A candidate whose vote for itself is not durable yet does not start a new campaign. A new campaign
        // would need another disk write, which would have to wait for the pending one.
        if matches!(self.role, Role::Candidate(_)) && !self.server.vote_is_durable() {
            return;
        }
        if self.server.may_campaign() {
            self.pre_campaign();
        } else if let Role::Follower(follower) = &mut self.role {
            follower.leader = None;
            follower.fail_reads(&mut self.server);
        } else {
            // Abandon the campaign, or its retried requests would keep the other voters from campaigning.
            self.become_follower(self.server.hard_state.current_term, None);
        }
    }

    fn pre_campaign(&mut self) {
        let follower = match &self.role {
            Role::Follower(follower) | Role::PreCandidate(PreCandidate { follower, .. }) => {
                follower.without_reads()
            }
            Role::Candidate(_) | Role::Leader(_) => Follower::new(None),
        };
        self.leave_role();
        self.server.leader_contact = None;
        let (term, last_entry) = (self.server.hard_state.current_term.next(), self.server.terms.last());
        let request = RequestVote { term, last_entry, pre: true, forced: false };
        let campaign = Campaign::begin(&mut self.server, request);
        self.role = Role::PreCandidate(PreCandidate { campaign, follower });
        self.count_vote(self.server.id, true, true);
    }

    /// `[Raft §5.2]`: "a follower increments its current term and transitions to candidate state. It then
    /// votes for itself and issues RequestVote RPCs".
    ///
    /// `forced`: whether the leader has requested this campaign with `TimeoutNow`, to transfer leadership.
    /// That leader has disabled its lease reads, so voters need not wait for its lease to expire.
    fn campaign(&mut self, forced: bool) {
        self.leave_role();
        let server = &mut self.server;
        (server.leader_contact, server.refuses_votes_until) = (None, Time::ZERO);
        server.campaigned_at = server.now;
        let term = server.hard_state.current_term.next();
        server.set_hard_state(HardState {
            current_term: term,
            voted_for: Some(server.id),
            ..server.hard_state
        });
        server.restart_election_timer();
        let request = RequestVote { term, last_entry: server.terms.last(), pre: false, forced };
        self.role = Role::Candidate(Campaign::begin(server, request));
    }

    /// Handles `TimeoutNow`, with which the leader asks this node to campaign at once.
    pub(super) fn on_timeout_now(&mut self, from: NodeId, request: TimeoutNow) {
        let TimeoutNow { term, expires_at } = request;
        let is_from_leader = term == self.server.hard_state.current_term && self.leader_id() == Some(from);
        // Enforces invariant `order-expires`: the node ignores an expired `TimeoutNow`.
        if is_from_leader && self.server.now < expires_at && self.server.can_take_over() {
            self.server.transfers.record(self.server.now);
            self.campaign(true);
        }
    }

    pub(super) fn on_request_vote(&mut self, from: NodeId, request: RequestVote) {
        let RequestVote { term, last_entry, pre, forced } = request;
        // `[Ongaro §4.2.3]`: a node that has heard from a leader within the election timeout neither grants a
        // vote nor adopts the term of the request. This rule does not apply to a `forced` request, which is
        // part of a leadership transfer.
        let refuses_votes = !forced && self.assumes_live_leader();
        if !refuses_votes && !pre && term > self.server.hard_state.current_term {
            if forced {
                self.server.transfers.record(self.server.now);
            }
            self.become_follower(term, None);
        }
        let current_term = self.server.hard_state.current_term;
        let is_eligible = !refuses_votes && self.server.is_up_to_date(last_entry);
        if pre {
            // A new term would discard the vote that is being stored, so a slow disk might never deliver one.
            let is_storing_vote =
                self.server.hard_state.voted_for.is_some() && !self.server.vote_is_durable();
            self.respond_to_pre_vote(from, request, is_eligible && term > current_term && !is_storing_vote);
        } else {
            let granted = is_eligible && term == current_term && self.server.may_vote_for(from);
            self.respond_to_vote(from, granted);
        }
    }

    fn respond_to_pre_vote(&mut self, from: NodeId, request: RequestVote, granted: bool) {
        if granted && self.yields_to(from, request.last_entry) {
            self.become_follower(self.server.hard_state.current_term, None);
        }
        // Enforces invariant `told-when-durable`: a refusal carries the term that is on the disk. The term in
        // memory may be later, but must not be revealed before it is durable.
        let durable_term = self.server.writes.durable_hard_state().current_term;
        let term = if granted { request.term } else { durable_term };
        let response = RequestVoteResponse { term, granted, pre: true };
        self.server.send(from, Message::RequestVoteResponse(response));
        if !granted {
            self.request_vote_from_rival(from, request);
        }
    }

    fn respond_to_vote(&mut self, from: NodeId, granted: bool) {
        let term = self.server.hard_state.current_term;
        let response = Message::RequestVoteResponse(RequestVoteResponse { term, granted, pre: false });
        if !granted {
            return self.server.send(from, response);
        }
        if self.server.hard_state.voted_for.is_none() {
            self.server.set_hard_state(HardState { voted_for: Some(from), ..self.server.hard_state });
            self.become_follower(term, None);
        }
        self.server.restart_election_timer();
        // Enforces invariant `one-vote`: the node sends its vote only when the vote is durable.
        self.server.send_when_vote_is_durable(from, response);
    }

    /// Whether this node is a pre-candidate that must give up its campaign in favour of `rival`. It must if
    /// the rival has a more up-to-date log, or an equally up-to-date log and a greater id.
    ///
    /// When a leader fails, several nodes can request pre-votes at once, and without this tie-break they would often
    /// split the vote. A node yields only once per failed leader, because yielding clears `follower.leader`. Otherwise a
    /// rival that can send but not receive could abort every campaign.
    fn yields_to(&self, rival: NodeId, last_entry: EntryId) -> bool {
        let local = (self.server.terms.last(), self.server.id);
        let Role::PreCandidate(candidate) = &self.role else { return false };
        candidate.follower.leader.is_some() && (last_entry, rival) > local
    }

    /// Resends this node's vote request to `rival`, whose pre-vote it has just refused. The rival may have refused the
    /// first request because it was still hearing from the leader. Since the rival is now campaigning, that reason no
    /// longer applies.
    fn request_vote_from_rival(&mut self, rival: NodeId, request: RequestVote) {
        if let Some(campaign) = self.role.campaign()
            && campaign.can_win_against(request)
        {
            campaign.request_vote(&mut self.server, rival);
        }
    }

    /// Whether this node assumes that a leader is alive, and so refuses votes except in a leadership
    /// transfer. True if this node is the leader, or has heard from a leader within the election timeout.
    /// Also true before `refuses_votes_until`, because until then a leader's lease may depend on this
    /// node refusing to vote.
    fn assumes_live_leader(&self) -> bool {
        let Server { now, refuses_votes_until, leader_contact, options, .. } = &self.server;
        // Enforces invariant `lease`: this node has promised the leader not to vote before `refuses_votes_until`.
        matches!(self.role, Role::Leader(_))
            || now < refuses_votes_until
            || leader_contact.is_some_and(|at| *now < at + options.election_timeout)
    }

    /// Handles a report that `peer`'s process appears to have exited. If `peer` is the leader, this node requests
    /// pre-votes without waiting for the election timeout. Other voters can grant them once their own transports report
    /// the leader gone. If the leader may still hold a lease, the campaign is delayed until the lease expires at
    /// `refuses_votes_until`.
    pub(super) fn on_peer_gone(&mut self, peer: NodeId) {
        let is_our_leader = matches!(&self.role, Role::Follower(follower) if follower.leader == Some(peer));
        if !is_our_leader {
            return;
        }
        let server = &mut self.server;
        server.leader_contact = None;
        if server.disk_is_full {
            // This node waits for its election timer, so that a node with free disk space can win first.
            return server.restart_election_timer();
        }
        let campaign_at = server.now.max(server.refuses_votes_until) + server.campaign_delay();
        server.election_timer = ElectionTimer::at(campaign_at);
        if server.now >= campaign_at {
            self.on_election_timeout();
        }
    }

    pub(super) fn on_request_vote_response(&mut self, from: NodeId, response: RequestVoteResponse) {
        let RequestVoteResponse { term, granted, pre } = response;
        let current_term = self.server.hard_state.current_term;
        if pre && granted {
            // A granted pre-vote carries the request's term. Ignore responses to older requests, which carry an earlier
            // term.
            if term == current_term.next() {
                self.count_vote(from, true, true);
            }
        } else if term > current_term {
            self.become_follower(term, None);
        } else if term == current_term {
            if granted && let Role::PreCandidate(candidate) = &self.role {
                // The vote is too late to count, but shows how long the next election must wait. Asking the voter
                // again at once lets this node run that election, instead of a rival that would time out too.
                self.server.late_vote_delay = self.server.now.saturating_since(self.server.campaigned_at);
                candidate.campaign.request_vote(&mut self.server, from);
            }
            self.count_vote(from, pre, granted);
        }
    }

    /// Tallies a voter's response in the current campaign. `pre` marks a pre-vote response. A candidate counts only
    /// votes, and a pre-candidate only pre-votes.
    fn count_vote(&mut self, from: NodeId, pre: bool, granted: bool) {
        let campaign = self.role.campaign_mut().filter(|campaign| campaign.is_pre_vote() == pre);
        let Some(campaign) = campaign else { return };
        campaign.record(from, granted);
        if !campaign.has_won(&self.server) {
            return;
        }
        if pre {
            self.campaign(false);
        } else {
            self.server.late_vote_delay = Duration::ZERO;
            self.role = Role::Leader(Box::new(Leader::elected(&mut self.server)));
        }
    }

    /// Counts a candidate's vote for itself as soon as the vote is durable.
    pub(super) fn count_own_vote(&mut self) {
        if self.role.campaign().is_some() && self.server.vote_is_durable() {
            self.count_vote(self.server.id, false, true);
        }
    }

    /// `[Raft §5.1]`: "If a candidate or leader discovers that its term is out of date, it immediately
    /// reverts to follower state." A node can also become a follower within its term, for example if another
    /// candidate wins, or if a leader loses its quorum.
    pub(super) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        let is_new_term = term > self.server.hard_state.current_term;
        if is_new_term {
            let hard_state = HardState { current_term: term, voted_for: None, ..self.server.hard_state };
            self.server.set_hard_state(hard_state);
        }
        match &mut self.role {
            Role::Follower(follower) if !is_new_term => follower.leader = leader.or(follower.leader),
            // The node stays in its term, so it still knows how far its log matches the leader's.
            Role::PreCandidate(candidate) if !is_new_term => {
                self.role = Role::Follower(Follower { leader, ..candidate.follower.clone() });
            }
            _ => {
                let was_leader = self.leave_role();
                self.role = Role::Follower(Follower::new(leader));
                if was_leader {
                    self.server.restart_election_timer();
                }
            }
        }
    }

    /// Leaves the current role and fails its pending reads. Returns whether the node was the leader.
    fn leave_role(&mut self) -> bool {
        match std::mem::replace(&mut self.role, Role::Follower(Follower::new(None))) {
            Role::Leader(leader) => {
                leader.step_down(&mut self.server);
                true
            }
            Role::Follower(mut follower) => {
                follower.fail_reads(&mut self.server);
                false
            }
            Role::PreCandidate(_) | Role::Candidate(_) => false,
        }
    }

    /// The leader of the current term, if this node knows it.
    #[must_use]
    pub fn leader_id(&self) -> Option<NodeId> {
        match &self.role {
            Role::Follower(follower) => follower.leader,
            Role::Leader(_) => Some(self.server.id),
            Role::PreCandidate(_) | Role::Candidate(_) => None,
        }
    }

    /// The role of this node.
    #[must_use]
    pub fn role(&self) -> RoleName {
        self.role.name()
    }
}

impl Server {
    /// `[Raft §5.4.1]`: "the voter denies its vote if its own log is more up-to-date than that of the
    /// candidate". Entries that the voter has acknowledged and then lost still count as part of its log.
    fn is_up_to_date(&self, last_entry: EntryId) -> bool {
        let last = self.terms.last();
        // Enforces invariant `no-ack-over-hole`: the candidate is compared with `floor`, the last entry that
        // this node may have acknowledged, even if the disk has since lost that entry.
        let is_up_to_date = self.corruption.vote_floor(last).is_some_and(|floor| last_entry >= floor);
        if !is_up_to_date && last_entry >= last {
            mark!(VoteBelowFloorRefused);
        }
        is_up_to_date
    }

    /// Whether this node may vote for `candidate` in this term. Enforces invariant `one-vote`.
    /// `[Raft Figure 2, RequestVote RPC, receiver rule 2]`: "votedFor is null or candidateId".
    fn may_vote_for(&self, candidate: NodeId) -> bool {
        self.hard_state.voted_for.is_none_or(|voted_for| voted_for == candidate)
    }
}
