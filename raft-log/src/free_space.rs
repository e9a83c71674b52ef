//! Measures the disk space available to the next snapshot, for the log and for a node's low-space alarm.
//!
//! That space is the free bytes plus the *reusable* bytes: those of obsolete and partial snapshots. Such a file can
//! grow or disappear during the measurement, so the free space is read both before and after the files are listed.

/// One measurement, in bytes.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct FreeSpace {
    /// The lower of the two free-space readings. Adding `reusable` to it never counts a file twice. The log uses this
    /// value so that it never consumes space needed for the snapshot.
    pub min_free: u64,
    /// The higher of the two readings. Adding `reusable` to it never underestimates the available space, so the
    /// low-space alarm uses it to avoid false positives.
    pub max_free: u64,
    /// See [`Reserve::count_reusable`](crate::Reserve::count_reusable).
    pub reusable: u64,
}

impl FreeSpace {
    /// Calls `free` before and after `reusable`.
    ///
    /// # Errors
    /// The first error from `free`.
    pub fn measure<E>(free: impl Fn() -> Result<u64, E>, reusable: impl FnOnce() -> u64) -> Result<Self, E> {
        let before = free()?;
        let reusable = reusable();
        let after = free()?;
        Ok(Self { min_free: before.min(after), max_free: before.max(after), reusable })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::FreeSpace;

    #[test]
    fn both_readings_are_kept_if_free_space_changes_during_the_measurement() {
        for (before, after) in [(100, 130), (130, 100)] {
            let free = Cell::new(before);
            let list_files = || {
                free.set(after);
                30
            };
            let space = FreeSpace::measure(|| Ok::<_, ()>(free.get()), list_files).unwrap();
            assert_eq!((space.min_free, space.max_free, space.reusable), (100, 130, 30));
        }
    }
}
