//! Models the bandwidth of a link, and the queue in front of it.

use std::time::Duration;

use crate::raft::message::AppendEntries;
use crate::time::Time;
use crate::types::LogIndex;

/// The approximate size of an AppendEntries without its entries.
const HEADER_BYTES: usize = 40;

/// The capacity of a link in one direction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bandwidth {
    /// The time that one byte occupies the link.
    pub(super) byte_time: Duration,
    /// The link drops a message that would wait longer than this, and tells the sender.
    pub(super) queue_limit: Duration,
}

impl Bandwidth {
    pub(super) fn time_for(self, bytes: usize) -> Duration {
        self.byte_time * u32::try_from(bytes).unwrap_or(u32::MAX)
    }
}

/// The bytes of the entries that one leader has sent on a link.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    pub(super) sent: usize,
    /// The part of `sent` that was the first copy of an entry.
    pub(super) needed: usize,
}

/// The messages that wait for a link, in order.
#[derive(Default)]
pub(super) struct SendQueue {
    busy_until: Time,
    sent_through: LogIndex,
    pub(super) traffic: Traffic,
}

impl SendQueue {
    /// Returns when the last byte of `request` leaves, or `None` if the queue is full.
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
