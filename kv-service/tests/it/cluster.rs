//! Runs a cluster of real processes for one test. The processes end when the test ends.
//!
//! If a test fails, it prints the last lines of each node's log.

use std::fs::{self, File, OpenOptions};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use kv_client::protocol::{Consistency, NodeStatus, Role};
use kv_client::{Client, Options, ReadOptions};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tempfile::TempDir;

/// The maximum time that a test waits for an event. This time is long enough even for a machine
/// under high load.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

const POLL: Duration = Duration::from_millis(20);
const LOG_LINES_SHOWN: usize = 60;

/// The nodes of a cluster. The `--join` list of each node contains the initial members.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    dir: TempDir,
}

/// A node, which may be running or stopped.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) client: String,
    pub(crate) peer: String,
    pub(crate) dir: PathBuf,
    pub(crate) log_file: PathBuf,
    join: String,
    flags: Vec<String>,
    child: Option<Child>,
}

impl Cluster {
    pub(crate) fn start(count: usize) -> Self {
        Self::start_with(count, &[])
    }

    /// Starts `count` nodes with additional flags.
    pub(crate) fn start_with(count: usize, flags: &[&str]) -> Self {
        let mut cluster = Self::plan(count, flags);
        cluster.nodes.iter_mut().for_each(Node::start);
        cluster
    }

    /// Prepares `count` nodes without starting them.
    pub(crate) fn plan(count: usize, flags: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("a folder for the test");
        let addresses = free_addresses(2 * count);
        let (clients, peers) = addresses.split_at(count);
        let join = peers.join(",");
        let nodes = (0..count).map(|at| {
            let name = format!("n{}", at + 1);
            Node {
                client: clients[at].clone(),
                peer: peers[at].clone(),
                dir: dir.path().join(&name),
                log_file: dir.path().join(format!("{name}.log")),
                join: join.clone(),
                flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
                child: None,
                name,
            }
        });
        Self { nodes: nodes.collect(), dir }
    }

    /// Starts another node, whose `--join` list contains the initial members and the new node. The
    /// new node is not a member yet. Returns its position in `nodes`.
    pub(crate) fn add(&mut self) -> usize {
        let [client, peer] = <[String; 2]>::try_from(free_addresses(2)).expect("as many as asked for");
        let name = format!("n{}", self.nodes.len() + 1);
        let first = &self.nodes[0];
        let mut node = Node {
            dir: self.dir.path().join(&name),
            log_file: self.dir.path().join(format!("{name}.log")),
            join: format!("{},{peer}", first.join),
            flags: first.flags.clone(),
            child: None,
            name,
            client,
            peer,
        };
        node.start();
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Returns the folder that contains the nodes' folders. The folder is removed at the end of the
    /// test.
    pub(crate) fn scratch(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn client(&self) -> Client {
        client(self.nodes.iter().map(|node| node.client.as_str()))
    }

    /// Creates a client that uses only these nodes, in this order. Followers forward the writes of
    /// the client to the leader.
    pub(crate) fn client_through(&self, nodes: &[usize]) -> Client {
        let endpoints = nodes.iter().map(|at| self.nodes[*at].client.as_str());
        let options = Options { deadline: PATIENCE, endpoints_only: true, ..Options::default() };
        Client::new(endpoints, options).expect("at least one address")
    }

    /// Waits for a leader that has applied an entry of its term. Returns its position in `nodes`.
    pub(crate) async fn leader(&self) -> usize {
        eventually("a leader", async || {
            let mut leaders = Vec::new();
            for (at, node) in self.nodes.iter().enumerate() {
                match node.status().await {
                    Some(status) if status.role == Role::Leader => leaders.push((status.term, at)),
                    _ => {}
                }
            }
            let (_, at) = leaders.into_iter().max()?;
            let client = self.nodes[at].own_client();
            client.get(b"?").await.is_ok().then_some(at)
        })
        .await
    }

    /// Returns the position of a node that is not the leader.
    pub(crate) async fn follower(&self) -> usize {
        (self.leader().await + 1) % self.nodes.len()
    }

    /// Waits until all running nodes have applied the same entries. Fails if the hashes of their
    /// states differ. Returns the common hash.
    pub(crate) async fn settle(&self) -> String {
        let running: Vec<_> = self.nodes.iter().filter(|node| node.child.is_some()).collect();
        eventually("equal states", async || {
            let mut hashes = Vec::new();
            for node in &running {
                hashes.push(node.status().await?.store.state_hash);
            }
            let index = hashes[0].index;
            let settled = index > 0 && hashes.iter().all(|hash| hash.index == index);
            settled.then(|| {
                assert!(hashes.iter().all(|hash| hash.hash == hashes[0].hash), "states differ: {hashes:?}");
                hashes[0].hash.clone()
            })
        })
        .await
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            if node.child.is_some() {
                node.kill();
            }
        }
        if std::thread::panicking() {
            self.nodes.iter().for_each(Node::show_log);
        }
    }
}

impl Node {
    pub(crate) fn command(&self) -> Command {
        let mut command = kvd();
        command.args(["run", "--name", &self.name, "--client", &self.client, "--peer", &self.peer]);
        command.args(["--join", &self.join, "--dir"]).arg(&self.dir).env("KV_LOG_SEGMENT", "1MiB");
        command.args(&self.flags);
        command
    }

    /// Makes the next start of the node use the flags in `command_line`. The node keeps its own data folder.
    pub(crate) fn run_instead(&mut self, command_line: &str) {
        let words: Vec<_> = command_line.split(' ').collect();
        let told = |flag: &str| words[words.iter().position(|word| *word == flag).expect("the flag") + 1];
        assert_eq!(
            (told("--name"), told("--client"), told("--peer")),
            (&*self.name, &*self.client, &*self.peer)
        );
        self.join = told("--join").to_owned();
        self.flags
            .extend(words.iter().filter(|word| **word == "--join-existing").map(|&flag| flag.to_owned()));
    }

    /// Changes the addresses of the node to new addresses, which the `--join` list does not
    /// contain.
    pub(crate) fn move_away(&mut self) {
        [self.client, self.peer] = <[String; 2]>::try_from(free_addresses(2)).expect("as many as asked for");
        self.flags.push("--join-existing".to_owned());
    }

    /// Kills the node, and starts it with additional flags.
    pub(crate) fn restart_with(&mut self, flags: &[&str]) {
        self.kill();
        self.start_with(flags);
    }

    /// Starts the node with additional flags.
    pub(crate) fn start_with(&mut self, flags: &[&str]) {
        self.flags.extend(flags.iter().map(|&flag| flag.to_owned()));
        self.start();
    }

    pub(crate) fn join_instead(&mut self, join: &str) {
        self.join = join.to_owned();
    }

    pub(crate) fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Kills the node and removes its data folder.
    pub(crate) fn wipe(&mut self) {
        self.kill();
        fs::remove_dir_all(&self.dir).expect("a folder of the test");
    }

    pub(crate) fn start(&mut self) {
        self.spawn(self.command());
    }

    /// Starts the node with a hard limit of open files.
    pub(crate) fn start_with_descriptors(&mut self, limit: usize) {
        self.start_after(&format!("ulimit -n {limit}"));
    }

    /// Starts the node from a shell that has run `command`.
    pub(crate) fn start_after(&mut self, command: &str) {
        let (kvd, mut shell) = (self.command(), Command::new("sh"));
        shell.args(["-c", &format!("{command} && exec \"$@\""), "sh"]);
        shell.arg(kvd.get_program()).args(kvd.get_args());
        for (name, value) in kvd.get_envs() {
            match value {
                Some(value) => shell.env(name, value),
                None => shell.env_remove(name),
            };
        }
        self.spawn(shell);
    }

    fn spawn(&mut self, mut command: Command) {
        assert!(self.child.is_none(), "{} runs already", self.name);
        let log = OpenOptions::new().create(true).append(true).open(&self.log_file).expect("a log file");
        let output = log.try_clone().expect("a log file");
        command.stdin(Stdio::null()).stdout(output).stderr(log);
        self.child = Some(command.spawn().expect("kvd starts"));
    }

    pub(crate) fn kill(&mut self) {
        let mut child = self.child.take().unwrap_or_else(|| panic!("{} does not run", self.name));
        child.kill().expect("a child can be killed");
        child.wait().expect("a killed child ends");
    }

    /// Stops the node with SIGTERM and returns its exit status.
    pub(crate) async fn terminate(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.ended().await
    }

    /// Waits until the node ends, and returns its exit status.
    pub(crate) async fn ended(&mut self) -> ExitStatus {
        let child = self.child.as_mut().unwrap_or_else(|| panic!("{} does not run", self.name));
        let status = eventually("its end", async || child.try_wait().expect("a child of this test")).await;
        self.child = None;
        status
    }

    /// Returns the id of the node's process.
    pub(crate) fn pid(&self) -> u32 {
        self.child.as_ref().unwrap_or_else(|| panic!("{} does not run", self.name)).id()
    }

    /// Returns the field `name` of `/proc/PID/status` in bytes: `VmRSS` is resident memory, `VmHWM` its peak.
    pub(crate) fn memory(&self, name: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("the process runs");
        let line = status.lines().find(|line| line.starts_with(name)).expect("the name exists");
        line.split_whitespace().find_map(|word| word.parse::<u64>().ok()).expect("it has a number") * 1024
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let child = self.child.as_ref().unwrap_or_else(|| panic!("{} does not run", self.name));
        let pid = Pid::from_raw(i32::try_from(child.id()).expect("pids are small")).expect("pids are not 0");
        kill_process(pid, signal).expect("a child can be signalled");
        if signal == Signal::STOP {
            // Waits until the process has really stopped, because signals are delivered asynchronously.
            let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(pid), stopped).expect("a child of this test");
        }
    }

    /// Creates a client whose only endpoint is this node.
    pub(crate) fn own_client(&self) -> Client {
        client([self.client.as_str()])
    }

    /// Returns the status of the node, or `None` if it does not answer.
    pub(crate) async fn status(&self) -> Option<NodeStatus> {
        self.own_client().status(&self.client).await.ok()
    }

    /// Waits until the node answers, and returns its status.
    pub(crate) async fn serves(&self) -> NodeStatus {
        eventually("its status", async || self.status().await).await
    }

    /// Returns the value of `key` in the state that this node has applied.
    pub(crate) async fn applied(&self, key: &str) -> Option<Vec<u8>> {
        let read = ReadOptions { consistency: Consistency::Serializable, ..ReadOptions::default() };
        let found = self.own_client().with_reads(read).get(key).await.ok()?;
        found.value.map(|value| value.bytes.to_vec())
    }

    /// Waits until this node has applied `value` for `key`.
    pub(crate) async fn has_applied(&self, key: &str, value: &[u8]) {
        let what = format!("{key} applied on {}", self.name);
        eventually(&what, async || (self.applied(key).await? == value).then_some(())).await;
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log_file).unwrap_or_default()
    }

    /// Waits until the node's log contains `text`.
    pub(crate) async fn says(&self, text: &str) {
        eventually(&format!("{text:?} in the log of {}", self.name), async || {
            self.log().contains(text).then_some(())
        })
        .await;
    }

    /// Fails if the node has a leader at any moment during the next `time`.
    pub(crate) async fn stays_leaderless(&self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            let status = self.serves().await;
            assert_eq!(status.leader_id, None, "{} found a leader in term {}", self.name, status.term);
            tokio::time::sleep(POLL).await;
        }
    }

    fn show_log(&self) {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        let shown = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
        eprintln!("--- last lines of {}:\n{}", self.log_file.display(), shown.join("\n"));
    }
}

/// Creates the command `kvd`, without the environment variables that would configure it. The variable `KVD`
/// selects another program, for example that of an earlier release.
pub(crate) fn kvd() -> Command {
    let mut command =
        Command::new(std::env::var_os("KVD").unwrap_or_else(|| env!("CARGO_BIN_EXE_kvd").into()));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("KV_")) {
        command.env_remove(name);
    }
    command
}

/// Creates the command `kvctl`. The program is in the same folder as `kvd`, or at the path in
/// `KVCTL`.
pub(crate) fn kvctl() -> Command {
    let beside = || Path::new(env!("CARGO_BIN_EXE_kvd")).with_file_name("kvctl");
    let kvctl = std::env::var_os("KVCTL").map_or_else(beside, PathBuf::from);
    assert!(kvctl.exists(), "{} is not built: cargo build -p kv-client, or set KVCTL", kvctl.display());
    let mut command = Command::new(kvctl);
    command.env_remove("KV_ENDPOINTS");
    command
}

/// Creates a client of these nodes. The time limit of its calls is 10 seconds.
pub(crate) fn client<'a>(endpoints: impl IntoIterator<Item = &'a str>) -> Client {
    let client = Client::new(endpoints, Options::default()).expect("there are endpoints");
    client.with_deadline(Duration::from_secs(10))
}

/// Calls `attempt` repeatedly until it returns a value. Panics after [`PATIENCE`]. `what` describes
/// the expected event in the message.
pub(crate) async fn eventually<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let end = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = attempt().await {
            return found;
        }
        assert!(Instant::now() < end, "waited for {what} in vain");
        tokio::time::sleep(POLL).await;
    }
}

/// Returns free ports on a loopback address that only this process uses. Other tests use other addresses, so
/// their connections cannot take the ports of a node while it is stopped.
pub(crate) fn free_addresses(count: usize) -> Vec<String> {
    static TAKEN: AtomicU8 = AtomicU8::new(1);
    let [.., high, low] = std::process::id().to_be_bytes();
    let host = Ipv4Addr::new(127, high, low, TAKEN.fetch_add(1, Ordering::Relaxed));
    let bind = |_| TcpListener::bind((host, 0)).or_else(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)));
    let ports: Vec<_> = (0..count).map(|at| bind(at).expect("a free port")).collect();
    ports.iter().map(|port| port.local_addr().expect("it is bound").to_string()).collect()
}

/// Returns the number in the environment variable, or `usual` if it is unset. Developers set such variables
/// to run a test for longer.
pub(crate) fn number(variable: &str, usual: u64) -> u64 {
    std::env::var(variable)
        .map_or(usual, |text| text.parse().unwrap_or_else(|_| panic!("{variable} is a number")))
}

pub(crate) fn touch(path: &Path) {
    File::create(path).expect("a file in the test's folder");
}
