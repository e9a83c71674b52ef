//! Client-side session state, which provides exactly-once writes. `[Ongaro §6.3]`
//!
//! Invariant (window): The sequence numbers in use fit into a sliding window of fixed size, which starts at
//! the oldest write in flight. The server refuses writes outside of this window. The client delays a new
//! write until it fits, so the server never has to refuse one, even if replies arrive out of order.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::command::SessionTag;

#[derive(Debug)]
pub(super) struct Session {
    id: u64,
    /// How many consecutive sequence numbers can be in use at the same time.
    window_size: usize,
    window: Mutex<Window>,
    window_advanced: Notify,
}

/// Tracks the writes from the oldest one still in flight through the newest one.
#[derive(Debug, Default)]
struct Window {
    lowest: u64,
    /// A completion flag for each write in the window, in sequence order. The first write is always in flight.
    ended: VecDeque<bool>,
}

/// A write in a session. The write ends when this value is dropped, with or without a result. Once all
/// earlier writes have also ended, later requests acknowledge this write through
/// `SessionTag::lowest_unacknowledged`. From then on, the store refuses delayed duplicates of this write.
#[derive(Debug)]
pub(super) struct SessionWrite {
    session: Arc<Session>,
    tag: SessionTag,
}

impl Session {
    pub(super) fn new(id: u64, window_size: u64) -> Arc<Self> {
        let window_size = usize::try_from(window_size).unwrap_or(usize::MAX);
        Arc::new(Self { id, window_size, window: Mutex::default(), window_advanced: Notify::new() })
    }

    pub(super) const fn id(&self) -> u64 {
        self.id
    }

    /// Starts a write if the next sequence number fits into the window.
    pub(super) fn try_begin(self: Arc<Self>) -> Option<SessionWrite> {
        let (sequence, lowest_unacknowledged) = {
            let mut window = self.window();
            (window.ended.len() < self.window_size).then(|| window.begin())?
        };
        let tag = SessionTag { session: self.id, sequence, lowest_unacknowledged };
        Some(SessionWrite { session: self, tag })
    }

    /// Waits until the next sequence number fits into the window, and starts a write. This method is
    /// cancel-safe.
    pub(super) async fn begin(self: &Arc<Self>) -> SessionWrite {
        self.wait_for(|| Arc::clone(self).try_begin()).await
    }

    /// Waits until all writes have ended.
    pub(super) async fn wait_until_idle(&self) {
        self.wait_for(|| self.window().ended.is_empty().then_some(())).await;
    }

    /// Waits until `check` returns a value.
    async fn wait_for<T>(&self, check: impl Fn() -> Option<T>) -> T {
        loop {
            // Subscribes before calling `check`, so that a notification in between is not lost.
            let window_advanced = self.window_advanced.notified();
            match check() {
                Some(value) => return value,
                None => window_advanced.await,
            }
        }
    }

    fn window(&self) -> MutexGuard<'_, Window> {
        self.window.lock()
    }
}

impl Window {
    /// Starts a write. Returns its sequence number and the lowest sequence number in flight.
    fn begin(&mut self) -> (u64, u64) {
        self.ended.push_back(false);
        (self.lowest + self.ended.len() as u64 - 1, self.lowest)
    }

    /// Marks a write as finished. Returns whether the window advanced.
    fn end(&mut self, sequence: u64) -> bool {
        let before = self.lowest;
        let at = usize::try_from(sequence - self.lowest).expect("the window fits in memory");
        self.ended[at] = true;
        while self.ended.front() == Some(&true) {
            self.ended.pop_front();
            self.lowest += 1;
        }
        self.lowest > before
    }
}

impl SessionWrite {
    pub(super) const fn tag(&self) -> SessionTag {
        self.tag
    }

    pub(super) const fn session(&self) -> &Arc<Session> {
        &self.session
    }
}

impl Drop for SessionWrite {
    fn drop(&mut self) {
        if self.session.window().end(self.tag.sequence) {
            self.session.window_advanced.notify_waiters();
        }
    }
}
