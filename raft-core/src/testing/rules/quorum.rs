//! Computes quorums independently of the code under test.

use super::{Rule, Violation, name};
use crate::membership::configuration::Configuration;
use crate::membership::quorum::Quorum;
use crate::types::{EntryId, NodeId};

/// Whether the nodes for which `is_in` is true are a quorum. A joint configuration needs two majorities.
/// `[Raft §6]`
pub(in crate::testing) fn is_quorum(quorum: &Quorum, is_in: impl Fn(NodeId) -> bool) -> bool {
    let majority = |voters: &[NodeId]| voters.iter().filter(|id| is_in(**id)).count() * 2 > voters.len();
    majority(&quorum.incoming) && (quorum.outgoing.is_empty() || majority(&quorum.outgoing))
}

/// Whether every quorum of `one` has a node in common with every quorum of `other`.
pub(in crate::testing) fn overlap(one: &Quorum, other: &Quorum) -> bool {
    let mut voters = one.voters();
    voters.extend(other.voters());
    voters.sort_unstable();
    voters.dedup();
    // Try every split of the voters into two sides, as a bit mask. No split may give both sides a quorum.
    let is_in = |side: u32, id| voters.binary_search(&id).is_ok_and(|at| side >> at & 1 == 1);
    (0..1u32 << voters.len())
        .all(|side| !(is_quorum(one, |id| is_in(side, id)) && is_quorum(other, |id| !is_in(side, id))))
}

/// Checks that `entry`, which `node` has just committed, is on the disks of a quorum. `configurations` lists the
/// configurations that the leader may have used. A quorum in any of these configurations is enough.
pub(in crate::testing) fn check_commit<'a>(
    node: NodeId,
    entry: EntryId,
    configurations: impl IntoIterator<Item = &'a Configuration>,
    has_on_disk: impl Fn(NodeId) -> bool,
) -> Result<(), Violation> {
    let mut voters = Vec::new();
    for configuration in configurations {
        if is_quorum(configuration.quorum(), &has_on_disk) {
            return Ok(());
        }
        voters = configuration.quorum().voters();
    }
    voters.retain(|id| has_on_disk(*id));
    let holders: Vec<String> = voters.into_iter().map(name).collect();
    let message = format!(
        "{} commits entry {entry}, but the entry is durable only on [{}]",
        name(node),
        holders.join(", ")
    );
    Err(Violation::new(Rule::CommitQuorum, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quorum(incoming: &[u64], outgoing: &[u64]) -> Quorum {
        let ids = |ids: &[u64]| ids.iter().filter_map(|id| NodeId::new(*id)).collect();
        Quorum { incoming: ids(incoming), outgoing: ids(outgoing) }
    }

    #[test]
    fn quorums_overlap_after_a_change_of_one_voter_or_in_a_joint_configuration() {
        let three = quorum(&[1, 2, 3], &[]);
        assert!(overlap(&three, &quorum(&[1, 2, 3, 4], &[])));
        assert!(overlap(&three, &quorum(&[1, 2], &[])));
        assert!(!overlap(&three, &quorum(&[1, 2, 3, 4, 5], &[])));
        assert!(overlap(&three, &quorum(&[1, 2, 3, 4, 5], &[1, 2, 3])));
        assert!(overlap(&quorum(&[4, 5, 6], &[1, 2, 3]), &quorum(&[4, 5, 6], &[])));
    }
}
