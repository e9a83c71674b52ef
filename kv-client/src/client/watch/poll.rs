//! Requests changes from the nodes, on behalf of watches.
//!
//! Each watch has its own request in flight, so a slow watch does not delay other watches. A node
//! answers the request as soon as a watched key changes. After a lost connection, the watch sends
//! the same request to another node.
//!
//! Watches do not share connections with other requests, because a node accepts only a limited
//! number of waiting requests on each connection. When a connection for watches is full, the client opens
//! another one to the next endpoint. This spreads a large number of watches over the cluster.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::Client;
use super::cluster::Cluster;
use super::perform::is_final;
use crate::error::{Cause, Error};
use crate::limit::Limit;
use crate::protocol::{Answer, Body, WatchQuery};
use crate::store::Response;

/// The time limit of a watch request. If no watched key changes, the node sends an empty answer
/// before the limit.
const POLL: Duration = Duration::from_secs(10);

/// The longest pause before a watch retries, after it has tried every node without success.
const PAUSE: Duration = Duration::from_millis(200);

/// The maximum number of requests on one [`Line`] (the connections that a group of watches shares). Each
/// watch has one request in flight. A connection allows 1024 requests, so this limit leaves room to request
/// the list of members.
const PLACES: usize = 1000;

/// The connections of all watches.
#[derive(Debug, Default)]
pub(super) struct Lines(Mutex<Vec<Weak<Line>>>);

/// A set of connections, at most one to each node, that a group of watches shares. Each watch holds one
/// `Arc<Line>`, so the reference count is the number of watches.
#[derive(Debug)]
struct Line {
    cluster: Arc<Cluster>,
    /// The number of this `Line`, which selects the endpoint that its watches ask first. A new `Line` gets
    /// the lowest unused number.
    number: usize,
    /// The deadlines of the requests that dropped watches have left in flight, oldest first. A request cannot
    /// be cancelled, so it counts towards `PLACES` until its deadline.
    abandoned: Mutex<VecDeque<Limit>>,
}

impl Lines {
    /// Returns a `Line` that can take another watch. Creates a new `Line` if all are full.
    fn join(&self, cluster: &Cluster) -> Arc<Line> {
        let mut lines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        lines.retain(|line| line.strong_count() > 0);
        let free = lines.iter().filter_map(Weak::upgrade).find(Line::has_room);
        free.unwrap_or_else(|| {
            let cluster = Arc::new(cluster.with_own_connections());
            let is_free =
                |number: &usize| lines.iter().filter_map(Weak::upgrade).all(|line| line.number != *number);
            let number = (0..lines.len()).find(is_free).unwrap_or(lines.len());
            let line = Arc::new(Line { cluster, number, abandoned: Mutex::default() });
            lines.push(Arc::downgrade(&line));
            line
        })
    }
}

impl Line {
    /// Whether this `Line` can take one more watch. The caller's reference `self` stands for the new watch,
    /// so the reference count already includes that watch.
    fn has_room(self: &Arc<Self>) -> bool {
        let mut abandoned = self.abandoned.lock().unwrap_or_else(PoisonError::into_inner);
        while abandoned.pop_front_if(|limit| limit.is_over()).is_some() {}
        Arc::strong_count(self) + abandoned.len() <= PLACES
    }
}

/// Sends the requests of one watch.
pub(crate) struct Watcher {
    client: Client,
    line: Arc<Line>,
    /// The node list of the client that created this watch. The watch learns about new members from this
    /// list.
    known: Weak<Cluster>,
    /// The index of the node to ask next, modulo the number of nodes. Each failed request increments it.
    turn: usize,
    /// The request in flight. It is stored here so that it survives a cancelled call of `ask`.
    asking: Option<Asking>,
}

type Asked = (usize, Result<Response<(Answer, Bytes)>, Error>);
type Asking = Pin<Box<dyn Future<Output = Asked> + Send>>;

impl Watcher {
    pub(crate) fn new(client: &Client) -> Self {
        let (line, known) = (client.lines.join(&client.cluster), Arc::downgrade(&client.cluster));
        line.cluster.add_nodes_of(&client.cluster);
        let client = Client { cluster: Arc::clone(&line.cluster), ..client.clone() };
        let turn = line.number % line.cluster.endpoints().len();
        Self { client, line, known, turn, asking: None }
    }

    /// Sends the query to one node after the other until a node answers. If the call is cancelled,
    /// the next call waits for the same request.
    ///
    /// # Errors
    /// All nodes would refuse the query, for example because its revision was compacted. The call
    /// also fails if every node has a permanent problem, such as an incompatible protocol version.
    pub(crate) async fn ask(&mut self, query: &WatchQuery) -> Result<Response<(Answer, Bytes)>, Error> {
        let begin = || -> Asking {
            Box::pin(ask(self.client.clone(), Weak::clone(&self.known), self.turn, query.clone()))
        };
        let (turn, answered) = self.asking.get_or_insert_with(begin).await;
        (self.turn, self.asking) = (turn, None);
        answered
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        if self.asking.is_some() {
            self.line.abandoned.lock().unwrap_or_else(PoisonError::into_inner).push_back(Limit::of(POLL));
        }
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher").field("client", &self.client).finish_non_exhaustive()
    }
}

async fn ask(client: Client, known: Weak<Cluster>, mut turn: usize, query: WatchQuery) -> Asked {
    if let Err(error) = query.check() {
        return (turn, Err(Error::NotApplied(Cause::Invalid(error))));
    }
    let body = Body::Watch(query);
    // `unusable` counts the nodes in a row that have failed with a permanent problem.
    let (mut unusable, mut has_logged_in, first) = (0, false, turn);
    loop {
        let nodes = client.cluster.nodes();
        let node = &nodes[turn % nodes.len()];
        let problem = match client.send(node, &body, &Bytes::new(), Limit::of(POLL)).await {
            Ok(response) => return (turn, Ok(response)),
            Err(failed) => failed.problem,
        };
        if client.cluster.logs_in_again(&problem, &mut has_logged_in) {
            continue;
        }
        unusable = if problem.is_permanent() { unusable + 1 } else { 0 };
        if is_final(&problem) || unusable >= nodes.len() {
            return (turn, Err(Error::NotApplied(Cause::Refused(Box::new(node.failure(problem))))));
        }
        turn += 1;
        if (turn - first).is_multiple_of(nodes.len()) {
            // Other calls may have found new members since the watch was created.
            if let Some(known) = known.upgrade() {
                client.cluster.add_nodes_of(&known);
            }
            // The pause is random, so that many watches do not send requests at the same time.
            sleep(crate::jitter::within(PAUSE / 2..=PAUSE)).await;
        }
    }
}
