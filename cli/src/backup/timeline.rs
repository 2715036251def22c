//! Finds the moment for a time, among all chains of a series.
//!
//! The sequence orders the moments, and their times are only labels. A *run* is a part of that order in which the times
//! do not fall. A wrong clock begins a new run, either with its error or with its correction.

use super::chain::Chain;
use super::manifest::Moment;

/// A moment of one chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    /// The moment.
    pub moment: Moment,
    /// The index of its chain.
    pub chain: usize,
    /// The earliest moment of that chain with the same state.
    pub last_change: Moment,
    /// A longer time between this moment and the next one is a gap.
    step_max_ms: u64,
}

/// Why a time selects no moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoMoment {
    /// All moments are later.
    TooEarly,
    /// This is the newest moment, and it is earlier.
    TooLate(Moment),
    /// The time is inside the gap that follows this moment.
    InGap(Moment),
    /// The time has occurred twice, shortly after each of these moments.
    Ambiguous(Moment, Moment),
}

/// All moments of some chains.
pub struct Timeline {
    /// Oldest first.
    points: Vec<Point>,
}

impl Timeline {
    /// `chains` must be in the order of their full backups.
    #[must_use]
    pub fn of<'a>(chains: impl IntoIterator<Item = &'a Chain>) -> Self {
        let mut timeline = Self { points: Vec::new() };
        for (index, chain) in chains.into_iter().enumerate() {
            let step_max_ms = chain.step_max_ms();
            let point = |moment| Point { moment, chain: index, last_change: chain.last_change(moment), step_max_ms };
            timeline.points.extend(chain.moments().into_iter().map(point));
        }
        timeline.points.sort_unstable();
        timeline
    }

    /// The newest moment, whatever its time.
    #[must_use]
    pub fn newest(&self) -> Option<Point> {
        self.points.last().copied()
    }

    /// Returns the moment that is nearest before a time, however far.
    #[must_use]
    pub fn before(&self, at_ms: u64) -> Option<Point> {
        nearest(&self.points, at_ms)
    }

    /// Like [`Self::before`], but fails unless that moment is known to be the last one up to the time. The exact time
    /// of a moment always selects it.
    pub fn at(&self, at_ms: u64) -> Result<Point, NoMoment> {
        if let Some(exact) = self.points.iter().rfind(|point| point.moment.time_ms == at_ms) {
            return Ok(*exact);
        }

        // The moments of two continuous backups can be out of order by one interval.
        let step_max_ms = self.points.iter().map(|point| point.step_max_ms).max().unwrap_or(0);
        let runs = self.points.chunk_by(|a, b| a.moment.time_ms <= b.moment.time_ms.saturating_add(step_max_ms));
        let mut found = runs.filter(|run| surrounds(run, at_ms)).filter_map(|run| nearest(run, at_ms));
        match (found.next(), found.next(), self.newest()) {
            (Some(first), Some(second), _) => Err(NoMoment::Ambiguous(first.moment, second.moment)),
            (Some(only), None, _) => Ok(only),
            (None, _, Some(newest)) if newest.moment.time_ms < at_ms => Err(NoMoment::TooLate(newest.moment)),
            (None, ..) => Err(self.before(at_ms).map_or(NoMoment::TooEarly, |point| NoMoment::InGap(point.moment))),
        }
    }
}

/// Whether a run has moments on both sides of a time, without a gap between them.
fn surrounds(run: &[Point], at_ms: u64) -> bool {
    run.iter().zip(&run[1..]).any(|(earlier, later)| {
        let has_gap = later.last_change.time_ms > earlier.moment.time_ms.saturating_add(earlier.step_max_ms);
        // Moments of other chains can lie inside an idle time.
        let idle_from_ms = later.last_change.time_ms;
        let from_ms = if has_gap { idle_from_ms } else { idle_from_ms.min(earlier.moment.time_ms) };
        (from_ms..=later.moment.time_ms).contains(&at_ms)
    })
}

/// Returns the state that is known for the latest time up to `at_ms`. Of two chains with the same state, the later one
/// has the newer leaderless keyspaces.
fn nearest(points: &[Point], at_ms: u64) -> Option<Point> {
    let begun = points.iter().filter(|point| point.last_change.time_ms <= at_ms);
    let best = *begun.max_by_key(|point| (point.moment.time_ms.min(at_ms), point.chain))?;
    Some(if best.moment.time_ms > at_ms { Point { moment: best.last_change, ..best } } else { best })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One chain with moments at these seconds. The sequence of each is its position.
    fn timeline(seconds: &[u64]) -> Timeline {
        let point = |(sequence, second): (u64, &u64)| {
            let moment = Moment { sequence, time_ms: second * 1_000, id: 0 };
            Point { moment, chain: 0, last_change: moment, step_max_ms: 30_000 }
        };
        Timeline { points: (0..).zip(seconds).map(point).collect() }
    }

    fn position(timeline: &Timeline, second: u64) -> Result<u64, NoMoment> {
        timeline.at(second * 1_000).map(|point| point.moment.sequence)
    }

    #[test]
    fn a_time_selects_the_last_moment_before_it_but_none_inside_a_gap_or_after_the_newest() {
        let timeline = timeline(&[10, 20, 200, 210]);
        assert_eq!([10, 19, 20, 205, 210].map(|second| position(&timeline, second)), [0, 0, 1, 2, 3].map(Ok));
        for second in [21, 100, 199] {
            assert_eq!(position(&timeline, second), Err(NoMoment::InGap(timeline.points[1].moment)));
        }
        assert_eq!(position(&timeline, 9), Err(NoMoment::TooEarly));
        assert_eq!(position(&timeline, 211), Err(NoMoment::TooLate(timeline.points[3].moment)));
    }

    #[test]
    fn a_wrong_clock_affects_only_the_moments_during_its_error() {
        for wrong in [100, 9_000] {
            let timeline = timeline(&[1_000, 1_010, wrong, wrong + 10, 1_040, 1_050]);
            assert_eq!([1_005, 1_045, wrong + 5].map(|second| position(&timeline, second)), [0, 4, 2].map(Ok));
            assert_eq!(position(&timeline, 1_015), Err(NoMoment::InGap(timeline.points[1].moment)));
            for future in [1_051, 5_000, 10_000] {
                assert_eq!(position(&timeline, future), Err(NoMoment::TooLate(timeline.points[5].moment)));
            }
        }
    }

    #[test]
    fn a_time_that_has_occurred_twice_needs_the_exact_time_of_a_moment() {
        let timeline = timeline(&[10, 71, 81, 40, 50, 60, 70, 80, 90]);
        let [wrong, right] = [1, 6].map(|position| timeline.points[position].moment);
        assert_eq!(position(&timeline, 75), Err(NoMoment::Ambiguous(wrong, right)));
        assert_eq!([71, 70, 85].map(|second| position(&timeline, second)), [1, 6, 7].map(Ok));
    }

    #[test]
    fn an_idle_time_selects_its_last_change_and_outranks_an_earlier_moment_of_another_chain() {
        let mut timeline = timeline(&[10, 200, 500]);
        timeline.points[1].chain = 1;
        timeline.points[2].last_change = timeline.points[0].moment;
        assert_eq!([100, 300, 500].map(|second| position(&timeline, second)), [0, 0, 2].map(Ok));
    }
}
