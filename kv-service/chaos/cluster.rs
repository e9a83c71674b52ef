//! Runs the nodes as `kvd` processes. If a process exits by itself, this module restarts it.

use std::fs::{self, File, OpenOptions};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kv_client::Client;
use kv_client::protocol::{NodeStatus, Role};
use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::Handle;

use crate::clients::Shared;
use crate::nodes::{NODES, name};
use crate::sandbox;

/// The initial members are the nodes 0 to 2. All other nodes are spare nodes, which the test can add to the
/// cluster later.
const FIRST_MEMBERS: usize = 3;
/// Flags of `kvd` for frequent snapshots and small log files, so that even a short run creates many of both.
pub(crate) const SMALL_FILES: &str =
    "--snapshot-bytes 256KiB --snapshot-every 64 --log-retain 256 --log-segment 1MiB --lease-drift 10";
const CLIENT_PORT: u16 = 7101;
const PEER_PORT: u16 = 7201;
const POLL: Duration = Duration::from_millis(20);
/// The time limit for a node to end after SIGTERM.
const STOP_LIMIT: Duration = Duration::from_secs(15);
/// The time limit for the election of a leader, and for all members to reach the same state.
const SETTLE_LIMIT: Duration = Duration::from_secs(60);

/// The time limit for all leases to expire after the clients have stopped renewing them.
const LEASE_LIMIT: Duration = Duration::from_secs(20);

pub(crate) struct Cluster {
    /// The folder with the data and the logs of the nodes.
    dir: PathBuf,
    /// The folder with `kvd` and `kvctl`.
    programs: PathBuf,
    /// The additional flags of `kvd`, separated by spaces.
    flags: String,
    /// Whether each node has its own network namespace.
    has_network: bool,
    /// The address of each node, without a port.
    addresses: Vec<String>,
    runtime: Handle,
    client: Client,
    pub(crate) shared: Arc<Shared>,
    nodes: [Node; NODES],
    pub(crate) members: Vec<usize>,
    pub(crate) events: Vec<(Duration, String)>,
    pub(crate) violations: Vec<String>,
}

#[derive(Default)]
struct Node {
    /// The process of the node, or `None` if a fault has stopped the node.
    process: Option<Child>,
    /// Whether the data of the node was deleted, so that the node must join the cluster again.
    is_new: bool,
}

impl Cluster {
    /// Starts the initial members, and waits for a leader.
    pub(crate) fn start_all(dir: PathBuf, network: &str, flags: &str, runtime: Handle) -> Result<Self> {
        let addresses = (0..NODES).map(|node| format!("{network}.{}", node + 1)).collect::<Vec<_>>();
        let shared =
            Arc::new(Shared::new(addresses.iter().map(|host| format!("{host}:{CLIENT_PORT}")).collect()));
        let mut cluster = Self {
            dir,
            programs: programs()?,
            flags: flags.to_owned(),
            client: shared.client(0, Duration::from_millis(500)),
            has_network: network == sandbox::NETWORK,
            addresses,
            runtime,
            shared,
            nodes: Default::default(),
            members: (0..FIRST_MEMBERS).collect(),
            events: Vec::new(),
            violations: Vec::new(),
        };
        (0..FIRST_MEMBERS).try_for_each(|node| cluster.start(node))?;
        cluster.leader()?;
        Ok(cluster)
    }

    pub(crate) fn say(&mut self, text: impl Into<String>) {
        let (time, text) = (self.shared.now(), text.into());
        eprintln!("{:9.3} {text}", time.as_secs_f64());
        self.events.push((time, text));
    }

    /// Records a violation together with the current status of all nodes.
    pub(crate) fn violation(&mut self, what: &str) -> Result<()> {
        let status = self.begin_kvctl(&["status", "-o", "table"])?.wait_with_output()?;
        let text = [&status.stdout[..], &status.stderr].concat();
        self.violations.push(format!("{what}\n{}", String::from_utf8_lossy(&text)));
        self.say(format!("VIOLATION: {what}"));
        Ok(())
    }

    pub(crate) fn folder(&self, node: usize) -> PathBuf {
        self.dir.join(name(node))
    }

    pub(crate) fn peer_address(&self, node: usize) -> String {
        format!("{}:{PEER_PORT}", self.addresses[node])
    }

    pub(crate) fn client_address(&self, node: usize) -> String {
        format!("{}:{CLIENT_PORT}", self.addresses[node])
    }

    pub(crate) fn start(&mut self, node: usize) -> Result<()> {
        // With `--pdeathsig`, the kernel kills the node when this program ends for any reason.
        let mut command = Command::new("setpriv");
        if self.has_network {
            command = Command::new("nsenter");
            command.args([&sandbox::network_of(node), "--", "setpriv"]);
        }
        let join: Vec<_> = (0..FIRST_MEMBERS).map(|first| self.peer_address(first)).collect();
        command.args(["--pdeathsig", "KILL"]).arg(self.programs.join("kvd")).args([
            "run",
            "--name",
            &name(node),
        ]);
        command.args(["--client", &self.client_address(node), "--peer", &self.peer_address(node)]);
        command.arg("--dir").arg(self.folder(node).join("data")).args(["--join", &join.join(",")]);
        if self.nodes[node].is_new || node >= FIRST_MEMBERS {
            command.arg("--join-existing");
        }
        // A simulated power cut discards only the page cache, so it cannot lose a direct write.
        if node.is_multiple_of(2) {
            command.arg("--log-page-cache");
        }
        // The nodes n1, n3 and n5 serve all connections on worker threads, even on a small machine.
        if node.is_multiple_of(2) {
            command.env("KV_CLIENT_THREADS", "3");
        }
        fs::create_dir_all(self.folder(node)).context("cannot create the folder of a node")?;
        let log = self.log(node)?;
        command.args(self.flags.split(' ')).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.shared.starts[node].fetch_add(1, SeqCst);
        self.nodes[node].process = Some(command.spawn().context("cannot start kvd")?);
        Ok(())
    }

    fn log(&self, node: usize) -> Result<File> {
        let path = self.dir.join(format!("{}.log", name(node)));
        OpenOptions::new().create(true).append(true).open(&path).with_context(|| path.display().to_string())
    }

    pub(crate) fn process(&self, node: usize) -> Option<Pid> {
        self.nodes[node].process.as_ref().map(Pid::from_child)
    }

    pub(crate) fn signal(&self, node: usize, signal: Signal) {
        if let Some(process) = self.process(node) {
            // Sending the signal can fail, because the process may have ended a moment ago.
            _ = kill_process(process, signal);
        }
    }

    /// Kills all `nodes`, and then waits until they have ended.
    pub(crate) fn kill(&mut self, nodes: &[usize]) -> Result<()> {
        nodes.iter().for_each(|node| self.signal(*node, Signal::KILL));
        for node in nodes {
            if let Some(mut process) = self.nodes[*node].process.take() {
                process.wait()?;
            }
        }
        Ok(())
    }

    /// Stops a node with SIGTERM.
    pub(crate) fn stop(&mut self, node: usize) -> Result<()> {
        let began = Instant::now();
        self.signal(node, Signal::TERM);
        while let Some(process) = &mut self.nodes[node].process {
            if process.try_wait()?.is_some() {
                self.nodes[node].process = None;
            } else if began.elapsed() > STOP_LIMIT {
                self.violation(&format!("{} did not end within {STOP_LIMIT:?} of SIGTERM", name(node)))?;
                self.kill(&[node])?;
            }
            sleep(POLL);
        }
        Ok(())
    }

    /// Deletes the data of a stopped node.
    pub(crate) fn wipe(&mut self, node: usize) -> Result<()> {
        let data = self.folder(node).join("data");
        self.nodes[node].is_new = true;
        if data.exists() {
            fs::remove_dir_all(&data).with_context(|| data.display().to_string())
        } else {
            Ok(())
        }
    }

    /// Waits until `time` has passed. During the wait, restarts each node that exits by itself, as
    /// systemd does.
    pub(crate) fn wait(&mut self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        loop {
            for node in 0..NODES {
                let Some(process) = &mut self.nodes[node].process else { continue };
                if let Some(status) = process.try_wait()? {
                    let log = fs::read(self.dir.join(format!("{}.log", name(node))))?;
                    let log = String::from_utf8_lossy(&log);
                    let last = log.lines().next_back().unwrap_or_default();
                    self.say(format!("{} ended by itself, {status}: {last}", name(node)));
                    self.start(node)?;
                }
            }
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            sleep(left.min(POLL));
        }
    }

    /// Requests the status of all nodes. The result contains `None` for each node that does not
    /// answer.
    pub(crate) fn statuses(&self) -> Vec<Option<NodeStatus>> {
        let ask = |node| {
            let (client, address) = (self.client.clone(), self.client_address(node));
            self.runtime.spawn(async move { client.status(&address).await.ok() })
        };
        let asked: Vec<_> = (0..NODES).map(ask).collect();
        self.runtime.block_on(async {
            let mut statuses = Vec::new();
            for status in asked {
                statuses.push(status.await.ok().flatten());
            }
            statuses
        })
    }

    /// Waits for a leader. If there is no leader within [`SETTLE_LIMIT`], records a violation and
    /// returns any member.
    pub(crate) fn leader(&mut self) -> Result<usize> {
        let began = Instant::now();
        while began.elapsed() < SETTLE_LIMIT {
            let statuses = self.statuses().into_iter().enumerate();
            let leaders = statuses.filter_map(|(node, status)| Some((status?, node)));
            let leaders = leaders.filter(|(status, _)| status.role == Role::Leader);
            if let Some((_, leader)) = leaders.max_by_key(|(status, _)| status.term) {
                return Ok(leader);
            }
            self.wait(POLL)?;
        }
        self.violation(&format!("no leader for {SETTLE_LIMIT:?}"))?;
        Ok(self.members[0])
    }

    /// Waits until all members have applied the same entries. Records a violation if their states
    /// differ.
    pub(crate) fn settle(&mut self) -> Result<()> {
        let began = Instant::now();
        while began.elapsed() < SETTLE_LIMIT {
            self.wait(POLL)?;
            let statuses = self.statuses();
            let hash = |node: &usize| Some(&statuses[*node].as_ref()?.store.state_hash);
            let hashes: Option<Vec<_>> = self.members.iter().map(hash).collect();
            let Some([first, others @ ..]) = hashes.as_deref() else { continue };
            if others.iter().all(|hash| hash.index == first.index) {
                let is_equal = others.iter().all(|hash| hash == first);
                return if is_equal { Ok(()) } else { self.violation("the members have different states") };
            }
        }
        self.violation(&format!("the members did not reach the same state within {SETTLE_LIMIT:?}"))
    }

    /// Waits until all leases have expired. The clients have stopped renewing them by now.
    pub(crate) fn end_leases(&mut self) -> Result<()> {
        let began = Instant::now();
        loop {
            let leases = self.runtime.block_on(self.client.leases());
            match leases {
                Ok(leases) if leases.is_empty() => return Ok(()),
                leases if began.elapsed() > LEASE_LIMIT => {
                    let what = format!("leases without owners still exist after {LEASE_LIMIT:?}: {leases:?}");
                    return self.violation(&what);
                }
                _ => self.wait(POLL)?,
            }
        }
    }

    /// Runs `kvctl` and returns its exit code.
    pub(crate) fn kvctl(&mut self, arguments: &[&str]) -> Result<Option<i32>> {
        let output = self.begin_kvctl(arguments)?.wait_with_output()?;
        Ok(self.report(arguments, &output))
    }

    /// Starts `kvctl`, and returns without waiting for its end.
    pub(crate) fn begin_kvctl(&self, arguments: &[&str]) -> Result<Child> {
        let endpoints: Vec<_> = self.members.iter().map(|node| self.client_address(*node)).collect();
        let mut command = Command::new(self.programs.join("kvctl"));
        command.args(["-e", &endpoints.join(",")]).args(arguments).stdin(Stdio::null());
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().context("cannot start kvctl")
    }

    /// Records the output of `kvctl`. Returns its exit code.
    pub(crate) fn report(&mut self, arguments: &[&str], output: &Output) -> Option<i32> {
        let text = [&output.stdout[..], &output.stderr].concat();
        let text = String::from_utf8_lossy(&text).trim().replace('\n', "; ");
        self.say(format!("kvctl {}: {text}", arguments.join(" ")));
        output.status.code()
    }

    /// Stops all nodes. Records a violation for each panic in their logs.
    pub(crate) fn finish(&mut self) -> Result<()> {
        for node in 0..NODES {
            self.stop(node)?;
            let log = fs::read(self.dir.join(format!("{}.log", name(node)))).unwrap_or_default();
            let log = String::from_utf8_lossy(&log).into_owned();
            let panics = log.lines().filter(|line| line.contains("panicked at"));
            self.violations.extend(panics.map(|line| format!("{}: {line}", name(node))));
        }
        Ok(())
    }
}

/// Returns the folder with `kvd` and `kvctl`. Cargo builds this program in a subfolder of that
/// folder.
fn programs() -> Result<PathBuf> {
    let own = std::env::current_exe()?;
    let folder = own.ancestors().nth(2).context("this program is in no target folder")?;
    let is_built = folder.join("kvd").exists() && folder.join("kvctl").exists();
    ensure!(is_built, "no kvd or kvctl in {}: start this program with cargo xtask chaos", folder.display());
    Ok(folder.to_owned())
}
