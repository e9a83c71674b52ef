//! Runs a plan, and records the actions of the run.

use std::fmt;

use super::{Plan, Report, World};
use crate::testing::cluster::{Action, Delivery, Violation};
use crate::testing::rules::catch_panic;
use crate::time::Time;

/// An action, with when and where it was performed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The simulated time.
    pub at: Time,
    /// The index of the node in the cluster, counted from 0.
    pub node: usize,
    /// The action.
    pub action: Action,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}: ", self.node + 1)?;
        match &self.action {
            Action::Deliver(Delivery { from, kind, .. }) => write!(f, "{kind} from node {}", from + 1),
            Action::Transfer(from, step) => write!(f, "snapshot from node {}: {step:?}", from + 1),
            Action::EndTransfer(to) => write!(f, "snapshot to node {}: the transfer has ended", to + 1),
            Action::Unreachable(peer) => write!(f, "node {} is unreachable", peer + 1),
            Action::Gone(peer) => write!(f, "the process of node {} has ended", peer + 1),
            Action::TransferLeadership(Some(to)) => write!(f, "transfer leadership to node {}", to + 1),
            other => write!(f, "{other:?}"),
        }
    }
}

/// The actions of a run. There is one trace hash for each step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recording {
    /// The actions, in order.
    pub steps: Vec<Step>,
    /// The trace hash after each action: a hash of all actions and their results up to that point.
    pub traces: Vec<u64>,
}

impl Recording {
    /// The trace hash at the end of the run, or 0 if the run has no steps.
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        self.traces.last().copied().unwrap_or_default()
    }
}

/// A recorded run.
#[derive(Clone, Debug)]
pub struct RecordedRun {
    /// The result of the run.
    pub outcome: Result<Report, Violation>,
    /// The actions of the run.
    pub recording: Recording,
}

/// Runs `plan` with `seed`.
///
/// # Errors
/// The first violation of a rule.
pub fn run_seed(seed: u64, plan: &Plan) -> Result<Report, Violation> {
    catch_panic(|| World::new(seed, plan.clone())?.run())
}

/// The same as [`run_seed`], but also records the run.
#[must_use]
pub fn record_seed(seed: u64, plan: &Plan) -> RecordedRun {
    record(seed, plan, World::run)
}

/// The same as [`record_seed`], but the run ends after the fault injection phase.
pub(in crate::testing) fn record_faults(seed: u64, plan: &Plan) -> RecordedRun {
    record(seed, plan, |world| world.run_faults().map(|()| world.report(None)))
}

fn record(seed: u64, plan: &Plan, run: impl FnOnce(&mut World) -> Result<Report, Violation>) -> RecordedRun {
    match catch_panic(|| World::new(seed, plan.clone())) {
        Ok(mut world) => {
            world.recording = Some(Recording::default());
            let outcome = catch_panic(|| run(&mut world));
            let mut recording = world.recording.unwrap_or_default();
            // If a violation interrupted the last action, fill in that action's missing trace hash.
            recording.traces.resize(recording.steps.len(), world.cluster.tally().trace_hash);
            RecordedRun { outcome, recording }
        }
        Err(violation) => RecordedRun { outcome: Err(violation), recording: Recording::default() },
    }
}
