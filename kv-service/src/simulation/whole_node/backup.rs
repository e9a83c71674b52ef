//! Simulates a continuous backup over several retention periods, with target and clock faults. [`restores`] checks the
//! restored data.

mod restores;

use std::time::Duration;

use kv_client::command::{Command, Envelope, Operation, Transaction};

use super::clients::Role;
use super::ledger::{Phase, Violation, require};
use super::machine::TICK;
use super::network::NODES;
use super::node::Node;
use super::target::{SimTarget, TargetFault, true_ms};
use super::world::World;
use crate::store::encode_head;
use restores::Restores;

pub(super) const RETENTION: Duration = Duration::from_secs(12);

const FAULTS_FOR: Duration = Duration::from_secs(50);

/// The clock offsets to inject, in milliseconds.
const STEPS: [i64; 7] = [300, -300, 5000, -5000, 3_600_000, -3_600_000, 365 * 86_400_000];

/// The faults to inject in addition to backup target faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Environment {
    CorrectClocks,
    WrongClocks,
    /// A second cluster, either new or started from a cloned disk, writes to the same backup target.
    SecondCluster,
}

struct Run<'a> {
    world: &'a mut World,
    environment: Environment,
    target: SimTarget,
    restores: Restores,
    copy: Option<Node>,
    trouble_ends_at: Duration,
    step_ends_at: Duration,
}

pub(super) fn run(world: &mut World, environment: Environment) -> Result<(), Violation> {
    let target = world.nodes[0].target.for_node();
    let restores = Restores::new(environment, world.dice.next_u64());
    let zero = Duration::ZERO;
    let mut run =
        Run { world, environment, target, restores, copy: None, trouble_ends_at: zero, step_ends_at: zero };
    // Keep the clocks correct until the first `.mark` object exists. Before that, a wrong clock is undetectable.
    let target = run.target.clone();
    let has_mark = move |_: &World| target.bucket().objects.keys().any(|key| key.ends_with(".mark"));
    run.world.run_until("the backup begins", has_mark)?;
    let writer = run.world.start_client(NODES, Role::Bursts);
    let calm_at = run.world.now + FAULTS_FOR;
    let mut fault_at = run.world.now;
    while run.world.now < calm_at {
        if run.world.now >= fault_at {
            run.begin_fault();
            fault_at =
                run.world.now + run.world.dice.between(Duration::from_millis(500), Duration::from_secs(5));
        }
        run.step()?;
    }
    run.world.active.iter_mut().for_each(|active| active.ends_at = calm_at);
    run.trouble_ends_at = calm_at;
    run.step_ends_at = calm_at;
    run.world.ledger.borrow_mut().phase = Phase::Calm;
    run.until("the writer finishes", |_| writer.is_finished())?;
    if environment != Environment::SecondCluster {
        let since_ms = true_ms(run.world.now);
        run.until("the backup is complete", |run| {
            run.restores.is_complete(since_ms, &run.world.ledger.borrow())
        })?;
        let audit = run.world.start_client(NODES, Role::AuditBackup);
        run.until("no node reports a problem", |_| audit.is_finished())?;
    }
    if run.target.bucket().removed > 0 {
        run.world.ledger.borrow_mut().count("runs with removed full backups");
    }
    Ok(())
}

impl Run<'_> {
    fn until(&mut self, goal: &str, is_reached: impl Fn(&Self) -> bool) -> Result<(), Violation> {
        // Allow for the time a node takes to accept a corrected clock, which is at most a minute.
        let deadline = self.world.now + Duration::from_secs(100);
        while !is_reached(self) {
            require!(
                self.world.ledger.borrow(),
                self.world.now < deadline,
                "Progress",
                "expected that {goal}"
            );
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), Violation> {
        let now = self.world.now + TICK;
        if now >= self.trouble_ends_at {
            self.target.bucket().trouble = None;
        }
        if now >= self.step_ends_at {
            self.target.clock.set_error(0);
            self.world.nodes.iter().for_each(|node| node.clock.set_error(0));
        }
        self.world.step()?;
        let ledger = &mut *self.world.ledger.borrow_mut();
        if let Some(copy) = &mut self.copy {
            copy.step(now, &mut self.world.dice, ledger);
            if self.world.dice.chance(10) {
                write_to(copy, true_ms(now));
            }
        }
        // A small clock error present since startup is undetectable without the target's clock, so tolerate it.
        let is_blind =
            |node: &Node| self.target.bucket().trouble == Some(TargetFault::Away) || node.holds_jobs;
        for node in
            self.world.nodes.iter().filter(|node| node.handle().is_none() || node.uptime(now) < RETENTION)
        {
            if node.clock.error_ms().abs() == STEPS[2] && is_blind(node) {
                self.restores.widen_bound(STEPS[2].unsigned_abs());
            }
        }
        if self.world.dice.chance(6) {
            self.restores.check(&self.target.frozen(), now, ledger);
        }
        ledger.result()
    }

    fn begin_fault(&mut self) {
        let now = self.world.now;
        let dice = &mut self.world.dice;
        match (dice.below(6), self.environment) {
            (0 | 1, _) if now >= self.trouble_ends_at => {
                let mut bucket = self.target.bucket();
                let used: u64 = bucket.objects.values().map(|object| object.bytes.len() as u64).sum();
                let full = TargetFault::Full(used + dice.pick(&[0, 2000, 20_000]));
                let troubles = [
                    TargetFault::Away,
                    full,
                    TargetFault::RefusesWrites,
                    TargetFault::RefusesRemovals,
                    TargetFault::LosesAnswers,
                ];
                bucket.trouble = Some(dice.pick(&troubles));
                self.trouble_ends_at = now + Duration::from_secs(dice.pick(&[1, 6, 6, 30]));
                tracing::info!(trouble = ?bucket.trouble, ?now, "injecting a backup target fault");
            }
            (2 | 3, Environment::WrongClocks) if now >= self.step_ends_at => {
                let clocks: Vec<_> =
                    self.world.nodes.iter().map(|node| &node.clock).chain([&self.target.clock]).collect();
                let error_ms = dice.pick(&STEPS);
                let wrong = dice.place(clocks.len());
                clocks[wrong].set_error(error_ms);
                self.step_ends_at = now + dice.between(TICK, Duration::from_secs(15));
                tracing::info!(wrong, error_ms, ?now, "stepping a clock");
                self.world.ledger.borrow_mut().count("steps of clocks");
            }
            (2, Environment::SecondCluster) => self.start_or_end_copy(),
            _ => self.world.begin_fault(),
        }
    }

    fn start_or_end_copy(&mut self) {
        let world = &mut *self.world;
        if let Some(copy) = &mut self.copy {
            return if world.dice.chance(300) {
                copy.kill()
            };
        }
        let mut copy = world.nodes[0].staging(world.dice.next_u64());
        if world.dice.chance(500) {
            copy.insert_disk(world.nodes[0].copy_disk());
            // Restart the node, because copying its disk killed it.
            world.nodes[0].start(&world.network, world.dice.next_u64(), world.now);
        }
        tracing::info!(now = ?world.now, "starting a second cluster");
        copy.start(&world.network, world.dice.next_u64(), world.now);
        self.copy = Some(copy);
        world.ledger.borrow_mut().count("second clusters");
    }
}

fn write_to(copy: &Node, now_ms: u64) {
    let mut body = Vec::new();
    Command::Transaction(Transaction::of(Operation::put(b"k/copy", b""))).encode(&mut body).unwrap();
    let head = encode_head(&Envelope::default(), false, Some(now_ms));
    copy.operate(async move |node| {
        _ = node.propose(raft_core::node::Command { head, body: body.into() }).await
    });
}
