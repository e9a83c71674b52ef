//! Watches the replica's Raft task: records why it exited, and waits until the port and data directory are released.

use std::any::Any;
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{io, mem};

use async_trait::async_trait;
use kv_service_node::data_dir::{SNAPSHOTS, is_locked};
use parking_lot::Mutex;
use raft_core::error::{Halt, ReadError};
use raft_core::fs::LOCK_FILE;
use raft_core::node::NodeTask;
use raft_core::types::LogIndex;
use raft_net::connector::{Accepted, Listener};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinError};
use tokio::time::sleep;

/// Why a replica has stopped. See [`Replica::stopped`](super::Replica::stopped).
#[derive(Clone, Debug, thiserror::Error)]
#[error("the replica has stopped: {reason}")]
#[non_exhaustive]
pub struct Stopped {
    /// A human-readable reason.
    pub reason: String,
    /// The typed reason, if the Raft node halted.
    pub halt: Option<Halt>,
    /// Whether [`stop_shared`](super::Replica::stop_shared) has stopped the replica, and nothing has failed.
    pub is_orderly: bool,
}

pub(super) fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

#[derive(Clone)]
pub(super) struct ExitWatcher {
    node: AbortHandle,
    stopped: watch::Receiver<Option<Stopped>>,
    /// The panic that ended the node's task. Set before `stopped`.
    panic: Arc<Mutex<Option<Box<dyn Any + Send>>>>,
}

impl ExitWatcher {
    /// `applied` returns the last applied index. `shutdown_reason` returns the reason if the replica initiated its own shutdown.
    pub(super) fn watch(
        task: NodeTask,
        applied: impl FnOnce() -> LogIndex + Send + 'static,
        shutdown_reason: impl FnOnce() -> Option<String> + Send + 'static,
    ) -> Self {
        let (node, (sender, stopped)) = (task.abort_handle(), watch::channel(None));
        let watcher = Self { node, stopped, panic: Arc::default() };
        let stored_panic = Arc::clone(&watcher.panic);
        tokio::spawn(async move {
            let (result, panic) = match task.await.map_err(JoinError::try_into_panic) {
                Ok(result) => (result, None),
                Err(Ok(panic)) => (Ok(()), Some(panic)),
                Err(Err(_dropped)) => return,
            };
            let halt = result.err();
            let panic_reason = panic
                .as_deref()
                .map(|panic| format!("a panic after entry {}: {}", applied(), panic_message(panic)));
            let reason = halt.as_ref().map(Halt::to_string).or(panic_reason).or_else(shutdown_reason);
            reason.iter().for_each(|reason| tracing::error!("the replica has stopped: {reason}"));
            let is_orderly = reason.is_none();
            let reason = reason.unwrap_or_else(|| "the application shut the node down".to_owned());
            *stored_panic.lock() = panic;
            sender.send_replace(Some(Stopped { reason, halt, is_orderly }));
        });
        watcher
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
        stopped.unwrap_or_else(|| Stopped {
            reason: "the Tokio runtime shut down".to_owned(),
            halt: None,
            is_orderly: false,
        })
    }

    /// Runs `work`, unless the node exits first.
    pub(super) async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Result<T, ReadError> {
        tokio::select! {
            biased;
            done = work => Ok(done),
            _ = self.stopped() => Err(ReadError::Stopped),
        }
    }

    /// Waits for the node to exit, and returns whether it neither halted nor panicked.
    pub(super) async fn is_clean(&self) -> bool {
        self.stopped().await.halt.is_none() && self.panic.lock().is_none()
    }

    /// Waits for the node to exit, and propagates its panic. Only the first caller gets the panic's payload, and later
    /// callers get its message.
    pub(super) async fn result(&self) -> Result<(), Halt> {
        let halt = self.stopped().await.halt;
        if let Some(panic) = &mut *self.panic.lock() {
            let message = Box::new(panic_message(&**panic).to_owned());
            resume_unwind(mem::replace(panic, message));
        }
        halt.map_or(Ok(()), Err)
    }
}

/// Waits until the transport has released the snapshots in the data directory `dir`.
pub(super) async fn wait_for_snapshot_store(dir: &Path) {
    while is_locked(&dir.join(SNAPSHOTS).join(LOCK_FILE)).unwrap_or(false) {
        sleep(Duration::from_millis(1)).await;
    }
}

/// Tells when the replica's port is closed. The transport drops the listener in a task, some time after its own drop.
#[derive(Clone, Default)]
pub(super) struct PortWatcher(watch::Sender<()>);

impl PortWatcher {
    pub(super) fn watch(&self, inner: Box<dyn Listener>) -> Box<dyn Listener> {
        Box::new(NotifyingListener { inner, _open: self.0.subscribe() })
    }

    /// Waits until the watched listener, if there is one, has been dropped.
    pub(super) async fn closed(&self) {
        self.0.closed().await;
    }
}

/// Fields drop in declaration order, so the port closes before the watcher is notified.
struct NotifyingListener {
    inner: Box<dyn Listener>,
    _open: watch::Receiver<()>,
}

#[async_trait]
impl Listener for NotifyingListener {
    async fn accept(&mut self) -> io::Result<Accepted> {
        self.inner.accept().await
    }
}
