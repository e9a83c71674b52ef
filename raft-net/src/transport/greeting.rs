//! Greetings: two nodes exchange their identities, but no Raft messages. A new node uses greetings to find
//! its cluster, or to create one.

use std::fmt;
use std::time::Duration;

use crate::connector::Connector;
use crate::transport::error::ConnectionError;
use crate::transport::framed_stream::FramedStream;
use crate::transport::handshake::exchange::{Dialed, Timeouts, dial};
use crate::transport::handshake::{Hello, Lane, Local, Refused};

/// The answer to a greeting, and the connection on which it arrived. The connection stays open.
///
/// The node that has answered closes the connection when it joins a cluster or stops. So the answer stays up
/// to date while the connection is open. Dropping this value closes the connection.
pub struct Greeting {
    /// The identity and addresses of the node that has answered.
    pub hello: Hello,
    /// Why the other node would refuse messages from this one. `None` if the other node would accept the
    /// messages, or if neither node has a cluster yet.
    pub objection: Option<Refused>,
    connection: FramedStream,
}

/// Connects to `address`, sends the identity of `local`, and waits for the answer. `timeout` limits the whole
/// operation, including name resolution.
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
    let timeouts = Timeouts { handshake: timeout, stall: timeout };
    let dialed = dial(connector, address, &local.hello(Lane::Greeting, None), timeouts).await?;
    let Dialed { stream: connection, answer: hello, objection } = dialed;
    Ok(Greeting { hello, objection, connection })
}

impl Greeting {
    /// Waits until the connection ends, and returns the reason. Cancel-safe.
    pub async fn ended(&mut self) -> ConnectionError {
        self.connection.ended().await
    }
}

impl fmt::Debug for Greeting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { hello, objection, .. } = self;
        f.debug_struct("Greeting").field("hello", hello).field("objection", objection).finish_non_exhaustive()
    }
}
