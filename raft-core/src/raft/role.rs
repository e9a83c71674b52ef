//! The four roles of a node: follower, pre-candidate, candidate and leader. `[Raft §5.1]`, `[Ongaro §9.6]`
//!
//! Each variant of `Role` contains the state of that role, so a change of role drops the old role's state.

use std::fmt;

use crate::raft::candidate::{Campaign, PreCandidate};
use crate::raft::follower::Follower;
use crate::raft::leader::Leader;

/// A role and its data.
#[derive(Clone, Debug)]
pub(super) enum Role {
    Follower(Follower),
    PreCandidate(PreCandidate),
    Candidate(Campaign),
    Leader(Box<Leader>),
}

/// The name of a role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RoleName {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks the voters whether they would vote for it, before it starts an election.
    PreCandidate,
    /// Asks the voters for their votes.
    Candidate,
    /// Accepts proposals and replicates its log to the other members.
    Leader,
}

impl fmt::Display for RoleName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Follower => "follower",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
        })
    }
}

impl Role {
    pub(super) const fn name(&self) -> RoleName {
        match self {
            Self::Follower(_) => RoleName::Follower,
            Self::PreCandidate(_) => RoleName::PreCandidate,
            Self::Candidate(_) => RoleName::Candidate,
            Self::Leader(_) => RoleName::Leader,
        }
    }

    /// The campaign, if this is a candidate or a pre-candidate.
    pub(super) const fn campaign(&self) -> Option<&Campaign> {
        match self {
            Self::PreCandidate(PreCandidate { campaign, .. }) | Self::Candidate(campaign) => Some(campaign),
            Self::Follower(_) | Self::Leader(_) => None,
        }
    }

    pub(super) const fn campaign_mut(&mut self) -> Option<&mut Campaign> {
        match self {
            Self::PreCandidate(PreCandidate { campaign, .. }) | Self::Candidate(campaign) => Some(campaign),
            Self::Follower(_) | Self::Leader(_) => None,
        }
    }
}
