//! Searches for a node that can serve the client's requests, usually the leader. The search runs when the
//! client starts, and whenever the client gives up on the node that it was using.
//!
//! All callers of a client share one search, which consists of rounds. In a round, one caller tries
//! each node once, and the other callers wait. During an outage, a client with many callers
//! therefore sends as few requests as a client with one caller. Until a node is found, new rounds
//! start with exponential backoff. A waiting caller can start the next round before the previous
//! round ends, so a node that hangs does not delay the search.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::node::Node;
use crate::error::{NodeError, Problem};
use crate::protocol::Refusal;

/// The initial backoff between two search rounds, measured from start to start and before jitter. The backoff
/// doubles with each round.
const MIN_BACKOFF: Duration = Duration::from_millis(2);

/// The maximum backoff between two search rounds, before jitter.
const MAX_BACKOFF: Duration = Duration::from_millis(100);

/// The state of the search, which all callers of a client share.
#[derive(Debug, Default)]
pub(crate) struct Search {
    rounds: u32,
    /// The earliest start of the next round, or `None` if the round can start at once.
    next_round_at: Option<Instant>,
    /// The index of the node that the next round tries first. The index wraps around at the end of the node
    /// list.
    first: usize,
    /// The last error of each node.
    failures: Vec<NodeError>,
}

/// The state of the search for one caller.
#[derive(Debug, Default)]
pub(crate) struct Round {
    /// The nodes that the caller has tried in its current round. `None` while it is not running a round.
    tried: Option<Vec<Arc<Node>>>,
    /// The leader according to the latest redirect.
    leader_hint: Option<Arc<Node>>,
    /// A node that did not answer this call in time. Other callers may still use it.
    timed_out: Option<Arc<Node>>,
}

impl Search {
    /// Creates a search that starts with the node at this index.
    pub(crate) fn beginning_with(first: usize) -> Self {
        Self { first, ..Self::default() }
    }

    /// Returns the next node that the caller should try. Starts a new round (one pass over all nodes) if the
    /// caller is not in the middle of one.
    ///
    /// # Errors
    /// It is too early for a new round. The error value is the time at which the round may start.
    pub(crate) fn next(&mut self, nodes: &[Arc<Node>], round: &mut Round) -> Result<Arc<Node>, Instant> {
        if let Some(node) = round.next(nodes, self.first) {
            return Ok(node);
        }
        let now = Instant::now();
        if let Some(next_round_at) = self.next_round_at.filter(|next_round_at| *next_round_at > now) {
            return Err(next_round_at);
        }
        let nominal = MIN_BACKOFF.saturating_mul(1 << self.rounds.min(8)).min(MAX_BACKOFF);
        self.next_round_at = Some(now + crate::jitter::within(nominal / 2..=nominal));
        self.rounds += 1;
        self.first += usize::from(self.rounds > 1);
        round.tried = Some(Vec::new());
        Ok(round.next(nodes, self.first).expect("a client has at least one node"))
    }

    pub(crate) fn record_failure(&mut self, failure: NodeError) {
        self.failures.retain(|earlier| earlier.address != failure.address);
        self.failures.push(failure);
    }

    /// Returns the error that best explains why no node is available.
    pub(crate) fn cause(&self, nodes: &[Arc<Node>]) -> Option<&NodeError> {
        // A slow connection attempt is recorded as a timeout, but continues and may have succeeded since.
        let is_outdated = |failure: &NodeError| {
            matches!(failure.problem, Problem::ConnectTimeout(_))
                && nodes
                    .iter()
                    .any(|node| node.address() == failure.address && node.open_connection().is_some())
        };
        self.failures.iter().filter(|failure| !is_outdated(failure)).max_by_key(|failure| {
            match &failure.problem {
                // A follower's redirect ranks lowest, because it does not say what is wrong with the leader.
                Problem::Refused(Refusal::NotLeader { leader: Some(_) }) => 0,
                // A refusal ranks highest, because it tells the user more than a failed connection does.
                Problem::Refused(_) => 2,
                _ => 1,
            }
        })
    }
}

impl Round {
    pub(crate) fn set_leader_hint(&mut self, node: Arc<Node>) {
        self.leader_hint = Some(node);
    }

    /// Records that `node` did not answer this call in time. The call then tries other nodes before
    /// `node`. Other calls can still use `node`.
    pub(crate) fn record_timeout(&mut self, node: &Arc<Node>) {
        self.timed_out = Some(Arc::clone(node));
    }

    /// Ends the round. The caller now knows a node that serves requests, and no longer needs to search.
    pub(crate) fn end(&mut self) {
        (self.tried, self.leader_hint) = (None, None);
    }

    pub(crate) fn has_timed_out_on(&self, node: &Arc<Node>) -> bool {
        self.timed_out.as_ref().is_some_and(|timed_out| Arc::ptr_eq(timed_out, node))
    }

    /// Returns the next untried node, or `None` if the round has ended. `leader_hint` comes first, and `timed_out`
    /// last.
    fn next(&mut self, nodes: &[Arc<Node>], first: usize) -> Option<Arc<Node>> {
        let tried = self.tried.take()?;
        let was_tried = |node: &Arc<Node>| tried.iter().any(|tried| Arc::ptr_eq(tried, node));
        // A redirect may name a node that the caller has already tried in this round, because the node has
        // won an election since then. In that case, the round ends early, so that the next round tries that
        // node first.
        if self.leader_hint.as_ref().is_some_and(|node| was_tried(node) && node.open_connection().is_some()) {
            return None;
        }
        let leader_hint = self.leader_hint.take();
        let rotated = (first..first + nodes.len()).map(|at| &nodes[at % nodes.len()]);
        let untried = leader_hint.iter().chain(rotated).filter(|node| !was_tried(node));
        let next = untried.min_by_key(|node| self.has_timed_out_on(node)).map(Arc::clone)?;
        self.tried = Some(tried.into_iter().chain([Arc::clone(&next)]).collect());
        Some(next)
    }
}
