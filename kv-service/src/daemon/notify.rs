//! Reports the state of the node to systemd, with the protocol of `sd_notify(3)`: each message is
//! one datagram to the socket in `$NOTIFY_SOCKET`. Without this variable, the node sends nothing.
//!
//! systemd restarts a node that does not send `WATCHDOG=1` in time. The node sends it only after the consensus loop has
//! answered a status request, so a hung loop causes a restart. A slow disk or quorum loss does not, because the loop
//! never blocks on the disk or on another node.

use std::env;
use std::ffi::OsStr;
use std::future::pending;
use std::io;
#[cfg(target_os = "linux")]
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

/// Retry count and delay for sending a message. The total delay is far below an election timeout.
const MAX_RETRIES: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// A change of the node's state that is reported to systemd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The node accepts requests. Under `kvd etcd`, it has also caught up with a leader.
    Ready,
    /// The node is shutting down.
    Stopping,
}

/// The service manager that started this node and receives its notifications.
#[derive(Debug)]
pub(super) struct Supervisor {
    /// An unbound socket for sending, and the address of the receiver. `None` if no process expects
    /// messages.
    socket: Option<(UnixDatagram, SocketAddr)>,
    /// The time between two `WATCHDOG=1` messages. `None` if the receiver expects none.
    watchdog: Option<Duration>,
}

impl Supervisor {
    /// Reads the environment variables that systemd sets.
    pub(super) fn from_environment() -> Self {
        let socket = env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()).and_then(|name| {
            let opened = open(&name);
            opened.inspect_err(|error| tracing::warn!(?name, %error, "cannot use NOTIFY_SOCKET")).ok()
        });
        let [usec, pid] = ["WATCHDOG_USEC", "WATCHDOG_PID"].map(|name| env::var(name).ok());
        Self { socket, watchdog: watchdog_interval(usec.as_deref(), pid.as_deref()) }
    }

    pub(super) fn report(&self, state: State) {
        self.send(match state {
            State::Ready => "READY=1",
            State::Stopping => "STOPPING=1",
        });
    }

    /// Sends `WATCHDOG=1` periodically, provided that `is_responsive` returns `true`. That callback should wait for a response
    /// from the consensus loop, and return `false` if the node has stopped.
    pub(super) async fn run_watchdog(&self, is_responsive: impl AsyncFn() -> bool) -> ! {
        let Some(watchdog) = self.watchdog else { pending().await };
        let mut ticks = interval(watchdog);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if is_responsive().await {
                self.send("WATCHDOG=1");
            }
        }
    }

    fn send(&self, message: &str) {
        let Some((socket, receiver)) = &self.socket else { return };
        let mut sent = socket.send_to_addr(message.as_bytes(), receiver);
        // Retry, because systemd's socket queue can be briefly full just after boot.
        for _ in 0..MAX_RETRIES {
            if sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                std::thread::sleep(RETRY_DELAY);
                sent = socket.send_to_addr(message.as_bytes(), receiver);
            }
        }
        if let Err(error) = sent {
            tracing::warn!(message, %error, "cannot send a message to systemd");
        }
    }
}

/// Creates a non-blocking socket and parses the receiver's address.
fn open(name: &OsStr) -> io::Result<(UnixDatagram, SocketAddr)> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    Ok((socket, address(name)?))
}

/// Parses `NOTIFY_SOCKET`: either a path, or `@` followed by an abstract socket name.
fn address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = name.as_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(name)
}

/// Returns half of the timeout in `WATCHDOG_USEC`, as `sd_watchdog_enabled(3)` recommends. If `WATCHDOG_PID` is set,
/// the timeout applies only to that process.
fn watchdog_interval(usec: Option<&str>, pid: Option<&str>) -> Option<Duration> {
    let limit = usec?.parse().ok().filter(|micros| *micros > 1)?;
    let applies = pid.is_none_or(|pid| pid.parse() == Ok(process::id()));
    applies.then(|| Duration::from_micros(limit) / 2)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::timeout;

    use super::*;

    /// Returns a receiver, and a supervisor that sends to this receiver.
    fn supervised(name: &OsStr, watchdog: Option<Duration>) -> (UnixDatagram, Supervisor) {
        let receiver = UnixDatagram::bind_addr(&address(name).unwrap()).unwrap();
        receiver.set_nonblocking(true).unwrap();
        (receiver, Supervisor { socket: Some(open(name).unwrap()), watchdog })
    }

    fn received(receiver: &UnixDatagram) -> Option<String> {
        let mut buffer = [0; 64];
        let length = receiver.recv(&mut buffer).ok()?;
        Some(String::from_utf8(buffer[..length].to_vec()).unwrap())
    }

    #[test]
    fn each_state_is_one_datagram_to_a_path_or_to_an_abstract_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify").into_os_string();
        for name in [path, format!("@kvd-test-{}", process::id()).into()] {
            let (receiver, supervisor) = supervised(&name, None);
            supervisor.report(State::Ready);
            supervisor.report(State::Stopping);
            assert_eq!(received(&receiver).as_deref(), Some("READY=1"), "{name:?}");
            assert_eq!(received(&receiver).as_deref(), Some("STOPPING=1"), "{name:?}");
            assert_eq!(received(&receiver), None, "{name:?}");
        }
    }

    #[test]
    fn the_watchdog_interval_is_half_of_the_timeout() {
        let local_pid = process::id().to_string();
        let half = Some(Duration::from_secs(15));
        assert_eq!(watchdog_interval(Some("30000000"), None), half);
        assert_eq!(watchdog_interval(Some("30000000"), Some(&local_pid)), half);
        let limit = Some("30000000");
        for (usec, pid) in [(None, None), (Some("0"), None), (Some("x"), None), (limit, Some("1"))] {
            assert_eq!(watchdog_interval(usec, pid), None, "{usec:?} {pid:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_watchdog_gets_no_message_while_the_loop_hangs() {
        let name = format!("@kvd-test-hang-{}", process::id());
        let (receiver, supervisor) = supervised(OsStr::new(&name), Some(Duration::from_secs(15)));
        let checks = Cell::new(0);
        let is_responsive = async || {
            checks.set(checks.get() + 1);
            // The loop hangs after two answers.
            if checks.get() > 2 { pending().await } else { true }
        };
        let watched = timeout(Duration::from_secs(100), supervisor.run_watchdog(is_responsive)).await;
        assert!(watched.is_err());
        let messages: Vec<_> = std::iter::from_fn(|| received(&receiver)).collect();
        assert_eq!(messages, ["WATCHDOG=1", "WATCHDOG=1"]);
    }
}
