//! The bounded queue of messages for one outgoing connection.
//!
//! Invariant (lane-bound): the total of queued and in-flight messages stays within [`LaneBounds`]. The only exception is
//! that an empty queue accepts a message larger than the byte limit, which could otherwise never be sent.

use std::mem;

use parking_lot::{Mutex, MutexGuard};
use raft_core::block::Block;
use raft_core::message::Message;
use raft_core::types::EntryId;
use tokio::sync::Notify;

/// Limits of the message queue for one lane to one peer. The queue rejects a message that does not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneBounds {
    /// Maximum number of messages.
    pub messages: usize,
    /// Maximum number of bytes.
    pub bytes: usize,
}

/// Approximate size of a message without its blocks, in bytes.
const MESSAGE_BYTES: usize = 64;

/// Messages for one connection. Many tasks add messages; one task writes them.
#[derive(Debug)]
pub(crate) struct LaneQueue {
    bounds: LaneBounds,
    state: Mutex<State>,
    not_empty: Notify,
}

#[derive(Debug, Default)]
struct State {
    open: bool,
    messages: Vec<Message>,
    waiting: Load,
    writing: Load,
}

#[derive(Clone, Copy, Debug, Default)]
struct Load {
    messages: usize,
    bytes: usize,
    /// The last entry of the newest `RepairResponse` among these messages, used to detect duplicates.
    repair: Option<EntryId>,
}

/// The queue is closed or full. The message was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rejected;

impl LaneQueue {
    /// Creates an empty, open queue.
    pub(crate) fn new(bounds: LaneBounds) -> Self {
        let state = Mutex::new(State { open: true, ..State::default() });
        Self { bounds, state, not_empty: Notify::new() }
    }

    pub(crate) fn push(&self, message: Message) -> Result<(), Rejected> {
        let mut state = self.state();
        // Drop a repair response if the same one is already queued or being written. The peer repeats its `Repair`
        // request on a timer, even while the response is still in transit on a slow link.
        let repair = match &message {
            Message::RepairResponse(response) => response.blocks.last().map(Block::last_id),
            _ => None,
        };
        if repair.is_some() && [state.waiting.repair, state.writing.repair].contains(&repair) {
            return Ok(());
        }
        let length = encoded_len(&message);
        let (messages, bytes) =
            (state.waiting.messages + state.writing.messages, state.waiting.bytes + state.writing.bytes);
        let fits = messages < self.bounds.messages && (messages == 0 || bytes + length <= self.bounds.bytes);
        if !state.open || !fits {
            return Err(Rejected);
        }
        state.waiting.messages += 1;
        state.waiting.bytes += length;
        state.waiting.repair = repair.or(state.waiting.repair);
        state.messages.push(message);
        if state.messages.len() == 1 {
            self.not_empty.notify_one();
        }
        Ok(())
    }

    /// Waits for messages, and moves all of them to `batch`, which must be empty. Cancel-safe.
    pub(crate) async fn take(&self, batch: &mut Vec<Message>) {
        while !self.try_take(batch) {
            self.not_empty.notified().await;
        }
    }

    fn try_take(&self, batch: &mut Vec<Message>) -> bool {
        let mut state = self.state();
        if state.messages.is_empty() {
            return false;
        }
        mem::swap(&mut state.messages, batch);
        state.writing = mem::take(&mut state.waiting);
        true
    }

    /// Releases the capacity used by the last batch from [`take`](Self::take). Call this once the batch is written to the
    /// socket.
    pub(crate) fn mark_written(&self) {
        self.state().writing = Load::default();
    }

    /// Opens the queue, so that it accepts messages again.
    pub(crate) fn open(&self) {
        self.state().open = true;
    }

    /// Closes the queue and drops its messages, including those being written. Returns the number of dropped
    /// messages, or `None` if the queue was already closed.
    pub(crate) fn close(&self) -> Option<usize> {
        let previous = mem::take(&mut *self.state());
        previous.open.then_some(previous.waiting.messages + previous.writing.messages)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

fn encoded_len(message: &Message) -> usize {
    MESSAGE_BYTES + message.blocks().iter().map(Block::encoded_bytes).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use raft_core::block::{BlockBuilder, EntryKind};
    use raft_core::message::{AppendEntries, RepairResponse, TimeoutNow};
    use raft_core::time::Time;
    use raft_core::types::{LogIndex, Term};

    use super::*;

    fn small(term: u64) -> Message {
        Message::TimeoutNow(TimeoutNow { term: Term(term), expires_at: Time::ZERO })
    }

    fn large(payload_bytes: usize) -> Message {
        let mut builder = BlockBuilder::new();
        builder.push(EntryKind::Normal, &[&vec![0; payload_bytes]]);
        let blocks = vec![builder.finish(LogIndex(1), Term(1)).unwrap()];
        let (prev_entry, leader_commit) = (EntryId::ZERO, LogIndex::ZERO);
        Message::AppendEntries(AppendEntries {
            term: Term(1),
            prev_entry,
            blocks: blocks.into(),
            leader_commit,
            read_seq: 0,
            sent_at: Time::ZERO,
        })
    }

    #[tokio::test]
    async fn messages_count_towards_the_limit_until_they_are_written() {
        let queue = LaneQueue::new(LaneBounds { messages: 2, bytes: 1 << 20 });
        queue.push(small(1)).unwrap();
        queue.push(small(2)).unwrap();
        assert_eq!(queue.push(small(3)), Err(Rejected));
        let mut batch = Vec::new();
        queue.take(&mut batch).await;
        assert_eq!(batch, [small(1), small(2)]);
        assert_eq!(queue.push(small(3)), Err(Rejected));
        queue.mark_written();
        queue.push(small(3)).unwrap();
    }

    #[test]
    fn a_duplicate_repair_response_is_dropped() {
        let queue = LaneQueue::new(LaneBounds { messages: 100, bytes: 1 << 20 });
        let repair =
            Message::RepairResponse(RepairResponse { term: Term(1), blocks: large(9).blocks().into() });
        for _ in 0..2 {
            let mut batch = Vec::new();
            queue.push(repair.clone()).unwrap();
            queue.push(repair.clone()).unwrap();
            assert!(queue.try_take(&mut batch));
            assert_eq!(batch.len(), 1);
            queue.push(repair.clone()).unwrap();
            assert!(!queue.try_take(&mut Vec::new()));
            queue.mark_written();
        }
    }

    #[test]
    fn an_empty_queue_accepts_a_message_that_is_longer_than_the_byte_limit() {
        let queue = LaneQueue::new(LaneBounds { messages: 100, bytes: 4096 });
        queue.push(large(1000)).unwrap();
        queue.push(large(1000)).unwrap();
        assert_eq!(queue.push(large(4000)), Err(Rejected));
        assert_eq!(queue.close(), Some(2));
        queue.open();
        queue.push(large(5000)).unwrap();
        assert_eq!(queue.push(small(1)), Err(Rejected));
    }

    #[tokio::test]
    async fn a_closed_queue_rejects_messages_and_is_empty_when_it_opens_again() {
        let queue = LaneQueue::new(LaneBounds { messages: 8, bytes: 4096 });
        queue.push(small(1)).unwrap();
        queue.take(&mut Vec::new()).await;
        queue.push(small(2)).unwrap();
        assert_eq!(queue.close(), Some(2));
        assert_eq!(queue.push(small(3)), Err(Rejected));
        assert_eq!(queue.close(), None);
        queue.open();
        queue.push(small(4)).unwrap();
        let mut batch = Vec::new();
        queue.take(&mut batch).await;
        assert_eq!(batch, [small(4)]);
    }
}
