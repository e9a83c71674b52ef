//! Operator mistakes, drills and accidents that the nodes' safety checks must catch. Each starts without faults, and
//! ends with all members running as voters.
//!
//! To *recover* a node is to restart it with `--force-new-cluster`. A *clone* is a node that runs on a copy of a
//! member's disk.

use std::time::Duration;

use raft_core::RoleName;
use raft_core::types::NodeId;

use super::steps::RECOVERY_DETECTION_TIME;
use super::{Operator, SimResult, host_address};
use crate::node::health::MIN_STALL_TIMEOUT;
use crate::simulation::whole_node::ledger::require;
use crate::simulation::whole_node::network::NODES;

/// How long a process supervisor waits before restarting a node.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The time allowed for all members to detect a cloned node.
const CLONE_DETECTION_TIME: Duration = Duration::from_secs(5);

impl Operator<'_> {
    /// Starts the node without the recovery flags, then stops it. Each flag acts only once, and is then ignored until
    /// the node has started without it.
    fn clear_flags(&mut self, machine: usize) -> SimResult {
        self.world.nodes[machine].config.startup.force_new_cluster = false;
        self.world.nodes[machine].config.startup.others_are_lost = false;
        self.start(machine);
        self.run_until("the node starts", |this| Ok(this.world.nodes[machine].handle().is_some()))?;
        self.stop(machine);
        Ok(())
    }

    /// Starts a member with `--force-new-cluster` while its cluster is healthy, and checks that it refuses to recover.
    fn expect_refused_recovery(&mut self, machine: usize) -> SimResult {
        self.start_with_join_list(machine, &self.members.clone());
        self.clear_flags(machine)?;
        // Sometimes partition the other members, so that they are running but have no leader.
        let other = self.world.dice.pick(&self.members_except(machine));
        let is_leaderless = self.members.len() == 3 && self.world.dice.chance(400);
        let cut: Vec<_> =
            self.members_except(machine).into_iter().flat_map(|it| [(other, it), (it, other)]).collect();
        let cut = if is_leaderless { cut } else { Vec::new() };
        self.world.network.block(&cut, true);
        self.wait_up_to(3000)?;
        self.world.nodes[machine].config.startup.force_new_cluster = true;
        self.start(machine);
        self.run_until("startup succeeds or fails", |this| {
            let node = &this.world.nodes[machine];
            Ok(!node.is_running() || node.handle().is_some())
        })?;
        self.world.network.block(&cut, false);
        self.require_unrecovered(machine);
        Ok(())
    }

    fn require_unrecovered(&self, machine: usize) {
        let is_member = self.world.nodes[machine].identity().1 == self.cluster;
        require!(
            self.world.ledger.borrow(),
            is_member,
            "MajorityRuns",
            "node {machine} has left a working cluster"
        );
    }

    /// Leaves `--force-new-cluster` set after the node has refused to recover, and keeps restarting the node as a
    /// supervisor would. The node must keep refusing, even during faults.
    pub(super) fn leave_recovery_flag_set(&mut self) -> SimResult {
        self.count("forgotten flags");
        let machine = self.any_member();
        self.expect_refused_recovery(machine)?;
        self.begin_faults();
        for _ in 0..4 {
            let is_cut_off = self.world.dice.chance(500);
            if is_cut_off {
                self.set_partitioned(machine, true);
            }
            self.start(machine);
            // A node that ignored the refusal would first wait for both ports of the other members to time out.
            self.wait(8 * RESTART_DELAY)?;
            if is_cut_off {
                self.set_partitioned(machine, false);
            }
            self.require_unrecovered(machine);
        }
        self.world.nodes[machine].config.startup.force_new_cluster = false;
        self.start(machine);
        Ok(())
    }

    /// Overrides a node's refusal to recover with `others_are_lost`, and leaves that flag set. The leftover flag must
    /// not override the next refusal.
    pub(super) fn override_refusal(&mut self) -> SimResult {
        self.count("overrides");
        let survivor = self.any_member();
        let lost = self.members_except(survivor);
        self.expect_refused_recovery(survivor)?;
        self.recovered.extend(self.cluster);
        self.world.nodes[survivor].config.startup.others_are_lost = true;
        self.start(survivor);
        self.run_until("the node is recovered", |this| Ok(this.world.nodes[survivor].handle().is_some()))?;
        self.members = vec![survivor];
        self.cluster = self.world.nodes[survivor].identity().1;
        self.wait_up_to(3000)?;
        lost.iter().for_each(|machine| self.stop(*machine));
        lost.into_iter().take(2).try_for_each(|machine| self.add(machine))?;
        self.world.nodes[survivor].config.startup.force_new_cluster = false;
        self.start_with_join_list(survivor, &self.members.clone());
        self.run_until("the node starts", |this| Ok(this.world.nodes[survivor].handle().is_some()))?;
        self.world.nodes[survivor].config.startup.force_new_cluster = true;
        self.start(survivor);
        self.wait(3 * RESTART_DELAY)?;
        self.require_unrecovered(survivor);
        self.clear_flags(survivor)?;
        self.start(survivor);
        Ok(())
    }

    /// Recovers a partitioned learner, heals the partition, and then restarts the voters.
    pub(super) fn drill_on_learner(&mut self) -> SimResult {
        self.count("drills");
        let learner = self.spare();
        self.join(learner, true)?;
        let (id, _) = self.world.nodes[learner].identity();
        self.wait(RESTART_DELAY)?;
        self.set_partitioned(learner, true);
        self.force_new_cluster(learner)?;
        self.set_partitioned(learner, false);
        if self.world.dice.chance(500) {
            self.run_until("the drill takes a write", |this| this.put(learner, "drill"))?;
            self.wait(RECOVERY_DETECTION_TIME)?;
        }
        self.begin_faults();
        for machine in self.members.clone() {
            self.stop(machine);
        }
        for machine in self.members.clone() {
            self.start(machine);
            self.wait_up_to(3000)?;
        }
        self.verify(&self.members.clone())?;
        self.wipe(learner);
        self.remove(learner, id)
    }

    /// Starts clones of members on the spare machines, and then restarts the originals.
    pub(super) fn start_clones(&mut self) -> SimResult {
        self.count("copies");
        let spares = self.spares();
        let first = self.world.dice.place(self.members.len());
        let originals: Vec<_> = self.members.iter().copied().cycle().skip(first).take(spares.len()).collect();
        let settings: Vec<_> = spares.iter().map(|spare| self.world.nodes[*spare].config.clone()).collect();
        for (&spare, &original) in spares.iter().zip(&originals) {
            self.clone_disk(original, spare);
            let address = self.new_address();
            self.bind_address(spare, address);
            self.world.network.set_name(host_address(spare), vec![self.address_of(spare)]);
        }
        let absent = self.members.iter().copied().find(|member| !originals.contains(member));
        let absent = absent.filter(|_| self.members.len() > 2 && self.world.dice.chance(500));
        if let Some(absent) = absent {
            self.stop(absent);
        }
        for &spare in &spares {
            self.start_with_join_list(spare, &Vec::from_iter(0..NODES));
        }
        self.wait(CLONE_DETECTION_TIME)?;
        if let Some(absent) = absent {
            self.start_alone_beside_clones(absent, &spares)?;
        }
        self.restart_beside_clones(&spares)?;
        for (spare, saved_config) in spares.into_iter().zip(settings) {
            self.wipe(spare);
            self.world.nodes[spare].config.name = saved_config.name;
        }
        Ok(())
    }

    /// Moves a member, then restarts its old machine. If host names are used, both machines advertise the same name.
    pub(super) fn start_old_machine(&mut self) -> SimResult {
        self.count("old machines");
        let moved = self.any_member();
        let spare = self.spare();
        let saved_config = self.world.nodes[spare].config.clone();
        self.stop(moved);
        self.clone_disk(moved, spare);
        self.world.nodes[spare].config.network.peer_listen =
            self.world.nodes[moved].config.network.peer_listen.clone();
        self.world.nodes[spare].config.network.peer_address =
            self.world.nodes[moved].config.network.peer_address.clone();
        let address = self.new_address();
        self.bind_address(moved, address);
        self.update_dns();
        self.start_with_join_list(moved, &self.members.clone());
        self.verify(&self.members.clone())?;
        self.wait(CLONE_DETECTION_TIME)?;
        self.start_with_join_list(spare, &self.members.clone());
        self.wait(CLONE_DETECTION_TIME)?;
        self.restart_beside_clones(&[spare])?;
        self.wipe(spare);
        self.world.nodes[spare].config.name = saved_config.name;
        self.world.nodes[spare].config.network = saved_config.network;
        self.update_dns();
        Ok(())
    }

    fn clone_disk(&mut self, original: usize, spare: usize) {
        self.stop(spare);
        let disk = self.world.nodes[original].copy_disk();
        self.world.nodes[spare].insert_disk(disk);
        self.world.nodes[spare].config.name = self.world.nodes[original].config.name.clone();
        self.world.nodes[spare].config.startup.force_new_cluster = false;
    }

    /// Restarts the members one at a time, and checks that no clone follows a leader meanwhile.
    fn restart_beside_clones(&mut self, clones: &[usize]) -> SimResult {
        for machine in self.members.clone() {
            self.stop(machine);
            if self.world.dice.chance(500) {
                let other = self.world.dice.pick(&self.members_except(machine));
                self.start(other);
            }
            self.require_no_leader(clones)?;
            self.start(machine);
            self.verify(&[machine])?;
        }
        Ok(())
    }

    /// Starts a member that has never seen the clones, while the members that detected them are down.
    fn start_alone_beside_clones(&mut self, member: usize, clones: &[usize]) -> SimResult {
        let others = self.members_except(member);
        for &machine in &others {
            self.stop(machine);
        }
        self.start(member);
        self.require_no_leader(clones)?;
        for machine in others {
            self.start(machine);
        }
        self.verify(&self.members.clone())
    }

    fn require_no_leader(&mut self, clones: &[usize]) -> SimResult {
        let end = self.world.now + 3 * RESTART_DELAY;
        self.run_until("the members are back", |this| {
            for &clone in clones {
                let leader = this.leader_of(clone);
                require!(
                    this.world.ledger.borrow(),
                    leader.is_none(),
                    "OneProcess",
                    "cloned node {clone} is following leader {leader:?}"
                );
            }
            Ok(this.world.now >= end)
        })
    }

    fn leader_of(&self, machine: usize) -> Option<NodeId> {
        self.world.nodes[machine].handle()?.observe().borrow().leader
    }

    /// Hangs the disks of all followers, or all members. Checks readiness after a short stall and after a long one.
    pub(super) fn hang_disks(&mut self) -> SimResult {
        self.count("hanging majorities");
        self.wait(RECOVERY_DETECTION_TIME / 2)?;
        let is_leader = |machine: &usize| {
            self.world.nodes[*machine]
                .handle()
                .is_some_and(|node| node.observe().borrow().role == RoleName::Leader)
        };
        let Some(leader) = self.members.iter().copied().find(is_leader) else { return Ok(()) };
        let followers = self.members_except(leader);
        followers.iter().for_each(|machine| self.world.nodes[*machine].disk_hangs = true);
        let began = self.world.now;
        let key = format!("key {}", self.next_number());
        let has_completed = self.put(leader, &key)?;
        let is_ready = self.is_ready(leader)?;
        require!(
            self.world.ledger.borrow(),
            is_ready && !has_completed,
            "Readiness",
            "node {leader} became unready too early, or committed without a quorum"
        );
        self.world.nodes[leader].disk_hangs = self.world.dice.chance(300);
        self.run_until("the time passes", |this| {
            Ok(this.world.now >= began + MIN_STALL_TIMEOUT + 2 * RESTART_DELAY)
        })?;
        for machine in self.members.clone() {
            let is_ready = self.is_ready(machine)?;
            require!(
                self.world.ledger.borrow(),
                !is_ready,
                "Readiness",
                "node {machine} is ready, but commits are stalled"
            );
        }
        self.world.nodes.iter_mut().for_each(|node| node.disk_hangs = false);
        for machine in self.members.clone() {
            self.run_until("the node is ready again", |this| this.is_ready(machine))?;
        }
        Ok(())
    }
}
