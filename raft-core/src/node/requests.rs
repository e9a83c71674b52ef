//! Requests, and the bounded queue that carries them from the handles to the node's task.
//!
//! A request occupies a *slot* from its submission until the node has handled it. Callers that find no free slot wait in
//! order of arrival.

use std::sync::Arc;
use std::task::Context;

use tokio::sync::{Semaphore, TryAcquireError, oneshot};

use super::handle::{Command, Consistency, NodeStatus};
use super::inbox::{self, Inbox};
use super::submitted::Submitted;
use crate::block::Block;
use crate::driver::Applied;
use crate::error::{ProposeError, ReadError, TransferError};
use crate::membership::configuration::{Configuration, MembershipChange};
use crate::state_machine::StateMachine;
use crate::time::Time;
use crate::types::{EntryId, LogIndex, NodeId, Term};

const SLOTS: usize = 4096;

type ProposalResult<M> = Result<Applied<<M as StateMachine>::Reply>, ProposeError>;
pub(super) type ReadDone<M> = Box<dyn FnOnce(Result<(&M, EntryId), ReadError>) + Send>;
pub(super) type ReadAheadDone<M> = Box<dyn FnOnce(Result<(&M, &[Block]), ReadError>) + Send>;

/// The recipient of a proposal's result.
pub(super) enum ProposalDone<M: StateMachine> {
    Caller(oneshot::Sender<ProposalResult<M>>),
    Callback(Box<dyn FnOnce(ProposalResult<M>) + Send>),
}

impl<M: StateMachine> ProposalDone<M> {
    pub(super) fn complete(self, result: ProposalResult<M>) {
        match self {
            Self::Caller(reply) => respond(reply, result),
            Self::Callback(done) => done(result),
        }
    }
}

/// Sends a result to a caller, unless the caller has stopped waiting.
pub(super) fn respond<T>(reply: oneshot::Sender<T>, value: T) {
    let _ = reply.send(value);
}

/// A request from a handle to the task of the node.
pub(super) enum Request<M: StateMachine> {
    /// A proposal, with its submission time and, optionally, the term in which it must be appended.
    Propose(Time, Option<Term>, Command, ProposalDone<M>),
    Read(Consistency, ReadDone<M>),
    ReadAhead(ReadAheadDone<M>),
    BackgroundRead(LogIndex, ReadDone<M>),
    Initialize(Configuration, ProposalDone<M>),
    ChangeMembers(MembershipChange, ProposalDone<M>),
    Transfer(Option<NodeId>, oneshot::Sender<Result<NodeId, TransferError>>),
    Status(oneshot::Sender<NodeStatus>),
    Maintain(Box<dyn FnOnce(&mut M) + Send>),
    TriggerSnapshot,
    SetLowOnSpace(bool),
    Shutdown,
}

impl<M: StateMachine> Request<M> {
    /// Fails the request because the node has stopped.
    fn fail_stopped(self) {
        match self {
            Self::Propose(_, _, _, done) | Self::Initialize(_, done) | Self::ChangeMembers(_, done) => {
                done.complete(Err(ProposeError::Stopped));
            }
            Self::Read(_, done) | Self::BackgroundRead(_, done) => done(Err(ReadError::Stopped)),
            Self::ReadAhead(done) => done(Err(ReadError::Stopped)),
            // Dropping the request closes its reply channel, if it has one. The waiting `NodeHandle` method then
            // returns an error or `None`.
            Self::Transfer(..)
            | Self::Status(_)
            | Self::Maintain(_)
            | Self::TriggerSnapshot
            | Self::SetLowOnSpace(_)
            | Self::Shutdown => {}
        }
    }
}

pub(super) struct RequestSender<M: StateMachine> {
    inbox: inbox::Sender<Request<M>>,
    slots: Arc<Semaphore>,
}

pub(super) struct Requests<M: StateMachine> {
    inbox: Inbox<Request<M>>,
    slots: Arc<Semaphore>,
    /// The requests popped since slots were last freed.
    popped: usize,
}

pub(super) fn queue<M: StateMachine>() -> (RequestSender<M>, Requests<M>) {
    let (sender, inbox) = inbox::inbox();
    let slots = Arc::new(Semaphore::new(SLOTS));
    (RequestSender { inbox: sender, slots: Arc::clone(&slots) }, Requests { inbox, slots, popped: 0 })
}

impl<M: StateMachine> Clone for RequestSender<M> {
    fn clone(&self) -> Self {
        Self { inbox: self.inbox.clone(), slots: Arc::clone(&self.slots) }
    }
}

impl<M: StateMachine> RequestSender<M> {
    /// Queues the request, or fails it if the node has stopped.
    pub(super) fn send(&self, request: Request<M>) -> Submitted {
        match self.slots.try_acquire() {
            Ok(slot) => {
                slot.forget();
                self.push(request);
            }
            Err(TryAcquireError::Closed) => request.fail_stopped(),
            Err(TryAcquireError::NoPermits) => {
                return Submitted::waiting(self.clone().send_when_free(request));
            }
        }
        Submitted::done()
    }

    async fn send_when_free(self, request: Request<M>) {
        let Ok(slot) = self.slots.acquire().await else { return request.fail_stopped() };
        slot.forget();
        self.push(request);
    }

    fn push(&self, request: Request<M>) {
        if let Err(request) = self.inbox.send(request) {
            request.fail_stopped();
        }
    }
}

impl<M: StateMachine> Requests<M> {
    /// See [`Inbox::poll_has_items`].
    pub(super) fn poll_has_items(&self, context: &Context<'_>) -> bool {
        self.inbox.poll_has_items(context)
    }

    /// See [`Inbox::collect`].
    pub(super) fn collect(&mut self) {
        self.inbox.collect();
    }

    /// Removes the oldest collected request. Its slot stays occupied until [`free_slots`](Self::free_slots).
    pub(super) fn pop(&mut self) -> Option<Request<M>> {
        let request = self.inbox.pop()?;
        self.popped += 1;
        Some(request)
    }

    pub(super) fn free_slots(&mut self) {
        self.slots.add_permits(std::mem::take(&mut self.popped));
    }

    /// Fails all queued and future requests, because the node has stopped.
    pub(super) fn fail_all(&mut self) {
        self.slots.close();
        self.inbox.close();
        while let Some(request) = self.inbox.pop() {
            request.fail_stopped();
        }
    }
}

/// If the node's task panics or is aborted, callers must not keep waiting for a slot.
impl<M: StateMachine> Drop for Requests<M> {
    fn drop(&mut self) {
        self.slots.close();
    }
}
