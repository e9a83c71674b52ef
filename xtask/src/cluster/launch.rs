//! Starts nodes and waits until they are ready.
//!
//! Invariant (own-starts): a failed launch stops the processes that it started, and no others.

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use super::{Cluster, ClusterStatus, Lock, STATUS_TIMEOUT, STOP_GRACE_PERIOD, StartedProcess};
use crate::command;
use crate::process::{POLL_INTERVAL, StopOutcome};

const LAUNCH_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of log lines to show after a failure.
const LOG_LINES: usize = 15;

/// A launch of one or more nodes.
#[derive(Debug)]
pub(crate) struct Launch<'a> {
    cluster: &'a mut Cluster,
    lock: &'a Lock,
    started: Vec<StartedProcess>,
    deadline: Instant,
}

/// The condition that a launch waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// Every node responds, and there is a leader.
    Leader,
    /// The node at this index of `Cluster::nodes` answers status requests.
    Reachable(usize),
}

/// Why a launch failed.
#[derive(Debug)]
pub(crate) struct Failure {
    reason: String,
    /// Indexes into `Cluster::nodes` of the nodes whose logs may explain the failure.
    positions: Vec<usize>,
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self { reason: format!("{error:#}"), positions: Vec::new() }
    }
}

impl<'a> Launch<'a> {
    /// Creates a launch without starting any nodes. The timeout runs from this call.
    pub(crate) fn new(cluster: &'a mut Cluster, lock: &'a Lock) -> Self {
        Self { cluster, lock, started: Vec::new(), deadline: Instant::now() + LAUNCH_TIMEOUT }
    }

    /// The cluster, including the nodes started so far.
    pub(crate) const fn cluster(&mut self) -> &mut Cluster {
        self.cluster
    }

    /// Starts the node at `position`, and stores its process in the state file.
    ///
    /// # Errors
    /// The node cannot be started, or the state file cannot be written. The caller must then call
    /// [`abort`](Self::abort).
    pub(crate) fn start(&mut self, position: usize) -> Result<(), Failure> {
        let (kvd, peers) = (self.cluster.bin_dir.join("kvd"), self.cluster.peers());
        self.start_with(position, self.cluster.nodes[position].command(&kvd, &peers))
    }

    /// Like [`start`](Self::start), but runs a custom command.
    ///
    /// # Errors
    /// The errors of [`start`](Self::start).
    pub(crate) fn start_with(&mut self, position: usize, command: Command) -> Result<(), Failure> {
        self.started.push(self.cluster.nodes[position].start(position, command)?);
        Ok(self.cluster.save(self.lock)?)
    }

    /// Waits until `goal` is reached.
    ///
    /// # Errors
    /// A process exited, or the launch timed out. The caller must then call [`abort`](Self::abort).
    pub(crate) fn wait(&mut self, goal: Goal) -> Result<ClusterStatus, Failure> {
        let kvctl = self.cluster.kvctl();
        loop {
            self.check_running(goal)?;
            let failure = match kvctl.status(STATUS_TIMEOUT) {
                Err(error) => Failure { positions: goal.positions(self.cluster), ..Failure::from(error) },
                Ok(status) => match goal.unmet_reason(self.cluster, &status) {
                    None => return self.check_port_conflicts(goal).map(|()| status),
                    Some(failure) => failure,
                },
            };
            if Instant::now() >= self.deadline {
                let reason = format!("timed out after {} s: {}", LAUNCH_TIMEOUT.as_secs(), failure.reason);
                return Err(Failure { reason, ..failure });
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Fails if a node that `goal` needs has exited.
    fn check_running(&mut self, goal: Goal) -> Result<(), Failure> {
        for started in &mut self.started {
            let exit_status = started.child.try_wait().map_err(anyhow::Error::from)?;
            if let Some(status) = exit_status {
                let reason = format!("{} did not start: {status}", self.cluster.nodes[started.position].name);
                return Err(Failure { reason, positions: vec![started.position] });
            }
        }
        let needed = goal.positions(self.cluster);
        match needed.into_iter().find(|&position| !self.cluster.nodes[position].is_running()) {
            None => Ok(()),
            Some(position) => {
                let reason = format!("{} exited unexpectedly", self.cluster.nodes[position].name);
                Err(Failure { reason, positions: vec![position] })
            }
        }
    }

    /// Fails if an unrelated process listens on a port of a node that `goal` needs.
    fn check_port_conflicts(&self, goal: Goal) -> Result<(), Failure> {
        for position in goal.positions(self.cluster) {
            let node = &self.cluster.nodes[position];
            if let Some(conflict) = node.port_conflicts().first() {
                let reason =
                    format!("another process is listening at the address of {}: {conflict}", node.name);
                return Err(Failure { reason, positions: vec![position] });
            }
        }
        Ok(())
    }

    /// Prints the reason and the last log lines of the affected nodes. Stops the nodes that this
    /// launch started.
    ///
    /// # Errors
    /// A process cannot be stopped, or the state file cannot be written.
    pub(crate) fn abort(self, failure: &Failure) -> anyhow::Result<()> {
        eprintln!("\nerror: {}", failure.reason);
        for &position in &failure.positions {
            self.print_diagnostics(position);
        }
        for mut started in self.started {
            let node = &mut self.cluster.nodes[started.position];
            if let Some(process) = node.process.take()
                && process.terminate(STOP_GRACE_PERIOD)? != StopOutcome::NotRunning
            {
                eprintln!("stopped {}", node.name);
            }
            started.child.wait()?;
        }
        self.cluster.save(self.lock)
    }

    fn print_diagnostics(&self, position: usize) {
        let node = &self.cluster.nodes[position];
        for conflict in node.port_conflicts() {
            eprintln!("  {conflict}: stop that process, or choose other ports with --base-port");
        }
        let started = self.started.iter().find(|started| started.position == position);
        let lines = node.last_log_lines(started.map_or(0, |started| started.log_start), LOG_LINES);
        if lines.is_empty() {
            eprintln!("  the log {} is empty", command::display_path(&node.log_file));
            return;
        }
        eprintln!("  the last lines of {}:", command::display_path(&node.log_file));
        for line in lines {
            eprintln!("    {line}");
        }
    }
}

impl Goal {
    /// Indexes into `Cluster::nodes` of the nodes that must be running for the goal to be reached.
    fn positions(self, cluster: &Cluster) -> Vec<usize> {
        match self {
            Self::Leader => (0..cluster.nodes.len()).collect(),
            Self::Reachable(position) => vec![position],
        }
    }

    /// Explains why the goal has not been reached yet, or returns `None` if it has.
    pub(crate) fn unmet_reason(self, cluster: &Cluster, status: &ClusterStatus) -> Option<Failure> {
        let is_reachable = |address: &str| status.node(address).is_some_and(|node| node.reachable);
        let needed = self.positions(cluster);
        let unreachable: Vec<_> =
            needed.iter().copied().filter(|&at| !is_reachable(&cluster.nodes[at].client_address)).collect();
        if !unreachable.is_empty() {
            let reasons: Vec<_> =
                unreachable.iter().map(|&at| unreachable_reason(cluster, status, at)).collect();
            return Some(Failure { reason: reasons.join("; "), positions: unreachable });
        }
        let leaderless = self == Self::Leader && status.leader().is_none();
        leaderless.then(|| Failure {
            reason: "all nodes are up, but no leader was elected".to_owned(),
            positions: needed,
        })
    }
}

fn unreachable_reason(cluster: &Cluster, status: &ClusterStatus, position: usize) -> String {
    let node = &cluster.nodes[position];
    if node.live_process().is_some_and(|process| process.is_frozen()) {
        return format!("{0} is frozen: resume it with cargo xtask cont {0}", node.name);
    }
    let error = status.node(&node.client_address).and_then(|response| response.error.as_deref());
    format!("{} is not responding: {}", node.name, error.unwrap_or("kvctl gave no reason"))
}
