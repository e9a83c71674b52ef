//! Runs a [`Network`] with random delays, losses and duplicates, and checks that all nodes apply the same
//! entries.

use std::collections::BTreeMap;

use raft_core::testing::dice::Dice;
use raft_core::{EntryId, LogIndex, RoleName};

use crate::support::Network;

/// A cluster with a quorum must commit a command within this many simulation steps.
const MAX_STEPS: u64 = 40_000;

/// The number of simulation steps that a client waits for its command to be applied before it proposes again.
const RETRY_STEPS: u64 = 2_000;

pub(super) struct Lab {
    pub(super) net: Network,
    pub(super) dice: Dice,
    /// Half as many messages are duplicated as are lost.
    pub(super) loss_permille: u64,
    /// Number of entries between two snapshots of a node, or 0 for no snapshots.
    pub(super) snapshots_every: u64,
    pub(super) deliveries: u64,
    pub(super) snapshots_installed: u64,
    /// The first entry that any node applied at each index.
    agreed: BTreeMap<LogIndex, EntryId>,
}

impl Lab {
    pub(super) fn new(count: usize, seed: u64) -> Self {
        Self {
            net: Network::with_voters(count),
            dice: Dice::new(seed, 0),
            loss_permille: 0,
            snapshots_every: 0,
            deliveries: 0,
            snapshots_installed: 0,
            agreed: BTreeMap::new(),
        }
    }

    pub(super) fn run_steps(&mut self, count: u64) {
        (0..count).for_each(|_| self.step());
    }

    /// Runs one simulation step: delivers or drops one message. If no message is in flight, sends snapshots
    /// and lets the next timer fire.
    fn step(&mut self) {
        let senders: Vec<u64> =
            self.running_nodes().into_iter().filter(|&from| self.net.node(from).has_sent()).collect();
        if senders.is_empty() {
            self.transfer_snapshots();
            self.net.next_timer_fires();
        } else {
            let from = self.dice.pick(&senders);
            self.deliver_or_drop(from);
        }
        self.check();
        self.take_snapshots();
    }

    fn running_nodes(&self) -> Vec<u64> {
        self.net.numbers().filter(|&number| !self.net.is_down(number)).collect()
    }

    /// Delivers or drops one message from node `from`. Picks the oldest message if `loss_permille` is 0, and a random
    /// one otherwise.
    fn deliver_or_drop(&mut self, from: u64) {
        let mut outbox = self.net.node(from).sent();
        let at = if self.loss_permille > 0 { self.dice.place(outbox.len()) } else { 0 };
        let (to, message) = outbox.remove(at);
        self.net.node(from).requeue(outbox);
        if !self.net.numbers().contains(&to)
            || self.net.is_cut(from, to)
            || self.dice.chance(self.loss_permille)
        {
            return;
        }
        self.deliveries += 1;
        if self.dice.chance(self.loss_permille / 2) {
            self.net.node(to).receives(from, message.clone());
        }
        self.net.node(to).receives(from, message);
    }

    fn transfer_snapshots(&mut self) {
        for from in self.running_nodes() {
            for to in self.net.node(from).take_snapshot_targets() {
                let arrives = !self.net.is_cut(from, to) && !self.dice.chance(self.loss_permille);
                if arrives {
                    self.snapshots_installed += u64::from(self.net.transfer_snapshot(from, to));
                } else {
                    self.net
                        .node(from)
                        .step(raft_core::Input::SnapshotSent { to: crate::support::id(to), complete: false });
                }
            }
        }
    }

    fn take_snapshots(&mut self) {
        for number in self.running_nodes() {
            let node = self.net.node(number);
            let since = node.last_applied().0.saturating_sub(node.raft.snapshot().last.index.0);
            if self.snapshots_every > 0 && since >= self.snapshots_every {
                node.takes_snapshot();
            }
        }
    }

    /// Checks that all nodes apply the same entry at each index, and that no term has two leaders.
    fn check(&mut self) {
        let mut leaders = BTreeMap::new();
        for number in self.running_nodes() {
            let node = self.net.node(number);
            assert!(node.halt().is_none(), "node {number}: {:?}", node.halt());
            // Check only the newest entries, because earlier calls have checked the older ones.
            for id in node.applied().iter().rev().take(64) {
                let agreed = self.agreed.entry(id.index).or_insert(*id);
                assert_eq!(agreed, id, "node {number} applied another entry");
            }
            if node.role() == RoleName::Leader {
                let other = leaders.insert(node.term(), number);
                assert_eq!(other, None, "term {}", node.term());
            }
        }
    }

    /// Waits for a leader that a majority follows.
    pub(super) fn leader(&mut self) -> u64 {
        self.leader_among(|_| true)
    }

    /// Waits for a leader that a majority follows, among the nodes for which `wanted` is true.
    pub(super) fn leader_among(&mut self, wanted: impl Fn(u64) -> bool) -> u64 {
        for _ in 0..MAX_STEPS {
            for number in self.running_nodes().into_iter().filter(|&number| wanted(number)) {
                let term = self.net.node(number).term();
                let leads = self.net.node(number).role() == RoleName::Leader;
                let follows = |lab: &mut Self, peer: u64| {
                    lab.net.node(peer).leader() == Some(number) && lab.net.node(peer).term() == term
                };
                let followers = self.running_nodes().into_iter().filter(|&peer| follows(self, peer)).count();
                if leads && followers > self.net.numbers().count() / 2 {
                    return number;
                }
            }
            self.step();
        }
        panic!("no node leads");
    }

    /// Proposes commands until a majority has applied one. Returns the index of that command.
    pub(super) fn commit_one(&mut self) -> LogIndex {
        for _ in 0..MAX_STEPS {
            let leader = self.leader();
            let Ok(id) = self.net.node(leader).proposes("command") else {
                self.step();
                continue;
            };
            if self.majority_applies(id) {
                return id.index;
            }
        }
        panic!("no agreement");
    }

    /// Whether a majority applies this entry within [`RETRY_STEPS`] simulation steps.
    fn majority_applies(&mut self, id: EntryId) -> bool {
        for _ in 0..RETRY_STEPS {
            let up = self.running_nodes();
            let applied =
                up.into_iter().filter(|&number| self.net.node(number).last_applied() >= id.index).count();
            if applied > self.net.numbers().count() / 2 {
                return self.agreed.get(&id.index) == Some(&id);
            }
            self.step();
        }
        false
    }

    /// Waits until all nodes have applied the entries through `index`.
    pub(super) fn wait_until_applied(&mut self, index: LogIndex) {
        for _ in 0..MAX_STEPS {
            if self.net.numbers().all(|number| self.net.node(number).last_applied() >= index) {
                return;
            }
            self.step();
        }
        panic!("not all nodes apply entry {index}");
    }

    /// Restarts all nodes that are down, and repairs all links. From now on, no messages are lost.
    pub(super) fn recover(&mut self) {
        self.loss_permille = 0;
        self.net.heal();
        for number in self.net.numbers().filter(|&number| self.net.is_down(number)).collect::<Vec<_>>() {
            self.net.restart(number);
        }
    }

    /// Waits until every node has applied all entries that any node has applied.
    pub(super) fn wait_for_convergence(&mut self) {
        let last = *self.agreed.keys().next_back().expect("something was agreed on");
        self.wait_until_applied(last);
    }
}
