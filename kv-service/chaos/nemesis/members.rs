//! Leadership transfers and membership changes. Some of them are interrupted by other faults.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use rustix::process::Signal;

use super::{Nemesis, Target};
use crate::nodes::{NODES, name};

/// Commands are retried, because the cluster refuses some changes until it has recovered from a fault.
pub(super) const MAX_ATTEMPTS: usize = 8;

impl Nemesis {
    pub(crate) fn transfer(&mut self) -> Result<()> {
        for _ in 0..=self.random_index(3) {
            let to = self.pick(&self.cluster.members.clone());
            self.cluster.kvctl(&["leader", "move", &name(to)])?;
        }
        Ok(())
    }

    /// Transfers leadership to a suspended member. The member is resumed only after `kvctl` has exited.
    pub(crate) fn transfer_to_frozen(&mut self) -> Result<()> {
        let (target, name) = self.choose(Target::Follower)?;
        self.cluster.log_event(format!("move leadership to {name}, which is frozen"));
        self.cluster.signal(target, Signal::STOP);
        self.cluster.kvctl(&["--timeout", "3s", "leader", "move", &name])?;
        self.wait_between(0, 600)?;
        self.cluster.signal(target, Signal::CONT);
        Ok(())
    }

    /// Adds a spare node, and then removes a member, which becomes a spare node. If `with_kill` is
    /// true, kills a member during each change.
    pub(crate) fn change_members(&mut self, with_kill: bool) -> Result<()> {
        let members = &self.cluster.members;
        let spares: Vec<_> = (0..NODES).filter(|node| !members.contains(node)).collect();
        let spare = self.pick(&spares);
        self.cluster.kill(&[spare]);
        // In half of the cases, the spare node keeps its old data, like a removed member that
        // returns.
        if self.coin_flip() {
            self.cluster.wipe(spare)?;
        }
        self.add(spare, with_kill)?;
        self.cluster.members.push(spare);

        let (node, _) = self.choose(Target::Any)?;
        if self.retry_kvctl(&["member", "remove", &name(node)], with_kill)? {
            self.cluster.members.retain(|member| *member != node);
            if self.coin_flip() {
                self.cluster.kill(&[node]);
            }
        }
        Ok(())
    }

    /// Starts a stopped node, and makes it a member.
    fn add(&mut self, node: usize, with_kill: bool) -> Result<()> {
        // `kvd etcd` exits if it has no data and the cluster does not expect it.
        if self.cluster.is_etcd[node] && !self.cluster.has_data(node) {
            return self.add_before_start(node, with_kill);
        }
        self.cluster.start(node)?;
        let peer = self.cluster.peer_address(node);
        let client = self.cluster.client_address(node);
        let add = ["member", "add", &name(node), "--peer", &peer, "--client", &client, "--wait", "15s"];
        self.retry_kvctl(&add, with_kill).map(drop)
    }

    /// Restarts one member, or all at once, on new peer addresses. The members must find each other unaided, so `member
    /// update` is sent for a `kvd etcd` node only after it serves writes again.
    pub(crate) fn move_members(&mut self, all: bool) -> Result<()> {
        let (node, name) = self.choose(Target::Any)?;
        let (movers, name) =
            if all { (self.cluster.members.clone(), "all members".to_owned()) } else { (vec![node], name) };
        self.cluster.log_event(format!("move {name} to other peer addresses"));
        self.cluster.kill(&movers);
        self.cluster.move_peers(&movers, 1);
        self.wait_between(0, 1500)?;
        movers.iter().try_for_each(|node| self.cluster.start(*node))?;
        for node in movers {
            if self.cluster.is_etcd[node] && self.require_writes(&[node], "after a move")? {
                self.update_peer_url(node)?;
            }
        }
        Ok(())
    }

    pub(crate) fn lose_data(&mut self) -> Result<()> {
        let (node, name) = self.choose(Target::Any)?;
        self.cluster.log_event(format!("delete the data of {name}"));
        self.replace(node)
    }

    /// Replaces a member with a new node of the same name.
    pub(crate) fn replace(&mut self, node: usize) -> Result<()> {
        self.cluster.kill(&[node]);
        self.cluster.wipe(node)?;
        if self.cluster.is_etcd[node] {
            self.retry_kvctl(&["member", "remove", &name(node)], false)?;
            return self.add_before_start(node, false);
        }
        self.cluster.start(node)?;
        self.retry_kvctl(&["member", "replace", &name(node), "--wait", "15s"], false).map(drop)
    }

    /// Repeats a `kvctl` command until it succeeds. Returns `false` if all [`MAX_ATTEMPTS`] have
    /// failed.
    fn retry_kvctl(&mut self, arguments: &[&str], with_kill: bool) -> Result<bool> {
        if with_kill {
            self.kill_during(arguments)?;
        }
        for _ in 0..MAX_ATTEMPTS {
            // Exit code 3 (no such member) also counts as success: an earlier attempt has already removed the
            // member.
            if matches!(self.cluster.kvctl(arguments)?, Some(0 | 3)) {
                return Ok(true);
            }
            self.cluster.wait(Duration::from_millis(500))?;
        }
        self.cluster
            .record_violation(&format!("kvctl {} failed {MAX_ATTEMPTS} times", arguments.join(" ")))?;
        Ok(false)
    }

    /// Starts a `kvctl` command, and kills a member while the command may still run.
    fn kill_during(&mut self, arguments: &[&str]) -> Result<()> {
        let (victim, name) = self.choose(Target::Any)?;
        let command = self.cluster.start_kvctl(arguments)?;
        sleep(Duration::from_micros(self.rng.below(60_000)));
        self.cluster.log_event(format!("kill {name} during kvctl {}", arguments[..3].join(" ")));
        self.cluster.kill(&[victim]);
        self.wait_between(0, 1500)?;
        self.cluster.start(victim)?;
        self.cluster.log_kvctl_output(arguments, &command.wait_with_output()?);
        Ok(())
    }
}
