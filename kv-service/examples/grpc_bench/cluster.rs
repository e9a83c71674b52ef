//! Starts three processes of kvd or etcd, and finds their leader.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use kv_client::etcd::etcdserverpb::{StatusRequest, StatusResponse};
use kv_client::grpc::Grpc;
use raft_net::connector::TcpConnector;
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::delay;

const NODES: usize = 3;

/// Outgoing connections use 127.0.0.1, so they cannot take a port of this host before its node starts.
const ANY_PORT: &str = "127.0.0.2:0";

/// The time limit for starting a cluster or electing a leader.
const ELECTION_LIMIT: Duration = Duration::from_secs(30);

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
#[derive(Debug, PartialEq, Eq)]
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
    pub(crate) async fn start(program: &Program, folder: &Path, delay: Duration) -> Result<Self> {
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
            command.stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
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
            let node = connect(address).await.ok()?;
            let status: StatusResponse =
                node.call("etcdserverpb.Maintenance/Status", &StatusRequest {}).await.ok()?;
            let own_view = (status.leader, status.raft_term);
            if *view.get_or_insert(own_view) != own_view {
                return None;
            }
            let role = if status.header?.member_id == status.leader { &mut leader } else { &mut follower };
            *role = Some(address.clone());
        }
        Some(Roles { leader: leader?, follower: follower?, term: view?.1 })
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

impl Program {
    fn node_name(&self, index: usize) -> String {
        match self {
            Self::Kvd(_) => format!("kvd{}", index + 1),
            Self::Etcd(_) => format!("etcd{}", index + 1),
        }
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
