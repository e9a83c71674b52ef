//! Catches SIGINT and SIGTERM so that `kvctl` can close its sessions before exiting.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{RwLock, RwLockWriteGuard};

/// Locked while a receiver from [`Signals::exclusive`] exists.
static EXCLUSIVE: RwLock<()> = RwLock::const_new(());

/// Receives SIGINT and SIGTERM.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    exclusive: Option<RwLockWriteGuard<'static, ()>>,
}

/// The signal that stopped the command. In-flight requests may or may not be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Stopped {
    /// SIGINT (Ctrl-C).
    #[error("interrupted; requests in progress may or may not be applied")]
    Interrupted,
    /// SIGTERM.
    #[error("terminated; requests in progress may or may not be applied")]
    Terminated,
}

impl Signals {
    pub(crate) fn new() -> io::Result<Self> {
        let (interrupt, terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        Ok(Self { interrupt, terminate, exclusive: None })
    }

    /// Creates a receiver that has priority over all other receivers. Their calls to `next` do not return until this
    /// one is dropped, even if a signal has arrived. This keeps `kvctl shell` from exiting while the `lock` command
    /// waits for its child process.
    pub(crate) async fn exclusive() -> io::Result<Self> {
        Ok(Self { exclusive: Some(EXCLUSIVE.write().await), ..Self::new()? })
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) -> Stopped {
        let stopped = tokio::select! {
            _ = self.interrupt.recv() => Stopped::Interrupted,
            _ = self.terminate.recv() => Stopped::Terminated,
        };
        if self.exclusive.is_none() && EXCLUSIVE.try_read().is_err() {
            drop(EXCLUSIVE.read().await);
        }
        stopped
    }
}
