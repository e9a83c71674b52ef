//! Replays a recorded run, or a part of it.
//!
//! A recorded delivery identifies its message by link (sender and receiver) and content. If steps were removed from the
//! run, that exact message may never be sent. The replay then looks on the same link for a message that differs only in
//! its timestamps and read sequence number. If there is none, it delivers the link's oldest undelivered message of the
//! same kind.
//!
//! All sent messages stay available, so that a message can arrive twice. The replay skips impossible steps.
//!
//! Invariant (same steps, same run): replaying all of a run's steps in order reproduces the run exactly. [`retrace`]
//! checks this after each step by comparing the trace hash, a hash of all actions and results.

use std::collections::{BTreeMap, HashMap};

use super::cluster::{Action, Cluster, Delivery, Sent, Setup, Violation, kind};
use super::rules::catch_panic;
use super::world::{Recording, Step};
use crate::raft::message::Message;

pub(super) struct Player {
    pub(super) cluster: Cluster,
    /// The sent messages, keyed by the node indexes of sender and receiver.
    links: BTreeMap<(usize, usize), Link>,
    /// The message delivered by the last step.
    pub(super) delivered: Option<Message>,
}

/// All messages that were sent from one node to another.
#[derive(Default)]
struct Link {
    messages: Vec<Sent>,
    arrived: Vec<bool>,
    by_digest: HashMap<u64, Vec<usize>>,
    by_content: HashMap<(&'static str, u64), Vec<usize>>,
}

impl Player {
    pub(super) fn new(setup: Setup) -> Result<Self, Violation> {
        Ok(Self { cluster: Cluster::new(setup)?, links: BTreeMap::new(), delivered: None })
    }

    /// Performs a step. Returns `false` if the step was not possible.
    pub(super) fn play(&mut self, step: &Step) -> Result<bool, Violation> {
        self.delivered = None;
        if step.node >= self.cluster.node_count() && !matches!(step.action, Action::Join(_)) {
            return Ok(false);
        }
        for sent in std::mem::take(&mut self.cluster.output).sent {
            self.links.entry((sent.from, sent.to)).or_default().put(sent);
        }
        let Action::Deliver(delivery) = &step.action else {
            return self.cluster.perform(step.at, step.node, &step.action);
        };
        let Some(link) = self.links.get_mut(&(delivery.from, step.node)) else { return Ok(false) };
        let Some(index) = link.find(delivery) else { return Ok(false) };
        self.delivered = Some(link.messages[index].message.clone());
        let happened = self.cluster.deliver(step.at, link.messages[index].clone())?;
        link.arrived[index] |= happened;
        Ok(happened)
    }
}

impl Link {
    fn put(&mut self, sent: Sent) {
        let index = self.messages.len();
        let Delivery { kind, content, digest, .. } = Delivery::from_sent(&sent);
        self.by_digest.entry(digest).or_default().push(index);
        self.by_content.entry((kind, content)).or_default().push(index);
        self.messages.push(sent);
        self.arrived.push(false);
    }

    fn find(&self, delivery: &Delivery) -> Option<usize> {
        let same = self.by_digest.get(&delivery.digest);
        let similar = || self.by_content.get(&(delivery.kind, delivery.content));
        if let Some(indexes) = same.or_else(similar) {
            let undelivered = indexes.iter().find(|index| !self.arrived[**index]);
            return undelivered.or_else(|| indexes.last()).copied();
        }
        let is_waiting =
            |index: &usize| !self.arrived[*index] && kind(&self.messages[*index].message) == delivery.kind;
        (0..self.messages.len()).find(is_waiting)
    }
}

/// The result of a replay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replayed {
    /// The first violation, and the index of the step that caused it.
    pub violation: Option<(usize, Violation)>,
    /// For each replayed step, whether it was possible. The replay ends at the first violation.
    pub happened: Vec<bool>,
    /// The trace hash after each replayed step.
    pub traces: Vec<u64>,
}

/// Performs `steps` up to the first violation.
#[must_use]
pub fn replay(setup: &Setup, steps: &[Step]) -> Replayed {
    let mut replayed = Replayed::default();
    let mut player = match catch_panic(|| Player::new(setup.clone())) {
        Ok(player) => player,
        Err(violation) => return Replayed { violation: Some((0, violation)), ..replayed },
    };
    for (index, step) in steps.iter().enumerate() {
        let happened = catch_panic(|| player.play(step));
        replayed.happened.push(happened.as_ref().copied().unwrap_or(true));
        replayed.traces.push(player.cluster.tally().trace_hash);
        if let Err(violation) = happened {
            replayed.violation = Some((index, violation));
            break;
        }
    }
    replayed
}

/// The error returned when a replay diverges from the recorded run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "replay diverged at step {step} of {of} ({action}): the trace hash is {found:016x}, but {expected:016x} was \
     recorded"
)]
pub struct Diverged {
    /// The 1-based number of the first step that differs.
    pub step: usize,
    /// The number of steps in the run.
    pub of: usize,
    /// The step that differs.
    pub action: Step,
    /// The trace hash after this step in the recorded run.
    pub expected: u64,
    /// The trace hash after this step in the replay.
    pub found: u64,
}

/// Replays a complete run, checking each step against the recording. Returns the violation that ends the replay, if
/// any. A replay cannot check the rules that need the full simulator (see
/// [`needs_world`](super::rules::Rule::needs_world)).
///
/// # Errors
/// [`Diverged`] describes the first difference.
pub fn retrace(setup: &Setup, recording: &Recording) -> Result<Option<Violation>, Diverged> {
    let Replayed { violation, traces, .. } = replay(setup, &recording.steps);
    let step_count = recording.steps.len();
    for (index, &expected) in recording.traces.iter().enumerate() {
        let found = traces.get(index).copied().unwrap_or_default();
        if found != expected {
            return Err(Diverged {
                step: index + 1,
                of: step_count,
                action: recording.steps[index].clone(),
                expected,
                found,
            });
        }
    }
    Ok(violation.map(|(_, violation)| violation))
}
