//! Combines the voters' memory reports into a size limit for the store, and decides whether a leader that is short of
//! memory should transfer leadership.

use std::collections::BTreeMap;

use raft_core::configuration::Configuration;
use raft_core::types::NodeId;
use serde::{Deserialize, Serialize};

/// If a minority of the voters has less memory than the rest, the history shrinks to fit them, but not below this size.
const MIN_HISTORY_BYTES: u64 = 16 << 20;

/// A member's memory report to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) id: NodeId,
    pub(crate) limit: u64,
    /// The size of the store that the member can hold, or `u64::MAX` if it does not know.
    pub(crate) capacity: u64,
}

/// Each member's latest report. A member that never reported, such as an older release, is treated as unlimited.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    last: BTreeMap<NodeId, Report>,
    /// The members that responded to the latest poll.
    reachable: Vec<NodeId>,
}

impl Reports {
    pub(crate) fn update(&mut self, reports: impl IntoIterator<Item = Report>) {
        self.reachable.clear();
        for report in reports {
            self.reachable.push(report.id);
            self.last.insert(report.id, report);
        }
    }

    fn capacity(&self, id: NodeId) -> u64 {
        self.last.get(&id).map_or(u64::MAX, |report| report.capacity)
    }

    /// The largest store that a majority of the voters can hold.
    fn majority_capacity(&self, members: &Configuration) -> u64 {
        let quorum = members.quorum();
        let capacities = quorum.voters().into_iter().map(|id| self.capacity(id));
        capacities.filter(|size| quorum.agrees(|id| self.capacity(id) >= *size)).max().unwrap_or(u64::MAX)
    }

    /// The maximum store size including history, given `live` bytes of keys and leases. The store must fit on a
    /// majority of the voters. A voter with less memory that can still hold the live data lowers the ceiling further, so that
    /// the history shrinks to fit it.
    pub(crate) fn ceiling(&self, members: &Configuration, live: u64) -> u64 {
        let capacities = members.quorum().voters().into_iter().map(|id| self.capacity(id));
        let history_limits =
            capacities.filter(|size| *size > live).map(|size| size.max(live + MIN_HISTORY_BYTES));
        history_limits.fold(self.majority_capacity(members), u64::min)
    }

    /// Returns a voter to transfer leadership to, if the cluster could then hold significantly more data.
    pub(crate) fn successor(&self, members: &Configuration, local: Report) -> Option<NodeId> {
        let with_margin = |bytes: u64| bytes.saturating_add(bytes / 8);
        let voters = self.reachable.iter().filter(|id| members.quorum().contains(**id));
        let best = voters.map(|id| self.last[id]).max_by_key(|report| report.capacity)?;
        // A leader uses more memory than a follower, so comparing capacities alone would make equal members trade
        // leadership forever. A leader that cannot apply entries (capacity 0) stalls the cluster, so any working voter is
        // better.
        let is_worthwhile = match local.capacity {
            0 => best.capacity > 0,
            _ => {
                best.limit >= with_margin(local.limit)
                    && self.majority_capacity(members) >= with_margin(local.capacity)
            }
        };
        (is_worthwhile && best.id != local.id).then_some(best.id)
    }
}

#[cfg(test)]
mod tests {
    use raft_core::configuration::{Member, MemberRole};

    use super::*;

    /// Each node has a limit and a capacity in MiB. The first one leads, and the fourth is a learner. Returns the
    /// ceiling and the successor.
    fn ceiling_and_successor(nodes: &[(u64, u64)], live: u64) -> (u64, Option<u64>) {
        let id = |number| NodeId::new(number).unwrap();
        let member = |number: u64| Member {
            id: id(number),
            role: if number <= 3 { MemberRole::Voter } else { MemberRole::Learner },
            newest_version: 1,
            name: number.to_string(),
            peer_address: number.to_string(),
            client_address: number.to_string(),
        };
        let members = Configuration::new(1, (1..=4).map(member).collect()).unwrap();
        let report = |(&(limit, capacity), number): (&(u64, u64), u64)| Report {
            id: id(number),
            limit: limit << 20,
            capacity: capacity << 20,
        };
        let all: Vec<_> = nodes.iter().zip(1..).map(report).collect();
        let mut reports = Reports::default();
        reports.update(all.clone());
        (reports.ceiling(&members, live << 20) >> 20, reports.successor(&members, all[0]).map(NodeId::get))
    }

    #[test]
    fn the_majority_limits_live_data_and_small_voters_limit_history() {
        let (small, large) = ((128, 50), (512, 300));
        assert_eq!(ceiling_and_successor(&[large, small, small], 60), (50, None));
        assert_eq!(ceiling_and_successor(&[large, large, small], 10), (50, None));
        assert_eq!(ceiling_and_successor(&[large, large, small], 45), (61, None));
        assert_eq!(ceiling_and_successor(&[large, large, small], 60), (300, None));
        assert_eq!(ceiling_and_successor(&[large, large, large, small], 10), (300, None));
        assert_eq!(
            ceiling_and_successor(&[large, small], 60),
            (300, None),
            "a member without a report limits nothing"
        );
    }

    #[test]
    fn a_leader_hands_over_only_if_the_cluster_can_then_hold_clearly_more() {
        let (small, large) = ((128, 50), (512, 300));
        assert_eq!(ceiling_and_successor(&[small, large, (512, 301)], 45).1, Some(3));
        assert_eq!(ceiling_and_successor(&[small, large, small], 45).1, None);
        assert_eq!(ceiling_and_successor(&[(128, 30), small, small], 25).1, None);
        assert_eq!(ceiling_and_successor(&[(128, 0), small, (128, 0)], 25).1, Some(2));
        assert_eq!(ceiling_and_successor(&[(128, 0), (128, 0), (128, 0), large], 25).1, None);
    }
}
