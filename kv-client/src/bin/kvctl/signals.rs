//! Handles the signals that stop the program. After a signal, the program closes its sessions
//! before it ends.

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

/// The program has received a signal. The cluster may or may not apply the requests in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Stopped {
    /// The signal SIGINT, which Ctrl-C sends.
    #[error("interrupted; requests in progress may or may not be applied")]
    Interrupted,
    /// The signal SIGTERM.
    #[error("terminated; requests in progress may or may not be applied")]
    Terminated,
}

impl Signals {
    pub(crate) fn new() -> io::Result<Self> {
        let (interrupt, terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        Ok(Self { interrupt, terminate, exclusive: None })
    }

    /// Creates a receiver that has priority over all other `Signals` values. Their calls of `next` wait until
    /// this receiver is dropped, even if a signal has arrived. This keeps `kvctl shell` from exiting while
    /// `lock` waits for the user's command.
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
