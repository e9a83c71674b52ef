//! Checks that a cluster recovers from congestion. The test limits link bandwidth, uses about a third of it for a
//! steady load, and adds one burst of entries that each take more than an election timeout to send.

use std::time::Duration;

use super::World;
use super::bandwidth::{Bandwidth, Traffic};
use crate::testing::cluster::{Action, Command, Rule, Violation};
use crate::types::LogIndex;

/// Link capacity, in bytes per election timeout.
const CAPACITY: u16 = 2_000;

const BURST_ENTRIES: usize = 4;

/// Extra recovery time, in election timeouts, on top of the time allowed for draining the backlog.
const SLACK_TIMEOUTS: u32 = 5;

/// An additional link fault injected during the burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disturbance {
    None,
    /// The transport reports a possible loss, but everything arrives.
    FalseLossReport,
    /// The first large entry is dropped silently, so the peers reject all entries that follow it.
    Loss,
}

impl Disturbance {
    /// How many times a correct leader may send each entry.
    const fn max_copies(self) -> usize {
        match self {
            Self::None | Self::FalseLossReport => 1,
            Self::Loss => 3,
        }
    }
}

impl World {
    pub(super) fn check_congestion(&mut self) -> Result<(), Violation> {
        // Skip this check when running an application, which picks its own command sizes and adds its own load.
        if self.plan.setup.application.is_some() {
            return Ok(());
        }
        let timeout = self.plan.election_timeout();
        self.plan.network.ordered = true;
        self.run_for(timeout)?;
        let Some(leader) = self.await_leader()?.map(|current| current.leader) else { return Ok(()) };
        let mut peers = self.cluster.members();
        peers.retain(|node| *node != leader && self.is_intact(*node));
        let bandwidth = Bandwidth { byte_time: timeout / u32::from(CAPACITY), queue_limit: Duration::MAX };
        self.plan.network.bandwidth = Some(bandwidth);

        let start = self.now;
        let padding = CAPACITY * self.dice.pick(&[2, 3]);
        for _ in 0..BURST_ENTRIES {
            self.act(leader, Action::Propose(Command { padding, ..Command::default() }))?;
        }
        let disturbance =
            self.dice.pick(&[Disturbance::None, Disturbance::FalseLossReport, Disturbance::Loss]);
        self.disturb(disturbance, leader, &peers)?;

        let backlog = bandwidth.time_for(BURST_ENTRIES * usize::from(padding) * disturbance.max_copies());
        let deadline = start + backlog * 2 + timeout * SLACK_TIMEOUTS;
        while !self.write_is_prompt(leader, &peers)? {
            Rule::BacklogDrains.require(self.now < deadline, || {
                let waited = self.now.saturating_since(start);
                format!(
                    "writes are still slow {waited:?} after a burst that should take {backlog:?} to send; {}",
                    self.describe_nodes()
                )
            })?;
        }
        peers.into_iter().try_for_each(|peer| {
            let Traffic { sent, needed } = self.network.traffic(leader, peer);
            let message =
                || format!("node {} needed {needed} bytes, but was sent {sent} ({disturbance:?})", peer + 1);
            Rule::BoundedTraffic.require(sent <= needed * disturbance.max_copies(), message)
        })
    }

    fn disturb(&mut self, disturbance: Disturbance, leader: usize, peers: &[usize]) -> Result<(), Violation> {
        for &peer in peers {
            match disturbance {
                Disturbance::None => {}
                Disturbance::FalseLossReport => self.act(leader, Action::Unreachable(peer))?,
                Disturbance::Loss => self.queue.drop_next_transmission(leader, peer),
            }
        }
        Ok(())
    }

    /// Proposes one steady-load write. Returns whether all peers apply it within an election timeout.
    fn write_is_prompt(&mut self, leader: usize, peers: &[usize]) -> Result<bool, Violation> {
        let before = self.last_index_of(leader);
        self.act(leader, Action::Propose(Command { padding: CAPACITY / 4, ..Command::default() }))?;
        self.run_for(self.plan.election_timeout())?;
        Ok(peers.iter().all(|peer| self.cluster.node(*peer).applied() > Some(before)))
    }

    fn last_index_of(&self, node: usize) -> LogIndex {
        self.cluster.node(node).raft().map(|raft| raft.last_entry().index).unwrap_or_default()
    }
}
