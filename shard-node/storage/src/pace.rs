//! Spreads checkpoints and merges over time, so that they do not take the CPU from requests.
//!
//! The replicas of a group receive the same writes, so their nodes begin the same work at the same moment. At full
//! speed, that work delays every request for seconds. It therefore runs in short slices. The pauses between them
//! shrink as the work becomes urgent.

use super::os::os;
use fulcrum_types::Mono;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Length of one slice of work.
const SLICE: Duration = Duration::from_micros(400);
/// Pause after a slice. Work that is not urgent thus uses about a tenth of a core.
const PAUSE: Duration = Duration::from_micros(3_600);
const _: () = assert!(PAUSE.as_micros() == 9 * SLICE.as_micros(), "the slices must take a tenth of the time");
/// The urgency of work that takes no pauses, in percent.
pub(super) const FULL_SPEED: u64 = 100;

/// How fast one kind of background work must run. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(super) struct Urgency {
    /// The pauses are shorter by this percentage.
    percent: Arc<AtomicU64>,
    /// Whether a pacer has passed a record since [`Urgency::take_progress`].
    has_progressed: Arc<AtomicBool>,
}

impl Urgency {
    /// Makes the work run at full speed.
    pub(super) fn raise(&self) {
        self.raise_to(FULL_SPEED);
    }

    pub(super) fn raise_to(&self, percent: u64) {
        self.percent.fetch_max(percent.min(FULL_SPEED), Ordering::SeqCst);
    }

    pub(super) fn clear(&self) {
        self.percent.store(0, Ordering::SeqCst);
    }

    /// Returns whether the work has advanced since the last call.
    pub(super) fn take_progress(&self) -> bool {
        self.has_progressed.swap(false, Ordering::Relaxed)
    }

    /// Creates the pacer for one checkpoint or merge.
    pub(super) fn pacer(&self) -> Pacer {
        Pacer { urgency: self.clone(), slice_began: os().now() }
    }
}

/// Divides one checkpoint or merge into slices.
pub(super) struct Pacer {
    urgency: Urgency,
    slice_began: Mono,
}

impl Pacer {
    /// Like [`Pacer::pace`], without a pause.
    pub(super) fn note_progress(&self) {
        self.urgency.has_progressed.store(true, Ordering::Relaxed);
    }

    /// Pauses if the current slice is over. Call it after each record, and hold no lock.
    pub(super) fn pace(&mut self) {
        self.note_progress();
        let percent = self.urgency.percent.load(Ordering::Relaxed);
        if percent == FULL_SPEED || os().now().since(self.slice_began) < SLICE {
            return;
        }
        os().sleep(PAUSE.mul_f64(1.0 - percent as f64 / FULL_SPEED as f64));
        self.slice_began = os().now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ends the pacer's slice, and returns whether the pacer then pauses.
    fn pauses(urgency: &Urgency) -> bool {
        let mut pacer = urgency.pacer();
        let began = pacer.slice_began;
        while os().now().since(began) < SLICE {}
        pacer.pace();
        pacer.slice_began.since(began) >= SLICE + PAUSE
    }

    #[test]
    fn work_pauses_after_a_slice_unless_it_is_urgent() {
        let urgency = Urgency::default();
        assert!(pauses(&urgency));
        urgency.clone().raise();
        assert!(!pauses(&urgency));
        urgency.clear();
        assert!(pauses(&urgency));
    }
}
