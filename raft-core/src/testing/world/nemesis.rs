//! Fault injection for simulated runs.

use std::time::Duration;

use super::World;
use super::plan::{DRIFT_PERMILLE, Range};
use super::queue::Event;
use crate::testing::cluster::{Action, Loss, Violation};
use crate::testing::dice::Dice;
use crate::testing::sim_log::Survivors;
use crate::types::LogIndex;

macro_rules! faults {
    ($($timeouts:literal $name:ident: $what:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum Fault {
            $(#[doc = $what] $name,)*
        }

        impl Fault {
            /// Every fault kind and its base interval, in election timeouts. Each run scales the interval by a random
            /// factor to get the typical time between faults of that kind.
            pub(super) const ALL: &[(Self, u32)] = &[$((Self::$name, $timeouts),)*];
        }
    };
}

faults! {
    6 Partition: "The network is partitioned in one of several patterns.",
    6 Depose: "The leader is cut off, from all peers or all but one, long enough for a new election.",
    6 Clog: "All messages on some links arrive late.",
    6 Crash: "A node loses power.",
    6 Reboot: "A node loses power and restarts immediately.",
    20 CrashAll: "All nodes lose power.",
    6 CrashAtEffect: "A node loses power between two effects.",
    8 Pause: "A process pauses for a long time.",
    1 Stutter: "All processes pause for a moment, so that inputs accumulate.",
    8 ClockRate: "A clock runs fast or slow.",
    8 ClockJump: "A clock jumps forward.",
    8 DiskStall: "A disk is slow for a while.",
    8 DiskFailure: "A disk fails.",
    6 Snapshot: "An operator asks a node for a snapshot.",
    8 DiskFull: "A disk is full for a while.",
    6 Damage: "An entry or a snapshot on disk is corrupted, or the end of a log is lost.",
    12 Wipe: "A node and its disks are lost, and a new node starts.",
    3 Members: "An operator changes the membership.",
    6 Transfer: "An operator transfers leadership.",
    12 FalseAlarm: "A firewall refuses the leader's connections, so other nodes assume that its process has ended.",
    20 Calm: "No faults are injected for a while.",
}

/// How often a kind of fault occurs.
#[derive(Clone, Debug)]
pub(super) struct FaultPlan {
    pub(super) fault: Fault,
    /// The time between two faults.
    pub(super) every: Range,
}

impl World {
    /// Injects a planned fault, and schedules the next one of the same kind.
    pub(super) fn inject_fault(&mut self, index: usize) -> Result<(), Violation> {
        let Some(&FaultPlan { fault, every }) = self.plan.faults.get(index) else { return Ok(()) };
        let wait = every.draw(&mut self.dice);
        self.schedule_in(wait, Event::Fault { fault: index });
        if self.now < self.calm_until {
            return Ok(());
        }
        let timeout = self.plan.election_timeout();
        let node = self.pick_victim();
        match fault {
            Fault::Partition => self.partition(node),
            Fault::Depose => return self.depose(),
            Fault::Clog => self.clog(node),
            Fault::Crash => return self.crash(node),
            Fault::Reboot => {
                self.schedules[node].restarts_quickly = self.cluster.node(node).is_up();
                return self.crash(node);
            }
            Fault::CrashAll => return (0..self.cluster.node_count()).try_for_each(|node| self.crash(node)),
            Fault::CrashAtEffect => {
                let (effects, loss) = (1 + self.dice.below(6) as u32, self.draw_loss(4));
                return self.act(node, Action::CrashAfter(effects, loss));
            }
            Fault::Pause => return self.pause(node, timeout / 10, timeout * 20),
            Fault::Stutter => {
                let all = 0..self.cluster.node_count();
                return all.into_iter().try_for_each(|node| self.pause(node, timeout / 500, timeout / 10));
            }
            Fault::ClockRate => return self.set_clocks(node),
            Fault::ClockJump => {
                let by = self.dice.span(timeout / 20, timeout * 4);
                return self.act(node, Action::ClockJump(by));
            }
            Fault::DiskStall => {
                let stalled = self.dice.span(timeout / 5, timeout * 10);
                self.schedules[node].stalled_until = self.now + stalled;
            }
            Fault::DiskFailure => {
                let loss = self.draw_loss(self.cluster.node(node).disk_queue().0);
                return self.act(node, Action::FailDisk(loss));
            }
            Fault::Snapshot => return self.act(node, Action::TriggerSnapshot),
            Fault::DiskFull => return self.fill_disk(node),
            Fault::Damage => return self.corrupt_disk(node),
            Fault::Wipe => return self.wipe(node),
            Fault::Members => return self.change_members(),
            Fault::Transfer => return self.transfer_leadership(),
            Fault::FalseAlarm => return self.refuse_connections(),
            Fault::Calm => {
                self.calm_until = self.now + self.dice.span(timeout, timeout * 8);
                self.network.heal();
            }
        }
        Ok(())
    }

    /// Changes clock rates. If leases are enabled, the rates differ by at most the allowed drift, and half of the time
    /// this picks the worst case: `node` has a slow clock while all others are fast.
    fn set_clocks(&mut self, node: usize) -> Result<(), Violation> {
        if self.plan.setup.options.lease.is_none() {
            let permille = self.dice.pick(&[500, 800, 950, 1000, 1000, 1050, 1250, 2000]);
            return self.act(node, Action::ClockRate(permille));
        }
        if self.dice.chance(500) {
            let permille = 1000 + self.dice.below(u64::from(DRIFT_PERMILLE) + 1) as u32;
            return self.act(node, Action::ClockRate(permille));
        }
        (0..self.cluster.node_count()).try_for_each(|other| {
            let permille = if other == node { 1000 } else { 1000 + DRIFT_PERMILLE };
            self.act(other, Action::ClockRate(permille))
        })
    }

    /// Picks the node to inject a fault into, preferring a leader half of the time.
    fn pick_victim(&mut self) -> usize {
        let count = self.cluster.node_count();
        let random_node = self.dice.place(count);
        let leader = if self.dice.chance(500) { self.leader_from(random_node) } else { None };
        leader.unwrap_or(random_node)
    }

    /// Finds a leader, searching from node index `start` and wrapping around. The result can be a deposed
    /// leader that has not seen the new term yet.
    pub(super) fn leader_from(&self, start: usize) -> Option<usize> {
        let count = self.cluster.node_count();
        (0..count).map(|step| (start + step) % count).find(|&node| self.cluster.node(node).leads())
    }

    fn partition(&mut self, victim: usize) {
        let count = self.cluster.node_count();
        self.network.partition(&mut self.dice, count, victim);
        let timeout = self.plan.election_timeout();
        let duration = self.dice.span(timeout / 10, timeout * 10);
        self.reconnect_in(duration);
    }

    /// Ends the current partition after `duration`, unless another partition has replaced it by then.
    fn reconnect_in(&mut self, duration: Duration) {
        self.partitions += 1;
        self.schedule_in(duration, Event::Reconnect { partition: self.partitions });
    }

    fn depose(&mut self) -> Result<(), Violation> {
        let count = self.cluster.node_count();
        let start = self.dice.place(count);
        let keeps_one_peer = self.dice.chance(500);
        let timeout = self.plan.election_timeout();
        let duration = self.dice.between(timeout, timeout * if keeps_one_peer { 8 } else { 3 });
        if let Some(leader) = self.leader_from(start) {
            let reachable_peer = (leader + 1 + self.dice.place(count.max(2) - 1)) % count;
            self.network.cut_off(leader, count, keeps_one_peer.then_some(reachable_peer));
            self.reconnect_in(duration);
            if self.dice.chance(300) {
                return self.refuse_connections();
            }
        }
        Ok(())
    }

    /// Reports to some or all nodes that the leader refuses connections.
    fn refuse_connections(&mut self) -> Result<(), Violation> {
        let count = self.cluster.node_count();
        let start = self.dice.place(count);
        let Some(peer) = self.leader_from(start) else { return Ok(()) };
        let permille = self.dice.pick(&[500, 1000]);
        for node in (0..count).filter(|node| *node != peer) {
            if self.dice.chance(permille) {
                self.act(node, Action::Gone(peer))?;
            }
        }
        Ok(())
    }

    /// Holds back messages for a while in both directions between `node` and either one peer or all peers.
    fn clog(&mut self, node: usize) {
        let timeout = self.plan.election_timeout();
        let until = self.now + self.dice.span(timeout / 10, timeout * 6);
        let only_peer = self.dice.chance(500).then(|| self.dice.place(self.cluster.node_count()));
        for peer in
            (0..self.cluster.node_count()).filter(|peer| only_peer.is_none_or(|only_peer| only_peer == *peer))
        {
            self.network.clog(node, peer, until);
            self.network.clog(peer, node, until);
        }
    }

    pub(super) fn crash(&mut self, node: usize) -> Result<(), Violation> {
        let loss = self.draw_loss(self.cluster.node(node).disk_queue().0);
        self.act(node, Action::Crash(loss))
    }

    fn pause(&mut self, node: usize, min: Duration, max: Duration) -> Result<(), Violation> {
        if !self.cluster.node(node).is_awake() {
            return Ok(());
        }
        let duration = self.dice.span(min, max);
        let incarnation = self.schedules[node].incarnation;
        self.schedule_in(duration, Event::EndFault { node, incarnation, action: Action::Resume });
        self.act(node, Action::Pause)
    }

    fn fill_disk(&mut self, node: usize) -> Result<(), Violation> {
        let timeout = self.plan.election_timeout();
        let duration = self.dice.span(timeout / 10, timeout * 10);
        let incarnation = self.schedules[node].incarnation;
        self.schedule_in(duration, Event::EndFault { node, incarnation, action: Action::DiskFull(false) });
        self.act(node, Action::DiskFull(true))
    }

    /// Corrupts a disk, provided that a quorum of intact disks remains. Usually corrupts one entry, but sometimes
    /// corrupts snapshots or drops the log's tail. In rare cases, the log does not even record which entries it lost.
    fn corrupt_disk(&mut self, node: usize) -> Result<(), Violation> {
        if !self.can_lose(node) || self.cluster.checker.was_only_voter(node) {
            return Ok(());
        }
        let max_offset = self.dice.pick(&[2, 8, 40]);
        let offset_from_end = self.dice.below(max_offset);
        let action = match self.dice.below(10) {
            count @ 1..=2 => self.crash(node).map(|()| Action::DamageSnapshots(count as usize))?,
            3..=4 => Action::LoseTail { count: offset_from_end + 1, known: !self.dice.chance(100) },
            _ => Action::Damage(offset_from_end),
        };
        self.act(node, action)
    }

    fn wipe(&mut self, node: usize) -> Result<(), Violation> {
        let is_member = self.cluster.members().contains(&node) && !self.cluster.node(node).is_gone;
        if !is_member || !self.can_lose(node) {
            return Ok(());
        }
        let timeout = self.plan.election_timeout();
        let wait = self.dice.span(timeout / 10, timeout * 4);
        self.schedule_in(wait, Event::Join);
        self.act(node, Action::Wipe)
    }

    /// Whether the node still has its disks and its snapshot, and its log is free of corruption.
    pub(super) fn is_intact(&self, node: usize) -> bool {
        let view = self.cluster.node(node);
        !view.is_gone && !view.has_lost_snapshot() && view.first_corrupt(LogIndex::ZERO).is_none()
    }

    /// Whether the node can be part of a quorum that serves requests. Corruption in already applied entries is
    /// acceptable, because a snapshot replaces them.
    pub(super) fn can_serve(&self, node: usize) -> bool {
        let view = self.cluster.node(node);
        let unapplied_is_intact =
            || view.applied().is_some_and(|applied| view.first_corrupt(applied).is_none());
        self.is_intact(node) || (!view.is_gone && unapplied_is_intact())
    }

    /// Whether the cluster can survive the loss of this node's data.
    fn can_lose(&self, node: usize) -> bool {
        self.cluster.tally().committed > 0
            && !self.cluster.promotable().contains(&node)
            && self.cluster.is_quorum(|other| other != node && self.is_intact(other))
    }

    fn draw_loss(&mut self, pending: usize) -> Loss {
        let choice = self.dice.next_u64();
        Loss { log: Survivors::choose(pending, choice), snapshot: Dice::new(choice, 0).chance(500) }
    }
}
