//! Three replicas of a counter that use no port of their own: Raft shares the port of the application's protocol.
//! Run it with `cargo run -p kv-service --example shared_port`
//!
//! The first byte of a connection says what follows. With HTTP, an `Upgrade` request does the same.

use std::error::Error;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use kv_service::replica::{
    Accepted, Application, BoxStream, Connector, Consistency, ExtraOptions, Listener, LogIndex, Options,
    Replica, Simple,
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
struct Dial;

#[async_trait]
impl Connector for Dial {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        Ok(Box::new(open(address, RAFT).await?))
    }
}

async fn open(address: &str, protocol: u8) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    stream.write_u8(protocol).await?;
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

struct Server {
    node: Arc<Node>,
    port: JoinHandle<()>,
}

impl Server {
    async fn start(mut options: Options) -> Result<Self> {
        // Frequent snapshots and a short log make a replica that was away need a snapshot.
        options.snapshots.every_bytes = 1024;
        options.snapshots.alignment = 1;
        options.raft.retained_entries = 0;
        let port = TcpListener::bind(options.address.as_str()).await?;
        let (peers, passed) = mpsc::channel(16);
        let extra = ExtraOptions::default().with_connector(Dial);
        let node = Replica::start_on(Passed(passed), options, extra, Simple(Counter::default())).await?;
        let node = Arc::new(node);
        let port = tokio::spawn(accept(port, Arc::clone(&node), peers));
        Ok(Self { node, port })
    }

    async fn stop(self) -> Result<()> {
        self.port.abort();
        _ = self.port.await;
        while Arc::strong_count(&self.node) > 1 {
            tokio::task::yield_now().await;
        }
        Ok(Arc::into_inner(self.node).ok_or("the replica is in use")?.stop().await?)
    }

    /// The entry before the first one of the log, and the last one.
    async fn log(&self) -> Result<(LogIndex, LogIndex)> {
        let status = self.node.node().status().await.ok_or("the replica has stopped")?;
        Ok((status.raft.base.index, status.raft.last.index))
    }
}

async fn accept(port: TcpListener, node: Arc<Node>, peers: mpsc::Sender<Accepted>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = port.accept().await {
        while connections.try_join_next().is_some() {}
        connections.spawn(serve(stream, Arc::clone(&node), peers.clone()));
    }
}

async fn serve(mut stream: TcpStream, node: Arc<Node>, peers: mpsc::Sender<Accepted>) -> Result<()> {
    stream.set_nodelay(true)?;
    match stream.read_u8().await? {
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
async fn add(server: &Options, delta: i64) -> Result<i64> {
    let mut stream = open(server.address.as_str(), ADD).await?;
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
    println!("three replicas share their ports: {}", add(&options[2], 5).await?);

    let third = servers.remove(2);
    let (_, last) = third.log().await?;
    third.stop().await?;
    for server in &servers {
        while server.log().await?.0.0 <= last.0 + 10 {
            add(&options[0], 1).await?;
            add(&options[1], -1).await?;
        }
    }
    let third = Server::start(options[2].clone()).await?;
    let sum = third.node.read(Consistency::Linearizable, |counter| counter.0).await?;
    println!("the third one restarts, and reads from a snapshot: {sum}");
    println!("its clients write again: {}", add(&options[2], 2).await?);
    Ok(())
}
