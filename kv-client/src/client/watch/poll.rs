//! Long-polls the nodes for watch events.
//!
//! Each watch has its own request in flight, so a slow watch does not delay other watches. A node
//! responds as soon as a watched key changes. After a lost connection, the watch sends
//! the same request to another node.
//!
//! Watches do not share connections with other requests, because a node accepts only a limited
//! number of waiting requests on each connection. When a connection for watches is full, the client opens
//! another one to the next endpoint. This spreads a large number of watches over the cluster.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::client::Client;
use crate::client::perform::is_final;
use crate::command::Limits;
use crate::connection::deadline::Deadline;
use crate::connection::timeouts::Timeouts;
use crate::connection::{Connection, RequestError};
use crate::error::{Cause, Error};
use crate::protocol::{Answer, Body, WatchQuery};
use crate::response::Response;
use crate::routing::cluster::Cluster;

/// The long-poll timeout. If no watched key changes, the node sends an empty response within this time. The timeout is
/// extended while a response is arriving.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a watch waits to connect before trying the next node. The attempt continues in the background. The wait
/// grows after each pass over the nodes, so that the watch eventually sees the errors of slow nodes too.
const CONNECT_WAIT: Duration = Duration::from_secs(1);

/// The longest pause before a watch retries, after it has tried every node without success.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The maximum number of requests in flight on one [`ConnectionPool`]. Each watch has one. A node allows 1024 per
/// connection, so this limit leaves headroom for member list requests.
const MAX_POOL_REQUESTS: usize = 1000;

/// The connections of all watches.
#[derive(Debug, Default)]
pub(crate) struct ConnectionPools(Mutex<Vec<Weak<ConnectionPool>>>);

/// A set of connections, at most one to each node, that a group of watches shares. Each watch holds one
/// `Arc<ConnectionPool>`, so the reference count is the number of watches.
#[derive(Debug)]
struct ConnectionPool {
    cluster: Arc<Cluster>,
    /// Pool index, which selects the endpoint to try first. A new pool takes the lowest unused index.
    index: usize,
    /// The deadlines of the requests that dropped watches have left in flight, oldest first. A request cannot
    /// be cancelled, so it counts towards `MAX_POOL_REQUESTS` until its deadline.
    abandoned: Mutex<VecDeque<Deadline>>,
}

impl ConnectionPools {
    /// Returns a pool that can take another watch. Creates a new pool if all are full.
    fn join(&self, cluster: &Cluster) -> Arc<ConnectionPool> {
        let mut pools = self.0.lock();
        pools.retain(|pool| pool.strong_count() > 0);
        let free = pools.iter().filter_map(Weak::upgrade).find(ConnectionPool::has_capacity);
        free.unwrap_or_else(|| {
            let cluster = Arc::new(cluster.with_own_connections());
            let is_free =
                |index: &usize| pools.iter().filter_map(Weak::upgrade).all(|pool| pool.index != *index);
            let index = (0..pools.len()).find(is_free).unwrap_or(pools.len());
            let pool = Arc::new(ConnectionPool { cluster, index, abandoned: Mutex::default() });
            pools.push(Arc::downgrade(&pool));
            pool
        })
    }
}

impl ConnectionPool {
    /// Whether this pool can take another watch. The reference count already includes the new watch, as `self`.
    fn has_capacity(self: &Arc<Self>) -> bool {
        let mut abandoned = self.abandoned.lock();
        while abandoned.pop_front_if(|deadline| deadline.is_expired()).is_some() {}
        Arc::strong_count(self) + abandoned.len() <= MAX_POOL_REQUESTS
    }
}

/// Sends the requests of one watch.
pub(crate) struct Watcher {
    client: Client,
    pool: Arc<ConnectionPool>,
    /// The node list of the client that created this watch. The watch learns about new members from this
    /// list.
    parent_cluster: Weak<Cluster>,
    /// The index of the node to ask next, modulo the number of nodes. Each failed request increments it.
    next_endpoint: usize,
    /// The request in flight. It is stored here so that it survives a cancelled call of `long_poll`.
    in_flight: Option<PollFuture>,
}

/// The response to a long poll.
pub(crate) struct Polled {
    pub(super) answer: Answer,
    pub(super) tail: Bytes,
    /// Whether the node was asked for stamps, and knows that request.
    pub(super) has_stamps: bool,
}

/// The updated `next_endpoint`, and the result of the request.
type PollOutput = (usize, Result<Response<Polled>, Error>);
type PollFuture = Pin<Box<dyn Future<Output = PollOutput> + Send>>;

impl Watcher {
    pub(crate) fn new(client: &Client) -> Self {
        let (pool, parent_cluster) = (client.pools.join(&client.cluster), Arc::downgrade(&client.cluster));
        pool.cluster.add_nodes_of(&client.cluster);
        let client = Client { cluster: Arc::clone(&pool.cluster), ..client.clone() };
        let next_endpoint = pool.index % pool.cluster.endpoints().len();
        Self { client, pool, parent_cluster, next_endpoint, in_flight: None }
    }

    /// Tries nodes in turn until one responds. If this call is cancelled, the next call resumes the same request.
    ///
    /// # Errors
    /// Fails on a non-retryable error, such as a compacted revision, or if every node has a permanent problem, such as an
    /// incompatible protocol version.
    pub(crate) async fn long_poll(
        &mut self,
        query: &WatchQuery,
        wants_stamps: bool,
    ) -> Result<Response<Polled>, Error> {
        let begin = || -> PollFuture {
            Box::pin(long_poll(
                self.client.clone(),
                Weak::clone(&self.parent_cluster),
                self.next_endpoint,
                query.clone(),
                wants_stamps,
            ))
        };
        let (next_endpoint, result) = self.in_flight.get_or_insert_with(begin).await;
        (self.next_endpoint, self.in_flight) = (next_endpoint, None);
        result
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        if self.in_flight.is_some() {
            self.pool.abandoned.lock().push_back(Deadline::after(POLL_TIMEOUT));
        }
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher").field("client", &self.client).finish_non_exhaustive()
    }
}

async fn long_poll(
    client: Client,
    parent_cluster: Weak<Cluster>,
    mut next_endpoint: usize,
    query: WatchQuery,
    wants_stamps: bool,
) -> PollOutput {
    if let Err(error) = Limits::READS.check_range(&query.start, &query.end, &query.after) {
        return (next_endpoint, Err(Error::NotApplied(Cause::Invalid(error))));
    }
    let stamped = wants_stamps.then(|| Body::StampedWatch(query.clone()));
    let plain = Body::Watch(query);
    // `permanent_failures` counts consecutive failures only.
    let (mut permanent_failures, mut has_logged_in, first_endpoint) = (0, false, next_endpoint);
    let mut connect_wait = CONNECT_WAIT;
    loop {
        let nodes = client.cluster.nodes();
        let node = &nodes[next_endpoint % nodes.len()];
        let result = match client.connect(node, Deadline::after(connect_wait)).await {
            Ok(connection) => poll_node(&connection, stamped.as_ref(), &plain).await,
            Err(failed) => Err(failed),
        };
        let problem = match result {
            Ok(response) => return (next_endpoint, Ok(response)),
            Err(failed) => failed.problem,
        };
        if client.cluster.should_reauthenticate(&problem, &mut has_logged_in) {
            continue;
        }
        permanent_failures = if problem.is_permanent() { permanent_failures + 1 } else { 0 };
        if is_final(&problem) || permanent_failures >= nodes.len() {
            return (next_endpoint, Err(Error::NotApplied(Cause::Refused(Box::new(node.failure(problem))))));
        }
        next_endpoint += 1;
        if (next_endpoint - first_endpoint).is_multiple_of(nodes.len()) {
            connect_wait = POLL_TIMEOUT.min(connect_wait + CONNECT_WAIT);
            // Other calls may have found new members since the watch was created.
            if let Some(parent_cluster) = parent_cluster.upgrade() {
                client.cluster.add_nodes_of(&parent_cluster);
            }
            // Add jitter, so that many watches do not retry at the same time.
            sleep(crate::jitter::within(MAX_RETRY_DELAY / 2..=MAX_RETRY_DELAY)).await;
        }
    }
}

/// Sends the `plain` request unless there is a `stamped` one that the node's release knows. Each node is asked anew,
/// because a watch can outlive an upgrade.
async fn poll_node(
    connection: &Connection,
    stamped: Option<&Body>,
    plain: &Body,
) -> Result<Response<Polled>, RequestError> {
    let mut stamped = stamped;
    loop {
        let timeouts = Timeouts::extensible(Deadline::after(POLL_TIMEOUT));
        let has_stamps = stamped.is_some();
        match connection.query(stamped.unwrap_or(plain), timeouts).await {
            Err(failed) if has_stamps && failed.problem.is_unknown_request() => stamped = None,
            response => return response?.try_map(|(answer, tail)| Ok(Polled { answer, tail, has_stamps })),
        }
    }
}
