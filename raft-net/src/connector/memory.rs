//! Byte streams inside one process, for tests and simulation. They use no sockets.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc;

use super::{Accepted, BoxStream, Connector, Listener};

/// Bytes that a stream buffers in each direction. When the buffer is full, writes wait.
const STREAM_BYTES: usize = 64 * 1024;
/// Maximum number of streams that wait to be accepted. When there are more, `connect` waits.
const BACKLOG: usize = 128;

type Backlog = mpsc::Sender<DuplexStream>;

/// A network of named listeners. Clones share the same listeners.
#[derive(Clone, Debug, Default)]
pub struct MemoryNetwork {
    listeners: Arc<Mutex<BTreeMap<String, Backlog>>>,
}

impl MemoryNetwork {
    /// Creates a network without listeners.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Listens on `address`, which can be any text. Replaces an earlier listener at this address.
    ///
    /// # Panics
    /// If another thread has panicked while it used this network.
    #[must_use]
    pub fn listen(&self, address: &str) -> MemoryListener {
        let (backlog, incoming) = mpsc::channel(BACKLOG);
        let mut listeners = self.listeners.lock();
        listeners.insert(address.to_owned(), backlog);
        MemoryListener { address: address.to_owned(), incoming }
    }
}

#[async_trait]
impl Connector for MemoryNetwork {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
        let backlog = {
            let listeners = self.listeners.lock();
            listeners.get(address).cloned().ok_or_else(refused)?
        };
        let (client, server) = duplex(STREAM_BYTES);
        backlog.send(server).await.map_err(|_listener_gone| refused())?;
        Ok(Box::new(client))
    }
}

/// Accepts the streams to one address of a [`MemoryNetwork`].
#[derive(Debug)]
pub struct MemoryListener {
    address: String,
    incoming: mpsc::Receiver<DuplexStream>,
}

#[async_trait]
impl Listener for MemoryListener {
    async fn accept(&mut self) -> io::Result<Accepted> {
        let stream = self.incoming.recv().await.ok_or(io::ErrorKind::NotConnected)?;
        Ok(Accepted::new(stream, format!("a caller of {}", self.address)))
    }
}
