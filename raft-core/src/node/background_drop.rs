//! Drops a node on its own thread, even if the node's task is aborted.
//!
//! Dropping a snapshot store waits for its thread. If that thread is inside an async database driver, it in turn waits
//! for the runtime, so the wait must not block the runtime.

use std::thread;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

pub(super) struct BackgroundDrop<T: Send + 'static> {
    /// The sender is dropped after the value.
    inner: Option<(T, oneshot::Sender<()>)>,
    runtime: Handle,
}

impl<T: Send + 'static> BackgroundDrop<T> {
    /// The receiver completes once the value has been dropped.
    pub(super) fn new(value: T) -> (Self, oneshot::Receiver<()>) {
        let (alive, dropped) = oneshot::channel();
        (Self { inner: Some((value, alive)), runtime: Handle::current() }, dropped)
    }

    pub(super) const fn get_mut(&mut self) -> &mut T {
        &mut self.inner.as_mut().expect("the value is present until drop").0
    }
}

impl<T: Send + 'static> Drop for BackgroundDrop<T> {
    fn drop(&mut self) {
        let inner = self.inner.take();
        let runtime = self.runtime.clone();
        // `spawn_blocking` would drop the value in place while the runtime shuts down.
        _ = thread::Builder::new().name("raft-drop".into()).spawn(move || {
            let _context = runtime.enter();
            drop(inner);
        });
    }
}
