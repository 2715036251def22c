//! A counter that limits the bytes in one queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A limit in bytes, and the number of bytes in use. Clones share the same budget.
#[derive(Clone, Debug)]
pub struct Budget {
    used: Arc<AtomicUsize>,
    limit: usize,
}

/// A reservation of bytes in a budget. Dropping it releases the bytes.
#[derive(Debug)]
pub struct Share {
    used: Arc<AtomicUsize>,
    bytes: usize,
}

impl Budget {
    /// Creates a budget of `limit` bytes.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { used: Arc::default(), limit }
    }

    /// Counts `bytes` as in use, even above the limit, because they have already been received. Check
    /// [`Budget::is_spent`] before receiving more.
    #[must_use]
    pub fn take(&self, bytes: usize) -> Share {
        self.used.fetch_add(bytes, Ordering::Relaxed);
        Share { used: self.used.clone(), bytes }
    }

    /// Returns whether the limit is reached.
    #[must_use]
    pub fn is_spent(&self) -> bool {
        self.used.load(Ordering::Relaxed) >= self.limit
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_share_returns_its_bytes() {
        let budget = Budget::new(10);
        let first = budget.take(6);
        assert!(!budget.is_spent());
        let beyond = budget.clone().take(7);
        assert!(budget.is_spent());
        drop(first);
        assert!(!budget.is_spent());
        drop(beyond);
        assert!(!budget.is_spent());
    }
}
