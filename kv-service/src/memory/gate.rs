//! Admission control for writes that grow the store. Each memory measurement grants a budget in bytes. Once that budget is
//! spent, writes wait for the next measurement.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use tokio::sync::{Mutex, Notify};

/// A budget this large fits all writes in flight, so the gate stops counting them.
const AMPLE_BYTES: u64 = 1 << 30;

/// Invariant: a write starts only while `admitted` is below `allowed`.
///
/// Each measurement sets `allowed` to `finished` plus the new budget. This charges the writes still in flight to that
/// budget, because the measurement may not include them yet.
#[derive(Debug)]
pub(super) struct Gate {
    /// Running totals, in bytes, of the writes that started and of those that finished.
    admitted: AtomicU64,
    finished: AtomicU64,
    allowed: AtomicU64,
    has_waiters: AtomicBool,
    /// Keeps waiting writes in FIFO order. Only the first listens to `measured`.
    queue: Mutex<()>,
    measured: Notify,
}

/// Counts a write as in flight until this guard is dropped.
#[derive(Debug)]
pub(crate) struct GrowthPermit(Option<(Arc<Gate>, u64)>);

impl GrowthPermit {
    pub(crate) const NONE: Self = Self(None);
}

impl Drop for GrowthPermit {
    fn drop(&mut self) {
        if let Some((gate, bytes)) = &self.0 {
            gate.finished.fetch_add(*bytes, Relaxed);
        }
    }
}

impl Default for Gate {
    fn default() -> Self {
        Self {
            admitted: 0.into(),
            finished: 0.into(),
            allowed: u64::MAX.into(),
            has_waiters: false.into(),
            queue: Mutex::default(),
            measured: Notify::new(),
        }
    }
}

impl Gate {
    /// Sets a new budget and wakes waiting writes. `measure` returns how many more bytes the store may grow.
    pub(super) fn refill(&self, measure: impl FnOnce() -> u64) {
        let finished = self.finished.load(Relaxed);
        let headroom = measure();
        self.allowed.store(if headroom >= AMPLE_BYTES { u64::MAX } else { finished + headroom }, Relaxed);
        self.measured.notify_waiters();
    }

    /// Whether a write has waited since the last call.
    pub(super) fn take_has_waiters(&self) -> bool {
        self.has_waiters.swap(false, Relaxed)
    }

    pub(super) fn try_admit(self: &Arc<Self>, bytes: u64) -> Option<GrowthPermit> {
        let allowed = self.allowed.load(Relaxed);
        if allowed == u64::MAX {
            return Some(GrowthPermit::NONE);
        }
        let add = |admitted| (admitted < allowed).then_some(admitted + bytes);
        self.admitted.try_update(Relaxed, Relaxed, add).ok()?;
        Some(GrowthPermit(Some((Arc::clone(self), bytes))))
    }

    /// Waits until the write may start. Returns `None` as soon as `must_wait` returns false.
    pub(super) async fn admit(
        self: &Arc<Self>,
        bytes: u64,
        must_wait: impl Fn() -> bool,
    ) -> Option<GrowthPermit> {
        let _turn = self.queue.lock().await;
        loop {
            let measured = self.measured.notified();
            if !must_wait() {
                return None;
            }
            if let Some(permit) = self.try_admit(bytes) {
                return Some(permit);
            }
            self.has_waiters.store(true, Relaxed);
            measured.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn running_writes_count_against_each_measurement() {
        let gate = Arc::<Gate>::default();
        gate.refill(|| 100);
        let running = [gate.try_admit(60).unwrap(), gate.try_admit(60).unwrap()];
        let mut waiting = Box::pin(gate.admit(1, || true));
        assert!((&mut waiting).now_or_never().is_none() && gate.take_has_waiters());
        gate.refill(|| 100);
        assert!((&mut waiting).now_or_never().is_none());
        drop(running);
        assert!(gate.try_admit(1).is_none(), "the finished writes still count until the next measurement");
        gate.refill(|| 1);
        assert!(waiting.now_or_never().flatten().is_some());
        assert!(gate.admit(1, || false).now_or_never().unwrap().is_none());
    }
}
