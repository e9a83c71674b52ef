//! The cluster changes that the simulated operator makes. Each starts and ends with all members running as voters.
//!
//! To *recover* a node is to restart it with `--force-new-cluster`, which makes it the only member of a new cluster.

use std::time::Duration;

use kv_client::etcd::etcdserverpb::*;
use raft_core::state_machine::StateMachine;
use raft_core::types::NodeId;

use super::restores::empty_backup;
use super::{Operator, SimResult, host_address};
use crate::membership::restored::{Seed, write_state};
use crate::node::data_dir::{DataDirectory, FORMAT, FlagMarker};
use crate::simulation::whole_node::ledger::require;
use crate::simulation::whole_node::network::NODES;
use crate::store::Store;
use crate::store::revision_clock::RevisionFloor;

/// After a recovery, an old member that can reach the recovered node must stop within this time (see docs/backup.md).
pub(super) const RECOVERY_DETECTION_TIME: Duration = Duration::from_secs(10);

type Step<O> = fn(&mut O) -> SimResult;

impl Operator<'_> {
    pub(super) fn random_change(&mut self) -> SimResult {
        let steps: [(&str, Step<Self>); 22] = [
            ("add", Self::grow),
            ("remove", Self::shrink),
            ("move", Self::relocate),
            ("move", Self::relocate),
            ("mistype", Self::mistype_urls),
            ("wipe", Self::lose_disk),
            ("recover", Self::recover),
            ("rehearse", Self::rehearse),
            ("restore", Self::restore),
            ("restore on each machine", Self::restore_on_each_machine),
            ("restore beside running members", Self::restore_beside_running_members),
            ("start old members after a restore", Self::restore_and_start_old_members),
            ("leave a restore unstarted", Self::leave_restore_unstarted),
            ("run a restore drill", Self::run_restore_drill),
            ("restore twice", Self::restore_twice),
            ("start over", Self::start_over),
            ("forget a flag", Self::leave_recovery_flag_set),
            ("override", Self::override_refusal),
            ("drill", Self::drill_on_learner),
            ("copy", Self::start_clones),
            ("start the old machine", Self::start_old_machine),
            ("hang disks", Self::hang_disks),
        ];
        let (what, step) = match self.members.len() {
            ..3 => steps[0],
            NODES => steps[1],
            _ => self.world.dice.pick(&steps),
        };
        tracing::info!(what, members = ?self.members, now = ?self.world.now, "the operator begins a change");
        step(self)
    }

    pub(super) fn any_member(&mut self) -> usize {
        self.world.dice.pick(&self.members)
    }

    pub(super) fn members_except(&self, machine: usize) -> Vec<usize> {
        self.members.iter().copied().filter(|member| *member != machine).collect()
    }

    pub(super) fn spare(&mut self) -> usize {
        let spares = self.spares();
        self.world.dice.pick(&spares)
    }

    /// The machines that are not members. One that was removed may still run.
    pub(super) fn spares(&self) -> Vec<usize> {
        (0..NODES).filter(|machine| !self.members.contains(machine)).collect()
    }

    pub(super) fn url_of(&self, machine: usize) -> Vec<String> {
        vec![format!("http://{}", self.world.nodes[machine].config.network.peer_address)]
    }

    /// Releases a stopped machine's IP address. Connections to it are then either refused or silently dropped.
    fn vacate(&mut self, machine: usize) {
        if self.world.dice.chance(500) {
            self.world.network.vacate(self.address_of(machine));
        }
    }

    fn grow(&mut self) -> SimResult {
        self.begin_faults();
        let spare = self.spare();
        self.add(spare)
    }

    /// Adds a machine with an empty disk by etcd's procedure: `MemberAdd` first, then start the node.
    pub(super) fn add(&mut self, machine: usize) -> SimResult {
        self.join(machine, false)?;
        self.members.push(machine);
        Ok(())
    }

    pub(super) fn join(&mut self, machine: usize, is_learner: bool) -> SimResult {
        self.wipe(machine);
        let address = self.new_address();
        self.bind_address(machine, address);
        self.world.network.set_name(host_address(machine), vec![self.address_of(machine)]);
        let peer_ur_ls = self.url_of(machine);
        self.run_until("a member is added", |this| {
            let request = MemberAddRequest { peer_ur_ls: peer_ur_ls.clone(), is_learner };
            this.call_any::<MemberAddResponse>("etcdserverpb.Cluster/MemberAdd", request)?;
            Ok(this
                .list_members()?
                .is_some_and(|list| list.iter().any(|member| member.peer_ur_ls == peer_ur_ls)))
        })?;
        self.start_with_join_list(machine, &self.members.clone());
        let mut started_at = self.world.now;
        self.run_until("the new member has its role", |this| {
            let node = &this.world.nodes[machine];
            let seen = node.handle().map(|handle| handle.observe().borrow().clone());
            // If no member responds at startup, `kvd run` keeps its own id instead of adopting the id from `MemberAdd`.
            // Restart the node in that case, as the manual says.
            let has_no_cluster = !this.deployment.etcd_membership
                && seen.as_ref().is_some_and(|seen| seen.cluster_id.is_none());
            let members =
                seen.filter(|seen| seen.configuration_committed).and_then(|seen| seen.configuration);
            let id = node.identity().0;
            let has_role = members.is_some_and(|members| {
                !members.is_joint()
                    && members.member(id).is_some()
                    && members.quorum().contains(id) != is_learner
            });
            if has_no_cluster && this.world.now > started_at + Duration::from_secs(10) {
                this.start(machine);
                started_at = this.world.now;
            }
            Ok(has_role)
        })
    }

    fn shrink(&mut self) -> SimResult {
        self.begin_faults();
        let machine = self.any_member();
        self.remove(machine, self.world.nodes[machine].identity().0)?;
        if self.world.dice.chance(500) {
            self.stop(machine);
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, machine: usize, id: NodeId) -> SimResult {
        self.members = self.members_except(machine);
        self.run_until("a member is removed", |this| {
            this.call_any::<MemberRemoveResponse>(
                "etcdserverpb.Cluster/MemberRemove",
                MemberRemoveRequest { id: id.get() },
            )?;
            Ok(this.list_members()?.is_some_and(|list| list.iter().all(|member| member.id != id.get())))
        })
    }

    /// Tries once to change the peer URL of a member.
    pub(super) fn update_peer_url(&mut self, machine: usize, peer_ur_ls: Vec<String>) -> SimResult {
        let request = MemberUpdateRequest { id: self.world.nodes[machine].identity().0.get(), peer_ur_ls };
        self.call_any::<MemberUpdateResponse>("etcdserverpb.Cluster/MemberUpdate", request).map(drop)
    }

    /// Moves one or all members to new IP addresses, or swaps addresses among the members.
    fn relocate(&mut self) -> SimResult {
        self.count("moves");
        self.begin_faults();
        let movers = if self.world.dice.chance(400) { vec![self.any_member()] } else { self.members.clone() };
        let old: Vec<_> = movers.iter().map(|machine| self.address_of(*machine)).collect();
        let swaps = movers.len() > 1 && self.world.dice.chance(600);
        let new: Vec<_> = (0..movers.len())
            .map(|at| if swaps { old[(at + 1) % old.len()].clone() } else { self.new_address() })
            .collect();
        let updates_first = !self.deployment.uses_hostnames && self.world.dice.chance(300);
        for (&machine, address) in movers.iter().zip(&new).filter(|_| updates_first) {
            self.update_peer_url(machine, vec![format!("http://{address}")])?;
        }
        for (at, &machine) in movers.iter().enumerate() {
            self.stop(machine);
            self.vacate(machine);
            self.bind_address(machine, new[at].clone());
            if self.world.dice.chance(300) {
                self.world.network.set_name(host_address(machine), vec![old[at].clone(), new[at].clone()]);
            }
        }
        self.dns_update_at = Some(self.world.now + Duration::from_millis(self.world.dice.below(6000)));
        if self.world.dice.chance(200) {
            self.world.network.set_lookup_time(Duration::from_secs(5));
        }
        for &machine in &movers {
            self.start_with_join_list(machine, &self.members.clone());
            self.wait_up_to(500)?;
        }
        let updates_later = !self.deployment.uses_hostnames && self.world.dice.chance(300);
        movers
            .iter()
            .filter(|_| updates_later)
            .try_for_each(|&machine| self.update_peer_url(machine, self.url_of(machine)))
    }

    /// Sets wrong peer URLs on some members, and starts an empty node whose join list includes a member.
    fn mistype_urls(&mut self) -> SimResult {
        self.begin_faults();
        for machine in self.members.clone() {
            if self.world.dice.chance(600) {
                let wrong = self.new_address();
                self.update_peer_url(machine, vec![format!("http://{wrong}")])?;
            }
        }
        let (spare, member) = (self.spare(), self.any_member());
        self.wipe(spare);
        self.start_with_join_list(spare, &[spare, member]);
        for machine in self.members.clone() {
            if self.world.dice.chance(500) {
                self.start(machine);
            }
        }
        self.wait_up_to(3000)?;
        self.require_no_cluster(spare);
        self.stop(spare);
        Ok(())
    }

    fn require_no_cluster(&self, machine: usize) {
        let (_, cluster) = self.world.nodes[machine].identity();
        require!(
            self.world.ledger.borrow(),
            cluster.is_none(),
            "OneCluster",
            "node {machine} joined or created a cluster despite its empty disk"
        );
    }

    /// Restarts a member with an empty disk. Its join list either stays the same or contains only the member itself,
    /// which is how kubeadm configures its first member.
    fn lose_disk(&mut self) -> SimResult {
        let (machine, lists_only_itself) = (self.any_member(), self.world.dice.chance(600));
        let (id, _) = self.world.nodes[machine].identity();
        // Give the peers time to learn this node's address. After the wipe, the node can tell that a cluster already
        // exists only because they connect to it.
        self.wait(RECOVERY_DETECTION_TIME / 2)?;
        self.wipe(machine);
        self.wait_up_to(3000)?;
        if lists_only_itself {
            self.count("wiped lone founders");
            self.start_with_join_list(machine, &[machine]);
            self.wait(Duration::from_secs(2))?;
        } else {
            self.begin_faults();
            self.start(machine);
        }
        self.wait_up_to(2000)?;
        self.remove(machine, id)?;
        self.wait_up_to(3000)?;
        self.require_no_cluster(machine);
        self.add(machine)
    }

    pub(super) fn set_partitioned(&self, machine: usize, is_partitioned: bool) {
        let links: Vec<_> = (0..NODES).flat_map(|other| [(machine, other), (other, machine)]).collect();
        self.world.network.block(&links, is_partitioned);
    }

    /// Starts a node with `--force-new-cluster`, and leaves the flag set.
    pub(super) fn force_new_cluster(&mut self, machine: usize) -> SimResult {
        let (_, old) = self.world.nodes[machine].identity();
        for is_forced in [false, true] {
            self.world.nodes[machine].config.startup.force_new_cluster = is_forced;
            self.start(machine);
            self.run_until("the node starts", |this| Ok(this.world.nodes[machine].handle().is_some()))?;
        }
        let is_new = self.world.nodes[machine].identity().1 != old;
        require!(self.world.ledger.borrow(), is_new, "Progress", "node {machine} was not recovered");
        Ok(())
    }

    /// Recovers one member while the others are down or unreachable, then brings the others back.
    fn recover(&mut self) -> SimResult {
        self.count("recoveries");
        self.begin_faults();
        let (survivor, are_off) = (self.any_member(), self.world.dice.chance(500));
        let (lost, (id, _)) = (self.members_except(survivor), self.world.nodes[survivor].identity());
        lost.iter().filter(|_| are_off).for_each(|machine| self.stop(*machine));
        self.recovered.extend(self.cluster);
        self.set_partitioned(survivor, true);
        self.force_new_cluster(survivor)?;
        self.set_partitioned(survivor, false);
        (self.members, self.cluster) = (vec![survivor], self.world.nodes[survivor].identity().1);
        lost.iter().filter(|_| are_off).for_each(|machine| self.start(*machine));
        self.await_faults_end()?;
        self.wait(RECOVERY_DETECTION_TIME)?;
        let address = self.world.nodes[survivor].config.network.peer_address.to_string();
        let (running, stopped): (Vec<usize>, Vec<_>) =
            lost.iter().partition(|machine| self.world.nodes[**machine].is_running());
        for machine in running {
            let members = self.world.nodes[machine]
                .handle()
                .and_then(|node| node.observe().borrow().configuration.clone());
            let knows_survivor = members
                .is_some_and(|config| config.member(id).is_some_and(|member| member.peer_address == address));
            require!(
                self.world.ledger.borrow(),
                !knows_survivor,
                "OneCluster",
                "node {machine} is still running alongside the recovered node"
            );
        }
        self.stop(survivor);
        stopped.iter().for_each(|machine| self.start(*machine));
        self.wait(Duration::from_secs(2))?;
        for machine in stopped {
            self.count("superseded nodes");
            let runs = self.world.nodes[machine].is_running();
            require!(
                self.world.ledger.borrow(),
                !runs,
                "OneCluster",
                "node {machine} restarted although a recovery had superseded its cluster"
            );
        }
        self.start(survivor);
        lost.into_iter().take(2).try_for_each(|machine| self.add(machine))?;
        self.start(survivor);
        Ok(())
    }

    /// Rehearses a recovery on a clone of a member. The clone may take over a stopped member's IP address.
    fn rehearse(&mut self) -> SimResult {
        self.count("rehearsals");
        self.begin_faults();
        let (original, spare) = (self.any_member(), self.spare());
        let others = self.members_except(original);
        let other = self.world.dice.pick(&others);
        let absent = self.world.dice.chance(700).then_some(other);
        // The clone must not take an address that any node still has on record for the original. That node would
        // mistake the rehearsal for a real recovery of the original.
        let id = self.world.nodes[original].identity().0;
        let had_address = |machine: &usize| {
            let seen = self
                .world
                .nodes
                .iter()
                .filter_map(|node| node.handle()?.observe().borrow().configuration.clone());
            seen.into_iter().any(|config| {
                config.member(id).is_some_and(|it| it.peer_address == self.address_of(*machine))
            })
        };
        let absent = absent.filter(|machine| !had_address(machine));
        let (saved_config, disk) =
            (self.world.nodes[spare].config.clone(), self.world.nodes[original].copy_disk());
        absent.into_iter().chain([spare]).for_each(|machine| self.stop(machine));
        let address = absent
            .map_or_else(|| saved_config.network.peer_listen.to_string(), |machine| self.address_of(machine));
        self.bind_address(spare, address);
        self.world.nodes[spare].config.name = self.world.nodes[original].config.name.clone();
        self.world.nodes[spare].config.network.join = self.world.nodes[original].config.network.join.clone();
        self.world.nodes[spare].insert_disk(disk);
        self.set_partitioned(spare, true);
        self.force_new_cluster(spare)?;
        self.set_partitioned(spare, false);
        let member = self.any_member();
        if Some(member) != absent {
            self.start(member);
        }
        self.wait(Duration::from_secs(3))?;
        self.wipe(spare);
        self.world.nodes[spare].config.name = saved_config.name;
        self.world.nodes[spare].config.network = saved_config.network;
        absent.into_iter().for_each(|machine| self.start(machine));
        Ok(())
    }

    /// Restores the same backup on all members. Sometimes one member is left out and keeps running for a while.
    fn restore(&mut self) -> SimResult {
        self.count("restores");
        self.begin_faults();
        if self.world.dice.chance(500) {
            return self.restore_empty_backup();
        }
        let forgotten = self.any_member();
        self.members = self.members_except(forgotten);
        self.recovered.extend(self.cluster);
        let (store, floor) = empty_backup();
        self.start_restored_members(&store, Some(floor))?;
        self.wait_up_to(4000)?;
        // The restored nodes wait for this.
        self.stop(forgotten);
        self.await_new_cluster()?;
        self.restored.extend(self.cluster);
        Ok(())
    }

    /// Starts all members as a new cluster with this state.
    pub(super) fn restore_members(&mut self, store: &Store, floor: Option<RevisionFloor>) -> SimResult {
        self.start_restored_members(store, floor)?;
        self.await_new_cluster()
    }

    fn start_restored_members(&mut self, store: &Store, floor: Option<RevisionFloor>) -> SimResult {
        let members = self.members.clone();
        let address = |machine: &usize| self.world.nodes[*machine].config.network.peer_address.to_string();
        let join: Vec<_> = members.iter().map(address).collect();
        members.iter().for_each(|machine| self.wipe(*machine));
        for &machine in &members {
            let node = &self.world.nodes[machine];
            let directory =
                DataDirectory::lock_on(node.fs.clone(), &node.config.dir).unwrap().without_compression();
            write_state(&directory, &node.config.log, store.stats().applied_index, store.freeze()).unwrap();
            let peer_address = node.config.network.peer_address.to_string();
            Seed { digest: "file".to_owned(), token: None, peer_address, join: join.clone(), floor }
                .write(&directory)
                .unwrap();
            directory.set_marker(FlagMarker::RestorePending, true).unwrap();
            directory.add_format(FORMAT).unwrap();
            drop(directory);
            self.start_with_join_list(machine, &members);
            self.wait_up_to(1000)?;
        }
        Ok(())
    }

    /// Simulates quorum loss, then restarts all members with empty disks. One old member keeps running for a while.
    fn start_over(&mut self) -> SimResult {
        let (last, members) = (self.any_member(), self.members.clone());
        let (first, token) =
            (self.members_except(last), self.world.dice.chance(400).then(|| self.next_number().to_string()));
        first.iter().for_each(|machine| self.wipe(*machine));
        self.wait(Duration::from_secs(3))?;
        for machine in first.into_iter().chain([last]) {
            if machine == last {
                self.wait(Duration::from_secs(3))?;
                self.wipe(last);
            }
            self.world.nodes[machine].config.membership.token.clone_from(&token);
            self.start_with_join_list(machine, &members);
        }
        self.begin_faults();
        self.await_new_cluster()
    }
}
