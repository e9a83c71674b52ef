//! Calculates majorities of voters.
//!
//! A joint configuration needs a majority of the old voters and a majority of the new voters. `[Raft §6]` Any
//! other configuration has no old voters, so it needs only one majority.

use smallvec::SmallVec;

use crate::types::NodeId;

/// The result of an election, based on the responses so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum VoteResult {
    /// A quorum has granted its votes.
    Won,
    /// So many voters have refused that the remaining ones cannot form a quorum.
    Lost,
    /// The vote is not decided yet.
    Pending,
}

/// The voters of a configuration. A quorum needs a majority of `incoming`. In a joint configuration, it also
/// needs a majority of `outgoing`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Quorum {
    /// The voters, sorted by id. In a joint configuration, only the new voters.
    pub incoming: Vec<NodeId>,
    /// The old voters of a joint configuration, sorted by id. Empty if the configuration is not joint.
    pub outgoing: Vec<NodeId>,
}

impl Quorum {
    /// Whether `id` is in `incoming` or in `outgoing`.
    #[must_use]
    pub fn contains(&self, id: NodeId) -> bool {
        self.incoming.iter().chain(&self.outgoing).any(|voter| *voter == id)
    }

    /// Returns the union of both voter sets, sorted by id.
    #[must_use]
    pub fn voters(&self) -> Vec<NodeId> {
        let mut all: Vec<_> = self.incoming.iter().chain(&self.outgoing).copied().collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Whether the voters for which `predicate` returns true form a quorum.
    pub fn agrees(&self, mut predicate: impl FnMut(NodeId) -> bool) -> bool {
        self.vote(|voter| Some(predicate(voter))) == VoteResult::Won
    }

    /// Returns the highest `x` such that a quorum of voters has a value of at least `x`. `value` returns the
    /// value of one voter.
    ///
    /// For example, if the values are match indexes, the result is the last entry that a quorum has stored.
    /// Without any voters, the result is the default value.
    pub fn reached<T: Ord + Copy + Default>(&self, mut value: impl FnMut(NodeId) -> T) -> T {
        let mut median = |voters: &[NodeId]| {
            let mut values = SmallVec::<T, 9>::new();
            values.extend(voters.iter().map(|voter| value(*voter)));
            values.sort_unstable();
            // The values are in ascending order. So at least n/2 + 1 of the n voters, a majority, have
            // reached the value at position (n-1)/2.
            values.get((values.len() - 1) / 2).copied()
        };
        let mut majority = |voters: &[NodeId]| if voters.is_empty() { None } else { median(voters) };
        match (majority(&self.incoming), majority(&self.outgoing)) {
            (Some(incoming), Some(outgoing)) => incoming.min(outgoing),
            (Some(only), None) | (None, Some(only)) => only,
            (None, None) => T::default(),
        }
    }

    /// Tallies a vote. `vote_of` returns whether a voter granted its vote, or `None` if it has not responded.
    pub fn vote(&self, mut vote_of: impl FnMut(NodeId) -> Option<bool>) -> VoteResult {
        let mut majority = |voters: &[NodeId]| {
            let (mut granted, mut pending) = (0, 0);
            for &voter in voters {
                match vote_of(voter) {
                    Some(true) => granted += 1,
                    Some(false) => {}
                    None => pending += 1,
                }
            }
            let needed = voters.len() / 2 + 1;
            match (voters.is_empty() || granted >= needed, granted + pending >= needed) {
                (true, _) => VoteResult::Won,
                (false, true) => VoteResult::Pending,
                (false, false) => VoteResult::Lost,
            }
        };
        if self.incoming.is_empty() && self.outgoing.is_empty() {
            return VoteResult::Lost;
        }
        match (majority(&self.incoming), majority(&self.outgoing)) {
            (VoteResult::Won, VoteResult::Won) => VoteResult::Won,
            (VoteResult::Lost, _) | (_, VoteResult::Lost) => VoteResult::Lost,
            (VoteResult::Pending, _) | (_, VoteResult::Pending) => VoteResult::Pending,
        }
    }
}

#[cfg(test)]
mod tests;
