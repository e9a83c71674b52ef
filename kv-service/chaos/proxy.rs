//! A TCP proxy that can forget its flows, as a NAT or firewall behind a sidecar does.
//!
//! The sockets of a forgotten flow stay open, so the kernel still acknowledges data and TCP keepalives. Only the
//! nodes themselves can notice that nothing arrives.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

/// One sender per proxied connection. Sending on it makes the proxy stop relaying that connection.
type Flows = Arc<Mutex<Vec<oneshot::Sender<()>>>>;

/// Dropping the proxy closes all its sockets.
pub(crate) struct Proxy {
    /// The proxy has its own thread, so that busy clients do not delay heartbeats.
    runtime: Runtime,
    flows: Flows,
}

impl Proxy {
    pub(crate) fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_io().build()?;
        Ok(Self { runtime, flows: Flows::default() })
    }

    /// Relays connections from a new port on `host` to `target`. Returns the address of that port.
    pub(crate) fn listen(&self, host: &str, target: String) -> io::Result<SocketAddr> {
        let listener = self.runtime.block_on(TcpListener::bind((host, 0)))?;
        let address = listener.local_addr()?;
        self.runtime.spawn(accept(listener, target, Arc::clone(&self.flows)));
        Ok(address)
    }

    /// Forgets each open flow for which `is_chosen` returns `true`, and returns their number.
    pub(crate) fn forget(&self, mut is_chosen: impl FnMut() -> bool) -> usize {
        let mut flows = self.flows.lock().expect("no code panics with this lock");
        flows.extract_if(.., |_| is_chosen()).filter_map(|flow| flow.send(()).ok()).count()
    }
}

async fn accept(listener: TcpListener, target: String, flows: Flows) -> io::Result<()> {
    loop {
        let (caller, _) = listener.accept().await?;
        let (flow, forgotten) = oneshot::channel();
        flows.lock().expect("no code panics with this lock").push(flow);
        tokio::spawn(relay(caller, target.clone(), forgotten));
    }
}

async fn relay(mut caller: TcpStream, target: String, forgotten: oneshot::Receiver<()>) -> io::Result<()> {
    let mut node = TcpStream::connect(target).await?;
    caller.set_nodelay(true)?;
    node.set_nodelay(true)?;
    tokio::select! {
        biased;
        _ = forgotten => pending().await,
        copied = copy_bidirectional(&mut caller, &mut node) => copied.map(drop),
    }
}
