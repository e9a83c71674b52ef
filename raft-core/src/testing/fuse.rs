//! Simulates a power failure between two effects of a node (requests to a store or the transport).

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// A countdown to a power failure. Once armed, the fuse allows a given number of effects and prevents all
/// later ones. The stores and the transport of the node share one fuse.
#[derive(Clone, Debug)]
pub(super) struct Fuse(Arc<AtomicU32>);

impl Default for Fuse {
    fn default() -> Self {
        Self(Arc::new(AtomicU32::new(Self::DISARMED)))
    }
}

impl Fuse {
    const DISARMED: u32 = u32::MAX;

    pub(super) fn arm(&self, effects: u32) {
        self.0.store(effects, Ordering::Relaxed);
    }

    /// Whether the countdown has reached zero, which blocks all further effects.
    pub(super) fn is_exhausted(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }

    /// Returns whether the next effect is allowed, and decrements the countdown if the fuse is armed.
    pub(super) fn try_consume(&self) -> bool {
        let left = self.0.load(Ordering::Relaxed);
        if !matches!(left, 0 | Self::DISARMED) {
            self.arm(left - 1);
        }
        left > 0
    }
}
