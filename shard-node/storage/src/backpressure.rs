//! Slows the journal down while the running checkpoint falls behind.
//!
//! The journal holds at most two checkpoints' worth of new changes. A stop at that limit would delay the writes of all
//! keyspaces until the checkpoint ends. The second half therefore fills ever more slowly: each batch waits in proportion
//! to its size. The scheduler sees a growing delay, and shrinks the windows of the bulk work.
//!
//! | time since the checkpoint began | allowed changes, in checkpoints |
//! | --- | --- |
//! | `t`, in which the first half has filled | 1 |
//! | 2 `t` | 1.5 |
//! | 4 `t` | 1.75 |

use fulcrum_types::Mono;
use std::time::Duration;

/// A batch that does not fit waits for the end of the checkpoint.
const NEVER: Mono = Mono(u64::MAX);

/// The batches since the last checkpoint began.
pub(super) struct Backpressure {
    began: Mono,
    /// The sum of their [footprints](super::batch::Batch::footprint).
    bytes: u64,
    /// The time in which they have reached the size of a checkpoint.
    filled_in: Option<Duration>,
}

impl Backpressure {
    pub(super) fn new(now: Mono, bytes: u64) -> Self {
        Self { began: now, bytes, filled_in: None }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Counts a batch. Returns when it may be written, unless the checkpoint ends earlier.
    pub(super) fn admit(&mut self, now: Mono, bytes: u64, checkpoint_bytes: u64) -> Mono {
        let room_before = (2 * checkpoint_bytes).saturating_sub(self.bytes);
        let room = room_before.saturating_sub(bytes);
        self.bytes += bytes;
        if room >= checkpoint_bytes {
            return now;
        }
        if room == 0 {
            return NEVER;
        }

        // A full disk makes checkpoints smaller. The delays then start from the room that is left.
        let free_part = |room: u64| room.min(checkpoint_bytes) as f64 / checkpoint_bytes as f64;
        let filled_in = *self.filled_in.get_or_insert(now.since(self.began).mul_f64(free_part(room_before)));
        self.began + filled_in.div_f64(free_part(room))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHECKPOINT_BYTES: u64 = 1_000_000;

    /// Writes batches of this size as fast as allowed, but at most 1 kB per ms, for 3 s. Returns the longest wait.
    fn longest_wait(backpressure: &mut Backpressure, batch_bytes: u64) -> Duration {
        let mut now = Mono(0);
        let mut longest = Duration::ZERO;
        while now < Mono(0) + Duration::from_secs(3) {
            let due_at = backpressure.admit(now, batch_bytes, CHECKPOINT_BYTES);
            longest = longest.max(due_at.since(now));
            now = now.max(due_at) + Duration::from_micros(batch_bytes);
        }
        longest
    }

    #[test]
    fn a_slow_checkpoint_delays_each_batch_in_proportion_to_its_size() {
        for (batch_bytes, expected_ms) in [(1_000, 7..10), (10_000, 70..100)] {
            let mut backpressure = Backpressure::new(Mono(0), 0);
            let wait = longest_wait(&mut backpressure, batch_bytes);
            assert!(expected_ms.contains(&wait.as_millis()), "{batch_bytes}: {wait:?}");
            assert!((1_600_000..1_700_000).contains(&backpressure.bytes()), "{}", backpressure.bytes());
        }
    }

    #[test]
    fn a_small_batch_hardly_waits_after_the_size_of_checkpoints_has_fallen() {
        let mut backpressure = Backpressure::new(Mono(0), 1_800_000);
        let now = Mono(0) + Duration::from_secs(5);
        assert!(backpressure.admit(now, 100, CHECKPOINT_BYTES) < now + Duration::from_millis(3));
    }

    #[test]
    fn the_first_half_never_waits_and_the_limit_is_never_passed() {
        let mut backpressure = Backpressure::new(Mono(0), 0);
        assert_eq!(backpressure.admit(Mono(5), CHECKPOINT_BYTES, CHECKPOINT_BYTES), Mono(5));
        assert_eq!(backpressure.admit(Mono(6), CHECKPOINT_BYTES, CHECKPOINT_BYTES), NEVER);
    }
}
