//! Closes the client port while the node is removed from its cluster, because many proxies check only whether a port
//! accepts connections.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use raft_net::connector::{Accepted, Listener};
use raft_net::tls::Tls;
use tokio::time::sleep;

use super::listen;
use crate::config::listen::Port;
use crate::service::Health;

/// The delay before another attempt to bind a port that some other process has taken meanwhile.
const BIND_BACKOFF: Duration = Duration::from_secs(5);

pub(super) struct ClientPort {
    /// `None` while the port is closed.
    pub(super) sockets: Option<Box<dyn Listener>>,
    pub(super) health: Health,
    /// The settings, without port 0.
    pub(super) port: Port,
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) socket_mode: Option<u32>,
}

#[async_trait]
impl Listener for ClientPort {
    async fn accept(&mut self) -> io::Result<Accepted> {
        loop {
            if let Some(sockets) = &mut self.sockets {
                tokio::select! {
                    biased;
                    _ = self.health.wait_for(|now| now.is_removed) => self.sockets = None,
                    accepted = sockets.accept() => return accepted,
                }
            }
            self.health.wait_for(|now| !now.is_removed).await;
            match listen(&self.port, self.tls.as_ref(), self.socket_mode, &mut Vec::new()).await {
                Ok(sockets) => self.sockets = Some(sockets),
                Err(error) => {
                    tracing::error!("{error}; this node is a member again, and keeps trying");
                    sleep(BIND_BACKOFF).await;
                }
            }
        }
    }
}
