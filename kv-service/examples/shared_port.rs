//! Three servers, each with a single port for its clients and for two Raft groups. Each group replicates one counter.
//! Run it with `cargo run -p kv-service --example shared_port`
//!
//! The first two bytes of a connection name the protocol and the group. With HTTP, an `Upgrade` request does the same.

use std::error::Error;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use kv_service::replica::{
    Accepted, Application, BoxStream, Connector, Consistency, Listener, LogIndex, Options, Replica,
    ReplicaBuilder, Simple,
};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;
type Node = Replica<Simple<Counter>>;

const RAFT: u8 = b'R';
const ADD: u8 = b'A';
const FIRST_GROUP: u8 = 0;
const SECOND_GROUP: u8 = 1;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Counter(i64);

impl Application for Counter {
    type Command = i64;
    type Reply = i64;

    fn apply(&mut self, delta: i64) -> i64 {
        self.0 += delta;
        self.0
    }
}

/// Opens a connection to the application's port of another replica.
struct Dial {
    group: u8,
}

#[async_trait]
impl Connector for Dial {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        Ok(Box::new(open(address, RAFT, self.group).await?))
    }
}

async fn open(address: &str, protocol: u8, group: u8) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    stream.write_all(&[protocol, group]).await?;
    Ok(stream)
}

/// The connections that the application has passed on to its replica.
struct Passed(mpsc::Receiver<Accepted>);

#[async_trait]
impl Listener for Passed {
    async fn accept(&mut self) -> io::Result<Accepted> {
        self.0.recv().await.ok_or_else(|| io::Error::other("the application has closed its port"))
    }
}

/// One server's replica of a group.
#[derive(Clone)]
struct Group {
    node: Arc<Node>,
    peers: mpsc::Sender<Accepted>,
}

impl Group {
    async fn start(mut options: Options, group: u8) -> Result<Self> {
        options.dir.push(format!("group-{group}"));
        // Frequent snapshots and a short log make a replica that was away need a snapshot.
        options.snapshots.every_bytes = 1024;
        options.snapshots.alignment = 1;
        options.raft.retained_entries = 0;
        let (peers, passed) = mpsc::channel(16);
        let mut builder = ReplicaBuilder::new(options).listener(Passed(passed)).connector(Dial { group });
        // Each group preallocates two log segments, of 64 MiB by default.
        builder.extra.log.segment_bytes = 1 << 20;
        let node = builder.start(Counter::default()).await?;
        Ok(Self { node: Arc::new(node), peers })
    }
}

struct Server {
    node: Arc<Node>,
    second_node: Arc<Node>,
    port: JoinHandle<()>,
}

impl Server {
    async fn start(options: Options) -> Result<Self> {
        let port = TcpListener::bind(options.address.as_str()).await?;
        let first = Group::start(options.clone(), FIRST_GROUP).await?;
        let second = Group::start(options, SECOND_GROUP).await?;
        let port = tokio::spawn(accept(port, [first.clone(), second.clone()]));
        Ok(Self { node: first.node, second_node: second.node, port })
    }

    async fn stop(self) -> Result<()> {
        self.port.abort();
        _ = self.port.await;
        for node in [self.node, self.second_node] {
            node.stop_shared().await?;
        }
        Ok(())
    }

    /// The entry before the first one in the first group's log, and the last one.
    async fn log(&self) -> Result<(LogIndex, LogIndex)> {
        let status = self.node.node().status().await.ok_or("the replica has stopped")?;
        Ok((status.raft.base.index, status.raft.last.index))
    }
}

async fn accept(port: TcpListener, groups: [Group; 2]) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = port.accept().await {
        while connections.try_join_next().is_some() {}
        connections.spawn(serve(stream, groups.clone()));
    }
}

async fn serve(mut stream: TcpStream, groups: [Group; 2]) -> Result<()> {
    stream.set_nodelay(true)?;
    let protocol = stream.read_u8().await?;
    let group = stream.read_u8().await?;
    let Group { node, peers } = groups.get(usize::from(group)).ok_or("no such group")?;
    match protocol {
        RAFT => {
            let remote = stream.peer_addr()?.to_string();
            peers.send(Accepted::new(stream, remote)).await.map_err(|_| "the replica has stopped")?;
        }
        ADD => {
            let sum = node.execute(&stream.read_i64().await?).await?;
            stream.write_i64(sum).await?;
        }
        _ => {}
    }
    Ok(())
}

/// A client of the application.
async fn add(server: &Options, group: u8, delta: i64) -> Result<i64> {
    let mut stream = open(server.address.as_str(), ADD, group).await?;
    stream.write_i64(delta).await?;
    Ok(stream.read_i64().await?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let options = Options::on_loopback(dir.path(), 3)?;
    let mut servers = Vec::new();
    for options in &options {
        servers.push(Server::start(options.clone()).await?);
    }
    println!("three replicas share their ports: {}", add(&options[2], FIRST_GROUP, 5).await?);
    println!("a second group counts on its own: {}", add(&options[2], SECOND_GROUP, 100).await?);

    let third = servers.remove(2);
    let (_, last) = third.log().await?;
    third.stop().await?;
    for server in &servers {
        while server.log().await?.0.0 <= last.0 + 10 {
            add(&options[0], FIRST_GROUP, 1).await?;
            add(&options[1], FIRST_GROUP, -1).await?;
        }
    }
    let third = Server::start(options[2].clone()).await?;
    let sum = third.node.read(Consistency::Linearizable, |counter| counter.0).await?;
    println!("the third one restarts, and reads from a snapshot: {sum}");
    println!("its clients write again: {}", add(&options[2], FIRST_GROUP, 2).await?);
    Ok(())
}
