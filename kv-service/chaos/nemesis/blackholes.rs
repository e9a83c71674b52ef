//! Network faults that drop data silently, and last until an operator finds them. Writes must resume during the fault.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::{Nemesis, RESUME_TIMEOUT, Target};
use crate::clients::Burst;
use crate::nodes::{NODES, name};
use crate::proxy::Proxy;
use crate::record::Call;
use crate::sandbox::{self, CLIENT_HOST, NETWORK};

/// The longest packet that passes an MTU blackhole.
const PATH_MTU: usize = 1400;
/// A write that does not fit into such a packet.
const LARGE_WRITE: Burst = Burst { writes: 1, value_bytes: 3 * PATH_MTU };
/// Each such write has a new client, so its timeout includes the TLS handshake and the login.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

impl Nemesis {
    /// Routes all peer connections through a proxy, which forgets some flows, and then all flows. The proxy is in the
    /// path only during this fault, because it hides the refused connections that reveal a killed leader.
    pub(crate) fn forget_flows(&mut self) -> Result<()> {
        self.cluster.log_event("connect the members through a proxy that forgets flows");
        let proxy = Proxy::start()?;
        let host = format!("{NETWORK}.{CLIENT_HOST}");
        let members = self.cluster.members.clone();
        let mut routes = Vec::new();
        for &node in &members {
            let target = self.cluster.peer_address(node);
            let from = target.parse()?;
            routes.push((from, proxy.listen(&host, target)?));
        }
        members.iter().try_for_each(|node| sandbox::divert(*node, &routes))?;
        if self.require_writes(&members, "through a proxy")? {
            self.forget_some_then_all(&proxy, &members)?;
        }
        members.into_iter().try_for_each(sandbox::stop_diverting)
    }

    fn forget_some_then_all(&mut self, proxy: &Proxy, members: &[usize]) -> Result<()> {
        self.wait_between(500, 1500)?;
        // Heartbeats may still get through, so a leader can keep its role while its entries are dropped.
        let count = proxy.forget(|| self.coin_flip());
        if self.require_resumption(members, &format!("after the proxy forgot {count} random flows"))? {
            let count = proxy.forget(|| true);
            ensure!(count > 0, "the members bypass the proxy: check the nftables rules in chaos/sandbox.rs");
            self.require_resumption(members, &format!("after the proxy forgot all {count} flows"))?;
        }
        Ok(())
    }

    /// Drops the large packets between one member and the other nodes. Heartbeats and client traffic still pass.
    pub(crate) fn drop_large_packets(&mut self) -> Result<()> {
        let (victim, label) = self.choose(Target::Any)?;
        self.cluster.log_event(format!("{label} loses peer packets above {PATH_MTU} bytes"));
        for other in (0..NODES).filter(|other| *other != victim) {
            drop_large(victim, other)?;
            drop_large(other, victim)?;
        }
        // A leader then has an entry that it cannot replicate, even if the other clients' entries fit into a packet.
        let write = LARGE_WRITE.send(victim, WRITE_TIMEOUT, Arc::clone(&self.cluster.shared));
        let calls = self.supervise(write)?;
        self.calls.extend(calls);
        let mut others = self.cluster.members.clone();
        others.retain(|node| *node != victim);
        self.require_resumption(&others, &format!("with an MTU blackhole at {}", name(victim)))?;
        self.cluster.heal()
    }

    /// Waits for a large write, and for new writes at each of `nodes`. Records a violation and returns `false` if they
    /// take longer than [`RESUME_TIMEOUT`].
    fn require_resumption(&mut self, nodes: &[usize], when: &str) -> Result<bool> {
        let began = Instant::now();
        loop {
            let write = LARGE_WRITE.send(self.pick(nodes), WRITE_TIMEOUT, Arc::clone(&self.cluster.shared));
            let calls = self.supervise(write)?;
            let has_succeeded = calls.iter().all(Call::has_changed);
            self.calls.extend(calls);
            if has_succeeded {
                break;
            }
            if began.elapsed() > RESUME_TIMEOUT {
                self.cluster
                    .record_violation(&format!("no large write succeeded for {RESUME_TIMEOUT:?} {when}"))?;
                return Ok(false);
            }
        }
        let has_resumed = self.require_writes_within(nodes, began, RESUME_TIMEOUT, when)?;
        if has_resumed {
            self.cluster.log_event(format!("writes resumed within {:.1?} {when}", began.elapsed()));
        }
        Ok(has_resumed)
    }
}

fn drop_large(sender: usize, receiver: usize) -> Result<()> {
    let rule = format!("ip saddr {NETWORK}.{} meta length > {PATH_MTU} drop", sender + 1);
    sandbox::run_nft(receiver, &format!("add rule inet chaos loss {rule}"))
}
