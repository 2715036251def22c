//! Locks the lab's mutexes.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex. The lab's state stays usable after a panic of another task, so a poisoned lock is ignored.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
