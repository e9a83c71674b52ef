//! Network faults: partitions, packet loss and throttled links.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::{Nemesis, RECOVERY_TIMEOUT, Target};
use crate::clients::Burst;
use crate::cluster::Cluster;
use crate::nodes::{NODES, name};
use crate::sandbox::{self, CLIENT_HOST, NETWORK};

/// The bandwidth of a throttled link, in bytes per second.
const THROTTLED_RATE: usize = 1_000_000;
/// On a throttled link, each of these values is in transit for longer than an election timeout.
const BURST: Burst = Burst { writes: 5, value_bytes: 1_400_000 };
/// The burst may take this multiple of its transmission time, plus [`RECOVERY_TIMEOUT`]. The margin covers the other
/// clients, TCP retransmissions and an election.
const DRAIN_FACTOR: u32 = 3;

impl Nemesis {
    /// Partitions a member from the other nodes. Clients can still reach it.
    pub(crate) fn partition(&mut self, target: Target) -> Result<()> {
        let (node, name) = self.choose(target)?;
        self.cluster.log_event(format!("partition {name} from the other nodes"));
        self.cluster.isolate(node)?;
        self.heal_after(500, 7000)
    }

    pub(crate) fn partition_one_way(&mut self) -> Result<()> {
        let ((node, name), receives) = (self.choose(Target::Any)?, self.coin_flip());
        self.cluster.log_event(format!(
            "{name} can only {} the other nodes",
            if receives { "receive from" } else { "send to" }
        ));
        for other in (0..NODES).filter(|other| *other != node) {
            if receives { drop_from(other, node + 1)? } else { drop_from(node, other + 1)? }
        }
        self.heal_after(500, 7000)
    }

    /// Cuts the network link between two members. Both members still reach the third member.
    pub(crate) fn cut_one_link(&mut self) -> Result<()> {
        let (node, first) = self.choose(Target::Any)?;
        let other = self.other_member(node);
        self.cluster.log_event(format!("cut the link between {first} and {}", name(other)));
        cut(node, other)?;
        self.heal_after(1000, 8000)
    }

    pub(crate) fn unplug(&mut self) -> Result<()> {
        let (node, name) = self.choose(Target::Any)?;
        self.cluster.log_event(format!("unplug {name}"));
        self.cluster.isolate(node)?;
        drop_from(node, CLIENT_HOST)?;
        self.heal_after(500, 9000)
    }

    pub(crate) fn lose_packets(&mut self) -> Result<()> {
        let ((node, name), percent) = (self.choose(Target::Any)?, self.pick(&[5, 20, 50]));
        self.cluster.log_event(format!("{name} loses {percent} % of the packets that it receives"));
        sandbox::run_nft(node, &format!("add rule inet chaos loss numgen random mod 100 < {percent} drop"))?;
        self.heal_after(2000, 8000)
    }

    /// Overloads throttled links with one burst. The backlog must drain, and every member must complete new writes,
    /// while the links are still throttled.
    pub(crate) fn throttle_links(&mut self) -> Result<()> {
        let (leader, name) = self.choose(Target::Leader)?;
        self.cluster.log_event(format!("throttle all links, and write {} bytes at {name}", BURST.bytes()));
        (0..NODES).try_for_each(|node| sandbox::limit_bandwidth(node, THROTTLED_RATE))?;
        if self.drain_burst(leader)? {
            let members = self.cluster.members.clone();
            self.require_writes(&members, "after a burst on throttled links")?;
        }
        (0..NODES).try_for_each(sandbox::restore_bandwidth)
    }

    /// Sends [`BURST`] to a node. Records a violation and returns `false` unless all writes succeed in time.
    fn drain_burst(&mut self, node: usize) -> Result<bool> {
        let transmission = Duration::from_secs_f64(BURST.bytes() as f64 / THROTTLED_RATE as f64);
        let timeout = DRAIN_FACTOR * transmission + RECOVERY_TIMEOUT;
        let began = Instant::now();
        let calls = self.supervise(BURST.send(node, timeout, Arc::clone(&self.cluster.shared)))?;
        let failed = calls.iter().find(|call| !call.has_changed());
        match failed {
            Some(call) => self.cluster.record_violation(&format!(
                "a backlog of {transmission:?} on throttled links did not drain within {timeout:?}\n{call}"
            ))?,
            None => self
                .cluster
                .log_event(format!("a backlog of {transmission:?} drained in {:.1?}", began.elapsed())),
        }
        let has_drained = failed.is_none();
        self.calls.extend(calls);
        Ok(has_drained)
    }

    fn heal_after(&mut self, min_ms: u64, max_ms: u64) -> Result<()> {
        self.wait_between(min_ms, max_ms)?;
        self.cluster.heal()
    }
}

impl Cluster {
    /// Partitions a node from all other nodes. Clients can still reach it.
    pub(crate) fn isolate(&self, node: usize) -> Result<()> {
        (0..NODES).filter(|other| *other != node).try_for_each(|other| cut(node, other))
    }

    /// Ends all faults of the network.
    pub(crate) fn heal(&self) -> Result<()> {
        (0..NODES).try_for_each(|node| {
            sandbox::run_nft(node, "flush set inet chaos cut; flush chain inet chaos loss")
        })
    }
}

fn cut(node: usize, other: usize) -> Result<()> {
    drop_from(node, other + 1)?;
    drop_from(other, node + 1)
}

/// Drops the packets that `node` receives from the IP address whose last byte is `host`.
fn drop_from(node: usize, host: usize) -> Result<()> {
    sandbox::run_nft(node, &format!("add element inet chaos cut {{ {NETWORK}.{host} }}"))
}
