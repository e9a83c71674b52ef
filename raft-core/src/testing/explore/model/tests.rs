use std::collections::{BTreeMap, HashSet};
use std::hash::Hash;

use super::*;
use crate::rng::Rng;

/// The states after all possible actions, including lost messages.
fn successors(model: &mut Model, state: &State) -> Vec<State> {
    let mut actions = Vec::new();
    model.actions(state, &mut actions);
    let places = 0..u8::try_from(state.messages().len()).unwrap();
    actions.extend(places.map(|place| Action::Lose { place }));
    actions.into_iter().filter_map(|action| model.apply(state, action).unwrap()).collect()
}

/// All states that the cluster can reach. If several states have the same `print`, the result contains only
/// one of them.
fn reach<P: Hash + Eq>(model: &mut Model, print: impl Fn(&Model, &State) -> P) -> Vec<State> {
    let initial = model.initial().unwrap();
    let (mut seen, mut states) = (HashSet::from([print(model, &initial)]), vec![initial]);
    let mut next = 0;
    while let Some(state) = states.get(next).copied() {
        next += 1;
        for successor in successors(model, &state) {
            if seen.insert(print(model, &successor)) {
                states.push(successor);
            }
        }
    }
    states
}

/// Takes random walks from the first state. The walks reach node states that take too many actions for a
/// breadth-first search to find.
fn wander(model: &mut Model, walks: u64, steps: u64) {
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

fn check_that_nodes_of_equal_fingerprints_do_the_same(bounds: Bounds) -> usize {
    let mut model = Model::new(bounds);
    wander(&mut model, 60, 120);
    let mut reactions: BTreeMap<u32, Vec<(Event, &Reaction)>> = BTreeMap::new();
    for ((before, event), reaction) in &model.reactions {
        reactions.entry(*before).or_default().push((*event, reaction));
    }
    let react = |node: &Node, event: Event| {
        let (node, sent) = node.react(event, &model.messages, &model.changes).unwrap();
        let sent: Vec<u64> =
            sent.iter().map(|envelope| envelope.fingerprint_as(&model.renamings[0]) as u64).collect();
        (node, sent)
    };
    let mut compared = 0;
    for ((before, event), reaction) in &model.reactions {
        // The model stores one node state per fingerprint (`kept`). `twin` is recomputed: it has the same
        // fingerprint, but its clock and write ids can differ.
        let (twin, _) = react(model.nodes.get(*before), *event);
        let kept = model.nodes.get(reaction.node);
        for (event, expected) in reactions.get(&reaction.node).into_iter().flatten() {
            let (node, sent) = react(&twin, *event);
            let print = node.fingerprint_as(&model.renamings[0]) as u64;
            let expected_sent = expected.sent.iter().map(|message| model.messages.prints(*message)[0]);
            let alike =
                print == model.nodes.prints(expected.node)[0] && sent.iter().copied().eq(expected_sent);
            assert!(alike, "{event:?} distinguishes\n{kept:?}\n{twin:?}");
            compared += 1;
        }
    }
    compared
}

#[test]
fn nodes_with_equal_fingerprints_react_in_the_same_way() {
    let apart = vec![vec![1, 2, 2], vec![1], vec![1, 3]];
    let wide =
        Bounds { terms: 6, entries: 3, messages: 6, crashes: 3, reads: 3, repeats: 3, ..Bounds::default() };
    let compared = [
        wide.clone(),
        Bounds { questions: true, ..wide.clone() },
        Bounds { late_timers: true, ..wide.clone() },
        Bounds { slow_disks: false, logs: apart, ..wide.clone() },
        Bounds { changes: 2, crashes: 1, ..wide },
    ]
    .map(check_that_nodes_of_equal_fingerprints_do_the_same);
    assert!(compared.iter().all(|compared| *compared > 10_000), "{compared:?} reactions compared");
}

/// With `late_timers`, a node can campaign while a write is pending. For example, a node refuses a vote
/// request with a higher term. The node writes the new term, but does not reset its election timer.
#[test]
fn a_late_timer_starts_a_campaign_although_a_write_has_just_begun() {
    let campaigns = |late_timers| {
        let mut model = Model::new(Bounds { terms: 3, late_timers, ..Bounds::default() });
        wander(&mut model, 60, 120);
        let busy = |node: u32| model.nodes.get(node).pending() > 0;
        let ends_in_question =
            |reaction: &Reaction| model.nodes.get(reaction.node).raft().is_some_and(asks_or_campaigns);
        let timeouts = model.reactions.iter().filter(|((_, event), _)| *event == Event::Timeout);
        timeouts.filter(|((node, _), reaction)| busy(*node) && ends_in_question(reaction)).count()
    };
    assert_eq!(campaigns(false), 0);
    assert!(campaigns(true) > 10);
}

fn asks_or_campaigns(raft: &crate::Raft) -> bool {
    matches!(raft.role(), RoleName::PreCandidate | RoleName::Candidate)
}

#[test]
fn only_one_of_the_states_that_differ_in_the_ids_of_their_nodes_is_explored() {
    let bounds = Bounds { messages: 2, entries: 0, crashes: 1, heartbeats: false, ..Bounds::default() };
    let mut model = Model::new(bounds.clone());
    let all = reach(&mut model, |_, state| *state);
    let families: HashSet<u64> = all.iter().map(|state| model.fingerprint(state)).collect();
    let mut model = Model::new(bounds);
    let explored = reach(&mut model, Model::fingerprint);
    let found: HashSet<u64> = explored.iter().map(|state| model.fingerprint(state)).collect();
    assert!(found == families, "{} and {} families", found.len(), families.len());
    assert_eq!(explored.len(), families.len());
    assert!(all.len() > explored.len() * 5, "{} of {}", explored.len(), all.len());
}
