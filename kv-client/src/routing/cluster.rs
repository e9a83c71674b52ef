//! The list of nodes that a client uses, and the node that serves its requests.
//!
//! At first, the list contains only the endpoints: the addresses passed to `Client::new`. On each new
//! connection, the client requests the members of the cluster and adds them to the list. The client also adds
//! any leader to which a follower redirects it. Between these updates, the list can become outdated.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, mem};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::node::Node;
use super::search::{Round, Search};
use crate::connection::Connection;
use crate::connection::deadline::Deadline;
use crate::connection::timeouts::Timeouts;
use crate::error::{NoEndpoints, NodeError, Problem};
use crate::options::Options;
use crate::protocol::{Answer, Body, Credentials, Leader, Member, Welcome};
use raft_net::connector::Connector;

/// The nodes of the cluster that the client knows. All callers of a client share this list.
pub(crate) struct Cluster {
    options: Options,
    connector: Arc<dyn Connector>,
    view: Mutex<View>,
    /// Notifies the waiting callers when the client has found a node that serves requests.
    node_found: Notify,
    /// Whether the client may reach the leader through a follower. See `client::relay`.
    allows_relays: AtomicBool,
    /// Whether a member list has contained every endpoint. See [`Cluster::withholds_password_from`].
    are_endpoints_advertised: Arc<AtomicBool>,
}

#[derive(Debug)]
struct View {
    /// The endpoints, followed by the other known nodes.
    nodes: Vec<Arc<Node>>,
    endpoint_count: usize,
    /// The node that requests are routed to: the leader, or a follower that has served a read. `None` during a search.
    serving: Option<Arc<Node>>,
    search: Search,
    /// The first cluster id reported by any of `nodes`. The client refuses nodes of another cluster.
    cluster_id: Option<u128>,
}

impl Cluster {
    pub(crate) fn new(
        endpoints: impl IntoIterator<Item = impl AsRef<str>>,
        options: Options,
        connector: impl Connector,
    ) -> Result<Self, NoEndpoints> {
        let nodes: Vec<_> = endpoints.into_iter().map(|address| Node::new(address.as_ref().trim())).collect();
        if nodes.is_empty() {
            return Err(NoEndpoints);
        }
        Ok(Self::from_nodes(nodes, options, Arc::new(connector)))
    }

    fn from_nodes(nodes: Vec<Arc<Node>>, options: Options, connector: Arc<dyn Connector>) -> Self {
        let endpoint_count = nodes.len();
        let view = View { nodes, endpoint_count, serving: None, search: Search::default(), cluster_id: None };
        Self {
            options,
            connector,
            view: Mutex::new(view),
            node_found: Notify::new(),
            allows_relays: AtomicBool::new(false),
            are_endpoints_advertised: Arc::default(),
        }
    }

    /// Returns a new `Cluster` with the same endpoints and options, which opens its own connections.
    pub(crate) fn with_own_connections(&self) -> Self {
        let nodes = self.endpoints().iter().map(|node| Node::new(node.address())).collect();
        let mut cluster = Self::from_nodes(nodes, self.options.clone(), Arc::clone(&self.connector));
        cluster.are_endpoints_advertised = Arc::clone(&self.are_endpoints_advertised);
        cluster.view().cluster_id = self.view().cluster_id;
        cluster
    }

    /// Adds the nodes of `other` that are missing from this list. Only their addresses are copied, not their
    /// connections.
    pub(crate) fn add_nodes_of(&self, other: &Self) {
        let nodes = other.nodes();
        let mut view = self.view();
        for node in nodes {
            if !view.contains(&node) {
                view.nodes.push(Node::new(node.address()));
            }
        }
    }

    /// The endpoints, followed by the other known nodes.
    pub(crate) fn nodes(&self) -> Vec<Arc<Node>> {
        self.view().nodes.clone()
    }

    pub(crate) const fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn allow_relays(&self) {
        self.allows_relays.store(true, Ordering::Relaxed);
    }

    pub(crate) fn allows_relays(&self) -> bool {
        self.allows_relays.load(Ordering::Relaxed)
    }

    /// Whether connecting to `address` could expose the password. An endpoint that no member advertises may be a
    /// tunnel, and the advertised addresses would bypass it.
    pub(crate) fn withholds_password_from(&self, address: &str) -> bool {
        matches!(self.options.credentials, Some(Credentials::Password { .. }))
            && !self.connector.is_encrypted()
            && !self.are_endpoints_advertised.load(Ordering::Relaxed)
            && self.endpoints().iter().all(|endpoint| endpoint.address() != address)
    }

    /// Lifts [`Self::withholds_password_from`] for good if `members` advertise every endpoint.
    pub(crate) fn compare_endpoints(&self, members: &[Member]) {
        let is_advertised =
            |node: &Arc<Node>| members.iter().any(|member| member.client_address == node.address());
        if self.endpoints().iter().all(is_advertised) {
            self.are_endpoints_advertised.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn connector(&self) -> &dyn Connector {
        &*self.connector
    }

    /// Returns the node that requests are routed to and its open connection, or `None` if a search is needed.
    pub(crate) fn serving(&self, round: &mut Round) -> Option<(Arc<Node>, Arc<Connection>)> {
        self.view().serving(round)
    }

    /// Chooses the node for the next attempt, or returns `None` on timeout. The returned flag is true for the current serving node
    /// (`View::serving`), and false for a candidate picked by the search.
    pub(crate) async fn choose(&self, round: &mut Round, deadline: Deadline) -> Option<(Arc<Node>, bool)> {
        loop {
            // Subscribes before checking the view, so that a notification in between is not lost.
            let notified = self.node_found.notified();
            if deadline.is_expired() {
                return None;
            }
            let next_round = match self.view().choose(round) {
                Ok(choice) => return Some(choice),
                Err(begins_at) => begins_at,
            };
            // Waits until another caller finds a node, or until the next search round may start.
            drop(timeout_at(next_round.min(deadline.ends_at), notified).await);
        }
    }

    /// Whether to reauthenticate and retry a refused request. A client that has only a certificate and no password also
    /// reauthenticates. A call does so at most once, which `has_reauthenticated` tracks.
    pub(crate) fn should_reauthenticate(&self, problem: &Problem, has_reauthenticated: &mut bool) -> bool {
        problem.needs_login() && !mem::replace(has_reauthenticated, true)
    }

    /// Returns the endpoints in their original order.
    pub(crate) fn endpoints(&self) -> Vec<Arc<Node>> {
        let view = self.view();
        view.nodes[..view.endpoint_count].to_vec()
    }

    pub(crate) fn has_one_endpoint(&self) -> bool {
        self.view().endpoint_count == 1
    }

    /// Returns the node with this address. If the list contains no such node, creates one without
    /// adding it to the list.
    pub(crate) fn node_at(&self, address: &str) -> Arc<Node> {
        let view = self.view();
        view.nodes
            .iter()
            .find(|node| node.address() == address)
            .map_or_else(|| Node::new(address), Arc::clone)
    }

    /// Records that `node` has served a request, and sends future requests to `node`. A read has
    /// this effect only if no node is chosen yet, because serving a read does not prove leadership.
    pub(crate) fn record_success(&self, node: &Arc<Node>, is_write: bool) {
        let mut view = self.view();
        if is_write || view.serving.is_none() {
            view.serving = Some(Arc::clone(node));
            view.search = Search::default();
            self.node_found.notify_waiters();
        }
    }

    /// Waits until any caller has found a node that serves requests. Keeps waiting if this caller's own
    /// request has already timed out on that node, as recorded in `round`.
    pub(crate) async fn wait_for_serving_node(&self, round: &Round) {
        loop {
            // Subscribes before checking the view, so that a notification in between is not lost.
            let notified = self.node_found.notified();
            if self.view().serving.as_ref().is_some_and(|node| !round.has_timed_out_on(node)) {
                return;
            }
            notified.await;
        }
    }

    /// If requests are currently routed to `node`, stops using it and starts a search for another node.
    pub(crate) fn stop_using(&self, node: &Arc<Node>) {
        let mut view = self.view();
        if view.serving.as_ref().is_some_and(|it| Arc::ptr_eq(it, node)) {
            view.start_search();
        }
    }

    /// Records why a node did not serve a request.
    pub(crate) fn record_failure(&self, failure: NodeError) {
        self.view().search.record_failure(failure);
    }

    /// Returns the error that best explains why the search has found no node yet. Returns `None` if no search
    /// is in progress.
    pub(crate) fn search_error(&self) -> Option<NodeError> {
        let view = self.view();
        if view.serving.is_some() { None } else { view.search.cause(&view.nodes).cloned() }
    }

    /// Returns the node for the leader named in a redirect, and adds the node to the list if needed. Matches
    /// by node id before address, because the client may be connected to the leader under another address.
    /// Returns `None` if the leader's address must not get the password.
    pub(crate) fn redirect_target(&self, leader: &Leader) -> Option<Arc<Node>> {
        let is_withheld = self.withholds_password_from(&leader.client_address);
        let mut view = self.view();
        let by_id = view.nodes.iter().find(|node| node.has_id(leader.id));
        let by_address = || view.nodes.iter().find(|node| node.address() == leader.client_address);
        let known = by_id.or_else(by_address).map(Arc::clone);
        if known.is_some() || is_withheld {
            return known;
        }
        let node = Node::new(&leader.client_address);
        view.nodes.push(Arc::clone(&node));
        Some(node)
    }

    /// Checks that a node belongs to the same cluster as the client.
    pub(crate) fn check_cluster_id(&self, node: &Node, welcome: &Welcome) -> Result<(), Problem> {
        let mut view = self.view();
        match (view.cluster_id, welcome.cluster_id) {
            (Some(expected), Some(found)) if found != expected => {
                return Err(Problem::WrongCluster { found, expected });
            }
            // The client adopts the cluster id only from a node in its list. `Client::status` can
            // also connect to any other address, which may belong to another cluster.
            (None, found) if view.contains(node) => view.cluster_id = found,
            _ => {}
        }
        Ok(())
    }

    /// Whether the node is in the client's list of nodes. The client contacts an unlisted node only for
    /// `Client::status`.
    pub(crate) fn contains(&self, node: &Node) -> bool {
        self.view().contains(node)
    }

    /// Requests the members of the cluster and adds them to the list of nodes. If this request
    /// fails, the client repeats it on the next new connection.
    pub(crate) async fn discover(&self, connection: &Connection) {
        let timeouts = Timeouts::extensible(Deadline::after(self.options.attempt_timeout));
        let result = connection.call(&Body::Members, &Bytes::new(), &timeouts).await;
        if let Ok((Answer::Members(mut members), _)) = result.map(|response| response.value) {
            self.compare_endpoints(&members);
            members.retain(|member| !self.withholds_password_from(&member.client_address));
            self.update_nodes(&members);
        }
    }

    /// Adds new members to the list of nodes, and removes nodes that are not members. Never removes
    /// an endpoint or the node that currently serves requests.
    fn update_nodes(&self, members: &[Member]) {
        let mut view = self.view();
        let View { nodes, endpoint_count: endpoints, serving, .. } = &mut *view;
        let is_member = |node: &Node| members.iter().any(|member| member.client_address == node.address());
        let mut position = 0;
        nodes.retain(|node| {
            position += 1;
            position <= *endpoints
                || is_member(node)
                || serving.as_ref().is_some_and(|serving| Arc::ptr_eq(serving, node))
        });
        for member in members {
            if !nodes.iter().any(|node| node.address() == member.client_address) {
                nodes.push(Node::new(&member.client_address));
            }
        }
    }

    fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock()
    }
}

impl View {
    fn contains(&self, node: &Node) -> bool {
        self.nodes.iter().any(|known| known.address() == node.address())
    }

    /// See `Cluster::choose`. The error value is the time at which the next search round may start.
    fn choose(&mut self, round: &mut Round) -> Result<(Arc<Node>, bool), Instant> {
        match self.serving(round) {
            Some((node, _)) => Ok((node, true)),
            None => Ok((self.search.next(&self.nodes, round)?, false)),
        }
    }

    /// See [`Cluster::serving`]. Starts a search if the connection to the serving node has closed.
    fn serving(&mut self, round: &mut Round) -> Option<(Arc<Node>, Arc<Connection>)> {
        let node = self.serving.as_ref()?;
        let Some(connection) = node.open_connection() else {
            self.start_search();
            return None;
        };
        (!round.has_timed_out_on(node)).then(|| {
            round.end();
            (Arc::clone(node), connection)
        })
    }

    /// Clears the serving node, and starts a search at the next node in the list.
    fn start_search(&mut self) {
        let lost = self.serving.take();
        let at = self.nodes.iter().position(|node| lost.as_ref().is_some_and(|lost| Arc::ptr_eq(lost, node)));
        self.search = Search::beginning_with(at.map_or(0, |at| at + 1));
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("view", &self.view).finish_non_exhaustive()
    }
}
