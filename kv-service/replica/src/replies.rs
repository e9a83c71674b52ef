//! Buffers state machine replies until the callers that proposed untagged commands collect them. A follower takes each
//! reply from its own state machine, so replies are never serialized.
//!
//! Invariant (reply is kept): while any untagged command is pending, every reply that no tag claims is buffered. This is
//! necessary because a replica may apply an entry before learning that the entry holds a local caller's command.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use raft_core::driver::Applied;
use raft_core::types::EntryId;

pub(super) struct Replies<R>(Mutex<State<R>>);

struct State<R> {
    /// The total number of replies buffered so far.
    count: u64,
    /// Buffered replies in log order. `None` marks a reply that was already collected.
    buffered: VecDeque<(EntryId, Option<R>)>,
    /// The number of pending commands, keyed by the value of `count` when they started.
    waiting: BTreeMap<u64, usize>,
}

/// A guard that retains every reply produced during its lifetime.
pub(super) struct Hold<'a, R> {
    replies: &'a Replies<R>,
    start_count: u64,
}

impl<R> Replies<R> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(State { count: 0, buffered: VecDeque::new(), waiting: BTreeMap::new() }))
    }

    /// Buffers a reply if any command is pending.
    pub(super) fn offer(&self, Applied { id, reply }: Applied<R>) {
        let mut state = self.0.lock();
        if !state.waiting.is_empty() {
            state.count += 1;
            state.buffered.push_back((id, Some(reply)));
        }
    }

    pub(super) fn hold(&self) -> Hold<'_, R> {
        let mut state = self.0.lock();
        let start_count = state.count;
        *state.waiting.entry(start_count).or_default() += 1;
        Hold { replies: self, start_count }
    }

    pub(super) fn take(&self, id: EntryId) -> Option<Applied<R>> {
        let mut state = self.0.lock();
        let at = state.buffered.binary_search_by_key(&id.index, |(entry, _)| entry.index).ok()?;
        state.buffered[at].1.take().map(|reply| Applied { id, reply })
    }
}

impl<R> Drop for Hold<'_, R> {
    fn drop(&mut self) {
        let State { count, buffered, waiting } = &mut *self.replies.0.lock();
        if let Some(others @ 1..) = waiting.remove(&self.start_count).map(|holds| holds - 1) {
            waiting.insert(self.start_count, others);
        }
        let needed = waiting.first_key_value().map_or(0, |(start_count, _)| *count - start_count);
        buffered.drain(..buffered.len() - needed as usize);
    }
}
