//! A mutex locking helper.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Ignores poisoning, because each change under these locks leaves the data valid.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
