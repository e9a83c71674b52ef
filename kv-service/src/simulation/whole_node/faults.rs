//! Injects and heals the faults of a simulation scenario.

use std::time::Duration;

use raft_core::RoleName;
use raft_core::configuration::MemberChange;
use raft_core::node::NodeHandle;

use super::network::{HOSTS, NODES};
use super::world::World;
use crate::CLUSTER_VERSION;
use crate::store::Store;

/// The maximum number of concurrent faults.
const MAX_ACTIVE: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    LosePower,
    LoseAllPower,
    /// A clean shutdown followed by a restart.
    Restart,
    /// A node is killed, usually the leader, and the disks of the others hang.
    SlowElection,
    /// Like `SlowElection`, for so long that reads must give up.
    BlockedElection,
    Pause,
    /// The node is partitioned from its peers. Clients can still reach all nodes.
    Isolate,
    /// Traffic from the node to one peer is blocked, in that direction only.
    CutOneWay,
    /// Some of the node's connections are reset.
    Reset,
    HangDisk,
    FillDisk,
    /// Blocking jobs, such as a slow command, stall until the fault ends.
    SlowJobs,
    /// One client receives nothing.
    SlowClient,
    /// The leader transfers leadership.
    Transfer,
    /// All nodes take a snapshot.
    Snapshot,
    /// The leader raises the cluster version. A scenario with this event starts as an upgrade trial.
    FinishTrial,
}

impl Fault {
    const fn delays_election(self) -> bool {
        matches!(self, Self::SlowElection | Self::BlockedElection)
    }
}

pub(super) struct ActiveFault {
    fault: Fault,
    nodes: Vec<usize>,
    links: Vec<(usize, usize)>,
    pub(super) ends_at: Duration,
}

async fn finish_trial(node: NodeHandle<Store>) {
    let configuration = node.observe().borrow().configuration.clone();
    let members = configuration.iter().flat_map(|configuration| configuration.members());
    let changes =
        members.map(|member| MemberChange::Upgrade { id: member.id, newest_version: CLUSTER_VERSION });
    _ = node.change_members(changes.collect::<Vec<_>>()).await;
}

impl World {
    /// Injects one of the scenario's faults at random, unless it conflicts with an active fault.
    pub(super) fn begin_fault(&mut self) {
        let (fault, count) = (self.dice.pick(self.scenario.faults), self.nodes.len());
        let is_leader = |node: &usize| {
            self.nodes[*node].handle().is_some_and(|node| node.observe().borrow().role == RoleName::Leader)
        };
        let needs_leader = matches!(fault, Fault::Transfer | Fault::FinishTrial) || fault.delays_election();
        let leader = (0..count).find(is_leader).filter(|_| needs_leader || self.dice.chance(400));
        let node = leader.unwrap_or_else(|| self.dice.place(count));
        let affects_all = fault == Fault::LoseAllPower || fault.delays_election();
        let nodes: Vec<_> = if affects_all { (0..count).collect() } else { vec![node] };
        let conflicts = |active: &ActiveFault| active.nodes.iter().any(|node| nodes.contains(node));
        if self.active_faults.len() >= MAX_ACTIVE || self.active_faults.iter().any(conflicts) {
            return;
        }
        // Only a node that has caught up refuses reads. Until then, it holds them.
        if fault == Fault::BlockedElection && !self.nodes.iter().all(|node| node.has_caught_up()) {
            return;
        }
        let both_ways = |hosts| {
            nodes
                .iter()
                .flat_map(|&node| (0..hosts).flat_map(move |host| [(node, host), (host, node)]))
                .collect()
        };
        let links: Vec<_> = match fault {
            // Block all links, so that other hosts notice the power failure only when the machine is back up.
            Fault::LosePower | Fault::LoseAllPower => both_ways(HOSTS),
            Fault::Isolate => both_ways(NODES),
            Fault::CutOneWay => vec![(node, (node + 1 + self.dice.place(count - 1)) % count)],
            Fault::SlowClient => {
                let client = NODES + self.dice.place(self.scenario.clients.len());
                (0..count).map(|node| (node, client)).collect()
            }
            _ => Vec::new(),
        };
        self.network.block(&links, true);
        tracing::info!(?fault, ?nodes, now = ?self.now, "fault begins");
        self.ledger.borrow_mut().count("faults");
        match fault {
            Fault::Kill => self.nodes[node].kill(),
            Fault::LosePower | Fault::LoseAllPower => {
                nodes.iter().for_each(|&node| self.nodes[node].lose_power(&mut self.dice))
            }
            Fault::Restart => self.nodes[node].stop(),
            Fault::SlowElection | Fault::BlockedElection => {
                self.nodes.iter_mut().for_each(|node| node.disk_hangs = true);
                self.nodes[node].kill();
            }
            Fault::Pause => self.nodes[node].is_paused = true,
            Fault::Reset => self.network.reset(node),
            Fault::HangDisk => self.nodes[node].disk_hangs = true,
            Fault::SlowJobs => self.nodes[node].stalls_jobs = true,
            Fault::FillDisk => self.nodes[node].fs.fill_up(),
            Fault::Transfer => {
                return self.nodes[node].spawn_admin(async |node| _ = node.transfer_leadership(None).await);
            }
            Fault::FinishTrial => return self.nodes[node].spawn_admin(finish_trial),
            Fault::Snapshot => {
                return self
                    .nodes
                    .iter()
                    .for_each(|node| node.spawn_admin(async |node| node.trigger_snapshot().await));
            }
            Fault::Isolate | Fault::CutOneWay | Fault::SlowClient => {}
        }
        let ends_at = self.now + self.choose_duration(fault);
        self.active_faults.push(ActiveFault { fault, nodes, links, ends_at });
    }

    fn choose_duration(&mut self, fault: Fault) -> Duration {
        Duration::from_millis(match fault {
            Fault::SlowElection => self.dice.below(3500),
            Fault::BlockedElection => 9500,
            _ => {
                let max_ms = if fault == Fault::Reset { 1 } else { self.dice.pick(&[300, 2000, 6000]) };
                self.dice.below(max_ms)
            }
        })
    }

    pub(super) fn end_fault(&mut self, ActiveFault { fault, nodes, links, .. }: ActiveFault) {
        tracing::info!(?fault, ?nodes, now = ?self.now, "fault ends");
        self.network.block(&links, false);
        for number in nodes {
            let node = &mut self.nodes[number];
            (node.is_paused, node.disk_hangs, node.stalls_jobs) = (false, false, false);
            node.fs.set_capacity(None);
            if matches!(fault, Fault::Kill | Fault::LosePower | Fault::LoseAllPower | Fault::Restart)
                || fault.delays_election() && !node.is_running()
            {
                node.start(&self.network, self.dice.next_u64(), self.now);
            }
        }
    }
}
