//! Handles the signals that stop the program. After a signal, the program closes its sessions
//! before it ends.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Receives SIGINT and SIGTERM.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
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
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) -> Stopped {
        tokio::select! {
            _ = self.interrupt.recv() => Stopped::Interrupted,
            _ = self.terminate.recv() => Stopped::Terminated,
        }
    }
}
