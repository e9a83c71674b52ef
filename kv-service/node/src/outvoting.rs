//! Decides whose state is wrong when the members' states differ at one log index.
//!
//! A difference does not show who is right, and stopping the wrong member could leave only wrong states. So the members
//! vote with their states. A member that is already in doubt cannot convict another, or a faulty binary would win by
//! spreading.
//!
//! Invariant (only the odd one stops): a member is outvoted only if a quorum of trusted voters shares another state.

use std::collections::BTreeMap;

use raft_core::configuration::Configuration;
use raft_core::types::NodeId;

/// One member's state at the compared index, usually as a hash.
#[derive(Clone, Copy, Debug)]
pub struct Ballot<S> {
    pub state: S,
    /// False if the member has reason to doubt its own state.
    pub is_trusted: bool,
}

/// What the ballots prove about one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Confirmed,
    /// `majority` lists the voters that share another state.
    Outvoted {
        majority: Vec<NodeId>,
    },
}

/// Returns `None` if the ballots prove nothing about `member`. `is_same` compares two states.
pub fn judge<S: Copy>(
    member: NodeId,
    members: &Configuration,
    ballots: &BTreeMap<NodeId, Ballot<S>>,
    is_same: impl Fn(S, S) -> bool,
) -> Option<Verdict> {
    let own = ballots.get(&member)?.state;
    let quorum = members.quorum();
    let has_state = |id, state| ballots.get(&id).is_some_and(|ballot| is_same(ballot.state, state));
    let vouches = |id, state| has_state(id, state) && ballots[&id].is_trusted;
    let states = || ballots.values().map(|ballot| ballot.state);
    if let Some(agreed) = states().find(|state| quorum.agrees(|id| vouches(id, *state))) {
        if is_same(own, agreed) {
            return Some(Verdict::Confirmed);
        }
        let mut majority = quorum.voters();
        majority.retain(|id| vouches(*id, agreed));
        return Some(Verdict::Outvoted { majority });
    }
    // Members in doubt can still clear each other, unless a trusted voter has another state.
    let is_vouched_for = |state| quorum.voters().into_iter().any(|id| vouches(id, state));
    let is_disputed = states().any(|state| !is_same(state, own) && is_vouched_for(state));
    (!is_disputed && quorum.agrees(|id| has_state(id, own))).then_some(Verdict::Confirmed)
}
