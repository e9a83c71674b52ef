//! The retry loop. A *call* is one client operation, which makes *attempts* at different nodes until one succeeds or
//! the deadline passes.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};

use super::Client;
use crate::connection::deadline::Deadline;
use crate::connection::timeouts::Timeouts;
use crate::connection::{Connection, Failed};
use crate::error::{Error, NodeError, Problem};
use crate::protocol::{Answer, Body, ChangeRefusal, HelloRefusal, Reason, Refusal};
use crate::response::Response;
use crate::routing::attempts::Attempts;
use crate::routing::leadership::leader_known_to;
use crate::routing::node::Node;

/// The time that a caller waits for one node before it also tries the next node.
pub(super) const HEDGE_DELAY: Duration = Duration::from_millis(100);

/// For writes this large, checking who the leader is costs less than uploading to the wrong node.
const LARGE_WRITE_BYTES: usize = 64 * 1024;

/// One attempt of a call.
struct Attempt {
    node: Arc<Node>,
    /// True if `node` is already serving this client's requests, false if the leader search is only trying it.
    is_known: bool,
    limit: Deadline,
    began: Instant,
}

impl Client {
    /// Tries nodes in turn until one serves the request. `view` decodes the response and its tail (the raw payload).
    ///
    /// Most calls find an open connection, and succeed at once. The futures of all other paths are boxed, so
    /// that they do not enlarge the future of every call.
    pub(super) async fn perform<T>(
        &self,
        attempts: &mut Attempts,
        body: &Body,
        tail: &Bytes,
        view: impl Fn(Answer, Bytes) -> Result<T, Problem>,
    ) -> Result<Response<T>, Error> {
        loop {
            let (mut attempt, connection) = match self.known_node(attempts) {
                Some(known) => known,
                None => Box::pin(self.search(attempts, body, tail.len())).await?,
            };
            if self.stays(attempts, body) {
                attempt.limit = attempts.limit;
            }
            let timeouts = self.timeouts(attempts, body, tail.len(), &attempt, &connection);
            let failed = match connection.call(attempts.user, body, tail, &timeouts).await {
                Ok(response) => {
                    let is_write = attempts.is_write(body);
                    attempt.node.has_served();
                    if !attempt.is_known {
                        self.cluster.serves(&attempt.node, is_write);
                    }
                    return response.try_map(|(answer, tail)| view(answer, tail)).map_err(|problem| {
                        attempts.maybe_applied |= is_write;
                        attempts.refused(attempt.node.failure(problem))
                    });
                }
                Err(failed) => failed,
            };
            // An authentication error on a forwarded request concerns the original user, not this connection.
            if attempts.user.is_none() {
                connection.check_login(&failed);
            }
            drop(connection);
            if self.is_bulk && !has_stalled(&failed.problem, &timeouts) {
                // Extend the deadline to exclude transfer time. Each attempt is still charged up to `attempt_timeout`, so
                // retries remain bounded.
                attempts.limit.ends_at += attempt.began.elapsed().saturating_sub(attempts.attempt_timeout);
            }
            Box::pin(self.prepare_retry(attempts, body, &attempt, failed)).await?;
        }
    }

    fn timeouts(
        &self,
        attempts: &Attempts,
        body: &Body,
        payload_bytes: usize,
        attempt: &Attempt,
        connection: &Connection,
    ) -> Timeouts {
        let is_proposal = matches!(body, Body::Write { .. }) && !attempts.is_read_only;
        // A leaderless follower blocks a forwarded write until it times out, so start with a short timeout. Large writes
        // are too costly to resend, so for those the driver polls the follower for leader changes instead.
        let is_short = connection.forwards() && (attempts.once || payload_bytes < LARGE_WRITE_BYTES);
        let may_wait = !is_short || attempts.is_commit_slow || self.stays(attempts, body);
        Timeouts {
            attempt: attempt.limit,
            inactivity: attempt.limit.ends_at - attempt.began,
            deadline: (!self.is_bulk).then_some(attempts.limit.ends_at),
            awaits_commit: is_proposal && may_wait,
            follows_leader: is_proposal && !attempts.once && (!is_short || self.is_bulk),
        }
    }

    /// Fast path: starts an attempt on the node that is currently serving requests, if its connection is open.
    fn known_node(&self, attempts: &mut Attempts) -> Option<(Attempt, Arc<Connection>)> {
        let began = Instant::now();
        let (node, connection) =
            self.cluster.serving(&mut attempts.round).filter(|_| began < attempts.limit.ends_at)?;
        Some((Attempt { node, is_known: true, limit: attempts.attempt(began), began }, connection))
    }

    /// Handles a failed attempt. Returns an error if the call must not be retried.
    async fn prepare_retry(
        &self,
        attempts: &mut Attempts,
        body: &Body,
        Attempt { node, is_known, limit, began }: &Attempt,
        Failed { may_be_applied, problem }: Failed,
    ) -> Result<(), Error> {
        let is_write = attempts.is_write(body);
        attempts.maybe_applied |= is_write && may_be_applied;
        attempts.is_commit_slow |=
            matches!(problem, Problem::Refused(Refusal::Unknown(Reason::DeadlinePassed)));
        let failure = node.failure(problem);
        if attempts.user.is_none()
            && self.cluster.logs_in_again(&failure.problem, &mut attempts.has_logged_in)
        {
            return Ok(());
        }
        if is_final(&failure.problem) {
            if !is_known && ends_search(&failure.problem) {
                self.cluster.serves(node, false);
            }
            return Err(attempts.refused(failure));
        }
        // The attempt may have been extended up to the call's deadline. If that has passed, use it as the limit.
        let limit = if attempts.limit.is_over() { attempts.limit } else { *limit };
        let error = attempts.failed(&failure, limit).then(|| self.overdue(attempts));
        if error.is_none() && attempts.maybe_applied && (attempts.once || !may_be_repeated(body)) {
            return Err(attempts.refused(failure));
        }
        self.leave_if_failed(node, &failure.problem, *began);
        if let Some(error) = error {
            return Err(error);
        }
        // A retry restarts a read from scratch. The timeout doubles after a slow attempt, because a slow
        // read would otherwise time out on every attempt.
        if !is_write && began.elapsed() >= attempts.attempt_timeout / 2 {
            attempts.attempt_timeout = attempts.attempt_timeout.saturating_mul(2);
        }
        self.turn(attempts, node, failure, *is_known).await;
        Ok(())
    }

    /// Chooses the node for the next attempt, and connects to it. A failure to connect is a failed attempt.
    async fn search(
        &self,
        attempts: &mut Attempts,
        body: &Body,
        payload_bytes: usize,
    ) -> Result<(Attempt, Arc<Connection>), Error> {
        loop {
            let choice = self.cluster.choose(&mut attempts.round, attempts.limit).await;
            let (node, is_known) = choice.ok_or_else(|| self.overdue(attempts))?;
            let limit = attempts.attempt(Instant::now());
            let connected = tokio::select! {
                biased;
                connected = self.connect(&node, limit) => connected,
                // Another caller found a working node, so switch to it.
                () = self.cluster.found(&attempts.round), if !is_known => continue,
                // Connecting is slow, so the caller tries the next node. The slow attempt continues
                // in the background, and a later search round can use its connection.
                () = sleep(HEDGE_DELAY), if !is_known => {
                    let allowed = self.cluster.options().connect_timeout.min(attempts.limit.length);
                    self.cluster.failed(node.failure(Problem::ConnectTimeout(allowed)));
                    continue;
                }
            };
            let attempt = Attempt { node, is_known, limit, began: Instant::now() };
            let is_costly = payload_bytes >= LARGE_WRITE_BYTES && attempts.is_write(body);
            let checked = match connected {
                Ok(connection) if is_costly && !is_known && !connection.forwards() => {
                    unless_follower(connection, limit).await
                }
                other => other,
            };
            match checked {
                Ok(connection) => return Ok((attempt, connection)),
                Err(failed) => self.prepare_retry(attempts, body, &attempt, failed).await?,
            }
        }
    }

    /// Whether one attempt may use the whole timeout of the call, instead of `attempt_timeout`. Returns true for a
    /// write that cannot be retried, because giving up early would leave its result unknown.
    ///
    /// With `endpoints_only`, followers forward writes, and a leaderless follower blocks until the attempt times out
    /// before responding "not applied". In that mode, attempts stay short to leave time for another endpoint. If there is
    /// only one endpoint, every write uses the whole timeout.
    fn stays(&self, attempts: &Attempts, body: &Body) -> bool {
        if self.cluster.options().endpoints_only {
            return attempts.is_write(body) && self.cluster.has_one_endpoint();
        }
        attempts.once || !may_be_repeated(body)
    }

    /// Stops using a node after a failed attempt that started at `began`, unless the node is only busy.
    fn leave_if_failed(&self, node: &Arc<Node>, problem: &Problem, began: Instant) {
        // A single slow request can time out at a healthy node. After a timeout, the client therefore
        // keeps using the node, unless the node has served no request for `attempt_timeout`.
        let record_unanswered = || node.record_unanswered(began) >= self.cluster.options().attempt_timeout;
        if !is_transient(problem) && (!problem.is_timeout() || record_unanswered()) {
            self.cluster.leave(node);
        }
    }

    /// Sends a request without a payload to one node, once.
    pub(super) async fn send(
        &self,
        node: &Arc<Node>,
        body: &Body,
        limit: Deadline,
    ) -> Result<Response<(Answer, Bytes)>, Failed> {
        let connection = self.connect(node, limit).await?;
        connection.query(body, Timeouts::fixed(limit)).await
    }

    pub(super) async fn connect(&self, node: &Arc<Node>, limit: Deadline) -> Result<Arc<Connection>, Failed> {
        match timeout_at(limit.ends_at, node.connection(&self.cluster)).await {
            Ok(dialed) => dialed.map_err(Failed::not_sent),
            Err(_elapsed) => Err(Failed::not_sent(Problem::NoReply(limit.length))),
        }
    }

    /// Prepares the next attempt after a failed one. Pauses if the node is busy, or if this request
    /// has failed repeatedly.
    async fn turn(&self, attempts: &mut Attempts, node: &Arc<Node>, failure: NodeError, is_known: bool) {
        match &failure.problem {
            problem if is_transient(problem) => {
                self.cluster.serves(node, false);
                return attempts.pause().await;
            }
            Problem::Refused(Refusal::NotLeader { leader: Some(leader) })
                if !self.cluster.options().endpoints_only =>
            {
                let next = self.route_to(leader, node, attempts.limit).await;
                attempts.round.hint(next);
            }
            Problem::Refused(Refusal::NotLeader { .. }) if self.cluster.options().endpoints_only => {
                attempts.round.leave(node)
            }
            problem if problem.is_timeout() => attempts.round.leave(node),
            _ => {}
        }
        self.cluster.failed(failure);
        // The node serves other requests, but this request has failed repeatedly. The request
        // itself may be the cause, so the client pauses before the next attempt.
        if is_known && mem::replace(&mut attempts.failed_before, true) {
            attempts.pause().await;
        }
    }

    /// Returns the error for a call that has reached its deadline.
    pub(super) fn overdue(&self, attempts: &Attempts) -> Error {
        attempts.overdue(self.cluster.trouble())
    }
}

/// Fails with a redirect if the node names another node as the leader.
async fn unless_follower(connection: Arc<Connection>, limit: Deadline) -> Result<Arc<Connection>, Failed> {
    match leader_known_to(&connection, limit).await {
        Some(leader) if leader.id != connection.welcome().node_id => {
            Err(Failed::not_sent(Problem::Refused(Refusal::NotLeader { leader: Some(leader) })))
        }
        _ => Ok(connection),
    }
}

/// Whether an attempt timed out even though its deadline could be extended for the transfer.
const fn has_stalled(problem: &Problem, timeouts: &Timeouts) -> bool {
    matches!(problem, Problem::NoReply(_)) || (timeouts.awaits_commit && problem.is_timeout())
}

/// Whether the client may repeat a request that may already have taken effect.
const fn may_be_repeated(body: &Body) -> bool {
    // Retrying a leadership transfer that names no target could move leadership a second time.
    !matches!(body, Body::MoveLeader { to: None })
}

/// Whether retrying is useless, because every node would refuse the request. Serializable reads are an
/// exception: `ask_endpoints` retries them after `RevisionNotReached`, because another node may be more up to
/// date.
pub(super) const fn is_final(problem: &Problem) -> bool {
    match problem {
        Problem::Refused(Refusal::MembersUnchanged(
            ChangeRefusal::TooEarly | ChangeRefusal::InProgress { .. },
        )) => false,
        Problem::Refused(refusal) => matches!(
            refusal,
            Refusal::BadRequest(_)
                | Refusal::MembersUnchanged(_)
                | Refusal::LeaderNotMoved(_)
                | Refusal::NoRoom
                | Refusal::NotSupportedYet { .. }
                | Refusal::Compacted { .. }
                | Refusal::Access(_)
                // A revision that the leader has not reached does not exist on any node.
                | Refusal::RevisionNotReached { .. }
        ),
        // All nodes of a cluster accept the same credentials.
        Problem::HelloRefused(HelloRefusal::Credentials { .. }) => true,
        _ => false,
    }
}

/// Whether this non-retryable error ends the leader search, so that requests failing with it do not each wait for a new
/// search round. Other errors do not qualify, because they may come from a partitioned node with stale state.
const fn ends_search(problem: &Problem) -> bool {
    matches!(
        problem,
        Problem::Refused(Refusal::NoRoom | Refusal::Compacted { .. } | Refusal::RevisionNotReached { .. })
    )
}

/// Whether the same node may serve the request a little later.
const fn is_transient(problem: &Problem) -> bool {
    matches!(
        problem,
        Problem::Refused(
            Refusal::Busy
                | Refusal::MembersUnchanged(ChangeRefusal::TooEarly | ChangeRefusal::InProgress { .. })
        )
    )
}
