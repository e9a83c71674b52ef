//! Buffers state machine replies until the callers that proposed the commands collect them. A follower takes each reply
//! from its own state machine, so replies are never serialized.
//!
//! Invariant (reply is kept): a replica can apply an entry before it learns that the entry is its own. So it keeps
//! the replies to all entries that it applies while a command waits.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

use raft_core::driver::Applied;
use raft_core::types::EntryId;

use super::lock;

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
pub(super) struct Hold<'a, R> {
    replies: &'a Replies<R>,
    from: u64,
}

impl<R> Replies<R> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(State { count: 0, kept: VecDeque::new(), waiting: BTreeMap::new() }))
    }

    /// Keeps a reply if a command waits.
    pub(super) fn offer(&self, Applied { id, reply }: Applied<R>) {
        let mut state = lock(&self.0);
        if !state.waiting.is_empty() {
            state.count += 1;
            state.kept.push_back((id, Some(reply)));
        }
    }

    pub(super) fn hold(&self) -> Hold<'_, R> {
        let mut state = lock(&self.0);
        let from = state.count;
        *state.waiting.entry(from).or_default() += 1;
        Hold { replies: self, from }
    }

    pub(super) fn take(&self, id: EntryId) -> Option<Applied<R>> {
        let mut state = lock(&self.0);
        let at = state.kept.binary_search_by_key(&id.index, |(kept, _)| kept.index).ok()?;
        state.kept[at].1.take().map(|reply| Applied { id, reply })
    }
}

impl<R> Drop for Hold<'_, R> {
    fn drop(&mut self) {
        let State { count, kept, waiting } = &mut *lock(&self.replies.0);
        if let Some(others @ 1..) = waiting.remove(&self.from).map(|holds| holds - 1) {
            waiting.insert(self.from, others);
        }
        let needed = waiting.first_key_value().map_or(0, |(from, _)| *count - from);
        kept.drain(..kept.len() - needed as usize);
    }
}
