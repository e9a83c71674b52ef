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
use crate::connection::{Connection, RequestError};
use crate::error::{Error, NodeError, Problem};
use crate::protocol::{Answer, Body, ChangeRefusal, HelloRefusal, Reason, Refusal};
use crate::response::Response;
use crate::routing::attempts::Attempts;
use crate::routing::leadership::leader_known_to;
use crate::routing::node::Node;

/// The time that a caller waits for one node before it also tries the next node.
pub(super) const HEDGE_DELAY: Duration = Duration::from_millis(100);

/// For a write of at least this size, checking who the leader is costs less than uploading to the wrong node.
const LARGE_WRITE_BYTES: usize = 64 * 1024;

struct Attempt {
    node: Arc<Node>,
    /// True if `node` is already serving this client's requests, false if the leader search is only trying it.
    is_serving: bool,
    deadline: Deadline,
    started_at: Instant,
}

impl Client {
    /// Tries nodes in turn until one serves the request. `decode_response` decodes the response and its tail (the raw payload).
    ///
    /// Most calls find an open connection, and succeed at once. The futures of all other paths are boxed, so
    /// that they do not enlarge the future of every call.
    pub(super) async fn call<T>(
        &self,
        attempts: &mut Attempts,
        body: &Body,
        tail: &Bytes,
        decode_response: impl Fn(Answer, Bytes) -> Result<T, Problem>,
    ) -> Result<Response<T>, Error> {
        loop {
            let (mut attempt, connection) = match self.try_serving_node(attempts) {
                Some(known) => known,
                None => Box::pin(self.search(attempts, body, tail.len())).await?,
            };
            if self.uses_full_timeout(attempts, body) {
                attempt.deadline = attempts.deadline;
            }
            let timeouts = self.timeouts(attempts, body, tail.len(), &attempt, &connection);
            let failed = match connection.call(body, tail, &timeouts).await {
                Ok(response) => {
                    let is_write = attempts.is_write(body);
                    attempt.node.record_success();
                    if !attempt.is_serving {
                        self.cluster.record_success(&attempt.node, is_write);
                    }
                    return response.try_map(|(answer, tail)| decode_response(answer, tail)).map_err(
                        |problem| {
                            attempts.maybe_applied |= is_write;
                            attempts.refusal_error(attempt.node.failure(problem))
                        },
                    );
                }
                Err(failed) => failed,
            };
            connection.check_login(&failed);
            drop(connection);
            if self.is_bulk && !has_stalled(&failed.problem, &timeouts) {
                // Time spent transferring data does not count against a bulk call's deadline. The first
                // `attempt_timeout` of each attempt still counts, which bounds the number of retries.
                attempts.deadline.ends_at +=
                    attempt.started_at.elapsed().saturating_sub(attempts.attempt_timeout);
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
        // A follower that has no leader holds a forwarded write until the write times out, so start with a short
        // timeout. A large write is too costly to resend, so it gets a longer timeout, and the connection polls the
        // follower to detect a leader change.
        let uses_short_timeout =
            connection.forwards() && (attempts.at_most_once || payload_bytes < LARGE_WRITE_BYTES);
        let may_wait =
            !uses_short_timeout || attempts.is_commit_slow || self.uses_full_timeout(attempts, body);
        Timeouts {
            attempt: attempt.deadline,
            inactivity: attempt.deadline.ends_at - attempt.started_at,
            deadline: (!self.is_bulk).then_some(attempts.deadline.ends_at),
            awaits_commit: is_proposal && may_wait,
            retries_on_new_leader: is_proposal
                && !attempts.at_most_once
                && (!uses_short_timeout || self.is_bulk),
            is_repeatable: is_repeatable(attempts, body),
        }
    }

    /// Fast path: starts an attempt on the node that is currently serving requests, if its connection is open.
    fn try_serving_node(&self, attempts: &mut Attempts) -> Option<(Attempt, Arc<Connection>)> {
        let started_at = Instant::now();
        let (node, connection) =
            self.cluster.serving(&mut attempts.round).filter(|_| started_at < attempts.deadline.ends_at)?;
        Some((
            Attempt { node, is_serving: true, deadline: attempts.attempt_deadline(started_at), started_at },
            connection,
        ))
    }

    /// Handles a failed attempt. Returns an error if the call must not be retried.
    async fn prepare_retry(
        &self,
        attempts: &mut Attempts,
        body: &Body,
        Attempt { node, is_serving, deadline, started_at }: &Attempt,
        RequestError { may_be_applied, problem }: RequestError,
    ) -> Result<(), Error> {
        let is_write = attempts.is_write(body);
        attempts.maybe_applied |= is_write && may_be_applied;
        attempts.is_commit_slow |=
            matches!(problem, Problem::Refused(Refusal::Unknown(Reason::DeadlinePassed)));
        let failure = node.failure(problem);
        if self.cluster.should_reauthenticate(&failure.problem, &mut attempts.has_reauthenticated) {
            return Ok(());
        }
        if let Some(on_wait) = self.on_rate_wait
            && let Problem::Refused(ref refusal @ Refusal::RoleTooFast { used, limit, .. }) = failure.problem
        {
            on_wait(refusal);
            self.cluster.record_success(node, false);
            attempts.wait_for_rate(used, limit).await;
            return Ok(());
        }
        if is_final(&failure.problem) {
            if !is_serving && ends_search(&failure.problem) {
                self.cluster.record_success(node, false);
            }
            return Err(attempts.refusal_error(failure));
        }
        // The attempt may have been extended up to the call's deadline, so use that deadline if it has passed.
        let deadline = if attempts.deadline.is_expired() { attempts.deadline } else { *deadline };
        let is_out_of_time = attempts.record_failure(&failure, deadline);
        let is_last_attempt = attempts.maybe_applied && !is_repeatable(attempts, body);
        if is_out_of_time {
            // If this node alone may have applied the request, the errors of other nodes explain nothing.
            let cause = if is_last_attempt { Some(failure.clone()) } else { self.cluster.search_error() };
            self.abandon_if_failed(node, &failure.problem, *started_at);
            return Err(attempts.deadline_error(cause));
        }
        if is_last_attempt {
            return Err(attempts.refusal_error(failure));
        }
        self.abandon_if_failed(node, &failure.problem, *started_at);
        // A retry restarts a read from scratch. The timeout doubles after a slow attempt, because a slow
        // read would otherwise time out on every attempt.
        if !is_write && started_at.elapsed() >= attempts.attempt_timeout / 2 {
            attempts.attempt_timeout = attempts.attempt_timeout.saturating_mul(2);
        }
        self.plan_next_attempt(attempts, node, failure, *is_serving).await;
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
            let choice = self.cluster.choose(&mut attempts.round, attempts.deadline).await;
            let (node, is_serving) = choice.ok_or_else(|| self.deadline_error(attempts))?;
            let deadline = attempts.attempt_deadline(Instant::now());
            let connected = tokio::select! {
                biased;
                connected = self.connect(&node, deadline) => connected,
                // Another caller found a working node, so switch to it.
                () = self.cluster.wait_for_serving_node(&attempts.round), if !is_serving => continue,
                // Connecting is slow, so the caller tries the next node. The slow attempt continues
                // in the background, and a later search round can use its connection.
                () = sleep(HEDGE_DELAY), if !is_serving => {
                    let connect_timeout = self.cluster.options().connect_timeout.min(attempts.deadline.timeout);
                    self.cluster.record_failure(node.failure(Problem::ConnectTimeout(connect_timeout)));
                    continue;
                }
            };
            let attempt = Attempt { node, is_serving, deadline, started_at: Instant::now() };
            let is_large_write = payload_bytes >= LARGE_WRITE_BYTES && attempts.is_write(body);
            let checked = match connected {
                Ok(connection) if is_large_write && !is_serving && !connection.forwards() => {
                    redirect_if_follower(connection, deadline).await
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
    /// With `endpoints_only`, followers forward writes. A follower that has no leader responds "not applied" only when
    /// the attempt times out, so attempts stay short to leave time for another endpoint. If there is only one endpoint,
    /// every write uses the whole timeout.
    fn uses_full_timeout(&self, attempts: &Attempts, body: &Body) -> bool {
        if self.cluster.options().endpoints_only {
            return attempts.is_write(body) && self.cluster.has_one_endpoint();
        }
        !is_repeatable(attempts, body)
    }

    /// Stops using a node after a failed attempt that started at `started_at`, unless the node is only busy.
    fn abandon_if_failed(&self, node: &Arc<Node>, problem: &Problem, started_at: Instant) {
        // A single slow request can time out at a healthy node. After a timeout, the client therefore
        // keeps using the node, unless the node has served no request for `attempt_timeout`.
        let is_unresponsive = || node.record_unanswered(started_at) >= self.cluster.options().attempt_timeout;
        if !is_transient(problem) && (!problem.is_timeout() || is_unresponsive()) {
            self.cluster.stop_using(node);
        }
    }

    /// Sends a request without a payload to one node, once.
    pub(super) async fn send(
        &self,
        node: &Arc<Node>,
        body: &Body,
        deadline: Deadline,
    ) -> Result<Response<(Answer, Bytes)>, RequestError> {
        let connection = self.connect(node, deadline).await?;
        connection.query(body, Timeouts::fixed(deadline)).await
    }

    pub(super) async fn connect(
        &self,
        node: &Arc<Node>,
        deadline: Deadline,
    ) -> Result<Arc<Connection>, RequestError> {
        match timeout_at(deadline.ends_at, node.connection(&self.cluster)).await {
            Ok(dialed) => dialed.map_err(RequestError::not_sent),
            Err(_elapsed) => Err(RequestError::not_sent(Problem::NoReply(deadline.timeout))),
        }
    }

    /// Prepares the next attempt after a failed one. Pauses if the node is busy, or if this request
    /// has failed repeatedly.
    async fn plan_next_attempt(
        &self,
        attempts: &mut Attempts,
        node: &Arc<Node>,
        failure: NodeError,
        is_serving: bool,
    ) {
        match &failure.problem {
            problem if is_transient(problem) => {
                self.cluster.record_success(node, false);
                return attempts.back_off().await;
            }
            Problem::Refused(Refusal::NotLeader { leader: Some(leader) })
                if !self.cluster.options().endpoints_only =>
            {
                if let Some(next) = self.route_to(leader, node, attempts.deadline).await {
                    attempts.round.set_leader_hint(next);
                }
            }
            Problem::Refused(Refusal::NotLeader { .. }) if self.cluster.options().endpoints_only => {
                attempts.round.record_timeout(node)
            }
            problem if problem.is_timeout() => attempts.round.record_timeout(node),
            _ => {}
        }
        self.cluster.record_failure(failure);
        // The node serves other requests, but this request has failed repeatedly. The request
        // itself may be the cause, so the client pauses before the next attempt.
        if is_serving && mem::replace(&mut attempts.failed_before, true) {
            attempts.back_off().await;
        }
    }

    pub(super) fn deadline_error(&self, attempts: &Attempts) -> Error {
        attempts.deadline_error(self.cluster.search_error())
    }
}

/// Fails with a redirect if the node names another node as the leader.
async fn redirect_if_follower(
    connection: Arc<Connection>,
    deadline: Deadline,
) -> Result<Arc<Connection>, RequestError> {
    match leader_known_to(&connection, deadline).await {
        Some(leader) if leader.id != connection.welcome().node_id => {
            Err(RequestError::not_sent(Problem::Refused(Refusal::NotLeader { leader: Some(leader) })))
        }
        _ => Ok(connection),
    }
}

/// Whether an attempt timed out even though its deadline could be extended for the transfer.
const fn has_stalled(problem: &Problem, timeouts: &Timeouts) -> bool {
    matches!(problem, Problem::NoReply(_)) || (timeouts.awaits_commit && problem.is_timeout())
}

/// Whether the client may repeat a request that may already have taken effect.
const fn is_repeatable(attempts: &Attempts, body: &Body) -> bool {
    // Retrying a leadership transfer that names no target could move leadership a second time.
    !attempts.at_most_once && !matches!(body, Body::MoveLeader { to: None })
}

/// Whether retrying is useless, because every node would refuse the request. Serializable reads are an
/// exception: `hedged_read` retries them after `RevisionNotReached`, because another node may be more up to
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
                | Refusal::RoleFull { .. }
                | Refusal::RoleTooFast { .. }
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

/// Whether this non-retryable error ends the leader search, as a success would. If the search continued, every request
/// that fails this way would first have to wait for a new search round. Other errors do not end the search, because
/// they may come from a partitioned node with stale state.
const fn ends_search(problem: &Problem) -> bool {
    matches!(
        problem,
        Problem::Refused(
            Refusal::NoRoom
                | Refusal::RoleFull { .. }
                | Refusal::RoleTooFast { .. }
                | Refusal::Compacted { .. }
                | Refusal::RevisionNotReached { .. }
        )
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
