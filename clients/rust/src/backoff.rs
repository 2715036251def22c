//! Exponential backoff with jitter. The jitter keeps clients that failed together from retrying together.

use fulcrum_api::entropy::random_u64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const FIRST: Duration = Duration::from_millis(5);
/// The longest pause between two attempts.
pub(crate) const LONGEST: Duration = Duration::from_millis(200);

/// Computes pauses between attempts. Each client has one.
#[derive(Debug)]
pub(crate) struct Backoff {
    state: AtomicU64,
}

impl Backoff {
    pub(crate) fn new() -> Self {
        Self { state: AtomicU64::new(random_u64()) }
    }

    /// Returns the pause after `failed` failed attempts: a random time between half the backoff limit and the full
    /// limit. The limit doubles with each failure, from 5 ms up to 200 ms.
    pub(crate) fn pause(&self, failed: u32) -> Duration {
        let longest = FIRST.saturating_mul(1 << failed.saturating_sub(1).min(10)).min(LONGEST);
        let half = longest / 2;
        half + half.mul_f64(self.fraction())
    }

    /// Returns a uniform random number in `[0, 1)`, by splitmix64.
    fn fraction(&self) -> f64 {
        let mut z = self.state.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        // An `f64` represents 53-bit integers exactly.
        ((z ^ (z >> 31)) >> 11) as f64 / (1u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_and_are_random() {
        let backoff = Backoff::new();
        for failed in 1..100 {
            let pause = backoff.pause(failed);
            assert!(pause >= FIRST / 2 && pause <= LONGEST, "{failed}: {pause:?}");
        }
        assert!(backoff.pause(10) >= LONGEST / 2);
        let drawn: std::collections::BTreeSet<_> = (0..50).map(|_| backoff.pause(10)).collect();
        assert!(drawn.len() > 40);
    }
}
