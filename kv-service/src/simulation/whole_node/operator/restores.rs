//! Restores in which the operator misses or repeats a step. No faults are injected, so all nodes reach each other.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::snapshot::SnapshotMeta;
use raft_core::state_machine::StateMachine;
use raft_core::types::{ClusterId, EntryId, HardState};

use super::{Operator, SimResult};
use crate::INITIAL_CLUSTER_VERSION;
use crate::membership::restored::TERM;
use crate::node::data_dir::populate::write_first_snapshot;
use crate::node::data_dir::{DataDirectory, FORMAT, SmallFile};
use crate::simulation::whole_node::ledger::require;
use crate::simulation::whole_node::node::Node;
use crate::store::Store;
use crate::store::revision_clock::RevisionFloor;

/// The choices for the maximum delay between two starts, from a power-on to a person's pace.
const STAGGER_MS: [u64; 4] = [1, 400, 1500, 8000];

/// Long enough for a member without a quorum to yield, and for the other side to serve.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// Two running nodes have met by then, even if only one of them knows the other's address.
const MEETING_TIME: Duration = Duration::from_millis(3500);

/// What clients do while machines boot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Clients {
    Writing,
    Absent,
}

/// Every restore uses the same backup, so only the clock can keep their revisions apart.
pub(super) fn empty_backup() -> (Store, RevisionFloor) {
    let mut store = Store::new();
    store.continue_in_new_cluster(INITIAL_CLUSTER_VERSION, 0);
    let floor = RevisionFloor::of_revision(store.stats().revision);
    (store, floor)
}

impl Operator<'_> {
    /// Restores all members, as the manual says.
    pub(super) fn restore_empty_backup(&mut self) -> SimResult {
        let (store, floor) = empty_backup();
        self.restore_members(&store, Some(floor))?;
        self.restored.extend(self.cluster);
        Ok(())
    }

    /// Repeats the single-member restore on every machine.
    pub(super) fn restore_on_each_machine(&mut self) -> SimResult {
        self.count("restores on each machine");
        for machine in self.members.clone() {
            self.restore_alone(machine, false);
        }
        self.start_in_any_order(Clients::Writing)?;
        self.require_one_side()
    }

    /// Restores one member without stopping the others.
    pub(super) fn restore_beside_running_members(&mut self) -> SimResult {
        self.count("restores beside running members");
        let machine = self.any_member();
        let lists_only_itself = self.world.dice.chance(500);
        self.restore_alone(machine, lists_only_itself);
        // The others may have to elect a leader first.
        self.verify(&self.members_except(machine))?;
        self.start(machine);
        self.require_one_side()
    }

    /// Restores one member, and starts the others without moving their data aside.
    pub(super) fn restore_and_start_old_members(&mut self) -> SimResult {
        self.count("returns after a restore");
        self.record_addresses()?;
        self.power_off();
        let machine = self.any_member();
        let lists_only_itself = self.world.dice.chance(300);
        self.restore_alone(machine, lists_only_itself);
        if self.world.dice.chance(400) {
            self.start_and_write(machine)?;
            self.stop(machine);
        }
        self.start_in_any_order(Clients::Writing)?;
        self.require_one_side()
    }

    /// Restores one member and forgets it. The others go on until the power fails, and must go on afterwards.
    pub(super) fn leave_restore_unstarted(&mut self) -> SimResult {
        self.count("unstarted restores");
        self.record_addresses()?;
        let machine = self.any_member();
        let lists_only_itself = self.world.dice.chance(300);
        self.restore_alone(machine, lists_only_itself);
        let others = self.members_except(machine);
        self.verify(&others)?;
        self.power_off();
        self.start_in_any_order(Clients::Absent)?;
        self.verify(&others)?;
        self.require_one_side()
    }

    /// Restores a spare machine, and writes to it. Neither it nor a member may stop, also after a power failure.
    pub(super) fn run_restore_drill(&mut self) -> SimResult {
        self.count("restore drills");
        let drill = self.spare();
        let address = self.new_address();
        self.bind_address(drill, address);
        self.update_dns();
        let cluster = self.restore_alone(drill, true);
        self.recovered.remove(&cluster);
        self.start(drill);
        self.run_until("the drill takes a write", |this| this.put(drill, "drill"))?;
        self.members.push(drill);
        self.power_off();
        self.start_in_any_order(Clients::Absent)?;
        self.members.pop();
        self.verify(&self.members.clone())?;
        self.run_until("the drill takes another write", |this| this.put(drill, "drill"))?;
        self.wipe(drill);
        Ok(())
    }

    /// Restores one machine, loses it after a write, and restores another one. Later the first one boots again.
    pub(super) fn restore_twice(&mut self) -> SimResult {
        self.count("second restores");
        self.members.clone().into_iter().for_each(|machine| self.wipe(machine));
        let first = self.any_member();
        let second = self.world.dice.pick(&self.members_except(first));
        for machine in [first, second] {
            self.restore_alone(machine, false);
            self.start_and_write(machine)?;
            self.stop(machine);
        }
        self.start_in_any_order(Clients::Writing)?;
        self.require_one_side()
    }

    /// Checks the revision of a put that `machine` has acknowledged.
    pub(super) fn check_revision(&mut self, machine: usize, revision: i64) {
        let Some(cluster) = self.world.nodes[machine].identity().1 else { return };
        if self.restored.remove(&cluster) {
            let earlier = self.restored_revisions.values().copied().max().unwrap_or(0);
            require!(
                self.world.ledger.borrow(),
                revision > earlier,
                "RisingRevisions",
                "a restored cluster begins with revision {revision}, but an earlier one has reached {earlier}"
            );
            self.restored_revisions.insert(cluster, revision);
        }
        self.restored_revisions.entry(cluster).and_modify(|highest| *highest = revision.max(*highest));
    }

    /// An old member recognises a restore by the address that it has recorded.
    fn record_addresses(&mut self) -> SimResult {
        for machine in self.members.clone() {
            self.update_peer_url(machine, self.url_of(machine))?;
        }
        self.wait(Duration::from_secs(2))
    }

    fn power_off(&mut self) {
        self.members.clone().into_iter().for_each(|machine| self.stop(machine));
    }

    fn start_and_write(&mut self, machine: usize) -> SimResult {
        // A removed member may still run, and the restore would rightly wait for it.
        for spare in self.spares() {
            self.stop(spare);
        }
        self.start(machine);
        self.run_until("the restored node takes a write", |this| this.put_to_any_side(machine))
    }

    /// Tries a put. Only a put that a restored node acknowledges allows the old cluster's members to stop.
    fn put_to_any_side(&mut self, machine: usize) -> SimResult<bool> {
        let side = self.world.nodes[machine].identity().1;
        let (Some(old_cluster), true) =
            (self.cluster, side.is_some_and(|side| self.restored.contains(&side)))
        else {
            return self.put(machine, "side");
        };
        let now = self.world.now;
        let has_met = |node: &Node| node.is_running() && node.uptime(now) > MEETING_TIME;
        let is_old_member = |node: &Node| node.identity().1 == self.cluster;
        let mut members = self.members.iter().map(|member| &self.world.nodes[*member]);
        let old_member_answers = members.any(|node| has_met(node) && is_old_member(node));
        let was_protected = self.recovered.insert(old_cluster);
        let is_acknowledged = self.put(machine, "side")?;
        if was_protected && !is_acknowledged {
            self.recovered.remove(&old_cluster);
        }
        require!(
            self.world.ledger.borrow(),
            !(is_acknowledged && old_member_answers),
            "PendingRestore",
            "node {machine} has taken its first write beside an old member"
        );
        Ok(is_acknowledged)
    }

    /// Does what `kvd snapshot restore` does without a member list.
    fn restore_alone(&mut self, machine: usize, lists_only_itself: bool) -> ClusterId {
        self.wipe(machine);
        let listed = if lists_only_itself { vec![machine] } else { self.members.clone() };
        let join =
            listed.iter().map(|other| self.world.nodes[*other].config.network.peer_address.clone()).collect();
        let cluster = ClusterId(self.world.dice.next_u64().into());
        self.recovered.insert(cluster);
        self.restored.insert(cluster);
        let node = &mut self.world.nodes[machine];
        node.config.network.join = join;
        // A forgotten flag would give the restored cluster another id.
        node.config.startup.force_new_cluster = false;
        let (id, _) = node.identity();
        let member = Member {
            id,
            role: MemberRole::Voter,
            newest_version: INITIAL_CLUSTER_VERSION,
            name: node.config.name.clone(),
            peer_address: node.config.network.peer_address.to_string(),
            client_address: node.config.network.client_address.to_string(),
        };
        let (store, floor) = empty_backup();
        let last = EntryId::new(TERM, store.stats().applied_index);
        let configuration = Configuration::new(INITIAL_CLUSTER_VERSION, vec![member]).unwrap();
        let meta =
            SnapshotMeta { last, configuration_index: last.index, configuration: Some(configuration.into()) };
        let hard_state = HardState { cluster_id: Some(cluster), current_term: TERM, voted_for: Some(id) };
        let directory =
            DataDirectory::lock_on(node.fs.clone(), &node.config.dir).unwrap().without_compression();
        write_first_snapshot(&directory, &node.config.log, hard_state, meta, store.freeze()).unwrap();
        directory.side_files().try_store(SmallFile::RestorePending, &Some(floor)).unwrap();
        directory.add_format(FORMAT).unwrap();
        cluster
    }

    fn start_in_any_order(&mut self, clients: Clients) -> SimResult {
        let stagger_ms = self.world.dice.pick(&STAGGER_MS);
        let mut stopped = self.members.clone();
        while !stopped.is_empty() {
            let machine = stopped.swap_remove(self.world.dice.place(stopped.len()));
            self.start(machine);
            self.wait_up_to(stagger_ms)?;
            if clients == Clients::Writing && self.world.dice.chance(300) {
                let machine = self.any_member();
                self.put_to_any_side(machine)?;
            }
        }
        Ok(())
    }

    /// Writes to every machine while a supervisor restarts the nodes that exit. Then repeats the restore correctly.
    fn require_one_side(&mut self) -> SimResult {
        let met_at = self.world.now + MEETING_TIME;
        let end = self.world.now + SETTLE_TIME;
        let mut writable = BTreeSet::new();
        self.run_until("one side takes writes", |this| {
            let machine = this.any_member();
            let have_met = this.world.now >= met_at;
            if !this.world.nodes[machine].is_running() {
                this.start(machine);
            } else if this.put_to_any_side(machine)? && have_met {
                writable.insert(this.world.nodes[machine].identity().1);
            }
            require!(
                this.world.ledger.borrow(),
                writable.len() <= 1,
                "OneCluster",
                "{writable:?} all take writes"
            );
            this.wait_up_to(500)?;
            Ok(this.world.now >= end && !writable.is_empty())
        })?;
        self.restore_empty_backup()
    }
}
