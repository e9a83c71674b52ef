//! Searches all states that a small cluster can reach, breadth first, for violations of the
//! [rules](super::rules).
//!
//! The random simulator tests one execution of a large cluster at a time. This model checker tests all
//! executions of a small cluster within [`Bounds`]. It runs the real [`Raft`](crate::Raft) of each node with
//! a simulated disk. The network is a set of messages in flight.
//!
//! In each state, the search tries every possible action, and checks the rules after it:
//!
//! * A message arrives early, late, twice or never.
//! * A timer fires.
//! * A write becomes durable.
//! * A node crashes. Its disk keeps any prefix of the pending writes.
//! * A client or an operator sends a request.
//!
//! States with equal [fingerprints](crate::Raft::fingerprint) behave identically, so the search continues
//! from only one of them. Because the search is breadth first, any counterexample that it finds is as short as
//! possible.
//!
//! The search does not cover leases, snapshots, disk corruption or leadership transfers.

mod action;
mod bounds;
mod counterexample;
mod history;
mod model;
mod node;
mod seen;
mod state;
mod symmetry;
mod tables;

pub use bounds::Bounds;
pub use counterexample::Counterexample;

use action::Action;
use counterexample::Edge;
use model::Model;
use seen::Seen;
use state::State;

/// The number of states per batched lookup in [`Seen`].
const BATCH: usize = 64;

/// The progress of an exploration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of distinct states found.
    pub states: u64,
    /// The number of actions tried.
    pub actions: u64,
    /// The search depth reached so far, as a number of actions from the initial state.
    pub depth: u32,
    /// The number of states that are `depth` actions away from the initial state.
    pub newest: u64,
    /// Whether all states within the bounds have been explored.
    pub is_complete: bool,
    /// The number of distinct per-node states, as opposed to states of the whole cluster.
    pub local_states: usize,
    /// The number of distinct messages.
    pub messages: usize,
}

/// Explores all states within `bounds`, reporting progress to `watch` after each search level.
///
/// # Errors
/// A shortest sequence of actions that breaks a rule.
pub fn explore(bounds: &Bounds, mut watch: impl FnMut(&Report)) -> Result<Report, Box<Counterexample>> {
    let mut model = Model::new(bounds.clone());
    let initial = model.initial().map_err(|violation| Counterexample { violation, steps: Vec::new() })?;
    let mut seen = Seen::new();
    seen.insert(model.fingerprint(&initial));
    let report = Report { states: 1, newest: 1, ..Report::default() };
    let mut search =
        Search { model, seen, trail: Vec::new(), reached: Vec::new(), level: vec![initial], report };
    while !search.level.is_empty() && search.report.states < bounds.states {
        search.next_level(bounds.states)?;
        watch(&search.report);
    }
    search.report.is_complete = search.level.is_empty();
    Ok(search.report)
}

struct Search {
    model: Model,
    /// The fingerprints of all states found. If two different states have the same fingerprint by chance, the
    /// search misses one of them. Among n states, n² / 2⁶³ such collisions are expected. With 100 million
    /// states, about one search in 900 has a collision.
    seen: Seen,
    /// For each state except the initial one: the predecessor state and the action that first led to it.
    trail: Vec<Edge>,
    reached: Vec<Reached>,
    /// The states at the current depth, in the order of `trail`.
    level: Vec<State>,
    report: Report,
}

/// A state that the search has not yet looked up in [`Seen`].
struct Reached {
    state: State,
    fingerprint: u64,
    edge: Edge,
}

impl Search {
    fn next_level(&mut self, limit: u64) -> Result<(), Box<Counterexample>> {
        let level = std::mem::take(&mut self.level);
        let first = self.report.states - level.len() as u64;
        let mut actions = Vec::new();
        for (state, number) in level.iter().zip(first..) {
            let number = u32::try_from(number).expect("memory runs out before the state count overflows u32");
            self.model.actions(state, &mut actions);
            let mut all_fit = true;
            for &action in &actions {
                all_fit &= self.try_action(state, (number, action))?;
            }
            // Try dropping a message only if some action exceeded the in-flight limit.
            let positions = 0..u8::try_from(state.messages().len()).expect("few messages are in flight");
            for position in positions.filter(|_| !all_fit) {
                self.try_action(state, (number, Action::Lose { position }))?;
            }
            if self.reached.len() >= BATCH {
                self.keep_new_states();
            }
            if self.report.states >= limit {
                break;
            }
        }
        self.keep_new_states();
        self.report.depth += u32::from(!self.level.is_empty());
        self.report.newest = self.level.len() as u64;
        self.report.local_states = self.model.nodes.len();
        self.report.messages = self.model.messages.len();
        Ok(())
    }

    /// Applies `edge`'s action to `state`. Returns `false` if that would exceed the in-flight message limit.
    fn try_action(&mut self, state: &State, edge @ (_, action): Edge) -> Result<bool, Box<Counterexample>> {
        self.report.actions += 1;
        let next = self
            .model
            .apply(state, action)
            .map_err(|violation| Counterexample::new(&mut self.model, &self.trail, edge, violation))?;
        let Some(next) = next else { return Ok(false) };
        if next != *state {
            self.reached.push(Reached { state: next, fingerprint: self.model.fingerprint(&next), edge });
        }
        Ok(true)
    }

    fn keep_new_states(&mut self) {
        self.seen.prefetch(self.reached.iter().map(|reached| reached.fingerprint));
        for Reached { state, fingerprint, edge } in self.reached.drain(..) {
            if self.seen.insert(fingerprint) {
                self.trail.push(edge);
                self.level.push(state);
                self.report.states += 1;
            }
        }
    }
}
