//! Decides from the flags and the data directory whether startup recovers the node from quorum loss, and how it loads
//! the store. Does no I/O. Decisions that depend on other nodes are in [`crate::node::bootstrap`].
//!
//! Operators forget to remove `--force-new-cluster` and `--others-are-lost`, and supervisors restart a node that has
//! failed. Marker files therefore record the flags and the outcome of the previous startup.
//!
//! Invariant (forced once): a flag is ignored if it was also set at the previous startup, even if that startup had
//! nothing to recover. A forgotten flag therefore cannot split a cluster that has since grown. A startup whose recovery
//! fails or is refused does not count.
//!
//! Invariant (a refusal lasts): a refused recovery stays refused until the node starts without `--force-new-cluster`, or
//! with `--others-are-lost`. Otherwise, an automatic restart would eventually find the other members unreachable and proceed.

/// Whether a recovery flag is set, and whether it was also set at the previous startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flag {
    Absent,
    New,
    Repeated,
}

impl Flag {
    pub(super) const fn new(is_set: bool, was_set: bool) -> Self {
        match (is_set, was_set) {
            (false, _) => Self::Absent,
            (true, false) => Self::New,
            (true, true) => Self::Repeated,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PlanInputs {
    pub(super) force_new_cluster: Flag,
    pub(super) others_are_lost: Flag,
    /// Whether the log belongs to a cluster. Inspected only if `--force-new-cluster` is new.
    pub(super) has_cluster: bool,
    /// Whether an earlier startup refused `--force-new-cluster`.
    pub(super) was_refused: bool,
    /// Whether `kvd recover` or an interrupted startup left a recovery to complete.
    pub(super) has_pending_recovery: bool,
}

/// What to do about `--force-new-cluster`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Force {
    NotRequested,
    IgnoreRepeated,
    IgnoreWithoutCluster,
    Refuse,
    /// Recover, unless the other members report that the cluster may still work.
    RecoverIfLost,
    RecoverUnchecked,
}

/// When to load the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    /// Before the log is opened. The load also verifies the snapshot.
    Early,
    /// After completing a recovery, which replaces the snapshot.
    AfterRecovery,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) force: Force,
    pub(super) ignores_others_are_lost: bool,
    pub(super) load: Load,
}

impl Plan {
    pub(super) fn new(inputs: PlanInputs) -> Self {
        let force = match inputs.force_new_cluster {
            Flag::Absent => Force::NotRequested,
            Flag::Repeated => Force::IgnoreRepeated,
            Flag::New if !inputs.has_cluster => Force::IgnoreWithoutCluster,
            Flag::New if inputs.others_are_lost == Flag::New => Force::RecoverUnchecked,
            // Enforces invariant `a refusal lasts`.
            Flag::New if inputs.was_refused => Force::Refuse,
            Flag::New => Force::RecoverIfLost,
        };
        let ignores_others_are_lost = match inputs.others_are_lost {
            Flag::Absent => false,
            Flag::New => force == Force::NotRequested,
            Flag::Repeated => true,
        };
        let recovers = matches!(force, Force::RecoverIfLost | Force::RecoverUnchecked);
        let load = if recovers || inputs.has_pending_recovery { Load::AfterRecovery } else { Load::Early };
        Self { force, ignores_others_are_lost, load }
    }
}

#[cfg(test)]
mod tests {
    use super::Flag::{Absent, New, Repeated};
    use super::*;

    #[test]
    fn the_flags_and_the_directory_determine_the_plan() {
        let member = PlanInputs {
            force_new_cluster: Absent,
            others_are_lost: Absent,
            has_cluster: true,
            was_refused: false,
            has_pending_recovery: false,
        };
        let empty = PlanInputs { has_cluster: false, ..member };
        let refused = PlanInputs { was_refused: true, ..member };
        let recovered = PlanInputs { has_pending_recovery: true, ..member };
        for (directory, force_new_cluster, others_are_lost, force, ignores_others_are_lost, load) in [
            (member, Absent, Absent, Force::NotRequested, false, Load::Early),
            (member, Absent, New, Force::NotRequested, true, Load::Early),
            (member, New, Absent, Force::RecoverIfLost, false, Load::AfterRecovery),
            (member, New, New, Force::RecoverUnchecked, false, Load::AfterRecovery),
            (member, New, Repeated, Force::RecoverIfLost, true, Load::AfterRecovery),
            (member, Repeated, New, Force::IgnoreRepeated, false, Load::Early),
            (empty, New, New, Force::IgnoreWithoutCluster, false, Load::Early),
            (refused, Absent, Absent, Force::NotRequested, false, Load::Early),
            (refused, New, Absent, Force::Refuse, false, Load::Early),
            (refused, New, Repeated, Force::Refuse, true, Load::Early),
            (refused, New, New, Force::RecoverUnchecked, false, Load::AfterRecovery),
            (recovered, Absent, Absent, Force::NotRequested, false, Load::AfterRecovery),
            (recovered, Repeated, Absent, Force::IgnoreRepeated, false, Load::AfterRecovery),
        ] {
            let inputs = PlanInputs { force_new_cluster, others_are_lost, ..directory };
            assert_eq!(Plan::new(inputs), Plan { force, ignores_others_are_lost, load }, "{inputs:?}");
        }
    }
}
