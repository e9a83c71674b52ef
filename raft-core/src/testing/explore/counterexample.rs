//! Reconstructs and describes the actions that lead to a violation.

use std::{fmt, iter};

use super::action::{Action, Event};
use super::model::Model;
use super::node::{Node, Tag};
use super::state::State;
use crate::membership::configuration::MemberChange;
use crate::testing::cluster::{kind, summary};
use crate::testing::rules::Violation;

/// An edge of the state graph: the index of a state in discovery order, and an action taken from that state.
pub(super) type Edge = (u32, Action);

/// A shortest sequence of actions that breaks a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counterexample {
    /// The broken rule.
    pub violation: Violation,
    /// A description of each action, followed by the new state of every node it changed.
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
    /// Follows `trail` back to the initial state. `last` is the edge that breaks the rule.
    pub(super) fn new(model: &mut Model, trail: &[Edge], last: Edge, violation: Violation) -> Box<Self> {
        let predecessor = |(number, _): &Edge| Some(trail[number.checked_sub(1)? as usize]);
        let path: Vec<Edge> = iter::successors(Some(last), predecessor).collect();
        let mut steps = Vec::new();
        let mut state = model.initial().expect("the search started from this state");
        for (_, action) in path.into_iter().rev() {
            // The last action fails, so it has no next state.
            let next = model
                .apply(&state, action)
                .map_or(state, |next| next.expect("the action was enabled during the search"));
            steps.push(describe(model, &state, action) + &describe_changed_nodes(model, &state, &next));
            state = next;
        }
        Box::new(Self { violation, steps })
    }
}

fn describe(model: &Model, state: &State, action: Action) -> String {
    match action {
        Action::Deliver { position, .. } | Action::Lose { position } => {
            let envelope = model.messages.get(state.messages()[usize::from(position)]);
            let (from, to, message) = (envelope.from.get(), envelope.to.get(), &envelope.message);
            let verb = match action {
                Action::Deliver { duplicate: false, .. } => "deliver",
                Action::Deliver { duplicate: true, .. } => "deliver, and keep a copy in flight:",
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

fn describe_changed_nodes(model: &Model, before: &State, after: &State) -> String {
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
