//! Models a link's bandwidth and send queue.

use std::time::Duration;

use crate::raft::message::AppendEntries;
use crate::time::Time;
use crate::types::LogIndex;

/// The approximate size of an AppendEntries without its entries.
const HEADER_BYTES: usize = 40;

/// The capacity of a link in one direction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bandwidth {
    /// The transmission time per byte.
    pub(super) byte_time: Duration,
    /// The maximum queueing delay. Beyond it, messages are dropped and the sender is notified.
    pub(super) queue_limit: Duration,
}

impl Bandwidth {
    pub(super) fn time_for(self, bytes: usize) -> Duration {
        self.byte_time * u32::try_from(bytes).unwrap_or(u32::MAX)
    }
}

/// Byte counts for the entries that a leader has sent on a link.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    pub(super) sent: usize,
    /// `sent`, excluding retransmissions.
    pub(super) needed: usize,
}

/// A link's FIFO send queue.
#[derive(Default)]
pub(super) struct SendQueue {
    busy_until: Time,
    sent_through: LogIndex,
    pub(super) traffic: Traffic,
}

impl SendQueue {
    /// Enqueues `request`. Returns the time at which its last byte is sent, or `None` if the queue is full.
    pub(super) fn push(&mut self, bandwidth: Bandwidth, now: Time, request: &AppendEntries) -> Option<Time> {
        if self.busy_until.saturating_since(now) > bandwidth.queue_limit {
            return None;
        }
        let mut bytes = 0;
        for block in &request.blocks {
            bytes += block.encoded_bytes();
            if block.last_index() > self.sent_through {
                let first_new = block.first_index().max(self.sent_through.next());
                self.traffic.needed += block.slice(first_new, block.last_index()).encoded_bytes();
                self.sent_through = block.last_index();
            }
        }
        self.traffic.sent += bytes;
        self.busy_until = self.busy_until.max(now) + bandwidth.time_for(HEADER_BYTES + bytes);
        Some(self.busy_until)
    }
}
