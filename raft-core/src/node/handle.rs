//! The handle through which an application sends requests to a node's task.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::sync::{oneshot, watch};
use tokio::task::coop::cooperative;

use super::Clock;
use super::applied_index::AppliedIndex;
use super::metrics::Metrics;
use super::requests::{ProposalDone, ReadAheadDone, ReadDone, Request, RequestSender, respond};
use super::submitted::Submitted;
use crate::block::Block;
use crate::driver::Applied;
use crate::error::{ProposeError, ReadError, TransferError, leader_text};
use crate::membership::configuration::{Configuration, MembershipChange};
use crate::raft::{RoleName, Status};
use crate::state_machine::StateMachine;
use crate::types::{ClusterId, EntryId, LogIndex, NodeId, Term};

/// Catches a panic in a read closure. Reads cannot modify the state, so the node can safely continue.
fn catch_panic<R>(read_fn: impl FnOnce() -> R) -> std::thread::Result<R> {
    catch_unwind(AssertUnwindSafe(read_fn))
}

/// Waits for the result of a read. If the read closure panicked, resumes the panic in the caller.
async fn await_read<R>(
    outcome: oneshot::Receiver<Result<std::thread::Result<R>, ReadError>>,
) -> Result<R, ReadError> {
    Ok(outcome.await.unwrap_or(Err(ReadError::Stopped))?.unwrap_or_else(|panic| resume_unwind(panic)))
}

/// A command for the state machine: the bytes of `head`, followed by those of `body`. The driver copies both
/// parts directly into the log entry, so the caller need not concatenate them.
#[derive(Clone, Debug, Default)]
pub struct Command {
    /// A short prefix that the application adds, for example a session id and a timestamp.
    pub head: SmallVec<u8, 48>,
    /// The bytes from the client.
    pub body: Bytes,
}

impl From<Bytes> for Command {
    fn from(body: Bytes) -> Self {
        Self { head: SmallVec::new(), body }
    }
}

impl From<Vec<u8>> for Command {
    fn from(body: Vec<u8>) -> Self {
        Bytes::from(body).into()
    }
}

/// The consistency of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Consistency {
    /// The result reflects every write that was acknowledged before the read started. The leader confirms
    /// with a quorum that it still leads. A follower asks the leader for a read index, and then serves the
    /// read itself.
    Linearizable,
    /// Like `Linearizable`, but a leader that holds a lease does not ask a quorum to confirm its leadership.
    /// [`Options::lease`](crate::Options::lease) must be set. The read can return stale data if the
    /// conditions of [`Lease`](crate::Lease) are not met.
    Lease,
    /// The result reflects the entries that this node has applied. It can be stale, because no other node is contacted.
    Serializable,
}

/// The part of a node's state that [`NodeHandle::observe`] reports.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Observation {
    /// The role of this node.
    pub role: RoleName,
    /// The current term of this node.
    pub term: Term,
    /// The current leader, if this node knows it.
    pub leader: Option<NodeId>,
    /// The cluster that the node belongs to.
    pub cluster_id: Option<ClusterId>,
    /// The configuration in effect.
    pub configuration: Option<Arc<Configuration>>,
    /// The index of the entry that set the configuration, or 0 if there is none.
    pub configuration_index: LogIndex,
    /// Whether this node knows that the configuration is committed. If the configuration is not committed,
    /// the previous one can take effect again.
    pub configuration_committed: bool,
    /// On a leader: the target of the leadership transfer in progress.
    pub transferring_to: Option<NodeId>,
    /// On a leader: whether an entry of its own term is committed.
    pub own_term_committed: bool,
    /// On a leader: whether too few voters have enough disk space for new entries.
    pub lacks_room: bool,
    /// Whether this node has lost its snapshot, and has not loaded a new one from the leader yet.
    pub state_is_lost: bool,
}

/// Why a leadership transfer failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferLeadershipError {
    /// The transfer did not start.
    #[error(transparent)]
    Refused(#[from] TransferError),
    /// The chosen node did not win an election within an election timeout. Retry. If the next transfer also
    /// fails, examine the chosen node.
    #[error("transfer: node {to} did not take over in time (leader: {})", leader_text(*.leader))]
    NotElected {
        /// The chosen successor.
        to: NodeId,
        /// The current leader.
        leader: Option<NodeId>,
    },
    /// This node is shutting down.
    #[error("transfer: the node is stopping")]
    Stopped,
}

/// The status of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The Raft protocol state, for example the role, the term and the log indexes.
    pub raft: Status,
    /// The last applied entry.
    pub applied: EntryId,
    /// The size of the newest snapshot in bytes, or 0 if there is none.
    pub snapshot_bytes: u64,
    /// The size of the state in that snapshot before compression.
    pub uncompressed_snapshot_bytes: u64,
    /// The expected size of the next snapshot in bytes.
    pub next_snapshot_bytes: u64,
    /// The number of failed attempts to write a snapshot since the newest one was published.
    pub failed_snapshots: u64,
    /// The error from the most recent attempt counted in `failed_snapshots`.
    pub snapshot_failure: Option<String>,
    /// Whether the store is currently writing a snapshot.
    pub is_creating_snapshot: bool,
}

/// Sends requests to a node. Clones are cheap. If all handles are dropped, the node continues to run.
pub struct NodeHandle<M: StateMachine> {
    requests: RequestSender<M>,
    observed: watch::Receiver<Observation>,
    applied: Arc<AppliedIndex>,
    metrics: Arc<Metrics>,
    clock: Clock,
}

impl<M: StateMachine> Clone for NodeHandle<M> {
    fn clone(&self) -> Self {
        Self {
            requests: self.requests.clone(),
            observed: self.observed.clone(),
            applied: Arc::clone(&self.applied),
            metrics: Arc::clone(&self.metrics),
            clock: self.clock,
        }
    }
}

impl<M: StateMachine> fmt::Debug for NodeHandle<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeHandle").field("observed", &*self.observed.borrow()).finish_non_exhaustive()
    }
}

impl<M: StateMachine> NodeHandle<M> {
    pub(super) const fn new(
        requests: RequestSender<M>,
        observed: watch::Receiver<Observation>,
        applied: Arc<AppliedIndex>,
        metrics: Arc<Metrics>,
        clock: Clock,
    ) -> Self {
        Self { requests, observed, applied, metrics, clock }
    }

    /// Creates a cluster with this configuration, which must contain this node as a voter. Call this method
    /// on only one node. That node then contacts the other members, which join the cluster. Returns when the
    /// configuration is committed.
    ///
    /// # Errors
    /// * [`ProposeError::Unknown`]: the node stopped or lost its majority during the call. The cluster may
    ///   exist.
    /// * All other errors: the call has created no cluster.
    pub async fn initialize(&self, configuration: Configuration) -> Result<EntryId, ProposeError> {
        let (done, outcome) = oneshot::channel();
        self.requests.send(Request::Initialize(configuration, ProposalDone::Caller(done))).await;
        Ok(outcome.await.unwrap_or(Err(ProposeError::Unknown))?.id)
    }

    /// Applies `changes` to the membership atomically. The result is the id of the first configuration entry that the
    /// change appends.
    ///
    /// Returns when the change is complete. A change that needs a joint configuration is complete when the
    /// configuration after the joint one is committed. After the change is complete, no crash can restore an
    /// earlier configuration.
    ///
    /// # Errors
    /// The errors of [`propose`](Self::propose), and [`ProposeError::Change`] if the change is invalid or not
    /// possible now.
    pub async fn change_members(&self, change: impl Into<MembershipChange>) -> Result<EntryId, ProposeError> {
        let (done, outcome) = oneshot::channel();
        self.requests.send(Request::ChangeMembers(change.into(), ProposalDone::Caller(done))).await;
        let id = outcome.await.unwrap_or(Err(ProposeError::Unknown))?.id;
        let is_complete = |seen: &Observation| {
            seen.configuration_committed
                && seen.configuration.as_ref().is_none_or(|config| !config.is_joint())
        };
        self.observed.clone().wait_for(is_complete).await.map_err(|_| ProposeError::Unknown)?;
        Ok(id)
    }

    /// Transfers leadership to `to`. If `to` is `None`, the leader chooses the voter with the most complete
    /// log. Returns the id of the new leader, as soon as this node has become its follower.
    ///
    /// # Errors
    /// [`TransferLeadershipError`]: the transfer failed. [`observe`](Self::observe) reports the current
    /// leader.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<NodeId, TransferLeadershipError> {
        let (reply, started) = oneshot::channel();
        let mut observed = self.observed.clone();
        self.requests.send(Request::Transfer(to, reply)).await;
        let to = started.await.map_err(|_| TransferLeadershipError::Stopped)??;
        let (leader_role, term) = (RoleName::Leader, observed.borrow_and_update().term);
        let is_over = |seen: &Observation| {
            let transferring =
                seen.role == leader_role && seen.term == term && seen.transferring_to.is_some();
            let has_new_leader = seen.leader.is_some() && (seen.role != leader_role || seen.term != term);
            has_new_leader || (seen.role == leader_role && !transferring)
        };
        let leader = observed.wait_for(is_over).await.map_err(|_| TransferLeadershipError::Stopped)?.leader;
        leader.filter(|leader| *leader == to).ok_or(TransferLeadershipError::NotElected { to, leader })
    }

    /// Proposes a command. Returns its reply when the command is committed and applied on this node.
    ///
    /// The call has no timeout while this node leads. If the node stops leading and does not learn the outcome within
    /// one election timeout, the call returns [`ProposeError::Unknown`]. For a deadline, wrap the call in a timeout.
    /// Dropping the future does not cancel the proposal, which may still be applied.
    ///
    /// # Errors
    /// [`ProposeError`]: each variant states whether the command may have been applied.
    pub async fn propose(&self, command: impl Into<Command>) -> Result<Applied<M::Reply>, ProposeError> {
        let (done, outcome) = oneshot::channel();
        self.send_proposal(None, command.into(), ProposalDone::Caller(done)).await;
        outcome.await.unwrap_or(Err(ProposeError::Unknown))
    }

    /// Proposes several commands. Returns when all commands have a result. The node applies the successful
    /// commands in the given order. A command can fail although later ones succeed, for example if the node
    /// was busy for a moment.
    pub async fn propose_batch(
        &self,
        commands: Vec<Command>,
    ) -> Vec<Result<Applied<M::Reply>, ProposeError>> {
        let mut outcomes = Vec::with_capacity(commands.len());
        for command in commands {
            let (done, outcome) = oneshot::channel();
            self.send_proposal(None, command, ProposalDone::Caller(done)).await;
            outcomes.push(outcome);
        }
        let mut results = Vec::with_capacity(outcomes.len());
        for outcome in outcomes {
            results.push(outcome.await.unwrap_or(Err(ProposeError::Unknown)));
        }
        results
    }

    /// Like [`propose`](Self::propose), but passes the result to `done`, which is called exactly once and must be fast
    /// because it blocks the node's task. The returned future waits only if the request queue is full.
    pub fn submit(
        &self,
        command: Command,
        done: impl FnOnce(Result<Applied<M::Reply>, ProposeError>) + Send + 'static,
    ) -> Submitted {
        self.send_proposal(None, command, ProposalDone::Callback(Box::new(done)))
    }

    /// Like [`submit`](Self::submit), but fails with [`ProposeError::NotLeader`] unless this node is the leader in
    /// `term`. Once a node applies an entry from a later term, the command has therefore either been applied or never
    /// will be.
    pub fn submit_in_term(
        &self,
        term: Term,
        command: Command,
        done: impl FnOnce(Result<Applied<M::Reply>, ProposeError>) + Send + 'static,
    ) -> Submitted {
        self.send_proposal(Some(term), command, ProposalDone::Callback(Box::new(done)))
    }

    fn send_proposal(&self, term: Option<Term>, command: Command, done: ProposalDone<M>) -> Submitted {
        self.requests.send(Request::Propose(self.clock.now(), term, command, done))
    }

    /// Calls `read_fn` with the applied state and returns its result. `read_fn` must be fast because it blocks the node's task.
    /// If it panics, the panic propagates to the caller and the node keeps running.
    ///
    /// A linearizable read waits until this node has applied all entries that the read depends on. On a node
    /// whose disk hangs, the read can wait indefinitely. For a deadline, wrap the call in a timeout.
    ///
    /// # Errors
    /// [`ReadError`]: the leader did not confirm the read, or the node has lost its snapshot or has stopped.
    pub async fn read<R: Send + 'static>(
        &self,
        consistency: Consistency,
        read_fn: impl FnOnce(&M) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        let (done, outcome) = oneshot::channel();
        self.submit_read(consistency, move |state| {
            respond(done, state.map(|(state, _)| catch_panic(|| read_fn(state))))
        })
        .await;
        await_read(outcome).await
    }

    /// Like [`read`](Self::read), but passes the state and the last applied entry to `done`, which is called exactly once
    /// and must be fast because it blocks the node's task.
    pub fn submit_read(
        &self,
        consistency: Consistency,
        done: impl FnOnce(Result<(&M, EntryId), ReadError>) + Send + 'static,
    ) -> Submitted {
        self.requests.send(Request::Read(consistency, Box::new(done)))
    }

    /// Like a linearizable [`read`](Self::read), but does not wait for slow entries to be applied. `read_fn` receives
    /// the applied state and the entries that are committed but not yet applied. Together they include every write
    /// committed before this call, so a value read from the state is linearizable if none of the unapplied entries can
    /// change it.
    ///
    /// The call still waits if the state machine has no [copy for reads](StateMachine::copy_for_reads), or if the
    /// entries exceed [`Options::max_applying_bytes`](crate::Options::max_applying_bytes).
    ///
    /// # Errors
    /// The errors of [`read`](Self::read).
    pub async fn read_ahead<R: Send + 'static>(
        &self,
        read_fn: impl FnOnce(&M, &[Block]) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        let (done, outcome) = oneshot::channel();
        let done: ReadAheadDone<M> = Box::new(move |result| {
            respond(done, result.map(|(state, unapplied)| catch_panic(|| read_fn(state, unapplied))))
        });
        self.requests.send(Request::ReadAhead(done)).await;
        await_read(outcome).await
    }

    /// Calls `read_fn` on a background thread with the state and its last applied entry. `read_fn` may be slow: it delays
    /// entries and other reads, but not heartbeats. If it panics, the panic propagates to the caller.
    ///
    /// Waits until entry `at` is applied, without contacting other nodes. `read_fn` sees the state as of exactly that entry,
    /// unless the entry was already applied or a snapshot skips over it.
    ///
    /// # Errors
    /// [`ReadError`]: the node has lost its snapshot or has stopped.
    pub async fn read_in_background<R: Send + 'static>(
        &self,
        at: LogIndex,
        read_fn: impl FnOnce(&M, EntryId) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        let (done, outcome) = oneshot::channel();
        let done: ReadDone<M> = Box::new(move |result| {
            if !done.is_closed() {
                respond(done, result.map(|(state, applied)| catch_panic(|| read_fn(state, applied))));
            }
        });
        self.requests.send(Request::BackgroundRead(at, done)).await;
        await_read(outcome).await
    }

    /// Waits until this node has applied all entries committed before this call. Returns the applied index.
    ///
    /// # Errors
    /// [`ReadError`]: the leader did not confirm the read, or the node has lost its snapshot or has stopped.
    pub async fn read_index(&self) -> Result<LogIndex, ReadError> {
        let (done, outcome) = oneshot::channel();
        self.submit_read(Consistency::Linearizable, move |state| {
            respond(done, state.map(|(_, applied)| applied.index));
        })
        .await;
        outcome.await.unwrap_or(Err(ReadError::Stopped))
    }

    /// Waits until this node has applied all entries through `index`.
    ///
    /// # Errors
    /// [`ReadError::Stopped`]: the node stopped before it had applied these entries.
    pub async fn wait_applied(&self, index: LogIndex) -> Result<(), ReadError> {
        // Without `cooperative`, a caller that loops over applied indexes would never yield to other tasks.
        cooperative(self.applied.wait_for(index)).await
    }

    /// The index of the last entry that this node has applied.
    #[must_use]
    pub fn applied_index(&self) -> LogIndex {
        self.applied.get()
    }

    /// Returns a receiver that watches this node's role, term, leader and configuration.
    #[must_use]
    pub fn observe(&self) -> watch::Receiver<Observation> {
        self.observed.clone()
    }

    /// Returns the counters and latency histograms of the node.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns the status of the node, or `None` if the node has stopped.
    pub async fn status(&self) -> Option<NodeStatus> {
        let (reply, status) = oneshot::channel();
        self.requests.send(Request::Status(reply)).await;
        status.await.ok()
    }

    /// Runs state machine housekeeping, such as memory defragmentation, on the node's task. `step` must be fast and have
    /// no effect visible to entries, reads or snapshots. Returns `None` if a background job owns the state machine or the
    /// node has stopped.
    pub async fn maintain<R: Send + 'static>(
        &self,
        step: impl FnOnce(&mut M) -> R + Send + 'static,
    ) -> Option<R> {
        let (done, result) = oneshot::channel();
        let request = Request::Maintain(Box::new(move |state| respond(done, step(state))));
        self.requests.send(request).await;
        result.await.ok()
    }

    /// Requests a snapshot of the applied state.
    pub async fn trigger_snapshot(&self) {
        self.requests.send(Request::TriggerSnapshot).await;
    }

    /// Tells the node whether the disk is low on free space, for example if the next snapshot would not fit.
    /// A leader that is low on space transfers leadership to a voter with enough space, if there is one.
    pub async fn set_low_disk_space(&self, is_low: bool) {
        self.requests.send(Request::SetLowOnSpace(is_low)).await;
    }

    /// Stops the node. Waiting proposals and reads fail, and the task that [`start`](super::start) returned
    /// ends.
    pub async fn shutdown(&self) {
        self.requests.send(Request::Shutdown).await;
    }
}
