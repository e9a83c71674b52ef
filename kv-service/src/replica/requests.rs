//! Answers the requests of other replicas.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::driver::Applied;
use raft_core::error::ProposeError;
use raft_core::node::{NodeHandle, Submitted};
use raft_core::state_machine::StateMachine;
use serde::Serialize;

use super::comparison::Comparison;
use super::protocol::{Program, Request};
use super::tags::Admissions;
use crate::node::calls::{Handler, Message, Origin, Responder, Verdict};

/// Executes the requests of other replicas.
pub(super) struct Requests<M: StateMachine> {
    pub(super) node: NodeHandle<M>,
    pub(super) admissions: Admissions,
    pub(super) election_timeout: Duration,
    pub(super) program: Program,
    pub(super) comparison: Arc<Comparison<M>>,
}

impl<M: StateMachine> Handler for Requests<M> {
    fn call(self: &Arc<Self>, origin: Origin, request: Message, responder: Responder) -> Submitted {
        let is_member = origin.is_member(&self.node.observe().borrow());
        let this = Arc::clone(self);
        match postcard::from_bytes(&request.head)
            .ok()
            .filter(|request| is_member || matches!(request, Request::Version))
        {
            None => responder.send(Verdict::Retry, Message::default()),
            Some(Request::Version) => drop(tokio::spawn(async move {
                let mut program = this.program.of_running(&this.node).await;
                // The old program may be the way back to the right state.
                if this.comparison.difference().is_some() {
                    program.allowed = 1;
                }
                answer(responder, Some(program));
            })),
            Some(Request::Digest(question)) => {
                drop(tokio::spawn(async move { answer(responder, this.comparison.answer(question).await) }));
            }
            Some(Request::Compared(found)) => {
                self.comparison.record(found);
                answer(responder, None::<()>);
            }
            Some(Request::Propose(None)) => {
                let done = move |outcome| responder.send(verdict(&outcome), Message::default());
                return self.node.submit(request.tail.into(), done);
            }
            Some(Request::Propose(Some(attempt))) if self.admissions.admit(attempt) => {
                return self.node.submit_in_term(attempt.term, request.tail.into(), move |outcome| {
                    let verdict = verdict(&outcome);
                    if verdict == Verdict::Retry {
                        this.admissions.withdraw(attempt);
                    }
                    responder.send(verdict, Message::default());
                });
            }
            Some(Request::Propose(Some(_repeated))) => responder.send(Verdict::Unknown, Message::default()),
            Some(Request::ChangeMembers(change)) => drop(tokio::spawn(async move {
                let (verdict, head) = match change.perform(&this.node, this.election_timeout).await {
                    Some(result) => {
                        (Verdict::Done { committed: None }, result.err().unwrap_or_default().into())
                    }
                    None => (Verdict::Unknown, Bytes::new()),
                };
                responder.send(verdict, Message { head, tail: Bytes::new() });
            })),
        }
        Submitted::done()
    }
}

/// Sends a value as the head of a final answer.
fn answer(responder: Responder, value: Option<impl Serialize>) {
    let head = value.map(|value| postcard::to_stdvec(&value).expect("numbers are written to memory"));
    responder.send(
        Verdict::Done { committed: None },
        Message { head: head.unwrap_or_default().into(), tail: Bytes::new() },
    );
}

const fn verdict<R>(outcome: &Result<Applied<R>, ProposeError>) -> Verdict {
    match outcome {
        Ok(applied) => Verdict::Done { committed: Some(applied.id) },
        Err(ProposeError::Unknown) => Verdict::Unknown,
        Err(_not_applied) => Verdict::Retry,
    }
}
