//! Proposes the commands of any state machine on any replica.
//!
//! A follower forwards the command, and the leader answers with the id of the committed entry. The follower
//! takes the reply from its own state machine, so replies need no encoding.
//!
//! Invariant (reply is kept): the follower can apply the entry before the leader's answer arrives. So it keeps
//! the replies to all entries that it applies while a forwarded command waits.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raft_core::driver::Applied;
use raft_core::error::ProposeError;
use raft_core::node::{NodeHandle, Submitted};
use raft_core::state_machine::StateMachine;
use raft_core::types::EntryId;
use tokio::time::{Instant, timeout_at};

use crate::replica::calls::forward::{Forwarded, Forwarder, Repeat};
use crate::replica::calls::{Handler, Message, Origin, Responder, Verdict};

/// The time limit of a forwarded command. It bounds the number of kept replies.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The replies that a forwarded command may need.
pub(super) struct Replies<R>(Mutex<State<R>>);

struct State<R> {
    /// The number of replies that were ever kept.
    count: u64,
    /// The newest replies, in the order of their entries. A reply that was taken is `None`.
    kept: VecDeque<(EntryId, Option<R>)>,
    /// The number of waiting commands, by the value of `count` at which they began.
    waiting: BTreeMap<u64, usize>,
}

/// Keeps the replies from its creation until it is dropped.
struct Hold<'a, R> {
    replies: &'a Replies<R>,
    from: u64,
}

impl<R> Replies<R> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(State { count: 0, kept: VecDeque::new(), waiting: BTreeMap::new() }))
    }

    fn state(&self) -> MutexGuard<'_, State<R>> {
        // A panic never leaves the state invalid, so a poisoned lock is safe to use.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps a reply if a forwarded command waits.
    pub(super) fn offer(&self, Applied { id, reply }: Applied<R>) {
        let mut state = self.state();
        if !state.waiting.is_empty() {
            state.count += 1;
            state.kept.push_back((id, Some(reply)));
        }
    }

    fn hold(&self) -> Hold<'_, R> {
        let mut state = self.state();
        let from = state.count;
        *state.waiting.entry(from).or_default() += 1;
        Hold { replies: self, from }
    }

    fn take(&self, id: EntryId) -> Option<Applied<R>> {
        let mut state = self.state();
        let at = state.kept.binary_search_by_key(&id.index, |(kept, _)| kept.index).ok()?;
        state.kept[at].1.take().map(|reply| Applied { id, reply })
    }
}

impl<R> Drop for Hold<'_, R> {
    fn drop(&mut self) {
        let State { count, kept, waiting } = &mut *self.replies.state();
        if let Some(others @ 1..) = waiting.remove(&self.from).map(|holds| holds - 1) {
            waiting.insert(self.from, others);
        }
        let needed = waiting.first_key_value().map_or(0, |(from, _)| *count - from);
        kept.drain(..kept.len() - needed as usize);
    }
}

/// Proposes a command on this node if it leads, and otherwise on the leader.
pub(super) async fn propose<M: StateMachine>(
    node: &NodeHandle<M>,
    forwarder: &Forwarder,
    replies: &Replies<M::Reply>,
    command: Bytes,
) -> Result<Applied<M::Reply>, ProposeError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let not_leader = match node.propose(command.clone()).await {
            Err(error @ ProposeError::NotLeader { .. }) => error,
            outcome => return outcome,
        };
        let _hold = replies.hold();
        match forwarder
            .forward(Message { head: Bytes::new(), tail: command.clone() }, Repeat::Never, deadline)
            .await
        {
            Forwarded::Leads => {}
            Forwarded::OldLeader | Forwarded::NotApplied => return Err(not_leader),
            Forwarded::Done(_, Some(id)) => {
                drop(timeout_at(deadline, node.wait_applied(id.index)).await);
                // The reply is missing if the node lags, or has skipped the entry with a snapshot.
                return replies.take(id).ok_or(ProposeError::Unknown);
            }
            Forwarded::Done(_, None) | Forwarded::Unknown => return Err(ProposeError::Unknown),
        }
    }
}

impl<M: StateMachine> Handler for NodeHandle<M> {
    fn call(self: &Arc<Self>, origin: Origin, request: Message, responder: Responder) -> Submitted {
        if !origin.is_member(&self.observe().borrow()) {
            responder.send(Verdict::Retry, Message::default());
            return Submitted::done();
        }
        self.submit(request.tail.into(), move |outcome| {
            let verdict = match outcome {
                Ok(applied) => Verdict::Done { committed: Some(applied.id) },
                Err(ProposeError::Unknown) => Verdict::Unknown,
                Err(_not_applied) => Verdict::Retry,
            };
            responder.send(verdict, Message::default());
        })
    }
}
