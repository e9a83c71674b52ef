//! Signal handling: the first signal shuts the node down cleanly, and a second exits immediately.

use std::io;
use std::process;
use std::thread;

use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::config::logging::log_queue;

/// The exit code after a second signal. The immediate exit loses no acknowledged write.
const FORCED_EXIT_CODE: i32 = 1;

pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Installs the signal handlers. Must be called within a Tokio runtime.
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the next signal and returns its name.
    pub(super) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Exits the process on the next signal. Waits on a dedicated thread, because the others may be blocked on a hung disk.
///
/// # Errors
/// Fails if the operating system cannot create the thread or its runtime.
pub(super) fn exit_on_next() -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let mut signals = {
        let _context = runtime.enter();
        Signals::new()?
    };
    let wait = move || {
        let signal = runtime.block_on(signals.next());
        tracing::warn!("{signal} while stopping: exiting immediately; acknowledged writes are safe");
        log_queue::flush();
        process::exit(FORCED_EXIT_CODE)
    };
    thread::Builder::new().name("signals".to_owned()).spawn(wait).map(drop)
}
