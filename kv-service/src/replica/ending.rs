//! Watches the replica's Raft task: records why it exited, and waits until the port and data directory are released.

use std::any::Any;
use std::io;
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use raft_core::error::Halt;
use raft_core::fs::LOCK_FILE;
use raft_core::node::NodeTask;
use raft_core::types::LogIndex;
use raft_net::connector::{Accepted, Listener};
use tokio::sync::{oneshot, watch};
use tokio::task::{AbortHandle, JoinError, JoinHandle};
use tokio::time::sleep;

use crate::node::data_dir::{SNAPSHOTS, is_locked};

/// Why a replica has stopped by itself. See [`Replica::stopped`](super::Replica::stopped).
#[derive(Clone, Debug, thiserror::Error)]
#[error("the replica has stopped: {reason}")]
#[non_exhaustive]
pub struct Stopped {
    /// A human-readable reason.
    pub reason: String,
    /// The typed reason, if the Raft node halted.
    pub halt: Option<Halt>,
}

pub(super) fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

pub(super) struct ExitWatcher {
    node: AbortHandle,
    watcher: JoinHandle<Result<Result<(), Halt>, Box<dyn Any + Send>>>,
    stopped: watch::Receiver<Option<Stopped>>,
    port_closed: oneshot::Receiver<()>,
}

impl ExitWatcher {
    /// `applied` returns the last applied index. `shutdown_reason` returns the reason if the replica initiated its own shutdown.
    pub(super) fn watch(
        task: NodeTask,
        port_closed: oneshot::Receiver<()>,
        applied: impl FnOnce() -> LogIndex + Send + 'static,
        shutdown_reason: impl FnOnce() -> Option<String> + Send + 'static,
    ) -> Self {
        let (node, (sender, stopped)) = (task.abort_handle(), watch::channel(None));
        let watcher = tokio::spawn(async move {
            let (result, panic) = match task.await.map_err(JoinError::try_into_panic) {
                Ok(result) => (result, None),
                Err(Ok(panic)) => (Ok(()), Some(panic)),
                Err(Err(_dropped)) => return Ok(Ok(())),
            };
            let halt = result.clone().err();
            let panic_reason = panic
                .as_deref()
                .map(|panic| format!("a panic after entry {}: {}", applied(), panic_message(panic)));
            let reason = halt.as_ref().map(Halt::to_string).or(panic_reason).or_else(shutdown_reason);
            reason.iter().for_each(|reason| tracing::error!("the replica has stopped: {reason}"));
            let reason = reason.unwrap_or_else(|| "the application shut the node down".to_owned());
            sender.send_replace(Some(Stopped { reason, halt }));
            panic.map_or(Ok(result), Err)
        });
        Self { node, watcher, stopped, port_closed }
    }

    pub(super) fn kill(&self) {
        self.node.abort();
    }

    pub(super) fn reason(&self) -> Option<Stopped> {
        self.stopped.borrow().clone()
    }

    pub(super) async fn stopped(&self) -> Stopped {
        let stopped =
            self.stopped.clone().wait_for(Option::is_some).await.ok().and_then(|stopped| stopped.clone());
        stopped.unwrap_or_else(|| Stopped { reason: "the Tokio runtime shut down".to_owned(), halt: None })
    }

    /// Waits for the node to exit, and for the transport to release the port and the snapshots in `dir`.
    pub(super) async fn finish(&mut self, dir: &Path) -> Result<(), Halt> {
        let result = (&mut self.watcher).await;
        _ = (&mut self.port_closed).await;
        while is_locked(&dir.join(SNAPSHOTS).join(LOCK_FILE)).unwrap_or(false) {
            sleep(Duration::from_millis(1)).await;
        }
        result.unwrap_or(Ok(Ok(()))).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// Wraps the listener, and returns a receiver that completes once its port is closed.
pub(super) fn notify_on_close(inner: Box<dyn Listener>) -> (Box<dyn Listener>, oneshot::Receiver<()>) {
    let (_open, closed) = oneshot::channel();
    (Box::new(NotifyingListener { inner, _open }), closed)
}

/// Fields drop in declaration order, so the port closes before the receiver is notified.
struct NotifyingListener {
    inner: Box<dyn Listener>,
    _open: oneshot::Sender<()>,
}

#[async_trait]
impl Listener for NotifyingListener {
    async fn accept(&mut self) -> io::Result<Accepted> {
        self.inner.accept().await
    }
}
