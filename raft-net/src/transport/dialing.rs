//! Connects to a peer that may have several addresses, each resolving to several IP addresses.
//!
//! The DNS lookup, the connection and the handshake have separate timeouts. As in Happy Eyeballs, an address that hangs
//! delays the next attempt only by [`HEAD_START`]. `[RFC 8305 §5]`

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::connector::Connector;
use crate::transport::adaptive_timeout::AdaptiveTimeout;
use crate::transport::error::ConnectionError;
use crate::transport::framed_stream::FramedStream;
use crate::transport::handshake::exchange::{Dialed, Process, Purpose, Timeouts, initiate_handshake};
use crate::transport::handshake::{HELLO_LIMITS, Hello, Lane};

/// The DNS timeout. A typical resolver tries three name servers twice, for 5 s each.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// How long an attempt runs before the next address is tried in parallel.
const HEAD_START: Duration = Duration::from_millis(250);

/// The delay before retrying a failed address while another attempt is still pending.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// One attempt to reach a peer.
pub(crate) struct Attempt<'a> {
    connector: &'a dyn Connector,
    hello: &'a Hello,
    purpose: Purpose,
    process: Option<Process>,
    timeouts: Timeouts,
    /// Lets only one handshake run at a time, except for greetings. A peer keeps one connection per node and lane
    /// (class of traffic), so a second handshake would make it close the connection that has just succeeded.
    handshake: Mutex<()>,
}

impl<'a> Attempt<'a> {
    pub(crate) fn new(
        connector: &'a dyn Connector,
        hello: &'a Hello,
        purpose: Purpose,
        timeouts: Timeouts,
    ) -> Self {
        Self { connector, hello, purpose, process: None, timeouts, handshake: Mutex::new(()) }
    }

    /// Includes this process's identity in the hello.
    pub(crate) fn with_process(self, process: Process) -> Self {
        Self { process: Some(process), ..self }
    }

    /// Returns the first connection to complete its handshake, with its address. Until then, calls `on_error` whenever
    /// an address fails.
    pub(crate) async fn dial_any<'b>(
        &self,
        addresses: &'b [String],
        on_error: &(impl Fn(&str, &ConnectionError) + Sync),
    ) -> Result<(&'b str, Dialed), ConnectionError> {
        let attempt = |index: usize| async move {
            let address = addresses[index].as_str();
            let dialed = self.dial(address).await.inspect_err(|error| on_error(address, error))?;
            Ok((address, dialed))
        };
        first_success(addresses.len(), attempt).await.unwrap_or_else(|| Err(no_address("the peer")))
    }

    pub(crate) async fn dial(&self, address: &str) -> Result<Dialed, ConnectionError> {
        let limit = AdaptiveTimeout::fixed(LOOKUP_TIMEOUT);
        let resolved = with_timeout(&limit, address, self.connector.resolve(address)).await?;
        let attempt = |index: usize| self.dial_resolved(address, &resolved[index]);
        first_success(resolved.len(), attempt).await.unwrap_or_else(|| Err(no_address(address)))
    }

    pub(crate) async fn dial_resolved(
        &self,
        address: &str,
        resolved: &str,
    ) -> Result<Dialed, ConnectionError> {
        let Timeouts { handshake: limit, stall } = &self.timeouts;
        let connect = || with_timeout(limit, address, self.connector.connect_resolved(address, resolved));
        let (mut stream, connected_at) = (connect().await?, Instant::now());
        let _guard = match self.hello.body.lane {
            Lane::Greeting => None,
            _ => Some(self.handshake.lock().await),
        };
        // Reconnect after a long wait for the handshake lock, because the peer may have closed the idle connection.
        if connected_at.elapsed() > HEAD_START {
            stream = connect().await?;
        }
        let handshake = initiate_handshake(
            FramedStream::new(stream, HELLO_LIMITS, *stall),
            self.hello,
            self.purpose,
            self.process,
            resolved,
        );
        limit.run(handshake).await.map_err(ConnectionError::HandshakeTimeout)?
    }
}

async fn with_timeout<T>(
    limit: &AdaptiveTimeout,
    address: &str,
    step: impl Future<Output = io::Result<T>>,
) -> Result<T, ConnectionError> {
    let timed_out =
        |limit| Err(io::Error::new(io::ErrorKind::TimedOut, format!("no response within {limit:?}")));
    let result = limit.run(step).await.unwrap_or_else(timed_out);
    result.map_err(|source| ConnectionError::Connect { address: address.to_owned(), source })
}

fn no_address(address: &str) -> ConnectionError {
    let source = io::Error::new(io::ErrorKind::NotFound, "no address is known");
    ConnectionError::Connect { address: address.to_owned(), source }
}

/// Starts `count` attempts in order and returns the first success, or `None` if `count` is 0. Failed attempts are
/// retried until every attempt has failed at least once. The error returned then is that of the lowest-numbered attempt
/// that failed in the handshake, or that of attempt 0 if they all failed to connect.
async fn first_success<T, F: Future<Output = Result<T, ConnectionError>>>(
    count: usize,
    attempt: impl Fn(usize) -> F,
) -> Option<Result<T, ConnectionError>> {
    let start = |order, delay: Option<Duration>| {
        let attempt = attempt(order);
        let delayed = async move {
            if let Some(delay) = delay {
                sleep(delay).await;
            }
            attempt.await
        };
        (order, Box::pin(delayed))
    };
    let (mut waiting, mut running, mut errors) = (0..count, Vec::new(), BTreeMap::new());
    while errors.len() < count {
        running.extend(waiting.next().map(|order| start(order, None)));
        let next_result = poll_fn(|context| {
            for at in 0..running.len() {
                if let Poll::Ready(result) = running[at].1.as_mut().poll(context) {
                    return Poll::Ready((running.remove(at).0, result));
                }
            }
            Poll::Pending
        });
        match if waiting.is_empty() { Ok(next_result.await) } else { timeout(HEAD_START, next_result).await }
        {
            Ok((_, Ok(value))) => return Some(Ok(value)),
            Ok((order, Err(error))) => {
                errors.insert(order, error);
                running.push(start(order, Some(RETRY_DELAY)));
            }
            Err(_elapsed) => {}
        }
    }
    errors.into_values().min_by_key(|error| matches!(error, ConnectionError::Connect { .. })).map(Err)
}
