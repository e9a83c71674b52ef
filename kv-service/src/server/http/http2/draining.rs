//! Drains the rest of a request after the node has responded early, for example with an error.
//!
//! RFC 9113 §8.1 allows resetting the stream instead, but some proxies then drop the response. The client would never
//! see the error, such as an expired token that requires a new login.

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::frames::{Code, Output};
use crate::limits::{MAX_DISCARDED_REQUESTS_PER_CONNECTION, REQUEST_ARRIVAL_TIMEOUT};

/// The streams being drained, each with the time at which its response was sent.
#[derive(Default)]
pub(super) struct DrainingStreams(BTreeMap<u32, Instant>);

impl DrainingStreams {
    /// Adds a stream that has used `received` bytes of its window.
    pub(super) fn add(&mut self, id: u32, received: usize, out: &mut Output) {
        if self.0.len() == MAX_DISCARDED_REQUESTS_PER_CONNECTION
            && let Some((oldest, _)) = self.0.pop_first()
        {
            out.reset(oldest, Code::NoError);
        }
        self.0.insert(id, Instant::now());
        self.receive(id, received, false, out);
    }

    /// Discards `bytes` of a request. Returns `false` if the stream is not being drained.
    pub(super) fn receive(&mut self, id: u32, bytes: usize, is_last: bool, out: &mut Output) -> bool {
        if !self.0.contains_key(&id) {
            return false;
        }
        if is_last {
            self.remove(id);
            // If the response arrived before the request was sent, curl 7.88 notices the closed stream only on its next frame.
            out.ping();
        } else if bytes > 0 {
            out.window_update(id, bytes as u32);
        }
        true
    }

    pub(super) fn remove(&mut self, id: u32) {
        self.0.remove(&id);
    }

    /// Resets the streams whose requests have not ended in time.
    pub(super) fn expire(&mut self, out: &mut Output) {
        for (id, _) in
            self.0.extract_if(.., |_, responded_at| responded_at.elapsed() >= REQUEST_ARRIVAL_TIMEOUT)
        {
            out.reset(id, Code::NoError);
        }
    }
}
