//! A misbehaving client for isolation tests. Each method of [`Noise`] sends one kind of abusive traffic, which must not
//! harm the node's other clients.
//!
//! The methods in `hoarding` consume memory and connections, and those in `work` consume CPU time.

mod hoarding;
pub(crate) mod requests;
mod work;

use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::http2::{Connection, Mode};
use super::socket::Socket;

/// More could overflow the node's listen queue.
const MAX_CONCURRENT_CONNECTS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Grpc,
    Native,
    /// The JSON gateway, over HTTP/1.1.
    Json,
}

/// A misbehaving client of one node. Its connections stay open until the caller drops it.
pub(crate) struct Noise {
    address: String,
    /// The timeout of each method.
    timeout: Duration,
    sent: AtomicUsize,
    connecting: Semaphore,
    sockets: Mutex<Vec<Socket>>,
    readers: Mutex<JoinSet<io::Result<()>>>,
}

impl Noise {
    pub(crate) fn new(address: &str, timeout: Duration) -> Self {
        Self {
            address: address.to_owned(),
            timeout,
            sent: AtomicUsize::new(0),
            connecting: Semaphore::new(MAX_CONCURRENT_CONNECTS),
            sockets: Mutex::default(),
            readers: Mutex::default(),
        }
    }

    /// Returns the number of requests that the client has begun.
    pub(crate) fn sent(&self) -> usize {
        self.sent.load(Relaxed)
    }

    /// Returns the number of connections that the client holds, including those that the node has closed.
    pub(crate) fn connections(&self) -> usize {
        self.sockets.lock().expect("no code panics with this lock").len()
    }

    fn count_request(&self) {
        self.sent.fetch_add(1, Relaxed);
    }

    async fn connect(&self) -> io::Result<Socket> {
        let _permit = self.connecting.acquire().await;
        Ok(self.hold(Socket::connect_without_linger(&self.address).await?))
    }

    async fn connect_http2(&self, mode: Mode) -> io::Result<Connection> {
        let _permit = self.connecting.acquire().await;
        Connection::start(self.hold(Socket::connect_without_linger(&self.address).await?), mode).await
    }

    fn hold(&self, socket: Socket) -> Socket {
        self.sockets.lock().expect("no code panics with this lock").push(socket.clone());
        socket
    }

    /// Runs `reader` until the caller drops the client.
    fn keep_reading(&self, reader: impl Future<Output = io::Result<()>> + Send + 'static) {
        self.readers.lock().expect("no code panics with this lock").spawn(reader);
    }

    /// Runs all connections until the timeout, and returns the results of those that succeed. Failures are expected,
    /// because the node may stall or close an abusive connection.
    async fn run_all<T>(&self, all: impl Iterator<Item = impl Future<Output = io::Result<T>>>) -> Vec<T> {
        let results = join_all(all.map(|connection| timeout(self.timeout, connection))).await;
        results.into_iter().flatten().flatten().collect()
    }
}

/// Raises this process's limit of open files as far as possible. Returns the new limit.
pub(crate) fn raise_descriptor_limit() -> io::Result<u64> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    Ok(maximum.unwrap_or(u64::MAX))
}
