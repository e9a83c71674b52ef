//! Submits commands and reads from any replica, and retries them across leader changes.
//!
//! A follower forwards a command, and the leader responds with the committed entry's id. If the response is lost, the
//! command's deduplication tag (see `tags`) determines whether a retry is safe.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::driver::Applied;
use raft_core::error::{ProposeError, ReadError};
use raft_core::node::{Consistency, NodeHandle};
use raft_core::state_machine::StateMachine;
use raft_core::types::{EntryId, LogIndex, Term};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::encoding::{TRAILER_BYTES, append_trailer};
use super::protocol::Request;
use super::replies::Replies;
use super::tags::{TAG_BYTES, Tag, Tags};
use crate::node::calls::forward::{Forwarded, Forwarder, Repeat};

/// The maximum delay between attempts. A leader change triggers an immediate retry.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Caps timeouts so that deadlines cannot overflow.
const MAX_TIMEOUT: Duration = Duration::from_hours(24 * 365);

pub(super) struct Proposer<M: StateMachine> {
    pub(super) node: NodeHandle<M>,
    pub(super) forwarder: Forwarder,
    pub(super) replies: Arc<Replies<M::Reply>>,
    pub(super) tags: Arc<Tags>,
    pub(super) max_entry_bytes: usize,
    pub(super) timeout: Duration,
}

/// A proposal attempt that may or may not have reached the log.
#[derive(Clone, Copy)]
struct InDoubtAttempt {
    term: Term,
    /// If the attempt was appended, its index is greater than this.
    after: LogIndex,
    since: Instant,
    /// The earliest time for another attempt in the same term.
    resend_at: Instant,
}

impl InDoubtAttempt {
    fn new(term: Term, after: LogIndex) -> Self {
        let now = Instant::now();
        Self { term, after, since: now, resend_at: now }
    }

    /// Schedules a resend after an unknown outcome. The first resend is immediate, in case the command was lost. Later
    /// resends back off exponentially: if the leader already has the command, each duplicate only adds load and gets
    /// another `Unknown` response.
    fn back_off(&mut self) {
        self.resend_at = Instant::now() + self.since.elapsed();
    }

    fn may_resend(self) -> bool {
        Instant::now() >= self.resend_at
    }
}

enum AttemptOutcome<R> {
    Applied(Applied<R>),
    Committed(EntryId),
    Refused(ProposeError),
    /// The leader's binary is too old to accept forwarded commands.
    OldLeader,
    Unknown,
}

impl<M: StateMachine> Proposer<M> {
    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.timeout.min(MAX_TIMEOUT)
    }

    /// Tags and proposes an application command, so that it can be retried even after a lost response.
    pub(super) async fn execute(
        &self,
        mut command: Vec<u8>,
        version: u32,
        deadline: Instant,
    ) -> Result<Applied<M::Reply>, ProposeError> {
        let (tag, free) = (self.tags.next(), self.max_entry_bytes.saturating_sub(command.len()));
        // A version 1 command is valid without a trailer. If the trailer does not fit in the entry, append only the
        // tag, and if the tag does not fit either, propose the command untagged.
        match free {
            ..TAG_BYTES if version == 1 => return self.propose(command.into(), None, deadline).await,
            ..TRAILER_BYTES if version == 1 => command.extend(tag.bytes()),
            _ => append_trailer(&mut command, version, tag.bytes()),
        }
        self.propose(command.into(), Some(&tag), deadline).await
    }

    /// Proposes a command. An untagged command is not retried after an unknown outcome.
    pub(super) async fn propose(
        &self,
        command: Bytes,
        tag: Option<&Tag<'_>>,
        deadline: Instant,
    ) -> Result<Applied<M::Reply>, ProposeError> {
        if command.len() > self.max_entry_bytes {
            return Err(ProposeError::TooLarge { found: command.len(), limit: self.max_entry_bytes });
        }
        let (_hold, observed) = (self.replies.hold(), self.node.observe());
        let (mut in_doubt, mut last_error) =
            (None::<InDoubtAttempt>, ProposeError::NotLeader { leader: None });
        loop {
            if let Some(id) = tag.and_then(Tag::entry) {
                return self.reply(id, deadline).await;
            }
            if observed.has_changed().is_err() {
                last_error = ProposeError::Stopped;
            }
            if !is_temporary(&last_error) || Instant::now() >= deadline {
                return Err(in_doubt.map_or(last_error, |_| ProposeError::Unknown));
            }
            let (term, leader) = {
                let observation = observed.borrow();
                (observation.term, observation.leader)
            };
            // Once an entry of a later term is applied, the in-doubt attempt can no longer commit. A retry is safe if
            // every entry since the attempt was scanned and none carried the tag.
            if let Some(earlier) = in_doubt.filter(|in_doubt| in_doubt.term < term) {
                if let Some(applied) = self.applied_after(earlier.term, deadline).await {
                    if tag.and_then(Tag::entry).is_none() {
                        if !self.tags.has_seen(earlier.after, applied) {
                            return Err(ProposeError::Unknown);
                        }
                        in_doubt = None;
                    }
                    continue;
                }
            } else if let Some(leader) = leader
                && in_doubt.is_none_or(InDoubtAttempt::may_resend)
            {
                let after = self.tags.last_seen();
                let outcome = match leader == self.forwarder.id {
                    true => timeout_at(deadline, self.submit(command.clone(), term))
                        .await
                        .unwrap_or(AttemptOutcome::Unknown),
                    false => self.forward(command.clone(), tag, term, deadline).await,
                };
                match outcome {
                    AttemptOutcome::Applied(applied) => return Ok(applied),
                    AttemptOutcome::Committed(id) => return self.reply(id, deadline).await,
                    AttemptOutcome::Refused(error) => last_error = error,
                    AttemptOutcome::OldLeader => {
                        return Err(in_doubt
                            .map_or(ProposeError::NotLeader { leader: Some(leader) }, |_| {
                                ProposeError::Unknown
                            }));
                    }
                    AttemptOutcome::Unknown if tag.is_none() => return Err(ProposeError::Unknown),
                    AttemptOutcome::Unknown => {
                        in_doubt.get_or_insert(InDoubtAttempt::new(term, after)).back_off()
                    }
                }
            }
            self.wait_to_retry().await;
        }
    }

    async fn submit(&self, command: Bytes, term: Term) -> AttemptOutcome<M::Reply> {
        let (done, outcome) = oneshot::channel();
        self.node.submit_in_term(term, command.into(), move |result| drop(done.send(result))).await;
        match outcome.await {
            Ok(Ok(applied)) => AttemptOutcome::Applied(applied),
            Ok(Err(ProposeError::Unknown)) | Err(_) => AttemptOutcome::Unknown,
            Ok(Err(error)) => AttemptOutcome::Refused(error),
        }
    }

    async fn forward(
        &self,
        command: Bytes,
        tag: Option<&Tag<'_>>,
        term: Term,
        deadline: Instant,
    ) -> AttemptOutcome<M::Reply> {
        let request = Request::Propose(tag.map(|tag| tag.attempt(term))).encode(command);
        let mut observed = self.node.observe();
        let forwarded = tokio::select! {
            biased;
            forwarded = self.forwarder.forward(request, Repeat::Never, deadline) => forwarded,
            // Stop waiting when the term changes: new leaders reject this attempt, and the log reveals its outcome.
            _ = observed.wait_for(|observation| observation.term != term), if tag.is_some() => Forwarded::Unknown,
        };
        match forwarded {
            Forwarded::Done(_, Some(id)) => AttemptOutcome::Committed(id),
            Forwarded::Done(_, None) | Forwarded::Unknown => AttemptOutcome::Unknown,
            Forwarded::LeaderTooOld => AttemptOutcome::OldLeader,
            Forwarded::BecameLeader | Forwarded::NotApplied => {
                AttemptOutcome::Refused(ProposeError::NotLeader { leader: observed.borrow().leader })
            }
        }
    }

    /// Returns the last applied index, provided that entry's term is later than `term`.
    async fn applied_after(&self, term: Term, deadline: Instant) -> Option<LogIndex> {
        let read = try_read(&self.node, Consistency::Linearizable, |_, applied| applied);
        let applied = timeout_at(deadline, read).await.ok()?.ok()?;
        (applied.term > term).then_some(applied.index)
    }

    async fn reply(&self, id: EntryId, deadline: Instant) -> Result<Applied<M::Reply>, ProposeError> {
        drop(timeout_at(deadline, self.node.wait_applied(id.index)).await);
        // There is no reply if the node has not applied the entry yet, or skipped it by installing a snapshot.
        self.replies.take(id).ok_or(ProposeError::Unknown)
    }

    /// Calls `query` with the state and the last applied entry id. Retries until the timeout.
    pub(super) async fn read<R: Send + 'static, F: FnOnce(&M, EntryId) -> R + Send + 'static>(
        &self,
        consistency: Consistency,
        mut query: F,
    ) -> Result<R, ReadError> {
        let deadline = self.deadline();
        loop {
            let Ok(outcome) = timeout_at(deadline, try_read(&self.node, consistency, query)).await else {
                let leader = self.node.observe().borrow().leader;
                return Err(leader
                    .map_or(ReadError::NotLeader { leader }, |leader| ReadError::Unconfirmed { leader }));
            };
            match outcome {
                Ok(result) => return Ok(result),
                Err((error, Some(unused))) if error != ReadError::Stopped && Instant::now() < deadline => {
                    query = unused
                }
                Err((error, _)) => return Err(error),
            }
            self.wait_to_retry().await;
        }
    }

    pub(super) async fn wait_to_retry(&self) {
        let mut observed = self.node.observe();
        observed.mark_unchanged();
        if let Ok(Err(_stopped)) = timeout(RETRY_DELAY, observed.changed()).await {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Attempts one read, handing `query` back on failure for a retry. A panic in `query` propagates to the caller.
async fn try_read<M: StateMachine, R: Send + 'static, F: FnOnce(&M, EntryId) -> R + Send + 'static>(
    node: &NodeHandle<M>,
    consistency: Consistency,
    query: F,
) -> Result<R, (ReadError, Option<F>)> {
    let (done, outcome) = oneshot::channel();
    let callback = move |state: Result<(&M, EntryId), ReadError>| {
        drop(done.send(match state {
            Ok((state, applied)) => Ok(catch_unwind(AssertUnwindSafe(|| query(state, applied)))),
            Err(error) => Err((error, Some(query))),
        }));
    };
    node.submit_read(consistency, callback).await;
    let result = outcome.await.unwrap_or(Err((ReadError::Stopped, None)))?;
    Ok(result.unwrap_or_else(|panic| resume_unwind(panic)))
}

const fn is_temporary(error: &ProposeError) -> bool {
    matches!(
        error,
        ProposeError::NotLeader { .. }
            | ProposeError::Transferring { .. }
            | ProposeError::Busy { .. }
            | ProposeError::NotApplied { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn in_doubt_command_is_resent_with_exponential_backoff() {
        let mut in_doubt = InDoubtAttempt::new(Term(1), LogIndex::ZERO);
        in_doubt.back_off();
        let mut resent = Vec::new();
        for tick in 1..100 {
            sleep(RETRY_DELAY).await;
            if in_doubt.may_resend() {
                resent.push(tick);
                in_doubt.back_off();
            }
        }
        assert_eq!(resent, [1, 2, 4, 8, 16, 32, 64]);
    }
}
