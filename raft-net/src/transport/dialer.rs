//! Connects to whichever node listens at an address, to exchange identities (a *greeting*) or open an application stream.

use std::fmt;
use std::time::Duration;

use tokio::time::timeout;

use crate::connector::Connector;
use crate::transport::adaptive_timeout::AdaptiveTimeout;
use crate::transport::dialing::Attempt;
use crate::transport::error::ConnectionError;
use crate::transport::greeting::Greeting;
use crate::transport::handshake::exchange::{Dialed, Purpose, Timeouts};
use crate::transport::handshake::{Lane, Local};
use crate::transport::peer_stream::PeerStream;

/// Opens greeting connections and streams with a separate timeout for each step, as the transport does. It tries every IP
/// address of a host name, and a slow DNS lookup does not use up the time for later steps.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Dialer<'a> {
    connector: &'a dyn Connector,
    local: &'a Local,
    step: Duration,
}

impl<'a> Dialer<'a> {
    /// `step` is the timeout for each connection attempt, and separately for the handshake. The DNS timeout is 30 s.
    #[must_use]
    pub const fn new(connector: &'a dyn Connector, local: &'a Local, step: Duration) -> Self {
        Self { connector, local, step }
    }

    /// See [`greet`].
    ///
    /// # Errors
    /// The errors of [`greet`].
    pub async fn greet(self, address: &str) -> Result<Greeting, ConnectionError> {
        self.dial(Purpose::Lane, address).await.map(Greeting::from_dialed)
    }

    /// See [`open_stream`].
    ///
    /// # Errors
    /// The errors of [`open_stream`].
    pub async fn open_stream(self, address: &str) -> Result<PeerStream, ConnectionError> {
        PeerStream::from_dialed(self.dial(Purpose::Stream, address).await?)
    }

    async fn dial(self, purpose: Purpose, address: &str) -> Result<Dialed, ConnectionError> {
        let hello = self.local.hello(Lane::Greeting, None);
        let timeouts = Timeouts { handshake: AdaptiveTimeout::fixed(self.step), stall: self.step };
        Attempt::new(self.connector, &hello, purpose, timeouts).dial(address).await
    }
}

impl fmt::Debug for Dialer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").field("local", self.local).field("step", &self.step).finish_non_exhaustive()
    }
}

/// Connects to `address`, sends the identity of `local`, and waits for the answer. `timeout` limits the whole
/// operation, including name resolution. A [`Dialer`] limits each step instead.
///
/// A node answers every greeting, even one that comes from another cluster or from the node itself. If the
/// answer contains the id of `local`, the node has connected to itself.
///
/// # Errors
/// [`ConnectionError`]: no node answers at the address, or the node runs an incompatible version. Try again
/// later.
pub async fn greet(
    connector: &dyn Connector,
    address: &str,
    local: &Local,
    timeout: Duration,
) -> Result<Greeting, ConnectionError> {
    with_total_timeout(timeout, Dialer::new(connector, local, Duration::MAX).greet(address)).await
}

/// Opens a stream to the node with the peer address `address`. That node receives it through
/// [`ExtraOptions::streams`](crate::ExtraOptions::streams). Returns `None` if it runs release 0.1.5 or older.
/// [`Peers::open_stream`](crate::Peers::open_stream) reaches a member by its id instead.
///
/// # Errors
/// [`ConnectionError`]: no node answers within `timeout`, or the node runs an incompatible version.
pub async fn open_stream(
    connector: &dyn Connector,
    address: &str,
    local: &Local,
    timeout: Duration,
) -> Result<Option<PeerStream>, ConnectionError> {
    match with_total_timeout(timeout, Dialer::new(connector, local, Duration::MAX).open_stream(address)).await
    {
        Err(ConnectionError::OldRelease(_)) => Ok(None),
        opened => opened.map(Some),
    }
}

async fn with_total_timeout<T>(
    limit: Duration,
    dial: impl Future<Output = Result<T, ConnectionError>>,
) -> Result<T, ConnectionError> {
    timeout(limit, dial).await.unwrap_or(Err(ConnectionError::HandshakeTimeout(limit)))
}
