//! Supervises the nodes in their sandbox. It restarts a node that exits by itself, and records violations.

use std::fs;
use std::mem;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kv_client::Client;
use kv_client::protocol::NodeStatus;
use prost::Message;
use rustix::process::{Pid, Signal};
use tokio::runtime::Handle;

use crate::clients::{self, Shared};
use crate::launch::{Commands, configure_production, etcd_command, restore_command, url};
use crate::nodes::{NODES, name, names};
use crate::output::Output;
use crate::sandbox;
use crate::testkit::cluster::{Cluster as Processes, compare_states, latest_leader};
use crate::testkit::etcd_client::{Endpoint, calls::Attempt};
use crate::testkit::node::wrap;
use crate::testkit::production::{Production, User};
use crate::testkit::waiting::POLL;

/// The initial members are the nodes 0 to 2. All other nodes are spare nodes, which the test can add to the
/// cluster later.
const INITIAL_MEMBERS: usize = 3;
/// Flags of `kvd` for frequent snapshots and small log files, so that even a short run creates many of both.
pub(crate) const SMALL_FILES: &str =
    "--snapshot-bytes 256KiB --snapshot-every 64 --log-retain 256 --log-segment 1MiB --lease-drift 10";
const CLIENT_PORT: u16 = 7101;
const PEER_PORT: u16 = 7201;
/// How long a node may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout for a leader election, and for all members to reach the same state.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the leases may take to expire after the clients have stopped renewing them.
const LEASE_EXPIRY_TIMEOUT: Duration = Duration::from_secs(20);
const ETCD_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The exit code of `kvctl` for a denied request.
const NOT_PERMITTED: i32 = 7;

pub(crate) struct Cluster {
    processes: Processes,
    /// The directory with `kvd` and `kvctl`.
    bin_dir: PathBuf,
    /// `None` for a plaintext cluster without authentication.
    production: Option<Production>,
    pub(crate) runtime: Handle,
    client: Client,
    pub(crate) shared: Arc<Shared>,
    /// Whether each node joins an existing cluster, because it is a spare node or has lost its data.
    is_new: [bool; NODES],
    /// Whether each node runs as `kvd etcd`.
    pub(crate) is_etcd: [bool; NODES],
    pub(crate) outputs: Vec<Output>,
    /// The node that is allowed to exit under the current fault. Any other exit is a violation.
    pub(crate) may_exit: Option<usize>,
    /// Whether each node exited unexpectedly. Only the first exit is reported, because a node can crash in a loop.
    has_failed: [bool; NODES],
    pub(crate) members: Vec<usize>,
    pub(crate) events: Vec<(Duration, String)>,
    pub(crate) violations: Vec<String>,
}

impl Cluster {
    /// Prepares the nodes. `flags` are flags of `kvd run`, each with a value.
    pub(crate) fn prepare(
        dir: PathBuf,
        network: &str,
        flags: &[&str],
        production: Option<Production>,
        commands: Commands,
        seed: u64,
        runtime: Handle,
    ) -> Result<Self> {
        let bin_dir = bin_dir()?;
        let is_etcd = commands.etcd_nodes(seed);
        let mut processes = prepare_processes(&bin_dir.join("kvd"), &dir, network);
        fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        let mut probe_addresses = Vec::new();
        let mut outputs = Vec::new();
        for (node, is_etcd) in processes.nodes.iter_mut().zip(is_etcd) {
            commands.configure(node, is_etcd, flags);
            probe_addresses.push(match &production {
                Some(production) => configure_production(node, is_etcd, production)?,
                None => node.client.clone(),
            });
            outputs.push(Output::create(&node.log_file)?);
        }
        let addresses = processes.nodes.iter().map(|node| node.client.clone()).collect();
        let shared = Arc::new(Shared::new(addresses, probe_addresses, production.as_ref())?);
        let mut cluster = Self {
            processes,
            bin_dir,
            production,
            client: shared.root_client(0, STATUS_TIMEOUT),
            runtime,
            shared,
            is_new: std::array::from_fn(|node| node >= INITIAL_MEMBERS),
            is_etcd,
            outputs,
            may_exit: None,
            has_failed: [false; NODES],
            members: (0..INITIAL_MEMBERS).collect(),
            events: Vec::new(),
            violations: Vec::new(),
        };
        let etcd_nodes: Vec<_> = (0..NODES).filter(|node| is_etcd[*node]).collect();
        if !etcd_nodes.is_empty() {
            cluster.log_event(format!("{} run as kvd etcd", names(&etcd_nodes)));
        }
        Ok(cluster)
    }

    /// Starts the initial members, waits for a leader, and enables authentication in the production configuration.
    pub(crate) fn bootstrap(mut self) -> Result<Self> {
        (0..INITIAL_MEMBERS).try_for_each(|node| self.start(node))?;
        self.leader()?;
        if let Some(production) = &self.production {
            let endpoints = self.endpoints();
            production.enable_authentication(&endpoints)?;
            production.allow(&endpoints, "read", "")?;
            clients::WRITABLE.iter().try_for_each(|prefix| production.allow(&endpoints, "write", prefix))?;
            self.settle()?;
            self.log_event("mutual TLS, authentication, continuous backup and a memory limit are on");
        }
        Ok(self)
    }

    /// Records a violation unless every member denies the restricted user a write outside its prefixes.
    pub(crate) fn check_write_denied(&mut self) -> Result<()> {
        if self.production.is_none() {
            return Ok(());
        }
        for node in self.members.clone() {
            let put = ["--endpoints-only", "--timeout", "20s", "put", "forbidden", "value"];
            let output =
                self.spawn_kvctl(User::App, &[self.client_address(node)], &put)?.wait_with_output()?;
            if output.status.code() != Some(NOT_PERMITTED) {
                self.record_violation(&format!("{} did not deny a forbidden write: {output:?}", name(node)))?;
            }
        }
        Ok(())
    }

    /// The command lines and environments of all nodes, before the subcommand.
    pub(crate) fn base_commands_mut(&mut self) -> impl Iterator<Item = &mut Command> {
        self.processes.nodes.iter_mut().map(|node| &mut node.program)
    }

    pub(crate) fn log_event(&mut self, text: impl Into<String>) {
        let (time, text) = (self.shared.now(), text.into());
        eprintln!("{:9.3} {text}", time.as_secs_f64());
        self.events.push((time, text));
    }

    /// Records a violation together with the current status of all nodes.
    pub(crate) fn record_violation(&mut self, message: &str) -> Result<()> {
        let status = self.start_kvctl(&["status", "-o", "table"])?.wait_with_output()?;
        let text = [&status.stdout[..], &status.stderr].concat();
        self.violations.push(format!("{message}\n{}", String::from_utf8_lossy(&text)));
        self.log_event(format!("VIOLATION: {message}"));
        Ok(())
    }

    pub(crate) fn kvd(&self) -> PathBuf {
        self.bin_dir.join("kvd")
    }

    pub(crate) fn directory(&self, node: usize) -> PathBuf {
        self.processes.scratch().join(name(node))
    }

    pub(crate) fn peer_address(&self, node: usize) -> String {
        self.processes.nodes[node].peer.clone()
    }

    pub(crate) fn peer_url(&self, node: usize) -> String {
        url(self.scheme(), &self.peer_address(node))
    }

    const fn scheme(&self) -> &'static str {
        if self.production.is_some() { "https" } else { "http" }
    }

    /// The client addresses of the members.
    fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|node| self.client_address(*node)).collect()
    }

    pub(crate) fn client_address(&self, node: usize) -> String {
        self.processes.nodes[node].client.clone()
    }

    pub(crate) fn start(&mut self, node: usize) -> Result<()> {
        fs::create_dir_all(self.directory(node)).context("cannot create the directory of a node")?;
        self.shared.starts[node].fetch_add(1, SeqCst);
        let mut command = self.command(node);
        let process = &mut self.processes.nodes[node];
        // Redirect the process to its `Output` target, then restore the path from which the harness reads the log.
        let log_file = mem::replace(&mut process.log_file, self.outputs[node].target());
        let spawned = process.spawn(&mut command);
        process.log_file = log_file;
        spawned
    }

    fn command(&self, node: usize) -> Command {
        let nodes = &self.processes.nodes;
        if self.is_etcd[node] {
            let listed: Vec<_> = self.members_including(node).map(|other| &nodes[other]).collect();
            return etcd_command(&nodes[node], &listed, self.scheme(), self.is_new[node]);
        }
        let mut command = nodes[node].command();
        command.args(self.is_new[node].then_some("--join-existing"));
        command
    }

    fn members_including(&self, node: usize) -> impl Iterator<Item = usize> {
        (0..NODES).filter(move |other| *other == node || self.members.contains(other))
    }

    pub(crate) fn has_data(&self, node: usize) -> bool {
        self.processes.nodes[node].dir.exists()
    }

    fn log(&self, node: usize) -> String {
        self.outputs[node].flush();
        self.processes.nodes[node].log()
    }

    /// Records that a node has exited by itself.
    fn record_exit(&mut self, node: usize, status: ExitStatus) {
        let log = self.log(node);
        let last = log.lines().next_back().unwrap_or_default();
        let message = format!("{} exited unexpectedly, {status}: {last}", name(node));
        if self.may_exit != Some(node) && !self.has_failed[node] {
            self.has_failed[node] = true;
            self.violations
                .push(format!("false alarm: at {:.3?}, no fault explains why {message}", self.shared.now()));
        }
        self.log_event(message);
    }

    /// Returns whether a node has exited by itself since the last check, and records that.
    fn reap(&mut self, node: usize) -> bool {
        let Some(status) = self.processes.nodes[node].reap() else { return false };
        self.record_exit(node, status);
        true
    }

    /// Adds `step` to the peer ports of stopped members. From its next start on, each node lists the members' new addresses.
    pub(crate) fn move_peers(&mut self, movers: &[usize], step: i16) {
        for &node in movers {
            let (host, port) = self.processes.nodes[node].peer.rsplit_once(':').expect("HOST:PORT");
            let port = port.parse::<u16>().expect("a port").saturating_add_signed(step);
            self.processes.nodes[node].peer = format!("{host}:{port}");
        }
        for node in 0..NODES {
            let listed = self.members_including(node);
            self.processes.nodes[node].join =
                listed.map(|other| self.peer_address(other)).collect::<Vec<_>>().join(",");
        }
    }

    pub(crate) fn pid(&self, node: usize) -> Option<Pid> {
        self.processes.nodes[node].process()
    }

    pub(crate) fn signal(&self, node: usize, signal: Signal) {
        self.processes.nodes[node].try_signal(signal);
    }

    /// Kills all `nodes`, and then waits until they have ended.
    pub(crate) fn kill(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.reap(node);
        }
        nodes.iter().for_each(|node| self.signal(*node, Signal::KILL));
        nodes.iter().for_each(|node| self.processes.nodes[*node].kill_if_running());
    }

    /// Stops a node with SIGTERM.
    pub(crate) fn stop(&mut self, node: usize) -> Result<()> {
        self.reap(node);
        self.signal(node, Signal::TERM);
        self.wait_for_exit(node)
    }

    /// Waits for a node to exit after SIGTERM.
    pub(crate) fn wait_for_exit(&mut self, node: usize) -> Result<()> {
        let began = Instant::now();
        while self.processes.nodes[node].is_running() {
            if let Some(status) = self.processes.nodes[node].reap() {
                // A process that has just started does not handle the signal yet.
                if !status.success() && status.signal() != Some(Signal::TERM.as_raw()) {
                    self.record_exit(node, status);
                }
            } else if began.elapsed() > STOP_TIMEOUT {
                self.record_violation(&format!(
                    "{} did not exit within {STOP_TIMEOUT:?} of SIGTERM",
                    name(node)
                ))?;
                self.kill(&[node]);
            }
            sleep(POLL);
        }
        Ok(())
    }

    /// Deletes the data of a stopped node.
    pub(crate) fn wipe(&mut self, node: usize) -> Result<()> {
        let data = &self.processes.nodes[node].dir;
        self.is_new[node] = true;
        if data.exists() {
            fs::remove_dir_all(data).with_context(|| data.display().to_string())
        } else {
            Ok(())
        }
    }

    /// Removes the log and the snapshots of a stopped member, and restores `source` with the flags of `etcdutl`. The
    /// small files stay, as they do when an operator follows the manual. Returns the result of the command.
    pub(crate) fn restore(&mut self, node: usize, source: &str) -> Result<std::process::Output> {
        self.is_new[node] = false;
        // A client stays bound to the first cluster that it connected to.
        self.client = self.shared.root_client(0, STATUS_TIMEOUT);
        // This makes each node list the current members.
        self.move_peers(&[], 0);
        let nodes = &self.processes.nodes;
        let member = &nodes[node];
        let nested = member.dir.join("member/kvd");
        let data = if nested.is_dir() { nested } else { member.dir.clone() };
        for name in ["log", "snap"] {
            fs::remove_dir_all(data.join(name)).with_context(|| data.display().to_string())?;
        }
        let listed: Vec<_> = self.members_including(node).map(|other| &nodes[other]).collect();
        restore_command(member, &listed, self.scheme(), source).output().context("cannot start kvd")
    }

    /// Runs `kvd` with the environment of the nodes.
    pub(crate) fn run_kvd(&self, arguments: &[&str]) -> Result<std::process::Output> {
        let mut command = wrap(Command::new("env"), &self.processes.nodes[0].program);
        command.args(arguments).output().context("cannot start kvd")
    }

    /// Waits until `time` has passed. During the wait, restarts each node that exits by itself, as
    /// systemd does.
    pub(crate) fn wait(&mut self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        loop {
            for node in 0..NODES {
                if self.reap(node) {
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
        let request_status = |node| {
            let (client, address) = (self.client.clone(), self.client_address(node));
            self.runtime.spawn(async move { client.status(&address).await.ok() })
        };
        let requests: Vec<_> = (0..NODES).map(request_status).collect();
        self.runtime.block_on(async {
            let mut statuses = Vec::new();
            for status in requests {
                statuses.push(status.await.ok().flatten());
            }
            statuses
        })
    }

    pub(crate) fn metric(&self, node: usize, name: &str) -> Option<u64> {
        self.runtime.block_on(clients::metric(&self.shared, node, name))
    }

    /// Sends an etcd API request to a node.
    pub(crate) fn call<A: Message + Default>(
        &self,
        node: usize,
        path: &str,
        request: &impl Message,
    ) -> Result<A> {
        let endpoint = Endpoint::new(Arc::clone(&self.shared.root.grpc), self.client_address(node))
            .with_connect_timeout(ETCD_REQUEST_TIMEOUT);
        let attempt = Attempt { endpoint: &endpoint, needs_leader: false, timeout: ETCD_REQUEST_TIMEOUT };
        Ok(self.runtime.block_on(attempt.call(path, request))?)
    }

    /// Waits for a leader. If there is no leader within [`SETTLE_TIMEOUT`], records a violation and
    /// returns any member.
    pub(crate) fn leader(&mut self) -> Result<usize> {
        let began = Instant::now();
        while began.elapsed() < SETTLE_TIMEOUT {
            if let Some(leader) = latest_leader(&self.statuses()) {
                return Ok(leader);
            }
            self.wait(POLL)?;
        }
        self.record_violation(&format!("no leader for {SETTLE_TIMEOUT:?}"))?;
        Ok(self.members[0])
    }

    /// Waits until all members have applied the same entries. Records a violation if their states
    /// differ.
    pub(crate) fn settle(&mut self) -> Result<()> {
        let began = Instant::now();
        while began.elapsed() < SETTLE_TIMEOUT {
            self.wait(POLL)?;
            let statuses = self.statuses();
            let hash = |node: &usize| Some(statuses[*node].as_ref()?.store.state_hash.clone());
            let hashes: Option<Vec<_>> = self.members.iter().map(hash).collect();
            if let Some(is_equal) = hashes.as_deref().and_then(compare_states) {
                return if is_equal {
                    Ok(())
                } else {
                    self.record_violation("the members have different states")
                };
            }
        }
        self.record_violation(&format!("the members did not reach the same state within {SETTLE_TIMEOUT:?}"))
    }

    /// Waits until all leases have expired. The clients have stopped renewing them by now.
    pub(crate) fn wait_for_lease_expiry(&mut self) -> Result<()> {
        let began = Instant::now();
        loop {
            let leases = self.runtime.block_on(self.client.leases());
            match leases {
                Ok(leases) if leases.is_empty() => return Ok(()),
                leases if began.elapsed() > LEASE_EXPIRY_TIMEOUT => {
                    let message =
                        format!("abandoned leases still exist after {LEASE_EXPIRY_TIMEOUT:?}: {leases:?}");
                    return self.record_violation(&message);
                }
                _ => self.wait(POLL)?,
            }
        }
    }

    /// Runs `kvctl` and returns its exit code.
    pub(crate) fn kvctl(&mut self, arguments: &[&str]) -> Result<Option<i32>> {
        let output = self.start_kvctl(arguments)?.wait_with_output()?;
        Ok(self.log_kvctl_output(arguments, &output))
    }

    /// Starts `kvctl` as root, and returns without waiting for it to exit.
    pub(crate) fn start_kvctl(&self, arguments: &[&str]) -> Result<Child> {
        self.start_kvctl_as(User::Root, arguments)
    }

    pub(crate) fn start_kvctl_as(&self, user: User, arguments: &[&str]) -> Result<Child> {
        self.spawn_kvctl(user, &self.endpoints(), arguments)
    }

    fn spawn_kvctl(&self, user: User, endpoints: &[String], arguments: &[&str]) -> Result<Child> {
        let mut command = match &self.production {
            Some(production) => production.kvctl(user),
            None => Command::new(self.bin_dir.join("kvctl")),
        };
        command.args(["-e", &endpoints.join(",")]).args(arguments).stdin(Stdio::null());
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().context("cannot start kvctl")
    }

    /// Records the output of `kvctl`. Returns its exit code.
    pub(crate) fn log_kvctl_output(
        &mut self,
        arguments: &[&str],
        output: &std::process::Output,
    ) -> Option<i32> {
        let text = [&output.stdout[..], &output.stderr].concat();
        let text = String::from_utf8_lossy(&text).trim().replace('\n', "; ");
        self.log_event(format!("kvctl {}: {text}", arguments.join(" ")));
        output.status.code()
    }

    /// Stops all nodes. Records a violation for each panic in their logs.
    pub(crate) fn finish(&mut self) -> Result<()> {
        for node in 0..NODES {
            self.stop(node)?;
            let log = self.log(node);
            let panics = log.lines().filter(|line| line.contains("panicked at"));
            self.violations.extend(panics.map(|line| format!("{}: {line}", name(node))));
        }
        Ok(())
    }
}

/// Prepares all nodes, each on its own host of `network`.
fn prepare_processes(kvd: &Path, dir: &Path, network: &str) -> Processes {
    // With `--pdeathsig`, the kernel kills the node when this program ends for any reason.
    let mut program = Command::new("setpriv");
    program.args(["--pdeathsig", "KILL"]).arg(kvd);
    let hosts = |port| (1..=NODES).map(move |host| format!("{network}.{host}:{port}"));
    let addresses: Vec<_> = hosts(CLIENT_PORT).chain(hosts(PEER_PORT)).collect();
    let mut processes = Processes::new(&program, dir, &addresses, &[]);
    for (at, node) in processes.nodes.iter_mut().enumerate() {
        node.dir.push("data");
        node.join = addresses[NODES..][..INITIAL_MEMBERS].join(",");
        if network == sandbox::NETWORK {
            let mut nsenter = Command::new("nsenter");
            nsenter.args([&sandbox::netns_option(at), "--"]);
            node.program = wrap(nsenter, &program);
        }
        if at.is_multiple_of(2) {
            // A simulated power cut discards only the page cache, so it cannot lose a direct write.
            node.program.env("KV_LOG_PAGE_CACHE", "true");
            // The nodes n1, n3 and n5 serve all connections on worker threads, even on a small machine.
            node.program.env("KV_CLIENT_THREADS", "3");
        }
    }
    processes
}

/// Returns the directory that contains `kvd` and `kvctl`: the directory of `$KVD` if that is set, and otherwise the
/// parent of this binary's directory.
pub(crate) fn bin_dir() -> Result<PathBuf> {
    let current_exe = std::env::current_exe()?;
    let kvd = std::env::var_os("KVD").map(PathBuf::from);
    let directory = kvd
        .as_deref()
        .map_or(current_exe.ancestors().nth(2), Path::parent)
        .context("the path of kvd has no parent directory")?;
    let is_built = directory.join("kvd").exists() && directory.join("kvctl").exists();
    ensure!(
        is_built,
        "no kvd or kvctl in {}: start this program with cargo xtask chaos",
        directory.display()
    );
    Ok(directory.to_owned())
}
