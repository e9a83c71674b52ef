//! Submits commands and reads from any replica, and retries them across leader changes.
//!
//! A follower forwards a command, and the leader responds with the committed entry's id. A tagged command does not
//! depend on that response, because the local log also shows its outcome (see `node::proposals`).

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kv_service_node::bootstrap::Restore;
use kv_service_node::calls::forward::{Forwarded, Forwarder, Repeat};
use kv_service_node::proposals::{LogWindow, Outcome, Proposal, Settled, TAG_BYTES, Tag, Tags};
use raft_core::driver::Applied;
use raft_core::error::{ProposeError, ReadError};
use raft_core::node::{Consistency, NodeHandle, Observation};
use raft_core::state_machine::StateMachine;
use raft_core::types::{EntryId, LogIndex, Term};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::deadline;
use super::encoding::{TRAILER_BYTES, append_trailer};
use super::gate::Gate;
use super::protocol::Request;
use super::replies::Replies;

/// The maximum delay between attempts. A leader change triggers an immediate retry.
const RETRY_DELAY: Duration = Duration::from_millis(20);

pub(super) struct Proposer<M: StateMachine> {
    pub(super) node: NodeHandle<M>,
    pub(super) forwarder: Forwarder,
    pub(super) replies: Arc<Replies<M::Reply>>,
    pub(super) tags: Arc<Tags<M::Reply>>,
    pub(super) max_entry_bytes: usize,
    pub(super) timeout: Duration,
    pub(super) gate: Gate,
    pub(super) restore: Restore,
}

enum AttemptOutcome<R> {
    Applied(Applied<R>),
    Committed(EntryId),
    Refused(ProposeError),
    /// The command had no effect, and may be proposed to the next leader.
    Superseded,
    Unknown,
}

impl<R> From<Settled<R>> for AttemptOutcome<R> {
    fn from(settled: Settled<R>) -> Self {
        match settled {
            Settled::Applied(applied) => Self::Applied(applied),
            Settled::Superseded => Self::Superseded,
            Settled::Unknown => Self::Unknown,
        }
    }
}

impl<M: StateMachine> Proposer<M> {
    pub(super) fn deadline(&self) -> Instant {
        deadline::of_caller().unwrap_or_else(|| deadline::after(self.timeout))
    }

    /// Tags and proposes an application command, so that it can be retried even after a lost response.
    pub(super) async fn execute(
        &self,
        mut command: Vec<u8>,
        version: u32,
        own_term: Option<Term>,
        deadline: Instant,
    ) -> Result<Applied<M::Reply>, ProposeError> {
        let (tag, free) = (self.tags.next(), self.max_entry_bytes.saturating_sub(command.len()));
        // A version 1 command is valid without a trailer. If the trailer does not fit in the entry, append only the
        // tag, and if the tag does not fit either, propose the command untagged.
        match free {
            ..TAG_BYTES if version == 1 => {
                return self.propose(command.into(), None, own_term, deadline).await;
            }
            ..TRAILER_BYTES if version == 1 => command.extend(tag.bytes()),
            _ => append_trailer(&mut command, version, tag.bytes()),
        }
        self.propose(command.into(), Some(&tag), own_term, deadline).await
    }

    /// Proposes a command. An untagged command is not retried after an unknown outcome. With `own_term`, the command is
    /// neither forwarded nor retried in a later term.
    pub(super) async fn propose(
        &self,
        command: Bytes,
        tag: Option<&Tag<M::Reply>>,
        own_term: Option<Term>,
        deadline: Instant,
    ) -> Result<Applied<M::Reply>, ProposeError> {
        if command.len() > self.max_entry_bytes {
            return Err(ProposeError::TooLarge { found: command.len(), limit: self.max_entry_bytes });
        }
        let _hold = tag.is_none().then(|| self.replies.hold());
        let observed = self.node.observe();
        let mut last_error = ProposeError::NotLeader { leader: None };
        loop {
            if observed.has_changed().is_err() || self.gate.is_closed() {
                last_error = ProposeError::Stopped;
            }
            if !is_temporary(&last_error) || Instant::now() >= deadline {
                return Err(last_error);
            }
            let Observation { term, leader, .. } = *observed.borrow();
            let is_leader = leader == Some(self.forwarder.id);
            if own_term.is_some_and(|own| !is_leader || term != own) {
                return Err(ProposeError::NotLeader { leader });
            }
            if leader.is_some() && self.passes_restore(deadline, self.restore.admit_write()).await {
                let _pass = self.gate.enter().ok_or(ProposeError::Stopped)?;
                let outcome = match is_leader {
                    true => self.submit(command.clone(), tag, term, deadline).await,
                    false => self.forward(command.clone(), tag, term, deadline).await,
                };
                last_error = match outcome {
                    AttemptOutcome::Applied(applied) => return Ok(applied),
                    AttemptOutcome::Committed(id) => return self.reply(id, tag, deadline).await,
                    AttemptOutcome::Refused(error) => error,
                    AttemptOutcome::Superseded => {
                        ProposeError::NotLeader { leader: observed.borrow().leader }
                    }
                    AttemptOutcome::Unknown => return Err(ProposeError::Unknown),
                };
            }
            if observed.borrow().term == term {
                self.wait_to_retry().await;
            }
        }
    }

    async fn submit(
        &self,
        command: Bytes,
        tag: Option<&Tag<M::Reply>>,
        term: Term,
        deadline: Instant,
    ) -> AttemptOutcome<M::Reply> {
        let window = LogWindow::new(&self.node, term);
        let proposal = async {
            let (done, outcome) = oneshot::channel();
            self.node.submit_in_term(term, command.into(), move |result| drop(done.send(result))).await;
            outcome.await.unwrap_or(Err(ProposeError::Unknown))
        };
        match timeout_at(deadline, proposal).await {
            Ok(Ok(applied)) => AttemptOutcome::Applied(applied),
            Ok(Err(ProposeError::Unknown)) | Err(_) => match tag {
                Some(tag) => tag.settle(&self.forwarder, window, deadline).await.into(),
                None => AttemptOutcome::Unknown,
            },
            Ok(Err(error)) => AttemptOutcome::Refused(error),
        }
    }

    async fn forward(
        &self,
        command: Bytes,
        tag: Option<&Tag<M::Reply>>,
        term: Term,
        deadline: Instant,
    ) -> AttemptOutcome<M::Reply> {
        let window = LogWindow::new(&self.node, term);
        let request = Request::Propose(tag.map(|tag| tag.attempt(term))).encode(command);
        let forwarded = match tag {
            Some(tag) => {
                let proposal = Proposal {
                    message: || request.clone(),
                    window,
                    deadline,
                    is_wanted: |_: &Observation| true,
                    is_partial: |_| false,
                };
                match tag.forward(&self.node, &self.forwarder, proposal).await {
                    Outcome::Settled(settled) => return settled.into(),
                    Outcome::Forwarded(forwarded) => forwarded,
                }
            }
            None => self.forwarder.forward(request, Repeat::Never, deadline).await,
        };
        match forwarded {
            Forwarded::Done(_, Some(id)) => AttemptOutcome::Committed(id),
            Forwarded::Done(_, None) | Forwarded::Unknown => AttemptOutcome::Unknown,
            Forwarded::BecameLeader | Forwarded::NotApplied => AttemptOutcome::Superseded,
        }
    }

    async fn reply(
        &self,
        id: EntryId,
        tag: Option<&Tag<M::Reply>>,
        deadline: Instant,
    ) -> Result<Applied<M::Reply>, ProposeError> {
        drop(timeout_at(deadline, self.node.wait_applied(id.index)).await);
        let reply = match tag {
            Some(tag) => tag.take_reply(),
            None => self.replies.take(id),
        };
        // There is no reply if the node has not applied the entry yet, or skipped it by installing a snapshot.
        reply.ok_or(ProposeError::Unknown)
    }

    /// Calls `query` with the state and the last applied entry id. Retries until the timeout.
    pub(super) async fn read<R: Send + 'static, F: FnOnce(&M, EntryId) -> R + Send + 'static>(
        &self,
        consistency: Consistency,
        query: F,
    ) -> Result<R, ReadError> {
        self.read_until(self.deadline(), consistency, query).await
    }

    pub(super) async fn read_until<R: Send + 'static, F: FnOnce(&M, EntryId) -> R + Send + 'static>(
        &self,
        deadline: Instant,
        consistency: Consistency,
        mut query: F,
    ) -> Result<R, ReadError> {
        if !self.passes_restore(deadline, self.restore.wait_until_held_is(false)).await {
            return Err(self.timeout_error());
        }
        loop {
            let pass = self.gate.enter().ok_or(ReadError::Stopped)?;
            let attempt = timeout_at(deadline, try_read(&self.node, consistency, query)).await;
            drop(pass);
            let Ok(outcome) = attempt else { return Err(self.timeout_error()) };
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

    /// Waits until a restored replica admits a call. Returns false at the deadline. A replica that stops admits all calls,
    /// which then fail.
    async fn passes_restore(&self, deadline: Instant, admission: impl Future<Output = ()>) -> bool {
        if !self.restore.delays_writes() {
            return true;
        }
        let mut observed = self.node.observe();
        tokio::select! {
            biased;
            _ = observed.wait_for(|_| false) => true,
            () = self.gate.closed() => true,
            admitted = timeout_at(deadline, admission) => admitted.is_ok(),
        }
    }

    pub(super) fn timeout_error(&self) -> ReadError {
        let leader = self.node.observe().borrow().leader;
        leader.map_or(ReadError::NotLeader { leader }, |leader| ReadError::Unconfirmed { leader })
    }

    /// Calls `query` on a background thread, unless the deadline passes while it is queued.
    pub(super) async fn read_in_background<R: Send + 'static>(
        &self,
        deadline: Instant,
        query: impl FnOnce(&M, EntryId) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        let _pass = self.gate.enter().ok_or(ReadError::Stopped)?;
        // Whichever comes first sets this: the start of the query, or the deadline.
        let is_decided = Arc::new(AtomicBool::new(false));
        let has_timed_out = Arc::clone(&is_decided);
        let mut read = pin!(self.node.read_in_background(LogIndex::ZERO, move |state, applied| {
            (!has_timed_out.swap(true, Ordering::Relaxed)).then(|| query(state, applied))
        }));
        let result = match timeout_at(deadline, &mut read).await {
            Ok(result) => result?,
            Err(_) if is_decided.swap(true, Ordering::Relaxed) => read.await?,
            Err(_) => None,
        };
        result.ok_or_else(|| ReadError::Busy { waiting: self.gate.calls() })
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
        // The caller has timed out or was cancelled.
        if done.is_closed() {
            return;
        }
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
