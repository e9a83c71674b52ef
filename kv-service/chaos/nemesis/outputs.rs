//! Faults that block a node's log output or send it to a full device. The node must keep serving.

use anyhow::Result;

use super::{Nemesis, Target};
use crate::nodes::names;

const DROPPED_LINES_METRIC: &str = "kv_log_lines_dropped_total";

impl Nemesis {
    /// Stops reading the pipe of one member, or the pipes of all members.
    pub(crate) fn block_logs(&mut self, all: bool) -> Result<()> {
        let nodes = self.one_or_all(all)?;
        self.cluster.log_event(format!("block the log output of {}", names(&nodes)));
        nodes.iter().for_each(|node| self.cluster.outputs[*node].block());
        self.cause_log_lines(&nodes, "while log output is blocked")?;
        nodes.iter().for_each(|node| self.cluster.outputs[*node].unblock());
        Ok(())
    }

    /// Runs one member, or all members, with an output that has no space.
    pub(crate) fn fill_logs(&mut self, all: bool) -> Result<()> {
        let nodes = self.one_or_all(all)?;
        self.cluster.log_event(format!("send the log output of {} to a full device", names(&nodes)));
        self.restart_with_output(&nodes, true)?;
        let when = "while the log device is full";
        if self.require_writes(&nodes, when)? && self.cause_log_lines(&nodes, when)? {
            let mut without_drops = nodes.clone();
            without_drops.retain(|node| self.cluster.metric(*node, DROPPED_LINES_METRIC).unwrap_or(0) == 0);
            if !without_drops.is_empty() {
                self.cluster.record_violation(&format!(
                    "{DROPPED_LINES_METRIC} counted no dropped log lines on {}",
                    names(&without_drops)
                ))?;
            }
        }
        self.restart_with_output(&nodes, false)
    }

    fn restart_with_output(&mut self, nodes: &[usize], is_full: bool) -> Result<()> {
        self.cluster.kill(nodes);
        for &node in nodes {
            self.cluster.outputs[node].is_full = is_full;
            self.cluster.start(node)?;
        }
        Ok(())
    }

    /// Causes an election, and then restarts one of `nodes`. Returns whether `nodes` serve after both steps.
    fn cause_log_lines(&mut self, nodes: &[usize], when: &str) -> Result<bool> {
        let (leader, name) = self.choose(Target::Leader)?;
        self.cluster.log_event(format!("kill {name}"));
        self.cluster.kill(&[leader]);
        self.wait_between(300, 1000)?;
        self.cluster.start(leader)?;
        if !self.require_writes(nodes, when)? {
            return Ok(false);
        }
        let node = self.pick(nodes);
        self.cluster.log_event(format!("SIGTERM to {}", names(&[node])));
        self.cluster.stop(node)?;
        self.cluster.start(node)?;
        self.require_writes(nodes, when)
    }
}
