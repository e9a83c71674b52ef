//! Checks the planner's invariants in every state that a short sequence of [`Step`]s reaches on three members.
//!
//! In each state, every member is offered every subset of the operator's exports, and fresh exports from all members.
//! `KV_EXTRA_STEPS=N` lengthens the sequences.

mod model;

use std::collections::HashSet;

use super::{Refusal, Target, action, choose};
use crate::rollback::file::Header;
use model::{ALL, Export, Machine, Machines, World, Writes, each, is_quorum, url};

#[derive(Clone, Copy, Debug)]
#[expect(dead_code, reason = "the fields appear in the report of a failure")]
enum Step {
    Serve(Machines),
    Export(Machines),
    Install { exports: Machines, on: Machines },
    Restart { swapped: Machines },
    Move(usize),
    ForceNewCluster(usize),
}

#[derive(Debug)]
enum Rule {
    /// Every acknowledged write stays on a machine, and fresh exports install all of them.
    NoLostWrite,
    /// If etcd can serve without a write, each member that has the write reports two clusters.
    SafeAdvice,
    /// The order of the exports does not change the state.
    OneState,
    /// A quorum accepts fresh exports, unless a member was forced to be its own cluster.
    NoDeadEnd,
    /// The members that served last keep the URLs at which they did.
    CurrentUrls,
}

/// Each machine after an installation, or its refusal.
type Outcomes = [Result<Machine, Refusal>; 3];

fn require(holds: bool, rule: Rule) -> Result<(), Rule> {
    if holds { Ok(()) } else { Err(rule) }
}

fn headers(exports: &[Option<Export>; 3], subset: Machines) -> Option<Vec<Header>> {
    each(subset).map(|at| Some(exports[at]?.header(at))).collect()
}

fn install(world: &World, target: &Target<'_>, exports: &[Header]) -> Outcomes {
    [0, 1, 2].map(|at| {
        let machine = world.machines[at];
        Ok(machine.after(&action(target, exports, &machine.local(at))?))
    })
}

/// The writes that etcd serves after the installation, or `None` if no quorum has accepted it.
fn served_writes(outcomes: &Outcomes) -> Option<Writes> {
    let accepted = each(ALL).filter(|at| outcomes[*at].is_ok()).map(|at| 1 << at).sum();
    let files = || outcomes.iter().flatten().map(|machine| machine.etcd);
    let can_serve = files().any(|files| is_quorum(accepted, files.voters));
    can_serve.then(|| files().fold(0, |writes, files| writes | files.writes))
}

fn check_advice(world: &World, outcomes: &Outcomes) -> Result<(), Rule> {
    let Some(served) = served_writes(outcomes) else { return Ok(()) };
    for (machine, outcome) in world.machines.iter().zip(outcomes) {
        let is_covered = machine.writes() & !served == 0;
        match outcome {
            Ok(_) => require(is_covered, Rule::NoLostWrite)?,
            Err(Refusal::TwoServedClusters(..)) => {}
            Err(_) => require(is_covered, Rule::SafeAdvice)?,
        }
    }
    Ok(())
}

fn check_fresh_exports(world: &World) -> Result<(), Rule> {
    let exports = headers(&world.export(ALL).exports, ALL).unwrap();
    let target = match choose(&exports) {
        Ok(target) => target,
        Err(Refusal::TwoServedClusters(..)) if world.was_forced => return Ok(()),
        Err(_) => return Err(Rule::NoDeadEnd),
    };
    let served = served_writes(&install(world, &target, &exports)).ok_or(Rule::NoDeadEnd)?;
    require(served == world.acknowledged, Rule::NoLostWrite)?;
    let Target::Converted(state) = target else { return Ok(()) };
    let reversed: Vec<_> = exports.iter().rev().cloned().collect();
    let is_same = matches!(choose(&reversed), Ok(Target::Converted(other)) if other.token == state.token);
    require(is_same, Rule::OneState)?;
    for (at, member) in state.members.iter().enumerate() {
        let is_current =
            world.served_moved[at].is_none_or(|is_moved| member.peer_urls == [url(at, is_moved)]);
        require(is_current, Rule::CurrentUrls)?;
    }
    Ok(())
}

/// Checks a state, and returns the steps that are possible in it, with their results.
fn check(world: &World) -> Result<Vec<(Step, World)>, Rule> {
    let stored = world.machines.iter().fold(0, |writes, machine| writes | machine.writes());
    require(stored == world.acknowledged, Rule::NoLostWrite)?;
    check_fresh_exports(world)?;
    let mut next = Vec::new();
    for subset in 1..=ALL {
        next.extend(world.serve(subset).map(|after| (Step::Serve(subset), after)));
        let Some(exports) = headers(&world.exports, subset) else { continue };
        let Ok(target) = choose(&exports) else { continue };
        let outcomes = install(world, &target, &exports);
        check_advice(world, &outcomes)?;
        for on in 1..=ALL {
            let mut after = world.stopped();
            for at in each(on) {
                after.machines[at] = *outcomes[at].as_ref().unwrap_or(&world.machines[at]);
            }
            next.push((Step::Install { exports: subset, on }, after));
        }
    }
    for swapped in 0..=ALL {
        next.extend(world.restart(swapped).map(|after| (Step::Restart { swapped }, after)));
    }
    next.push((Step::Export(ALL), world.export(ALL)));
    for at in each(ALL) {
        next.push((Step::Export(1 << at), world.export(1 << at)));
        next.extend(world.relocate(at).map(|after| (Step::Move(at), after)));
        next.extend(world.force(at).map(|after| (Step::ForceNewCluster(at), after)));
    }
    Ok(next)
}

/// Checks all sequences of up to `length` allowed steps, shortest first, and returns the number of states.
fn explore(start: World, length: usize, is_allowed: fn(Step) -> bool) -> usize {
    let extra = std::env::var("KV_EXTRA_STEPS").map_or(0, |text| text.parse().unwrap());
    let mut seen = HashSet::from([start]);
    let mut level = vec![(start, Vec::new())];
    for remaining in (0..=length + extra).rev() {
        for (world, steps) in std::mem::take(&mut level) {
            // `cargo xtask bugs` reads the second line.
            let next = check(&world).unwrap_or_else(|rule| {
                panic!("broken rule:\n{rule:?} after {} states\nsteps: {steps:?}\n{world:?}", seen.len())
            });
            for (step, after) in next {
                if remaining > 0 && is_allowed(step) && seen.insert(after) {
                    level.push((after, [&steps[..], &[step]].concat()));
                }
            }
        }
    }
    println!("{} states", seen.len());
    seen.len()
}

fn migrated(world: World) -> World {
    world.restart(ALL).unwrap().serve(ALL).unwrap()
}

fn rolled_back(world: World) -> World {
    let mut world = world.export(ALL);
    let exports = headers(&world.exports, ALL).unwrap();
    world.machines = install(&world, &choose(&exports).unwrap(), &exports).map(Result::unwrap);
    world
}

#[test]
fn a_takeover_can_be_rolled_back_at_any_step() {
    assert!(explore(World::new(), 4, |_| true) > 1000);
}

#[test]
fn a_cluster_that_has_served_can_be_rolled_back() {
    assert!(explore(migrated(World::new()), 4, |_| true) > 1000);
}

#[test]
fn an_installed_state_can_be_rolled_back_again() {
    assert!(explore(rolled_back(migrated(World::new())), 4, |_| true) > 1000);
}

#[test]
fn exports_from_a_rehearsal_lose_no_write() {
    let rehearsed = rolled_back(migrated(World::new())).serve(ALL).unwrap();
    assert!(explore(migrated(rehearsed), 4, |_| true) > 1000);
}

#[test]
fn members_keep_the_urls_at_which_they_last_served() {
    let is_allowed = |step| matches!(step, Step::Serve(_) | Step::Move(_));
    assert!(explore(migrated(World::new()), 6, is_allowed) > 1000);
}
