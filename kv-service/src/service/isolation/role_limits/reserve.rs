//! Lets a full role grow a little, so that it can fail over and free space.
//!
//! A full role can be far above its limit, because one large write overshot, the limit was lowered, or another user
//! wrote its keys. The reserve therefore does not start at the limit. It counts only the growth that it has admitted,
//! and gets back whatever the role frees.
//!
//! Invariant (reserve): while a role is full, the writes that one node admits enlarge it by at most [`RESERVE_BYTES`].
//! Only elections may use the second half, so values that keep growing cannot prevent a failover.

use crate::store::{Purpose, RoleGrowth};

const RESERVE_BYTES: u64 = 256 << 10;

/// The most that one write may take from the reserve.
const MAX_WRITE_BYTES: u64 = 4 << 10;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reserve {
    /// The role's size without `taken`, as of the last write admitted.
    base: u64,
    taken: u64,
}

impl Reserve {
    /// Returns the reserve after a write, or `None` if the write does not fit. All earlier writes must have an outcome.
    pub(super) fn after(self, growth: RoleGrowth) -> Option<Self> {
        // Returns what the role has freed, and what an earlier write did not need because its comparison failed.
        let taken = self.taken.min(growth.used.saturating_sub(self.base));
        let available = match growth.purpose {
            Purpose::Election => RESERVE_BYTES,
            Purpose::Upkeep => RESERVE_BYTES / 2,
            Purpose::Data => 0,
        };
        let fits = growth.bytes <= available.saturating_sub(taken).min(MAX_WRITE_BYTES);
        fits.then_some(Self { base: growth.used - taken, taken: taken + growth.bytes })
    }
}
