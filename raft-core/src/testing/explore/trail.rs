//! Records how the search has reached each state, and describes counterexamples.

use std::fmt;

use super::action::{Action, Event};
use super::model::Model;
use super::node::{Node, Tag};
use super::state::State;
use crate::membership::configuration::MemberChange;
use crate::testing::cluster::{kind, summary};
use crate::testing::rules::Violation;

/// For each state after the first, in the order of discovery: the number of the previous state, and the
/// action that led from there to this state.
#[derive(Default)]
pub(super) struct Trail {
    steps: Vec<(u32, Action)>,
}

impl Trail {
    pub(super) fn push(&mut self, before: u64, action: Action) {
        let before = u32::try_from(before).expect("the memory ends before the numbers");
        self.steps.push((before, action));
    }

    /// The actions from the first state to the state with this number.
    pub(super) fn to(&self, number: u64) -> impl Iterator<Item = Action> + use<> {
        let mut actions = Vec::new();
        let mut number = usize::try_from(number).expect("states are counted in memory");
        while number > 0 {
            let (before, action) = self.steps[number - 1];
            actions.push(action);
            number = before as usize;
        }
        actions.into_iter().rev()
    }
}

/// A shortest sequence of actions that breaks a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counterexample {
    /// The broken rule.
    pub violation: Violation,
    /// A description of each action, and the new states of the nodes that the action has changed.
    pub steps: Vec<String>,
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (step, number) in self.steps.iter().zip(1..) {
            writeln!(f, "{number:>3}. {step}")?;
        }
        write!(f, "     {}", self.violation)
    }
}

impl Counterexample {
    /// Describes `actions`, which start in the first state. The last action breaks the rule.
    pub(super) fn new(model: &mut Model, actions: Vec<Action>, violation: Violation) -> Box<Self> {
        let mut steps = Vec::new();
        let mut state = model.initial().expect("exploration began there");
        for action in actions {
            let text = describe(model, &state, action);
            match model.apply(&state, action) {
                Ok(next) => {
                    let next = next.expect("this action was possible before");
                    steps.push(format!("{text}{}", changes(model, &state, &next)));
                    state = next;
                }
                Err(_) => steps.push(text),
            }
        }
        Box::new(Self { violation, steps })
    }
}

fn describe(model: &Model, state: &State, action: Action) -> String {
    match action {
        Action::Deliver { place, .. } | Action::Lose { place } => {
            let envelope = model.messages.get(state.messages()[usize::from(place)]);
            let (from, to, message) = (envelope.from.get(), envelope.to.get(), &envelope.message);
            let verb = match action {
                Action::Deliver { again: false, .. } => "deliver",
                Action::Deliver { again: true, .. } => "deliver, and keep a copy in flight:",
                _ => "lose",
            };
            format!("{verb} {from} to {to}: {} ({})", kind(message), summary(message))
        }
        Action::Node { slot, event: Event::ChangeMembers(change) } => {
            let changes = model.changes[usize::from(change)].iter().map(|change| match change {
                MemberChange::Put(member) => format!("add node {}", member.id.get()),
                MemberChange::Remove(id) => format!("remove node {}", id.get()),
                MemberChange::Upgrade { id, .. } => format!("upgrade node {}", id.get()),
            });
            format!("node {}: {}", slot + 1, changes.collect::<Vec<_>>().join(" and "))
        }
        Action::Node { slot, event } => format!("node {}: {event:?}", slot + 1),
    }
}

fn changes(model: &Model, before: &State, after: &State) -> String {
    let pairs = before.nodes().iter().zip(after.nodes()).filter(|(before, after)| before != after);
    pairs.map(|(_, after)| format!("\n       {}", model.nodes.get(*after))).collect()
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let terms = |log: &[Tag]| log.iter().map(|tag| tag.term.to_string()).collect::<Vec<_>>().join(" ");
        let (log, disk) = (terms(&self.log), terms(&self.log_on_disk));
        if self.raft().is_none() {
            return write!(f, "node {} is down, disk [{disk}]", self.id.get());
        }
        let role = if self.leads() { "leads" } else { "is in" };
        write!(f, "node {} {role} term {}, log [{log}], ", self.id.get(), self.term())?;
        if log != disk {
            write!(f, "disk [{disk}], ")?;
        }
        write!(f, "commit {}", self.commit())
    }
}
