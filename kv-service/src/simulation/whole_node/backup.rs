//! Simulates a continuous backup over several retention periods. Injects faults into the clocks and into the backup
//! target (the bucket that receives the backup). [`restores`] checks the restored data.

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
use crate::store::encode_header;
use restores::Restores;

pub(super) const RETENTION: Duration = Duration::from_secs(12);

const FAULT_PHASE_DURATION: Duration = Duration::from_secs(50);

const CLOCK_OFFSETS_MS: [i64; 7] = [300, -300, 5000, -5000, 3_600_000, -3_600_000, 365 * 86_400_000];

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
    second_cluster: Option<Node>,
    target_fault_ends_at: Duration,
    clock_fault_ends_at: Duration,
}

pub(super) fn run(world: &mut World, environment: Environment) -> Result<(), Violation> {
    let target = world.nodes[0].target.for_node();
    let restores = Restores::new(environment, world.dice.next_u64());
    let zero = Duration::ZERO;
    let mut run = Run {
        world,
        environment,
        target,
        restores,
        second_cluster: None,
        target_fault_ends_at: zero,
        clock_fault_ends_at: zero,
    };
    // Keep the clocks correct until the leader has uploaded its first `.mark` object (a heartbeat). Before that, a
    // wrong clock is undetectable.
    let target = run.target.clone();
    let has_mark = move |_: &World| target.bucket().objects.keys().any(|key| key.ends_with(".mark"));
    run.world.run_until("the backup begins", has_mark)?;
    let writer = run.world.start_client(NODES, Role::Bursts);
    let faults_end_at = run.world.now + FAULT_PHASE_DURATION;
    let mut fault_at = run.world.now;
    while run.world.now < faults_end_at {
        if run.world.now >= fault_at {
            run.begin_fault();
            fault_at =
                run.world.now + run.world.dice.between(Duration::from_millis(500), Duration::from_secs(5));
        }
        run.step()?;
    }
    run.world.active_faults.iter_mut().for_each(|active| active.ends_at = faults_end_at);
    run.target_fault_ends_at = faults_end_at;
    run.clock_fault_ends_at = faults_end_at;
    run.world.ledger.borrow_mut().phase = Phase::Healed;
    run.run_until("the writer finishes", |_| writer.is_finished())?;
    if environment != Environment::SecondCluster {
        let since_ms = true_ms(run.world.now);
        run.run_until("the backup is complete", |run| {
            run.restores.is_complete(since_ms, &run.world.ledger.borrow())
        })?;
        let audit = run.world.start_client(NODES, Role::AuditBackup);
        run.run_until("no node reports a problem", |_| audit.is_finished())?;
    }
    if run.target.bucket().removed_full_backups > 0 {
        run.world.ledger.borrow_mut().count("runs with removed full backups");
    }
    Ok(())
}

impl Run<'_> {
    fn run_until(&mut self, goal: &str, is_reached: impl Fn(&Self) -> bool) -> Result<(), Violation> {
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
        if now >= self.target_fault_ends_at {
            self.target.bucket().fault = None;
        }
        if now >= self.clock_fault_ends_at {
            self.target.clock.set_error(0);
            self.world.nodes.iter().for_each(|node| node.clock.set_error(0));
        }
        self.world.step()?;
        let ledger = &mut *self.world.ledger.borrow_mut();
        if let Some(second_cluster) = &mut self.second_cluster {
            second_cluster.step(now, &mut self.world.dice, ledger);
            if self.world.dice.chance(10) {
                write_to(second_cluster, true_ms(now));
            }
        }
        // A node that starts with a slightly wrong clock can detect the error only by comparing its clock with the
        // target's. If the node cannot reach the target, allow restored times to be off by that error.
        let cannot_read_target_clock =
            |node: &Node| self.target.bucket().fault == Some(TargetFault::Unreachable) || node.stalls_jobs;
        for node in
            self.world.nodes.iter().filter(|node| node.handle().is_none() || node.uptime(now) < RETENTION)
        {
            if node.clock.error_ms().abs() == CLOCK_OFFSETS_MS[2] && cannot_read_target_clock(node) {
                self.restores.widen_tolerance(CLOCK_OFFSETS_MS[2].unsigned_abs());
            }
        }
        if self.world.dice.chance(6) {
            self.restores.check(&self.target.snapshot(), now, ledger);
        }
        ledger.result()
    }

    fn begin_fault(&mut self) {
        let now = self.world.now;
        let dice = &mut self.world.dice;
        match (dice.below(6), self.environment) {
            (0 | 1, _) if now >= self.target_fault_ends_at => {
                let mut bucket = self.target.bucket();
                let used: u64 = bucket.objects.values().map(|object| object.bytes.len() as u64).sum();
                let full = TargetFault::Full(used + dice.pick(&[0, 2000, 20_000]));
                let faults = [
                    TargetFault::Unreachable,
                    full,
                    TargetFault::RefusesWrites,
                    TargetFault::RefusesRemovals,
                    TargetFault::LosesResponses,
                ];
                bucket.fault = Some(dice.pick(&faults));
                self.target_fault_ends_at = now + Duration::from_secs(dice.pick(&[1, 6, 6, 30]));
                tracing::info!(trouble = ?bucket.fault, ?now, "injecting a backup target fault");
            }
            (2 | 3, Environment::WrongClocks) if now >= self.clock_fault_ends_at => {
                let clocks: Vec<_> =
                    self.world.nodes.iter().map(|node| &node.clock).chain([&self.target.clock]).collect();
                let error_ms = dice.pick(&CLOCK_OFFSETS_MS);
                let wrong = dice.place(clocks.len());
                clocks[wrong].set_error(error_ms);
                self.clock_fault_ends_at = now + dice.between(TICK, Duration::from_secs(15));
                tracing::info!(wrong, error_ms, ?now, "stepping a clock");
                self.world.ledger.borrow_mut().count("steps of clocks");
            }
            (2, Environment::SecondCluster) => self.start_or_kill_second_cluster(),
            _ => self.world.begin_fault(),
        }
    }

    fn start_or_kill_second_cluster(&mut self) {
        let world = &mut *self.world;
        if let Some(second_cluster) = &mut self.second_cluster {
            return if world.dice.chance(300) {
                second_cluster.kill()
            };
        }
        let mut second_cluster = world.nodes[0].second_cluster(world.dice.next_u64());
        if world.dice.chance(500) {
            second_cluster.insert_disk(world.nodes[0].copy_disk());
            // Restart the node, as if it had been killed before its disk was copied.
            world.nodes[0].start(&world.network, world.dice.next_u64(), world.now);
        }
        tracing::info!(now = ?world.now, "starting a second cluster");
        second_cluster.start(&world.network, world.dice.next_u64(), world.now);
        self.second_cluster = Some(second_cluster);
        world.ledger.borrow_mut().count("second clusters");
    }
}

fn write_to(second_cluster: &Node, now_ms: u64) {
    let mut body = Vec::new();
    Command::Transaction(Transaction::of(Operation::put(b"k/copy", b""))).encode(&mut body).unwrap();
    let head = encode_header(&Envelope::default(), false, Some(now_ms));
    second_cluster.spawn_admin(async move |node| {
        _ = node.propose(raft_core::node::Command { head, body: body.into() }).await
    });
}
