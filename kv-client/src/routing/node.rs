//! The connection to one node. The client opens the connection when a request needs it.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::cluster::Cluster;
use super::leadership;
use crate::connection::Connection;
use crate::error::{NodeError, Problem};
use crate::protocol::{ClientHello, ProtocolRange};

/// A node, and at most one connection to it.
#[derive(Debug)]
pub(crate) struct Node {
    address: String,
    link: Mutex<Link>,
    /// When the current streak of failed requests began. `None` if no request has failed since the node last
    /// served one.
    unanswered_since: Mutex<Option<Instant>>,
    /// Whether the connection asks the node to forward requests, even without `Options::endpoints_only`.
    is_relay: bool,
    relay: OnceLock<Arc<Self>>,
}

type DialResult = Result<Arc<Connection>, Problem>;

#[derive(Debug)]
enum Link {
    Idle,
    /// The client is opening a connection. All callers that need the connection wait for this
    /// attempt.
    Dialing(watch::Receiver<Option<DialResult>>),
    /// The client has opened the connection, which may have failed since then.
    Open(Arc<Connection>),
}

impl Node {
    pub(crate) fn new(address: &str) -> Arc<Self> {
        Self::create(address, false)
    }

    fn create(address: &str, is_relay: bool) -> Arc<Self> {
        Arc::new(Self {
            address: address.to_owned(),
            link: Mutex::new(Link::Idle),
            unanswered_since: Mutex::new(None),
            is_relay,
            relay: OnceLock::new(),
        })
    }

    /// Returns a second handle to this node, with its own connection on which requests are forwarded to the leader.
    pub(crate) fn relay(&self) -> Arc<Self> {
        Arc::clone(self.relay.get_or_init(|| Self::create(&self.address, true)))
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Creates an error with the address of the node.
    pub(crate) fn failure(&self, problem: Problem) -> NodeError {
        NodeError { address: self.address.clone(), problem }
    }

    pub(crate) fn record_success(&self) {
        *self.unanswered_since() = None;
    }

    /// Records that a request sent at `sent_at` got no answer. Returns how long requests to this node
    /// have gone unanswered, counted from `unanswered_since`.
    pub(crate) fn record_unanswered(&self, sent_at: Instant) -> Duration {
        self.unanswered_since().get_or_insert(sent_at).elapsed()
    }

    fn unanswered_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.unanswered_since.lock()
    }

    /// Returns the connection to the node, if one is open.
    pub(crate) fn open_connection(&self) -> Option<Arc<Connection>> {
        match &*self.link() {
            Link::Open(open) if open.is_open() => Some(Arc::clone(open)),
            _ => None,
        }
    }

    /// Whether a connection is open, and the node has reported this `id` in the handshake.
    pub(crate) fn has_id(&self, id: u64) -> bool {
        self.open_connection().is_some_and(|open| open.welcome().node_id == id)
    }

    /// Returns the open connection, or opens a connection within the connect timeout. If the caller
    /// stops waiting, the attempt to connect continues, because other callers can use the
    /// connection.
    pub(crate) async fn connection(self: &Arc<Self>, cluster: &Arc<Cluster>) -> DialResult {
        let mut dialing = match &mut *self.link() {
            Link::Open(open) if open.is_open() => return Ok(Arc::clone(open)),
            // Join the dial in progress. If its channel is closed, the dialing task's runtime has shut down, so fall
            // through and dial again.
            Link::Dialing(dialing) if dialing.has_changed().is_ok() => dialing.clone(),
            idle => {
                let (sender, receiver) = watch::channel(None);
                *idle = Link::Dialing(receiver.clone());
                tokio::spawn(dial(Arc::clone(self), Arc::clone(cluster), sender));
                receiver
            }
        };
        let dialed = dialing.wait_for(Option::is_some).await.map_err(|_runtime_gone| Problem::Closed)?;
        dialed.clone().unwrap_or(Err(Problem::Closed))
    }

    fn link(&self) -> MutexGuard<'_, Link> {
        self.link.lock()
    }
}

/// Opens a connection and passes the result to the waiting callers. Then requests the members from
/// the node.
async fn dial(node: Arc<Node>, cluster: Arc<Cluster>, result: watch::Sender<Option<DialResult>>) {
    let dialed = connect(&node, &cluster).await;
    *node.link() = match &dialed {
        Ok(connection) => Link::Open(Arc::clone(connection)),
        Err(_sent_below) => Link::Idle,
    };
    result.send_replace(Some(dialed.clone()));
    if let Ok(connection) = dialed
        && !cluster.options().endpoints_only
        && cluster.contains(&node)
    {
        cluster.discover(&connection).await;
    }
}

async fn connect(node: &Node, cluster: &Arc<Cluster>) -> DialResult {
    if cluster.withholds_password_from(node.address()) {
        let reason = "without TLS, the password goes only to the given endpoints, unless the members advertise all of them";
        return Err(Problem::Unreachable(Arc::new(io::Error::new(io::ErrorKind::PermissionDenied, reason))));
    }
    let options = cluster.options();
    let connect_timeout = options.connect_timeout;
    let open = async {
        let stream = cluster.connector().connect(node.address()).await;
        let stream = stream.map_err(|error| Problem::Unreachable(Arc::new(error)))?;
        let credentials = options.credentials.clone();
        let forward = options.endpoints_only || node.is_relay;
        let hello = ClientHello { protocol: ProtocolRange::OURS, credentials, forward };
        Connection::open(stream, &hello, leadership::query_callback(cluster, forward)).await
    };
    let connection = timeout(connect_timeout, open)
        .await
        .map_err(|_elapsed| Problem::ConnectTimeout(connect_timeout))??;
    cluster.check_cluster_id(node, connection.welcome())?;
    Ok(Arc::new(connection))
}
