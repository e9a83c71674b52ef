use std::collections::{BTreeMap, HashSet};
use std::hash::Hash;

use super::*;
use crate::rng::Rng;

/// The states after all possible actions, including lost messages.
fn successors(model: &mut Model, state: &State) -> Vec<State> {
    let mut actions = Vec::new();
    model.actions(state, &mut actions);
    let positions = 0..u8::try_from(state.messages().len()).unwrap();
    actions.extend(positions.map(|position| Action::Lose { position }));
    actions.into_iter().filter_map(|action| model.apply(state, action).unwrap()).collect()
}

/// All states that the cluster can reach. If several states have the same `fingerprint`, the result contains only
/// one of them.
fn reachable_states<P: Hash + Eq>(
    model: &mut Model,
    fingerprint: impl Fn(&Model, &State) -> P,
) -> Vec<State> {
    let initial = model.initial().unwrap();
    let (mut seen, mut states) = (HashSet::from([fingerprint(model, &initial)]), vec![initial]);
    let mut next = 0;
    while let Some(state) = states.get(next).copied() {
        next += 1;
        for successor in successors(model, &state) {
            if seen.insert(fingerprint(model, &successor)) {
                states.push(successor);
            }
        }
    }
    states
}

/// Takes random walks from the initial state. The walks reach node states that take too many actions for a
/// breadth-first search to find.
fn random_walks(model: &mut Model, walks: u64, steps: u64) {
    for walk in 0..walks {
        let mut rng = Rng::new(walk);
        let mut state = model.initial().unwrap();
        for _ in 0..steps {
            let successors = successors(model, &state);
            let Some(next) = successors.get(rng.below(successors.len() as u64) as usize) else { break };
            state = *next;
        }
    }
}

fn check_fingerprint_equivalence(bounds: Bounds) -> usize {
    let mut model = Model::new(bounds);
    random_walks(&mut model, 60, 120);
    let mut transitions: BTreeMap<u32, Vec<(Event, &Transition)>> = BTreeMap::new();
    for ((before, event), transition) in &model.transitions {
        transitions.entry(*before).or_default().push((*event, transition));
    }
    let react = |node: &Node, event: Event| {
        let (node, sent) = node.after_event(event, &model.messages, &model.changes).unwrap();
        let sent: Vec<u64> =
            sent.iter().map(|envelope| envelope.fingerprint_as(&model.renamings[0]) as u64).collect();
        (node, sent)
    };
    let mut compared = 0;
    for ((before, event), transition) in &model.transitions {
        // The model stores one node state per fingerprint. The recomputed state has the same fingerprint, but its clock
        // and write ids can differ.
        let (recomputed, _) = react(model.nodes.get(*before), *event);
        let stored = model.nodes.get(transition.node);
        for (event, expected) in transitions.get(&transition.node).into_iter().flatten() {
            let (node, sent) = react(&recomputed, *event);
            let fingerprint = node.fingerprint_as(&model.renamings[0]) as u64;
            let expected_sent = expected.sent.iter().map(|message| model.messages.fingerprints(*message)[0]);
            let alike = fingerprint == model.nodes.fingerprints(expected.node)[0]
                && sent.iter().copied().eq(expected_sent);
            assert!(alike, "{event:?} distinguishes\n{stored:?}\n{recomputed:?}");
            compared += 1;
        }
    }
    compared
}

#[test]
#[ignore = "slow"]
fn nodes_with_equal_fingerprints_react_in_the_same_way() {
    let divergent_logs = vec![vec![1, 2, 2], vec![1], vec![1, 3]];
    let wide =
        Bounds { terms: 6, entries: 3, messages: 6, crashes: 3, reads: 3, repeats: 3, ..Bounds::default() };
    let compared = [
        wide.clone(),
        Bounds { questions: true, ..wide.clone() },
        Bounds { late_timers: true, ..wide.clone() },
        Bounds { slow_disks: false, logs: divergent_logs, ..wide.clone() },
        Bounds { changes: 2, crashes: 1, ..wide },
    ]
    .map(check_fingerprint_equivalence);
    assert!(compared.iter().all(|compared| *compared > 10_000), "{compared:?} transitions compared");
}

/// With `late_timers`, a node can campaign while a write is pending. This happens, for example, when the node rejects a
/// vote request from a higher term: it writes the new term, but does not reset its election timer.
#[test]
fn late_timer_campaigns_with_a_pending_write() {
    let campaigns = |late_timers| {
        let mut model = Model::new(Bounds { terms: 3, late_timers, ..Bounds::default() });
        random_walks(&mut model, 60, 120);
        let busy = |node: u32| model.nodes.get(node).pending_writes() > 0;
        let starts_campaign =
            |transition: &Transition| model.nodes.get(transition.node).raft().is_some_and(is_campaigning);
        let timeouts = model.transitions.iter().filter(|((_, event), _)| *event == Event::Timeout);
        timeouts.filter(|((node, _), transition)| busy(*node) && starts_campaign(transition)).count()
    };
    assert_eq!(campaigns(false), 0);
    assert!(campaigns(true) > 10);
}

fn is_campaigning(raft: &crate::Raft) -> bool {
    matches!(raft.role(), RoleName::PreCandidate | RoleName::Candidate)
}

#[test]
#[ignore = "slow"]
fn symmetric_states_are_explored_once() {
    let bounds = Bounds { messages: 2, entries: 0, crashes: 1, heartbeats: false, ..Bounds::default() };
    let mut model = Model::new(bounds.clone());
    let all = reachable_states(&mut model, |_, state| *state);
    let symmetry_classes: HashSet<u64> = all.iter().map(|state| model.fingerprint(state)).collect();
    let mut model = Model::new(bounds);
    let explored = reachable_states(&mut model, Model::fingerprint);
    let found: HashSet<u64> = explored.iter().map(|state| model.fingerprint(state)).collect();
    assert!(found == symmetry_classes, "{} and {} symmetry classes", found.len(), symmetry_classes.len());
    assert_eq!(explored.len(), symmetry_classes.len());
    assert!(all.len() > explored.len() * 5, "{} of {}", explored.len(), all.len());
}
