//! Membership changes for nodes that run as `kvd etcd`. Sends the same requests as `etcdctl`, in the same order.

use std::time::{Duration, Instant};

use anyhow::Result;
use kv_client::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberListResponse, MemberUpdateRequest,
};

use super::members::MAX_ATTEMPTS;
use super::{Nemesis, Target};
use crate::cluster::Cluster;
use crate::nodes::name;
use crate::testkit::cluster::latest_leader;

/// How long a started node may take to become a voter.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

impl Nemesis {
    /// Adds a member for a stopped node without data, starts the node, and waits until it votes. If `with_kill` is true,
    /// kills a member while the node joins.
    pub(super) fn add_before_start(&mut self, node: usize, with_kill: bool) -> Result<()> {
        let urls = vec![self.cluster.peer_url(node)];
        self.retry(&format!("member add {}", name(node)), |cluster, at| {
            // An earlier attempt may have succeeded even though its response was lost.
            if list_members(cluster, at)?.iter().any(|member| member.peer_ur_ls == urls) {
                return Ok(());
            }
            let request = MemberAddRequest { peer_ur_ls: urls.clone(), is_learner: false };
            cluster.call(at, "etcdserverpb.Cluster/MemberAdd", &request)
        })?;
        self.cluster.start(node)?;
        if with_kill {
            let (victim, victim_name) = self.choose(Target::Any)?;
            self.wait_between(0, 300)?;
            self.cluster.log_event(format!("kill {victim_name} while {} joins", name(node)));
            self.cluster.kill(&[victim]);
            self.wait_between(0, 1500)?;
            self.cluster.start(victim)?;
        }
        let began = Instant::now();
        while !self.is_voter(node) {
            if began.elapsed() > JOIN_TIMEOUT {
                return self.cluster.record_violation(&format!(
                    "{} is still not a voter after {JOIN_TIMEOUT:?}",
                    name(node)
                ));
            }
            self.cluster.wait(Duration::from_millis(100))?;
        }
        Ok(())
    }

    /// Records the current peer address of a member in the cluster.
    pub(super) fn update_peer_url(&mut self, node: usize) -> Result<()> {
        let urls = vec![self.cluster.peer_url(node)];
        self.retry(&format!("member update {}", name(node)), |cluster, at| {
            let member = list_members(cluster, at)?.into_iter().find(|member| member.name == name(node));
            let id = member.ok_or_else(|| anyhow::anyhow!("no member has this name"))?.id;
            let request = MemberUpdateRequest { id, peer_ur_ls: urls.clone() };
            cluster.call(at, "etcdserverpb.Cluster/MemberUpdate", &request)
        })
    }

    fn is_voter(&self, node: usize) -> bool {
        let statuses = self.cluster.statuses();
        let Some(leader) = latest_leader(&statuses).and_then(|at| statuses[at].as_ref()) else {
            return false;
        };
        leader.members.iter().any(|member| member.name == name(node) && member.voter)
    }

    /// Repeats a step at random running members until it succeeds. Records a violation after [`MAX_ATTEMPTS`] failures.
    fn retry(&mut self, what: &str, step: impl Fn(&Cluster, usize) -> Result<()>) -> Result<()> {
        for _ in 0..MAX_ATTEMPTS {
            self.cluster.leader()?;
            let mut running = self.cluster.members.clone();
            running.retain(|node| self.cluster.pid(*node).is_some());
            let at = self.pick(&running);
            match step(&self.cluster, at) {
                Ok(()) => {
                    self.cluster.log_event(format!("{what} at {}: done", name(at)));
                    return Ok(());
                }
                Err(error) => self.cluster.log_event(format!("{what} at {}: {error:#}", name(at))),
            }
            self.cluster.wait(Duration::from_millis(500))?;
        }
        self.cluster.record_violation(&format!("{what} failed {MAX_ATTEMPTS} times"))
    }
}

fn list_members(cluster: &Cluster, at: usize) -> Result<Vec<Member>> {
    let request = MemberListRequest { linearizable: true };
    let response: MemberListResponse = cluster.call(at, "etcdserverpb.Cluster/MemberList", &request)?;
    Ok(response.members)
}
