//! Reduces a failing run to a few steps that still break the same rule.
//!
//! The shrinker first tries removing all of one node's steps, or all steps of one kind. It then tries removing ever
//! smaller ranges (delta debugging) until every remaining step is necessary. Steps that a replay skips, and steps after
//! the violation, are also dropped.
//!
//! If the run is still long, [`search`] tries very short random runs instead. Many violations need no more
//! than a hundred steps.

use std::mem::{Discriminant, discriminant};

use super::cluster::{Action, Delivery, Setup, Violation};
use super::dice::draw;
use super::replay::{Diverged, Replayed, replay, retrace};
use super::world::{Plan, RecordedRun, Recording, Step, record_faults};

/// A short failing run.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The parameters of the cluster.
    pub setup: Setup,
    /// The actions of the run.
    pub recording: Recording,
    /// The violation at the end of the run.
    pub violation: Violation,
    /// The number of replays that the reduction took.
    pub replays: u64,
}

struct Shrinker {
    best: Shrunk,
    /// The number of steps that the shrinker can still replay.
    budget: u64,
}

/// Reduces a run that leads to `violation`. Stops after replaying about `budget` steps in total. Returns
/// `None` if the broken rule is one that a replay cannot check.
///
/// # Errors
/// [`Diverged`] if a replay of all steps differs from the recorded run.
pub fn shrink(
    setup: &Setup,
    recording: Recording,
    violation: &Violation,
    budget: u64,
) -> Result<Option<Shrunk>, Diverged> {
    retrace(setup, &recording)?;
    let all = recording.steps.clone();
    let best = Shrunk { setup: setup.clone(), recording, violation: violation.clone(), replays: 0 };
    let mut shrinker = Shrinker { best, budget };
    if !shrinker.try_with(all) {
        return Ok(None);
    }
    loop {
        let before = shrinker.best.recording.steps.len();
        shrinker.drop_kinds();
        shrinker.drop_ranges();
        if shrinker.best.recording.steps.len() == before || shrinker.budget == 0 {
            return Ok(Some(shrinker.best));
        }
    }
}

/// Tries up to `attempts` very short random runs, until one breaks the same rule as `violation` and shrinks to at most
/// `wanted` steps. Returns the shortest run that breaks the rule.
///
/// # Errors
/// [`Diverged`] if a replay differs from its run.
pub fn search(
    seed: u64,
    violation: &Violation,
    wanted: usize,
    attempts: u64,
) -> Result<Option<Shrunk>, Diverged> {
    let mut shortest: Option<Shrunk> = None;
    for attempt in 0..attempts {
        let seed = draw(seed, RNG_STREAM, attempt);
        let plan = Plan::draw(seed).tiny(60 + attempt % 8 * 40);
        let RecordedRun { outcome: Err(found), recording } = record_faults(seed, &plan) else { continue };
        if found.rule != violation.rule {
            continue;
        }
        let shrunk = shrink(&plan.setup, recording, &found, SEARCH_BUDGET)?;
        if length(shrunk.as_ref()) < length(shortest.as_ref()) {
            shortest = shrunk;
        }
        if length(shortest.as_ref()) <= wanted {
            break;
        }
    }
    Ok(shortest)
}

/// The number of steps. `None` counts as longer than any run.
#[must_use]
pub fn length(shrunk: Option<&Shrunk>) -> usize {
    shrunk.map_or(usize::MAX, |shrunk| shrunk.recording.steps.len())
}

/// The replay budget, in steps, for shrinking each run found by `search`.
const SEARCH_BUDGET: u64 = 400_000;

const RNG_STREAM: u64 = 4;

impl Shrinker {
    /// Replays `steps`. If they break the same rule, stores them in `best` and returns `true`. Drops the
    /// steps that the replay has skipped, and those after the violation.
    fn try_with(&mut self, steps: Vec<Step>) -> bool {
        if self.budget == 0 {
            return false;
        }
        let Replayed { violation: found, happened, traces } = replay(&self.best.setup, &steps);
        self.best.replays += 1;
        self.budget = self.budget.saturating_sub(happened.len() as u64 + 20);
        let same = found.filter(|(_, violation)| violation.rule == self.best.violation.rule);
        let Some((_, violation)) = same else { return false };
        // `happened` ends at the violation, so `zip` drops all later steps.
        let played = steps.into_iter().zip(traces).zip(happened);
        let (steps, traces) = played.filter(|(_, happened)| *happened).map(|(kept, _)| kept).unzip();
        (self.best.recording, self.best.violation) = (Recording { steps, traces }, violation);
        true
    }

    fn try_without(&mut self, drop: impl Fn(&Step) -> bool) {
        let kept: Vec<Step> = self.best.recording.steps.iter().filter(|step| !drop(step)).cloned().collect();
        if kept.len() < self.best.recording.steps.len() {
            self.try_with(kept);
        }
    }

    /// Tries to remove all steps of each node, and all steps of each kind.
    fn drop_kinds(&mut self) {
        let nodes = self.best.recording.steps.iter().map(|step| step.node).max().unwrap_or(0);
        for node in 0..=nodes {
            self.try_without(|step| step.node == node);
        }
        let mut kinds: Vec<_> = self.best.recording.steps.iter().map(|step| kind_of(&step.action)).collect();
        while let Some(kind) = kinds.pop() {
            kinds.retain(|other| *other != kind);
            self.try_without(|step| kind_of(&step.action) == kind);
        }
    }

    /// Tries to remove ranges of steps. The length of the ranges decreases from half the run to one step.
    fn drop_ranges(&mut self) {
        let mut length = self.best.recording.steps.len().div_ceil(2);
        while length > 0 && self.budget > 0 {
            let mut end = self.best.recording.steps.len();
            while end > 0 && self.budget > 0 {
                let begin = end.saturating_sub(length);
                let mut rest = self.best.recording.steps[..begin].to_vec();
                rest.extend_from_slice(&self.best.recording.steps[end..]);
                self.try_with(rest);
                end = begin.min(self.best.recording.steps.len());
            }
            length /= 2;
        }
    }
}

/// The kind of an action. For a delivery, also the kind of the message.
fn kind_of(action: &Action) -> (Discriminant<Action>, Option<&'static str>) {
    let message = if let Action::Deliver(Delivery { kind, .. }) = action { Some(*kind) } else { None };
    (discriminant(action), message)
}
