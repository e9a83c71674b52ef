//! Issues tags, and finds them in the applied entries.
//!
//! ```text
//! tag   process u64 | sequence u64
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::{Mutex, MutexGuard};
use raft_core::block::{Block, EntryKind};
use raft_core::driver::Applied;
use raft_core::types::{EntryId, LogIndex, Term};
use serde::{Deserialize, Serialize};

use super::{LogWindow, Settled};

pub const TAG_BYTES: usize = 16;

/// This process's pending commands. `R` is the state machine's reply.
pub struct Tags<R> {
    /// A random id, regenerated each time the node starts.
    process: u64,
    state: Mutex<State<R>>,
}

struct State<R> {
    last_sequence: u64,
    pending: BTreeMap<u64, Pending<R>>,
    /// The sequence number of each pending command that was applied, by log index.
    applied: BTreeMap<LogIndex, u64>,
    /// All entries in `(gap_end, last]` have been scanned. Loading a snapshot skips entries, and advances `gap_end`.
    gap_end: LogIndex,
    last: EntryId,
}

struct Pending<R> {
    /// Set when the command is applied, which is just before its reply is offered.
    index: Option<LogIndex>,
    reply: Option<Applied<R>>,
    waker: Waker,
}

/// One command's tag. The command is tracked as pending until this is dropped.
pub struct Tag<R> {
    tags: Arc<Tags<R>>,
    sequence: u64,
}

/// One attempt to append a command. The order of the fields is part of the protocol.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Attempt {
    pub term: Term,
    pub(super) process: u64,
    pub(super) sequence: u64,
    /// The process's lowest pending sequence number. The leader can forget anything below it.
    pub(super) floor: u64,
}

impl Attempt {
    pub fn tag(self) -> [u8; TAG_BYTES] {
        encode(self.process, self.sequence)
    }
}

fn encode(process: u64, sequence: u64) -> [u8; TAG_BYTES] {
    (u128::from(sequence) << 64 | u128::from(process)).to_le_bytes()
}

impl<R> Tags<R> {
    pub fn new(process: u64) -> Arc<Self> {
        let state = State {
            last_sequence: 0,
            pending: BTreeMap::new(),
            applied: BTreeMap::new(),
            gap_end: LogIndex::ZERO,
            last: EntryId::ZERO,
        };
        Arc::new(Self { process, state: Mutex::new(state) })
    }

    fn state(&self) -> MutexGuard<'_, State<R>> {
        self.state.lock()
    }

    pub fn next(self: &Arc<Self>) -> Tag<R> {
        let mut state = self.state();
        state.last_sequence += 1;
        let sequence = state.last_sequence;
        state.pending.insert(sequence, Pending { index: None, reply: None, waker: Waker::noop().clone() });
        Tag { tags: Arc::clone(self), sequence }
    }

    /// Scans an applied block for the tags of pending commands. `tag_of` locates the tag in an entry's payload.
    pub fn observe(&self, block: &Block, tag_of: impl Fn(&[u8]) -> Option<&[u8; TAG_BYTES]>) {
        let state = &mut *self.state();
        if block.first_index() != state.last.index.next() {
            state.gap_end = block.first_index().prev();
        }
        if block.last_id().term > state.last.term {
            state.pending.values().for_each(|pending| pending.waker.wake_by_ref());
        }
        state.last = block.last_id();
        if state.pending.is_empty() {
            return;
        }
        for entry in block.entries().filter(|entry| entry.kind == EntryKind::Normal) {
            if let Some(sequence) = tag_of(entry.payload).and_then(|tag| self.own_sequence(tag))
                && let Some(pending) = state.pending.get_mut(&sequence)
            {
                pending.index = Some(entry.id.index);
                state.applied.insert(entry.id.index, sequence);
            }
        }
    }

    fn own_sequence(&self, tag: &[u8; TAG_BYTES]) -> Option<u64> {
        let sequence = tag.strip_prefix(&self.process.to_le_bytes())?;
        sequence.try_into().ok().map(u64::from_le_bytes)
    }

    /// Keeps the reply to an observed entry if it belongs to a pending command. Returns any other reply.
    pub fn offer(&self, reply: Applied<R>) -> Option<Applied<R>> {
        let state = &mut *self.state();
        let sequence = state.applied.get(&reply.id.index);
        let Some(pending) = sequence.and_then(|sequence| state.pending.get_mut(sequence)) else {
            return Some(reply);
        };
        pending.reply = Some(reply);
        pending.waker.wake_by_ref();
        None
    }

    pub fn last_seen(&self) -> LogIndex {
        self.state().last.index
    }
}

impl<R> Tag<R> {
    pub fn bytes(&self) -> [u8; TAG_BYTES] {
        encode(self.tags.process, self.sequence)
    }

    pub fn attempt(&self, term: Term) -> Attempt {
        let floor = self.tags.state().pending.keys().next().copied().unwrap_or(self.sequence);
        Attempt { term, process: self.tags.process, sequence: self.sequence, floor }
    }

    /// The command's reply, if this node has applied the command.
    pub fn take_reply(&self) -> Option<Applied<R>> {
        self.tags.state().pending.get_mut(&self.sequence)?.reply.take()
    }

    pub(super) fn poll_settled(&self, window: LogWindow, context: &Context<'_>) -> Poll<Settled<R>> {
        let state = &mut *self.tags.state();
        let pending = state.pending.get_mut(&self.sequence).expect("a tag is pending until it is dropped");
        if let Some(reply) = pending.reply.take() {
            return Poll::Ready(Settled::Applied(reply));
        }
        if pending.index.is_some() || !window.is_closed_by(state.last) {
            pending.waker.clone_from(context.waker());
            return Poll::Pending;
        }
        Poll::Ready(if state.gap_end <= window.after { Settled::Superseded } else { Settled::Unknown })
    }
}

impl<R> Drop for Tag<R> {
    fn drop(&mut self) {
        let mut state = self.tags.state();
        if let Some(index) = state.pending.remove(&self.sequence).and_then(|pending| pending.index) {
            state.applied.remove(&index);
        }
    }
}
