//! An unbounded queue from any thread to the node's task.
//!
//! A channel synchronizes with its senders for every item received. An inbox swaps its buffer with the receiver's
//! instead, so the node takes one lock per batch, and both buffers keep their capacity.
//!
//! Invariant (no-lost-wakeup): the receiver checks for items and registers its waker under one lock, so a sender either
//! finds the waker or has its item found.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};

struct Shared<T> {
    items: VecDeque<T>,
    waker: Waker,
    /// Only a waiting receiver is woken, so that a running task is not scheduled again.
    is_waiting: bool,
    is_closed: bool,
}

pub(super) struct Sender<T>(Arc<Mutex<Shared<T>>>);

pub(super) struct Inbox<T> {
    shared: Arc<Mutex<Shared<T>>>,
    collected: VecDeque<T>,
}

pub(super) fn inbox<T>() -> (Sender<T>, Inbox<T>) {
    let waker = Waker::noop().clone();
    let shared = Shared { items: VecDeque::new(), waker, is_waiting: false, is_closed: false };
    let shared = Arc::new(Mutex::new(shared));
    (Sender(Arc::clone(&shared)), Inbox { shared, collected: VecDeque::new() })
}

fn lock<T>(shared: &Mutex<Shared<T>>) -> MutexGuard<'_, Shared<T>> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> Sender<T> {
    /// Queues `item`, or returns it if the inbox is closed.
    pub(super) fn send(&self, item: T) -> Result<(), T> {
        let mut shared = lock(&self.0);
        if shared.is_closed {
            return Err(item);
        }
        shared.items.push_back(item);
        if std::mem::take(&mut shared.is_waiting) {
            let waker = shared.waker.clone();
            // Waking can take a system call, and the woken task needs the lock.
            drop(shared);
            waker.wake();
        }
        Ok(())
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Inbox<T> {
    /// Whether an item is waiting. If not, the next item wakes the task, unless the task collects first.
    pub(super) fn poll_has_items(&self, context: &Context<'_>) -> bool {
        let mut shared = lock(&self.shared);
        if !shared.items.is_empty() || !self.collected.is_empty() {
            return true;
        }
        shared.waker.clone_from(context.waker());
        shared.is_waiting = true;
        false
    }

    /// Makes the items sent so far available to [`pop`](Self::pop). Returns whether there are any.
    pub(super) fn collect(&mut self) -> bool {
        let mut shared = lock(&self.shared);
        shared.is_waiting = false;
        if shared.items.is_empty() {
            return !self.collected.is_empty();
        }
        if self.collected.is_empty() {
            std::mem::swap(&mut self.collected, &mut shared.items);
        } else {
            self.collected.append(&mut shared.items);
        }
        true
    }

    /// Removes the oldest collected item.
    pub(super) fn pop(&mut self) -> Option<T> {
        self.collected.pop_front()
    }

    /// Refuses further items, and collects those already sent.
    pub(super) fn close(&mut self) {
        lock(&self.shared).is_closed = true;
        self.collect();
    }
}

/// Senders can outlive the node's task. Waiting items are dropped with the inbox, so that their callers stop waiting.
impl<T> Drop for Inbox<T> {
    fn drop(&mut self) {
        self.close();
    }
}

impl<T> fmt::Debug for Inbox<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::task::Wake;

    use super::*;
    use crate::metrics::Counter;

    #[derive(Default)]
    struct Wakeups(Counter);

    impl Wake for Wakeups {
        fn wake(self: Arc<Self>) {
            self.0.add(1);
        }
    }

    #[test]
    fn an_item_is_available_only_after_the_next_collection_and_in_order() {
        let (sender, mut inbox) = inbox();
        sender.send(1).unwrap();
        sender.send(2).unwrap();
        assert_eq!(inbox.pop(), None);
        assert!(inbox.collect());
        assert_eq!(inbox.pop(), Some(1));
        sender.send(3).unwrap();
        assert!(inbox.collect());
        sender.send(4).unwrap();
        assert_eq!([inbox.pop(), inbox.pop(), inbox.pop()], [Some(2), Some(3), None]);
    }

    #[test]
    fn only_a_waiting_receiver_is_woken() {
        let wakeups = Arc::new(Wakeups::default());
        let waker = Waker::from(Arc::clone(&wakeups));
        let context = Context::from_waker(&waker);
        let (sender, mut inbox) = inbox();
        assert!(!inbox.poll_has_items(&context));
        assert!(!inbox.collect());
        sender.send(1).unwrap();
        assert_eq!(wakeups.0.get(), 0);

        assert!(inbox.poll_has_items(&context));
        inbox.collect();
        assert!(inbox.poll_has_items(&context), "a collected item is still waiting");
        inbox.pop();
        assert!(!inbox.poll_has_items(&context));
        sender.send(2).unwrap();
        sender.send(3).unwrap();
        assert_eq!(wakeups.0.get(), 1);
    }

    #[test]
    fn a_dropped_inbox_drops_its_items_and_refuses_more() {
        let item = Arc::new(());
        let (sender, inbox) = inbox();
        sender.send(Arc::clone(&item)).unwrap();
        drop(inbox);
        assert_eq!(Arc::strong_count(&item), 1);
        assert!(sender.send(item).is_err());
    }
}
