//! The pauses between the attempts of a request: exponential backoff with jitter. The jitter keeps clients that failed
//! together from retrying together.

use crate::timers::{FIRST_PAUSE, LONGEST_PAUSE};
use backon::{BackoffBuilder, ExponentialBuilder};
use std::time::Duration;

/// After this many failures, the pauses have stopped growing.
const GROWING_PAUSES: u32 = 7;

/// Returns the pause after this number of failed attempts. It is a random time between half of a limit and the limit.
/// The limit doubles with each failure, from 5 ms up to 200 ms.
pub(crate) fn pause_after(failures: u32) -> Duration {
    // The jitter lengthens a delay by up to 100 %.
    let pauses = ExponentialBuilder::new()
        .with_min_delay(FIRST_PAUSE / 2)
        .with_max_delay(LONGEST_PAUSE / 2)
        .with_jitter()
        .with_max_times(failures.clamp(1, GROWING_PAUSES) as usize)
        .build();
    pauses.last().unwrap_or(LONGEST_PAUSE).min(LONGEST_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_and_are_random() {
        for failures in 1..100 {
            let pause = pause_after(failures);
            assert!(pause >= FIRST_PAUSE / 2 && pause <= LONGEST_PAUSE, "{failures}: {pause:?}");
        }
        assert!(pause_after(10) >= LONGEST_PAUSE / 2);
        let drawn: std::collections::BTreeSet<_> = (0..50).map(|_| pause_after(10)).collect();
        assert!(drawn.len() > 40);
    }
}
