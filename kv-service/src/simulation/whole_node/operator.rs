//! A simulated operator who makes random cluster changes ([`steps`]) between faults, and [`mistakes`] that must do no
//! harm. Other scenarios follow the documented [`routine`], and check for false alarms ([`false_alarms`]).
//!
//! To *recover* a node is to restart it with `--force-new-cluster`, which makes it the only member of a new cluster.
//! Restores also create new clusters, so there is no single log to check responses against. The checks are instead:
//!
//! * `NodeRuns`: a node stops only if its cluster was recovered without it, if it has no cluster, or if it refuses a
//!   recovery.
//! * `MajorityRuns`: a healthy majority stops only if one of its voters was recovered while partitioned from it, or was
//!   recovered with the `others_are_lost` override. A restore stops no member before a client has written to it.
//! * `OneProcess`: a clone of a member never replaces the original.
//! * `OneCluster`: a node that has seen evidence of a recovery or a wipe never causes split brain, and after a
//!   mistaken restore ([`restores`]) exactly one side takes writes.
//! * `PendingRestore`: a restore takes its first write only while no old member answers.
//! * `RisingRevisions`: a restored cluster's revisions are above those of all earlier restores.
//! * `MonotonicReads`: the revision of a machine's reads falls only if its cluster id changes.
//! * `Progress`: after the faults, each running member completes a put, and the others read it.
//! * `Readiness`: a node that keeps reporting ready can complete a put. It stays ready while commits are merely slow, and
//!   becomes unready when they stall.

mod calls;
mod false_alarms;
mod mistakes;
mod restores;
mod routine;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_core::types::ClusterId;

use super::clients::Role;
use super::ledger::{Violation, require};
use super::network::NODES;
use super::world::World;
use crate::daemon::{RunError, StartError};

/// The number of changes in one run.
const ROUNDS: usize = 3;
/// How long faults are injected during each change.
const FAULT_PHASE_DURATION: Duration = Duration::from_secs(4);
/// The timeout for each condition that the operator waits for. Generous, because DNS lookups can take seconds.
const TIMEOUT: Duration = Duration::from_mins(1);
/// How long a node may report ready without completing a put. This is longer than any injected disk fault.
const MAX_FALSE_READINESS: Duration = Duration::from_secs(8);

type SimResult<T = ()> = Result<T, Violation>;

/// How the nodes are deployed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deployment {
    pub(super) etcd_membership: bool,
    /// Whether members know each other by host names, instead of IP addresses.
    pub(super) uses_hostnames: bool,
    pub(super) behaviour: OperatorBehaviour,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OperatorBehaviour {
    /// The operator makes mistakes, and works during faults.
    Careless,
    /// The operator follows the manual, and nothing fails.
    Correct,
    /// The operator starts a single node, and nobody uses it for days.
    Absent,
}

struct Operator<'a> {
    world: &'a mut World,
    deployment: Deployment,
    /// The machines in the operator's current cluster, and that cluster's id.
    members: Vec<usize>,
    cluster: Option<ClusterId>,
    /// Clusters whose nodes may stop because a recovery has superseded them. One of their voters was recovered on its
    /// own machine, either while partitioned or with `others_are_lost`. Restores that may yield are here too, and the
    /// clusters that a written restore supersedes.
    recovered: BTreeSet<ClusterId>,
    /// The restored clusters that chose their first revision, and have yet to acknowledge a put.
    restored: BTreeSet<ClusterId>,
    /// The highest revision that each of the others has acknowledged.
    restored_revisions: BTreeMap<ClusterId, i64>,
    next_fault_at: Duration,
    faults_end_at: Duration,
    /// When DNS will be updated with every machine's current address.
    dns_update_at: Option<Duration>,
    /// A counter for generating unique addresses and keys.
    last_number: u64,
}

pub(super) fn run(world: &mut World, deployment: Deployment) -> SimResult {
    let (members, cluster, recovered, next_fault_at, faults_end_at, dns_update_at, last_number) =
        Default::default();
    let mut operator = Operator {
        world,
        deployment,
        members,
        cluster,
        recovered,
        restored: BTreeSet::new(),
        restored_revisions: BTreeMap::new(),
        next_fault_at,
        faults_end_at,
        dns_update_at,
        last_number,
    };
    for machine in 0..NODES {
        operator.world.nodes[machine].config.membership.follows_etcd_rules = deployment.etcd_membership;
        let address = operator.new_address();
        operator.bind_address(machine, address);
    }
    operator.update_dns();
    if deployment.behaviour != OperatorBehaviour::Careless {
        return routine::run(operator);
    }
    operator.world.start_client(NODES + 1, Role::Monotonic);
    operator.members = (0..3).collect();
    (0..3).for_each(|machine| operator.start_with_join_list(machine, &[0, 1, 2]));
    operator.await_new_cluster()?;
    operator.verify(&[0, 1, 2])?;
    for _ in 0..ROUNDS {
        operator.random_change()?;
        operator.verify_with_a_minority_off()?;
    }
    Ok(())
}

impl Operator<'_> {
    /// Advances the simulation by one tick, injecting faults and running the checks.
    fn step(&mut self) -> SimResult {
        let now = self.world.now;
        if now >= self.faults_end_at {
            self.world.active_faults.iter_mut().for_each(|active| active.ends_at = now);
        } else if now >= self.next_fault_at {
            self.world.begin_fault();
            self.next_fault_at =
                now + self.world.dice.between(Duration::from_millis(300), Duration::from_secs(2));
        }
        if self.dns_update_at.is_some_and(|at| at <= now) {
            self.update_dns();
        }
        self.world.step()?;
        (0..NODES).for_each(|machine| self.check_exit(machine));
        self.world.ledger.borrow().result()
    }

    fn check_exit(&mut self, machine: usize) {
        let Some(failure) = self.world.nodes[machine].failure.take() else { return };
        let (_, cluster) = self.world.nodes[machine].identity();
        let was_recovered = cluster.is_some_and(|cluster| self.recovered.contains(&cluster));
        let is_expected = match &failure {
            RunError::Superseded { .. } => return self.check_superseded(machine, was_recovered, &failure),
            RunError::Start(error) => match **error {
                StartError::Superseded { .. } => {
                    return self.check_superseded(machine, was_recovered, &failure);
                }
                StartError::NotForced { .. } => self.world.nodes[machine].config.startup.force_new_cluster,
                StartError::Join { .. } => cluster.is_none(),
                StartError::OtherCluster { .. } => !self.members.contains(&machine),
                _ => false,
            },
            _ => false,
        };
        require!(
            self.world.ledger.borrow(),
            is_expected,
            "NodeRuns",
            "node {machine} has stopped: {failure}"
        );
    }

    fn check_superseded(&self, machine: usize, was_recovered: bool, failure: &RunError) {
        require!(
            self.world.ledger.borrow(),
            was_recovered,
            "MajorityRuns",
            "node {machine} has stopped: {failure}"
        );
    }

    fn begin_faults(&mut self) {
        if self.deployment.behaviour == OperatorBehaviour::Careless && self.world.dice.chance(700) {
            (self.next_fault_at, self.faults_end_at) =
                (self.world.now, self.world.now + FAULT_PHASE_DURATION);
        }
    }

    /// Waits until the faults have ended and DNS is up to date.
    fn await_faults_end(&mut self) -> SimResult {
        self.run_until("the faults end", |this| {
            Ok(this.world.now >= this.faults_end_at
                && this.world.active_faults.is_empty()
                && this.dns_update_at.is_none())
        })
    }

    fn wait(&mut self, time: Duration) -> SimResult {
        let end = self.world.now + time;
        self.run_until("the time passes", |this| Ok(this.world.now >= end))
    }

    fn wait_up_to(&mut self, max_millis: u64) -> SimResult {
        let time = Duration::from_millis(self.world.dice.below(max_millis));
        self.wait(time)
    }

    fn run_until(
        &mut self,
        goal: &str,
        mut is_reached: impl FnMut(&mut Self) -> SimResult<bool>,
    ) -> SimResult {
        let deadline = self.world.now + TIMEOUT;
        while !is_reached(self)? {
            let is_in_time = self.world.now < deadline;
            require!(
                self.world.ledger.borrow(),
                is_in_time,
                "Progress",
                "expected that {goal} within {TIMEOUT:?}"
            );
            self.step()?;
        }
        Ok(())
    }

    fn count(&self, event: &'static str) {
        self.world.ledger.borrow_mut().count(event);
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn new_address(&mut self) -> String {
        format!("10.0.0.{}:7201", self.next_number())
    }

    fn address_of(&self, machine: usize) -> String {
        self.world.nodes[machine].config.network.peer_listen.to_string()
    }

    /// Assigns a machine an IP address, effective at its next startup. Does not update DNS.
    fn bind_address(&mut self, machine: usize, address: String) {
        let config = &mut self.world.nodes[machine].config;
        config.network.peer_listen = address.parse().unwrap();
        config.network.peer_address =
            if self.deployment.uses_hostnames { host_address(machine) } else { address }.parse().unwrap();
    }

    fn update_dns(&mut self) {
        self.dns_update_at = None;
        (0..NODES).for_each(|machine| {
            self.world.network.set_name(host_address(machine), vec![self.address_of(machine)])
        });
    }

    fn start(&mut self, machine: usize) {
        let (seed, node) = (self.world.dice.next_u64(), &mut self.world.nodes[machine]);
        node.is_off = false;
        tracing::info!(machine, place = %node.config.network.peer_listen, now = ?self.world.now, "the operator starts a node");
        node.start(&self.world.network, seed, self.world.now);
    }

    /// Starts a node with the current addresses of the `listed` machines as its join list.
    fn start_with_join_list(&mut self, machine: usize, listed: &[usize]) {
        let mut join: Vec<_> =
            listed.iter().map(|other| self.world.nodes[*other].config.network.peer_address.clone()).collect();
        join.sort();
        self.world.nodes[machine].config.network.join = join;
        self.start(machine);
    }

    fn stop(&mut self, machine: usize) {
        tracing::info!(machine, now = ?self.world.now, "the operator stops a node");
        self.world.nodes[machine].is_off = true;
        self.world.nodes[machine].kill();
    }

    /// Stops a node and replaces its disk with an empty one. Its flags are unchanged.
    fn wipe(&mut self, machine: usize) {
        self.stop(machine);
        let (seed, node) = (self.world.dice.next_u64(), &mut self.world.nodes[machine]);
        let join = node.config.network.join.clone();
        node.wipe(seed);
        node.config.network.join = join;
    }

    /// Waits until all members belong to one new cluster. Restarts any node that refused to start.
    fn await_new_cluster(&mut self) -> SimResult {
        self.run_until("the cluster forms", |this| {
            for machine in this.members.clone() {
                if !this.world.nodes[machine].is_running() && this.world.active_faults.is_empty() {
                    this.start(machine);
                }
            }
            let cluster = |machine: &usize| {
                let seen = this.world.nodes[*machine].handle()?.observe().borrow().clone();
                // Wait for the first configuration to commit. Until then, the cluster depends on its bootstrap node.
                let id = this.world.nodes[*machine].identity().0;
                let is_listed = seen.configuration.is_some_and(|members| members.member(id).is_some());
                seen.cluster_id.filter(|_| seen.leader.is_some() && seen.configuration_committed && is_listed)
            };
            let clusters: Option<BTreeSet<_>> = this.members.iter().map(cluster).collect();
            this.cluster =
                clusters.filter(|clusters| clusters.len() == 1).and_then(|mut only| only.pop_first());
            Ok(this.cluster.is_some())
        })
    }

    fn verify_with_a_minority_off(&mut self) -> SimResult {
        let members = self.members.clone();
        if members.len() >= 3 && self.world.dice.chance(400) {
            let absent = self.world.dice.pick(&members);
            self.stop(absent);
            self.verify(&Vec::from_iter(members.iter().copied().filter(|machine| *machine != absent)))?;
            self.start(absent);
        }
        self.verify(&members)?;
        self.world.network.set_lookup_time(Duration::ZERO);
        Ok(())
    }

    /// Checks that each member completes a put, and that the next member in the list can read the key.
    fn verify(&mut self, members: &[usize]) -> SimResult {
        for (at, &machine) in members.iter().enumerate() {
            let (key, reader) = (format!("key {}", self.next_number()), members[(at + 1) % members.len()]);
            let mut ready_since = None;
            self.run_until(&format!("node {machine} completes a put"), |this| {
                ready_since = this.is_ready(machine)?.then(|| ready_since.unwrap_or(this.world.now));
                let within_grace =
                    ready_since.is_none_or(|since| this.world.now - since < MAX_FALSE_READINESS);
                require!(
                    this.world.ledger.borrow(),
                    within_grace,
                    "Readiness",
                    "node {machine} is ready, but its puts fail"
                );
                this.put(machine, &key)
            })?;
            let mut found = None;
            self.run_until(&format!("node {reader} completes a read"), |this| {
                found = this.has_key(reader, &key)?;
                Ok(found.is_some())
            })?;
            let is_same_cluster =
                found == Some(true) && self.world.nodes[machine].identity().1 == self.cluster;
            require!(
                self.world.ledger.borrow(),
                is_same_cluster,
                "OneCluster",
                "node {reader} cannot see a key written through node {machine}"
            );
        }
        self.await_faults_end()
    }
}

fn host_address(machine: usize) -> String {
    format!("n{machine}.test:7201")
}
