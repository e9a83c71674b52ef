//! Drops a node on a dedicated thread, even if the node's task is aborted.
//!
//! Dropping a snapshot store joins the store's thread. If the application writes its snapshots through an async
//! database client, that thread may be waiting for the tokio runtime, so dropping the store on a runtime thread could
//! deadlock.

use std::thread;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

pub(super) struct BackgroundDrop<T: Send + 'static> {
    /// Tuple order matters: the value is dropped first, and dropping the sender then signals completion.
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
        // Use a plain thread, because during runtime shutdown `spawn_blocking` would drop the value on this thread.
        _ = thread::Builder::new().name("raft-drop".into()).spawn(move || {
            let _context = runtime.enter();
            drop(inner);
        });
    }
}
