//! Runs a cluster of kvd or etcd nodes with the test kit, and observes it through the etcd API.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use kv_client::grpc::Grpc;
use rustix::process::Signal;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};

use crate::endpoint::Endpoint;
use crate::testkit::addresses::{free_addresses, unique_host};
use crate::testkit::cluster::{Cluster as Processes, name};
use crate::testkit::node::Node;
use crate::testkit::requests::{RANGE, get};
use crate::testkit::tls::{Connectors, PemFiles};
use crate::{certificates, cpu, delay};

const NODES: usize = 3;

/// The time limit for starting a cluster, electing a leader or catching up with it.
const ELECTION_LIMIT: Duration = Duration::from_secs(30);

/// The nodes are idle if they use at most [`IDLE_CPU`] in this time.
const IDLE_PERIOD: Duration = Duration::from_millis(100);
const IDLE_CPU: Duration = Duration::from_millis(30);

/// The longest wait for idle nodes.
const IDLE_LIMIT: Duration = Duration::from_secs(10);

/// The path of a server program.
pub(crate) enum Program {
    Kvd(PathBuf),
    Etcd(PathBuf),
}

/// How clients and peers reach the nodes.
#[derive(Clone, Copy)]
pub(crate) enum Network {
    Plaintext,
    /// Plaintext, with this one-way delay between the nodes.
    Delayed(Duration),
    /// Mutual TLS on both ports.
    MutualTls,
}

/// The running nodes. Dropping the cluster kills them.
pub(crate) struct Cluster {
    processes: Processes,
    connectors: Connectors,
    /// Killed nodes are reaped only when the cluster is dropped, because waiting for them would stall the clients.
    killed: Vec<Node>,
}

/// The client addresses of the leader and of one follower.
pub(crate) struct Roles {
    pub(crate) leader: String,
    pub(crate) follower: String,
    pub(crate) term: u64,
}

impl Cluster {
    /// Starts the nodes with their data and logs in `directory`.
    /// The nodes inherit the environment, so variables such as `KV_CLIENT_THREADS` configure them.
    pub(crate) async fn start(
        program: &Program,
        directory: &Path,
        network: Network,
        flags: &[&str],
    ) -> Result<Self> {
        let (Program::Kvd(path) | Program::Etcd(path)) = program;
        let (directory, listening) = (directory.join(program.to_string()), free_addresses(2 * NODES));
        fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
        let mut processes = Processes::new(&Command::new(path), &directory, &listening, flags);
        let mut connectors = Connectors::plaintext();
        let mut scheme = "http";
        if matches!(network, Network::MutualTls) {
            let (host, _) = listening[0].split_once(':').expect("an address has a port");
            let files = certificates::create(&directory, host)?;
            connectors = Connectors::mutual_tls(&files)?;
            scheme = "https";
            for node in &mut processes.nodes {
                node.flags.extend(program.tls_flags(&files));
            }
        }
        let advertised = match network {
            Network::Delayed(delay) if !delay.is_zero() => relays(listening, delay).await?,
            _ => listening,
        };
        let (clients, peers) = advertised.split_at(NODES);
        for (at, node) in processes.nodes.iter_mut().enumerate() {
            let mut command = match program {
                Program::Kvd(_) => {
                    node.join = peers.join(",");
                    node.add_flags(&["--advertise-client", &clients[at], "--advertise-peer", &peers[at]]);
                    node.command()
                }
                Program::Etcd(_) => etcd_command(node, scheme, &clients[at], &peers[at], peers),
            };
            node.spawn(&mut command)?;
        }
        Ok(Self { processes, connectors, killed: Vec::new() })
    }

    /// Waits until all running nodes follow the same running leader.
    pub(crate) async fn roles(&self) -> Result<Roles> {
        let agreed = async {
            loop {
                match self.agreed_roles().await {
                    Some(roles) => return roles,
                    None => sleep(Duration::from_millis(50)).await,
                }
            }
        };
        let roles = timeout(ELECTION_LIMIT, agreed).await;
        roles.with_context(|| format!("the nodes have no leader after {ELECTION_LIMIT:?}"))
    }

    async fn agreed_roles(&self) -> Option<Roles> {
        let (mut leader, mut follower, mut view) = (None, None, None);
        for address in self.addresses() {
            let status = self.endpoint(address).status().await.ok()?;
            let own_view = (status.leader, status.raft_term);
            if *view.get_or_insert(own_view) != own_view {
                return None;
            }
            let role = if status.header?.member_id == status.leader { &mut leader } else { &mut follower };
            *role = Some(address.to_owned());
        }
        Some(Roles { leader: leader?, follower: follower?, term: view?.1 })
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = &str> {
        self.processes.nodes.iter().map(|node| node.client.as_str())
    }

    pub(crate) fn endpoint(&self, address: &str) -> Endpoint {
        Endpoint { address: address.to_owned(), connectors: self.connectors.clone() }
    }

    pub(crate) fn pid(&self, address: &str) -> Result<u32> {
        let pid = self.processes.nodes.iter().find(|node| node.client == address).map(Node::pid);
        pid.with_context(|| format!("no node is running at {address}"))
    }

    /// The CPU time of all nodes since their start.
    pub(crate) fn cpu(&self) -> Result<Duration> {
        self.addresses().map(|address| cpu::of_process(self.pid(address)?)).sum()
    }

    /// Waits until all nodes have applied the committed entries, and have finished their background work.
    pub(crate) async fn settle(&self) -> Result<()> {
        for address in self.addresses() {
            let node = self.endpoint(address);
            let read = async {
                while node.connect().await?.call::<_, ()>(RANGE, &get("/")).await.is_err() {
                    sleep(IDLE_PERIOD).await;
                }
                anyhow::Ok(())
            };
            let read = timeout(ELECTION_LIMIT, read).await;
            read.with_context(|| format!("{address} served no linearizable get within {ELECTION_LIMIT:?}"))??;
        }
        let began = Instant::now();
        while began.elapsed() < IDLE_LIMIT {
            let before = self.cpu()?;
            sleep(IDLE_PERIOD).await;
            if self.cpu()? <= before + IDLE_CPU {
                return Ok(());
            }
        }
        eprintln!("the nodes are still busy after {IDLE_LIMIT:?}, which can affect the figures");
        Ok(())
    }

    /// Kills the node with the client address `address`, as in a crash.
    pub(crate) fn kill(&mut self, address: &str) {
        for node in self.processes.nodes.extract_if(.., |node| node.client == address) {
            node.try_signal(Signal::KILL);
            self.killed.push(node);
        }
    }
}

/// Opens a plaintext gRPC connection.
pub(crate) async fn connect(address: &str) -> Result<Grpc> {
    Endpoint::plaintext(address).connect().await
}

/// Starts a delaying relay for each target, and returns the addresses of the relays.
async fn relays(targets: Vec<String>, delay: Duration) -> Result<Vec<String>> {
    let mut addresses = Vec::new();
    for target in targets {
        let relay = TcpListener::bind((unique_host(), 0)).await?;
        addresses.push(relay.local_addr()?.to_string());
        tokio::spawn(delay::relay(relay, target, delay));
    }
    Ok(addresses)
}

impl Program {
    fn tls_flags(&self, files: &PemFiles) -> Vec<String> {
        let ca = files.ca.display();
        let certificate = files.certificate.display();
        let key = files.key.display();
        let of_etcd_port = |prefix| {
            [
                format!("{prefix}trusted-ca-file={ca}"),
                format!("{prefix}cert-file={certificate}"),
                format!("{prefix}key-file={key}"),
                format!("{prefix}client-cert-auth"),
            ]
        };
        match self {
            Self::Kvd(_) => vec![
                format!("--tls-ca={ca}"),
                format!("--tls-cert={certificate}"),
                format!("--tls-key={key}"),
            ],
            Self::Etcd(_) => ["--", "--peer-"].map(of_etcd_port).concat(),
        }
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kvd(_) => "kvd",
            Self::Etcd(_) => "etcd",
        })
    }
}

/// `client`, `peer` and `peers` are the advertised addresses.
fn etcd_command(node: &Node, scheme: &str, client: &str, peer: &str, peers: &[String]) -> Command {
    let members: Vec<_> = (0..NODES).map(|at| format!("{}={scheme}://{}", name(at), peers[at])).collect();
    // etcd advises against serving gRPC and HTTP on one port. No workload sends HTTP requests to etcd.
    let http = free_addresses(1).remove(0);
    let mut command = Command::new(node.program.get_program());
    command.args(["--name", &node.name, "--initial-cluster", &members.join(",")]);
    command.arg("--data-dir").arg(&node.dir).args(&node.flags).args([
        format!("--listen-client-urls={scheme}://{}", node.client),
        format!("--listen-client-http-urls={scheme}://{http}"),
        format!("--advertise-client-urls={scheme}://{client}"),
        format!("--listen-peer-urls={scheme}://{}", node.peer),
        format!("--initial-advertise-peer-urls={scheme}://{peer}"),
    ]);
    command
}
