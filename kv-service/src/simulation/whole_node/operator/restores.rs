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
use crate::node::data_dir::{DataDirectory, FORMAT, FlagMarker};
use crate::simulation::whole_node::ledger::require;
use crate::store::Store;

/// The choices for the maximum delay between two starts, from a power-on to a person's pace.
const STAGGER_MS: [u64; 4] = [1, 400, 1500, 4000];

/// Long enough for a member without a quorum to yield, and for the other side to serve.
const SETTLE_TIME: Duration = Duration::from_secs(10);

pub(super) fn empty_backup() -> Store {
    let mut store = Store::new();
    store.continue_in_new_cluster(INITIAL_CLUSTER_VERSION, 0);
    store
}

impl Operator<'_> {
    /// Repeats the single-member restore on every machine.
    pub(super) fn restore_on_each_machine(&mut self) -> SimResult {
        self.count("restores on each machine");
        for machine in self.members.clone() {
            self.restore_alone(machine, false);
        }
        self.start_in_any_order()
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
        // An old member recognises the restore by the address that it has recorded.
        for machine in self.members.clone() {
            self.update_peer_url(machine, self.url_of(machine))?;
        }
        self.wait(Duration::from_secs(2))?;
        self.recovered.extend(self.cluster);
        self.members.clone().into_iter().for_each(|machine| self.stop(machine));
        let machine = self.any_member();
        let lists_only_itself = self.world.dice.chance(300);
        self.restore_alone(machine, lists_only_itself);
        self.start_in_any_order()
    }

    /// Does what `kvd snapshot restore` does without a member list.
    fn restore_alone(&mut self, machine: usize, lists_only_itself: bool) {
        self.wipe(machine);
        let listed = if lists_only_itself { vec![machine] } else { self.members.clone() };
        let join =
            listed.iter().map(|other| self.world.nodes[*other].config.network.peer_address.clone()).collect();
        let cluster = ClusterId(self.world.dice.next_u64().into());
        self.recovered.insert(cluster);
        let node = &mut self.world.nodes[machine];
        node.config.network.join = join;
        let (id, _) = node.identity();
        let member = Member {
            id,
            role: MemberRole::Voter,
            newest_version: INITIAL_CLUSTER_VERSION,
            name: node.config.name.clone(),
            peer_address: node.config.network.peer_address.to_string(),
            client_address: node.config.network.client_address.to_string(),
        };
        let store = empty_backup();
        let last = EntryId::new(TERM, store.stats().applied_index);
        let configuration = Configuration::new(INITIAL_CLUSTER_VERSION, vec![member]).unwrap();
        let meta =
            SnapshotMeta { last, configuration_index: last.index, configuration: Some(configuration.into()) };
        let hard_state = HardState { cluster_id: Some(cluster), current_term: TERM, voted_for: Some(id) };
        let directory = DataDirectory::lock_on(node.fs.clone(), &node.config.dir).unwrap();
        write_first_snapshot(&directory, &node.config.log, hard_state, meta, store.freeze()).unwrap();
        directory.set_marker(FlagMarker::RestorePending, true).unwrap();
        directory.add_format(FORMAT).unwrap();
    }

    fn start_in_any_order(&mut self) -> SimResult {
        let stagger_ms = self.world.dice.pick(&STAGGER_MS);
        let mut stopped = self.members.clone();
        while !stopped.is_empty() {
            let machine = stopped.swap_remove(self.world.dice.place(stopped.len()));
            self.start(machine);
            self.wait_up_to(stagger_ms)?;
        }
        self.require_one_side()
    }

    /// Writes to every machine while a supervisor restarts the nodes that exit. Then repeats the restore correctly.
    fn require_one_side(&mut self) -> SimResult {
        let end = self.world.now + SETTLE_TIME;
        let mut writable = BTreeSet::new();
        self.run_until("one side takes writes", |this| {
            let machine = this.any_member();
            if !this.world.nodes[machine].is_running() {
                this.start(machine);
            } else if this.put(machine, "side")? {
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
        self.restore_members(&empty_backup())
    }
}
