//! Starts three processes of kvd or etcd, and finds their leader.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use kv_client::etcd::etcdserverpb::{StatusRequest, StatusResponse};
use kv_client::grpc::Grpc;
use raft_net::connector::TcpConnector;
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

use crate::requests::{RANGE, get};
use crate::{cpu, delay};

const NODES: usize = 3;

/// Outgoing connections use 127.0.0.1, so they cannot take a port of this host before its node starts.
const ANY_PORT: &str = "127.0.0.2:0";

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

/// The running nodes. Dropping the cluster kills them.
pub(crate) struct Cluster {
    /// The client address and the process of each node.
    nodes: Vec<(String, Child)>,
}

/// The client addresses of the leader and of one follower.
pub(crate) struct Roles {
    pub(crate) leader: String,
    pub(crate) follower: String,
    pub(crate) term: u64,
}

/// A port of a node.
struct Port {
    listening: String,
    /// The address that the other nodes call.
    advertised: String,
}

impl Cluster {
    /// Starts the nodes with their data and logs in `folder`. Messages between the nodes need `delay`.
    /// The nodes inherit the environment, so variables such as `KV_CLIENT_THREADS` configure them.
    pub(crate) async fn start(
        program: &Program,
        folder: &Path,
        delay: Duration,
        flags: &[&str],
    ) -> Result<Self> {
        let (mut reserved, mut clients, mut peers) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..NODES {
            clients.push(Port::reserve(delay, &mut reserved).await?);
            peers.push(Port::reserve(delay, &mut reserved).await?);
        }
        drop(reserved);
        let mut nodes = Vec::new();
        for (index, client) in clients.into_iter().enumerate() {
            let data = folder.join(program.node_name(index));
            let log = File::create(data.with_extension("log")).context("cannot create the log of a node")?;
            let mut command = program.command(index, &data, &client, &peers);
            command.args(flags).stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
            let process = command.spawn().with_context(|| format!("cannot start {:?}", command.as_std()))?;
            nodes.push((client.listening, process));
        }
        Ok(Self { nodes })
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
        for (address, _) in &self.nodes {
            let status = status(address).await.ok()?;
            let own_view = (status.leader, status.raft_term);
            if *view.get_or_insert(own_view) != own_view {
                return None;
            }
            let role = if status.header?.member_id == status.leader { &mut leader } else { &mut follower };
            *role = Some(address.clone());
        }
        Some(Roles { leader: leader?, follower: follower?, term: view?.1 })
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = &str> {
        self.nodes.iter().map(|(address, _)| address.as_str())
    }

    pub(crate) fn pid(&self, address: &str) -> Result<u32> {
        let pid = self.nodes.iter().find(|(own, _)| own == address).and_then(|(_, process)| process.id());
        pid.with_context(|| format!("no node runs at {address}"))
    }

    /// The processor time of all nodes since their start.
    pub(crate) fn cpu(&self) -> Result<Duration> {
        self.addresses().map(|address| cpu::of_process(self.pid(address)?)).sum()
    }

    /// Waits until all nodes have applied the committed entries, and have finished their background work.
    pub(crate) async fn settle(&self) -> Result<()> {
        for address in self.addresses() {
            let read = async {
                while connect(address).await?.call::<_, ()>(RANGE, &get("/")).await.is_err() {
                    sleep(IDLE_PERIOD).await;
                }
                anyhow::Ok(())
            };
            let read = timeout(ELECTION_LIMIT, read).await;
            read.with_context(|| format!("{address} serves no linearizable get for {ELECTION_LIMIT:?}"))??;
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

    /// Kills the nodes, and waits until they have ended.
    pub(crate) async fn stop(self) -> Result<()> {
        for (address, mut process) in self.nodes {
            process.kill().await.with_context(|| format!("cannot kill the node at {address}"))?;
        }
        Ok(())
    }

    /// Kills the node with the client address `address`, as in a crash.
    pub(crate) fn kill(&mut self, address: &str) {
        self.nodes.retain(|(own, _)| own != address);
    }
}

/// Opens a gRPC connection.
pub(crate) async fn connect(address: &str) -> Result<Grpc> {
    let node = Grpc::connect(&TcpConnector, address).await;
    node.with_context(|| format!("cannot connect to {address}"))
}

pub(crate) async fn status(address: &str) -> Result<StatusResponse> {
    let status = connect(address).await?.call("etcdserverpb.Maintenance/Status", &StatusRequest {}).await;
    status.with_context(|| format!("cannot read the status of {address}"))
}

impl Port {
    /// Gets a port from the operating system. Its listener in `reserved` keeps it from being chosen twice.
    async fn reserve(delay: Duration, reserved: &mut Vec<TcpListener>) -> Result<Self> {
        let listener = TcpListener::bind(ANY_PORT).await?;
        let listening = listener.local_addr()?.to_string();
        reserved.push(listener);
        if delay.is_zero() {
            return Ok(Self { advertised: listening.clone(), listening });
        }
        let relay = TcpListener::bind(ANY_PORT).await?;
        let advertised = relay.local_addr()?.to_string();
        tokio::spawn(delay::relay(relay, listening.clone(), delay));
        Ok(Self { listening, advertised })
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

impl Program {
    fn node_name(&self, index: usize) -> String {
        format!("{self}{}", index + 1)
    }

    fn command(&self, index: usize, data: &Path, client: &Port, peers: &[Port]) -> Command {
        let (Self::Kvd(path) | Self::Etcd(path)) = self;
        let (mut command, name, peer) = (Command::new(path), self.node_name(index), &peers[index]);
        match self {
            Self::Kvd(_) => {
                let members: Vec<_> = peers.iter().map(|peer| peer.advertised.as_str()).collect();
                command.args(["run", "--name", &name, "--join", &members.join(",")]).arg("--dir").arg(data);
                command.args(["--client", &client.listening, "--advertise-client", &client.advertised]);
                command.args(["--peer", &peer.listening, "--advertise-peer", &peer.advertised]);
            }
            Self::Etcd(_) => {
                let member = |at: usize| format!("{}=http://{}", self.node_name(at), peers[at].advertised);
                let members: Vec<_> = (0..peers.len()).map(member).collect();
                command.args(["--name", &name, "--initial-cluster", &members.join(",")]);
                command.arg("--data-dir").arg(data).args([
                    format!("--listen-client-urls=http://{}", client.listening),
                    format!("--advertise-client-urls=http://{}", client.advertised),
                    format!("--listen-peer-urls=http://{}", peer.listening),
                    format!("--initial-advertise-peer-urls=http://{}", peer.advertised),
                ]);
            }
        }
        command
    }
}
