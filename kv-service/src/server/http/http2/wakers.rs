//! Per-stream wakers, which tell a connection's task which HTTP/2 streams to poll.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use parking_lot::{Mutex, MutexGuard};

/// A FIFO queue of woken streams.
#[derive(Default)]
pub(super) struct WakeQueue(Mutex<State>);

#[derive(Default)]
struct State {
    streams: VecDeque<u32>,
    /// The connection task's waker, while the task is idle. The first stream to wake takes it, so a batch causes only
    /// one wakeup.
    task: Option<Waker>,
}

impl WakeQueue {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Moves the woken streams to the end of `ready`.
    pub(super) fn drain_into(&self, ready: &mut VecDeque<u32>) {
        let mut state = self.state();
        state.task = None;
        ready.append(&mut state.streams);
    }

    /// Registers `task` to be woken when a stream is queued. Returns `false` if a stream is already queued.
    pub(super) fn register_waker(&self, task: &Waker) -> bool {
        let mut state = self.state();
        state.task = state.streams.is_empty().then(|| task.clone());
        state.task.is_some()
    }
}

/// Adds one stream to its connection's queue when woken.
pub(super) struct StreamWaker {
    stream: u32,
    is_queued: AtomicBool,
    woken: Arc<WakeQueue>,
}

impl StreamWaker {
    /// Creates the waker of a stream that is already in the queue of its connection.
    pub(super) fn queued(stream: u32, woken: &Arc<WakeQueue>) -> Arc<Self> {
        Arc::new(Self { stream, is_queued: AtomicBool::new(true), woken: Arc::clone(woken) })
    }

    /// Called before polling the stream, so that the next wakeup queues it again.
    pub(super) fn dequeue(&self) {
        self.is_queued.swap(false, Ordering::AcqRel);
    }
}

impl Wake for StreamWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_queued.swap(true, Ordering::AcqRel) {
            return;
        }
        let mut state = self.woken.state();
        state.streams.push_back(self.stream);
        if let Some(task) = state.task.take() {
            drop(state);
            task.wake();
        }
    }
}
