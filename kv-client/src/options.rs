//! Client options.

use std::time::Duration;

use crate::command::SESSION_WINDOW;
use crate::protocol::Credentials;

/// The options of a [`Client`](crate::Client). New versions may add fields, so end a struct literal
/// with `..Options::default()`.
#[derive(Clone, Debug)]
pub struct Options {
    /// The total timeout for a call, including retries. Use [`Client::with_deadline`](crate::Client::with_deadline) to
    /// override it for individual calls.
    pub deadline: Duration,
    /// How long to wait for a response before retrying on another node. To avoid repeating a slow transfer, the timer
    /// restarts whenever response bytes arrive on the connection, and the client allows one extra `attempt_timeout` per
    /// 32 KiB of outstanding requests. For reads, the timeout doubles after each slow attempt.
    ///
    /// A node that is slow but alive sends keep-alive frames. If a node sends nothing for about half a
    /// second, the client tries another node without waiting for this timeout.
    ///
    /// Without `exactly_once`, a write cannot be retried, so it waits until `deadline`, even for a silent node.
    /// With `endpoints_only` and several endpoints, however, the node gets only this long to commit such a write,
    /// and then reports an unknown outcome.
    pub attempt_timeout: Duration,
    /// The timeout for a new connection, including TLS, the handshake and the login. Allow at least three round
    /// trips.
    pub connect_timeout: Duration,
    /// Whether each write is applied exactly once, even if the client must send it several times.
    /// With this option, the first write opens a session, which costs one commit. Without this
    /// option, a write whose reply is lost fails with [`Error::Unknown`](crate::Error::Unknown).
    pub exactly_once: bool,
    /// Whether the client uses only its endpoints (the addresses passed to `Client::new`), and not the other
    /// nodes of the cluster. With this option, a follower forwards writes to the leader, which costs one more
    /// network hop. Use this option if the client cannot reach the leader directly.
    pub endpoints_only: bool,
    /// The maximum number of writes in flight, from 1 to [`SESSION_WINDOW`]. Further writes wait.
    pub writes_in_flight: u64,
    /// Whether serializable reads fail over to the next endpoint when an endpoint is down or hung. Without this option
    /// they all go to the first endpoint, so the revision they see never decreases unless that node restarts.
    pub serializable_anywhere: bool,
    /// The credentials of the client, if the cluster requires them. Without TLS, a password goes only to the
    /// endpoints, unless the members advertise all of them. Followers then forward the client's writes.
    pub credentials: Option<Credentials>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            deadline: Duration::from_secs(5),
            attempt_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(1),
            exactly_once: true,
            endpoints_only: false,
            writes_in_flight: SESSION_WINDOW,
            serializable_anywhere: false,
            credentials: None,
        }
    }
}
