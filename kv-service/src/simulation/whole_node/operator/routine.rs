//! Routine operations, performed as the manual describes. After each operation, all members must be running as voters,
//! and must [raise no alarm](super::false_alarms).

use std::time::Duration;

use raft_core::RoleName;

use super::false_alarms::Expected;
use super::{Operator, OperatorBehaviour, SimResult};
use crate::CLUSTER_VERSION;
use crate::backup::{RestoreOptions, restored_state};
use crate::simulation::whole_node::backup::RETENTION;
use crate::simulation::whole_node::network::NODES;
use crate::simulation::whole_node::target::true_ms;

const STEPS: usize = 3;
const DAY: Duration = Duration::from_hours(24);

/// The choices for the maximum delay between one node's stop or start and the next node's. They range from nearly
/// simultaneous to the pace of a person typing commands.
const STAGGER_MS: [u64; 5] = [1, 100, 600, 600, 3000];

struct Routine<'a> {
    operator: Operator<'a>,
    expected: Expected,
    /// The IP address that each machine had before its last move.
    previous_addresses: [Option<String>; NODES],
    has_restored: bool,
}

type Step<R> = fn(&mut R) -> SimResult;

pub(super) fn run(operator: Operator<'_>) -> SimResult {
    let mut routine = Routine {
        operator,
        expected: Expected::default(),
        previous_addresses: Default::default(),
        has_restored: false,
    };
    routine.install()?;
    if routine.operator.deployment.behaviour == OperatorBehaviour::Absent {
        return routine.idle_for_days();
    }
    for _ in 0..STEPS {
        routine.step()?;
    }
    routine.operator.require_no_alarms(RETENTION)
}

impl Routine<'_> {
    fn install(&mut self) -> SimResult {
        let operator = &mut self.operator;
        let count = match operator.deployment.behaviour {
            OperatorBehaviour::Absent => 1,
            _ => operator.world.dice.pick(&[1, 3, 3, 3]),
        };
        operator.members = (0..count).collect();
        self.choose_upgrade_trial();
        self.choose_bucket_latency();
        self.start(&self.operator.members.clone())?;
        self.operator.await_new_cluster()?;
        self.operator.settle(&mut self.expected)
    }

    fn step(&mut self) -> SimResult {
        let steps: [(&str, Step<Self>); 10] = [
            ("upgrade", Self::upgrade),
            ("restart", Self::restart),
            ("restart", Self::restart),
            ("restart", Self::restart),
            ("move", Self::relocate),
            ("move", Self::relocate),
            ("replace", Self::replace),
            ("restore", Self::restore),
            ("restore", Self::restore),
            ("idle", Self::idle),
        ];
        let dice = &mut self.operator.world.dice;
        let ends_trial = self.expected.is_on_trial && dice.chance(300);
        let (what, step) = if ends_trial { steps[0] } else { dice.pick(&steps) };
        // Idle for a few seconds, so that the backup sometimes writes a heartbeat (a `.mark` object).
        let quiet = Duration::from_millis(self.operator.world.dice.below(6000));
        self.operator.require_no_alarms(quiet)?;
        tracing::info!(what, members = ?self.operator.members, now = ?self.operator.world.now, "the operator begins a step");
        step(self)?;
        self.operator.settle(&mut self.expected)
    }

    fn choose_upgrade_trial(&mut self) {
        let world = &mut *self.operator.world;
        self.expected.is_on_trial = world.dice.chance(250);
        world
            .nodes
            .iter_mut()
            .for_each(|node| node.config.membership.upgrade_trial = self.expected.is_on_trial);
    }

    fn choose_bucket_latency(&mut self) {
        let world = &mut *self.operator.world;
        let job_time = Duration::from_millis(world.dice.pick(&[0, 100, 300]));
        world.nodes.iter_mut().for_each(|node| node.job_time = job_time);
        if !job_time.is_zero() {
            self.operator.count("slow buckets");
        }
    }

    fn shuffled(&mut self, machines: &[usize]) -> Vec<usize> {
        let mut left = machines.to_vec();
        let dice = &mut self.operator.world.dice;
        (0..machines.len()).map(|_| left.swap_remove(dice.place(left.len()))).collect()
    }

    fn one_or_all(&mut self) -> Vec<usize> {
        if self.operator.world.dice.chance(300) {
            return vec![self.operator.any_member()];
        }
        self.operator.members.clone()
    }

    /// Sends SIGTERM to the nodes in random order and at random intervals, and waits for them to exit.
    fn shut_down(&mut self, machines: &[usize]) -> SimResult {
        let mut order = self.shuffled(machines);
        let operator = &mut self.operator;
        if operator.world.dice.chance(400) {
            let role =
                |machine: &usize| Some(operator.world.nodes[*machine].handle()?.observe().borrow().role);
            order.sort_by_key(|machine| role(machine) != Some(RoleName::Leader));
        }
        let stagger_ms = operator.world.dice.pick(&STAGGER_MS);
        for machine in order {
            tracing::info!(machine, now = ?operator.world.now, "the operator sends SIGTERM");
            operator.world.nodes[machine].is_off = true;
            operator.world.nodes[machine].stop();
            operator.wait_up_to(stagger_ms)?;
        }
        operator.run_until("the nodes shut down", |this| {
            Ok(machines.iter().all(|machine| !this.world.nodes[*machine].is_running()))
        })
    }

    fn start(&mut self, machines: &[usize]) -> SimResult {
        let stagger_ms = self.operator.world.dice.pick(&STAGGER_MS);
        for machine in self.shuffled(machines) {
            self.operator.start_with_join_list(machine, &self.operator.members.clone());
            self.operator.wait_up_to(stagger_ms)?;
        }
        Ok(())
    }

    fn restart(&mut self) -> SimResult {
        let machines = self.one_or_all();
        self.shut_down(&machines)?;
        if machines == self.operator.members {
            self.operator.count("clean shutdowns of all");
            self.operator.check_stopped_backup(&self.expected)?;
            if self.operator.world.dice.chance(200) {
                self.operator.count("days without a node");
                self.operator.world.step_by(4 * DAY)?;
            }
        }
        self.choose_bucket_latency();
        self.start(&machines)
    }

    /// Moves members to new IP addresses, or back to their earlier ones.
    fn relocate(&mut self) -> SimResult {
        let machines = self.one_or_all();
        self.shut_down(&machines)?;
        let operator = &mut self.operator;
        for &machine in &machines {
            let earlier = self.previous_addresses[machine].replace(operator.address_of(machine));
            operator.count(if earlier.is_some() { "moves back" } else { "moves" });
            let address = earlier.unwrap_or_else(|| operator.new_address());
            operator.bind_address(machine, address);
        }
        operator.update_dns();
        self.start(&machines)?;
        let operator = &mut self.operator;
        if operator.deployment.etcd_membership && operator.world.dice.chance(500) {
            operator.verify(&machines)?;
            for machine in machines {
                operator.update_peer_url(machine, operator.url_of(machine))?;
            }
        }
        Ok(())
    }

    fn replace(&mut self) -> SimResult {
        self.operator.count("replacements");
        let old = self.operator.any_member();
        let new = self.operator.spare();
        let (id, _) = self.operator.world.nodes[old].identity();
        self.previous_addresses[new] = None;
        if self.operator.members.len() == 1 || self.operator.world.dice.chance(500) {
            self.operator.add(new)?;
            self.operator.remove(old, id)?;
            return self.shut_down(&[old]);
        }
        self.shut_down(&[old])?;
        self.operator.remove(old, id)?;
        self.operator.add(new)
    }

    /// Performs a rolling restart without `--upgrade-trial`, which ends any upgrade trial.
    fn upgrade(&mut self) -> SimResult {
        self.operator.world.nodes.iter_mut().for_each(|node| node.config.membership.upgrade_trial = false);
        for machine in self.shuffled(&self.operator.members.clone()) {
            self.shut_down(&[machine])?;
            self.start(&[machine])?;
            self.operator.verify(&[machine])?;
        }
        let member = self.operator.any_member();
        self.operator.run_until("the cluster version rises", |this| {
            Ok(this.report(member)?.is_some_and(|report| report.cluster_version == CLUSTER_VERSION))
        })?;
        if std::mem::take(&mut self.expected.is_on_trial) {
            self.operator.count("finished trials");
        }
        Ok(())
    }

    /// Restores the latest backup on all members. The new cluster uses the same backup target.
    fn restore(&mut self) -> SimResult {
        self.operator.count(if self.has_restored { "repeated restores" } else { "restores" });
        self.has_restored = true;
        self.shut_down(&self.operator.members.clone())?;
        let Some(backup) = self.operator.check_stopped_backup(&self.expected)? else { return Ok(()) };
        self.expected.has_parent_without_marks |= self.expected.is_on_trial;
        let member = |machine: &usize| {
            let config = &self.operator.world.nodes[*machine].config;
            (config.name.clone(), config.network.peer_address.to_string())
        };
        let options = RestoreOptions {
            initial_cluster: self.operator.members.iter().map(member).collect(),
            bump_revision: self.operator.world.dice.pick(&[0, 1_000_000_000]),
            ..RestoreOptions::default()
        };
        self.choose_upgrade_trial();
        let (store, floor) = restored_state(backup, &options, true_ms(self.operator.world.now));
        self.operator.restore_members(&store, floor)
    }

    fn idle(&mut self) -> SimResult {
        self.operator.count("idle periods");
        self.operator.require_no_alarms(3 * RETENTION)
    }

    /// Idles for two days. A single node sends no messages, so time can advance in large steps.
    fn idle_for_days(&mut self) -> SimResult {
        const LONG_TICK: Duration = Duration::from_secs(6);
        self.operator.world.nodes.iter_mut().for_each(|node| node.job_time = Duration::ZERO);
        let end = self.operator.world.now + 2 * DAY;
        while self.operator.world.now < end {
            for _ in 0..600 {
                self.operator.world.step_by(LONG_TICK)?;
            }
            self.operator.require_no_alarms(Duration::ZERO)?;
        }
        self.operator.settle(&mut self.expected)
    }
}
