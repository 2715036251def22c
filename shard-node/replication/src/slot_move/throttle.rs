//! Limits the rate of a move by its effect on client writes: additive increase, multiplicative decrease.
//!
//! Rates are in bytes of `MovePage::cost` per second. A move runs without a limit while no client writes.
//!
//! Keys that clients create make the copy and the purge longer. Their cost is a **credit**, which the move spends in
//! addition to its rate. Appends would otherwise stay ahead of the move forever. While they arrive faster than
//! full pages skip them, the pages grow. The groups limit separately how much of a page they copy or delete.

use fulcrum_types::{GroupId, Mono};
use std::collections::BTreeMap;
use std::time::Duration;

const RATE_MAX: u64 = 1 << 30;
/// The time that a group's latency report covers. The rate changes at most once in this time.
pub(crate) const WINDOW: Duration = Duration::from_millis(250);
/// The rate is halved when the latency exceeds this percentage of the latency before the move.
const TOLERATED_PERCENT: u32 = 130;
/// Under a limit, a page holds the work of this time, so that each page delays client requests only briefly. If even the
/// fastest page took longer, a page holds the work of that time. Round trips would otherwise limit the rate.
const PAGE_TIME: Duration = Duration::from_millis(10);
/// At low rates, pages become rarer instead of smaller than this, because each page costs a commit.
const PAGE_MIN: u32 = 40 * 1024;
/// Limits the burst after a move has waited.
const CREDIT_MAX: u64 = 16 << 20;
/// Every page can skip this much, so smaller growth needs no larger pages.
const GROWTH_MIN: u64 = 128 << 10;

#[derive(Debug)]
pub(crate) struct Throttle {
    rate: u64,
    /// The lowest rate. The rate rises by half of it after each [`WINDOW`] in which writes were not slowed down.
    min_rate: u64,
    adjusted_at: Mono,
    /// The first latency that each group reported.
    baseline: BTreeMap<GroupId, Duration>,
    /// The last latency of each group whose node has client writes.
    latest: BTreeMap<GroupId, Duration>,
    /// The last `MoveAnswer::added` of each group.
    added: BTreeMap<GroupId, u64>,
    credit: u64,
    /// The cost of a page that overtakes the keys which were created since the previous one.
    growth: u64,
    /// The shortest time that a page has taken.
    fastest_page: Option<Duration>,
}

impl Throttle {
    pub(crate) fn new(min_rate: u64) -> Self {
        let min_rate = min_rate.clamp(1, RATE_MAX);
        Self {
            rate: min_rate,
            min_rate,
            adjusted_at: Mono::default(),
            baseline: BTreeMap::new(),
            latest: BTreeMap::new(),
            added: BTreeMap::new(),
            credit: 0,
            growth: 0,
            fastest_page: None,
        }
    }

    /// Records the write latency that a group has reported.
    pub(crate) fn observe(&mut self, group: GroupId, latency: Option<Duration>) {
        let Some(latency) = latency else {
            self.latest.remove(&group);
            return;
        };
        self.baseline.entry(group).or_insert(latency);
        self.latest.insert(group, latency);
    }

    /// Records the `MoveAnswer::added` of a group that the move reads.
    pub(crate) fn observe_added(&mut self, group: GroupId, added: u64) {
        let new = added.saturating_sub(self.added.insert(group, added).unwrap_or(added));
        // Skipping a key costs at most a quarter of what it adds. Doubling avoids a huge page after a wait.
        self.growth = (new / 3).min(self.growth.max(GROWTH_MIN) * 2);
        self.credit = self.credit.saturating_add(new).min(CREDIT_MAX.max(self.growth));
    }

    /// The current limit, or `None` while no client writes.
    pub(crate) fn limit(&self) -> Option<u64> {
        (!self.latest.is_empty()).then_some(self.rate)
    }

    /// The cost that the next page may have. It is at most `most`.
    pub(crate) fn budget(&self, most: u32) -> u32 {
        let page_ms = self.fastest_page.unwrap_or_default().max(PAGE_TIME).as_millis();
        let limited = self.limit().and_then(|rate| u32::try_from(u128::from(rate) * page_ms / 1_000).ok());
        limited.map_or(most, |limited| limited.max(PAGE_MIN)).min(most)
    }

    /// Like [`Self::budget`], for a page of the copy or the purge. It exceeds `most` under very fast inserts.
    pub(crate) fn budget_with_credit(&self, most: u32) -> u32 {
        let credit = u32::try_from(self.credit).unwrap_or(most);
        let budget = self.budget(most).saturating_add(credit).min(most);
        if self.growth > GROWTH_MIN { budget.max(u32::try_from(self.growth).unwrap_or(u32::MAX)) } else { budget }
    }

    /// Returns how long to wait after a page that had this cost and was begun at `began`.
    pub(crate) fn pause_after(&mut self, now: Mono, began: Mono, cost: u32) -> Duration {
        let took = now.since(began);
        self.fastest_page = Some(self.fastest_page.map_or(took, |fastest| fastest.min(took)));
        if self.limit().is_none() {
            return Duration::ZERO;
        }
        self.adjust(now);
        let paid = self.credit.min(cost.into());
        self.credit -= paid;
        let allowed = Duration::from_micros((u64::from(cost) - paid) * 1_000_000 / self.rate);
        allowed.saturating_sub(took)
    }

    fn adjust(&mut self, now: Mono) {
        if now.since(self.adjusted_at) < WINDOW {
            return;
        }
        self.adjusted_at = now;
        let is_slowed = |(group, latency): (&GroupId, &Duration)| {
            let baseline = self.baseline.get(group);
            baseline.is_some_and(|baseline| *latency > baseline.saturating_mul(TOLERATED_PERCENT) / 100)
        };
        self.rate = if self.latest.iter().any(is_slowed) {
            (self.rate / 2).max(self.min_rate)
        } else {
            (self.rate + self.min_rate / 2).min(RATE_MAX)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_keys_enlarge_pages_and_shorten_pauses_by_their_cost() {
        let (mut throttle, now) = (Throttle::new(1 << 20), Mono::default());
        throttle.observe(GroupId(1), Some(Duration::from_millis(1)));
        throttle.observe_added(GroupId(1), 7 << 20);
        assert_eq!(throttle.budget_with_credit(4 << 20), PAGE_MIN, "only growth counts");
        throttle.observe_added(GroupId(1), 8 << 20);
        assert_eq!(throttle.budget_with_credit(4 << 20), PAGE_MIN + (1 << 20));
        assert_eq!(throttle.pause_after(now, now, 1 << 20), Duration::ZERO);
        assert_eq!(throttle.pause_after(now, now, 1 << 20), Duration::from_secs(1));
    }

    #[test]
    fn a_move_across_regions_keeps_its_minimum_rate() {
        let (mut throttle, mut now, mut copied) = (Throttle::new(512 << 10), Mono::default(), 0);
        for page in 0..100 {
            // The latency stays high after the first page, so the rate stays at its minimum.
            throttle.observe(GroupId(1), Some(Duration::from_millis(if page == 0 { 150 } else { 300 })));
            let (began, cost) = (now, throttle.budget(2 << 20));
            now = now + Duration::from_millis(300);
            now = now + throttle.pause_after(now, began, cost);
            copied += u64::from(cost);
        }
        let kib_per_second = copied / 1024 / now.since(Mono::default()).as_secs();
        assert!((480..=540).contains(&kib_per_second), "{kib_per_second}");
    }

    #[test]
    fn pages_overtake_inserts_of_any_speed_and_only_double_after_a_wait() {
        let (most, now) = (2 << 20, Mono::default());
        for per_page in [1_u64 << 20, 16 << 20, 256 << 20] {
            let mut throttle = Throttle::new(1 << 20);
            throttle.observe(GroupId(1), Some(Duration::from_millis(1)));
            let mut behind = 10_u64 << 20;
            let is_done = |page: u64| {
                throttle.observe_added(GroupId(1), page * per_page);
                let budget = throttle.budget_with_credit(most);
                assert!(page > 3 || budget <= most);
                throttle.pause_after(now, now, budget);
                // Skipping a key costs at most a quarter of what it adds.
                behind = (behind + per_page / 4).saturating_sub(budget.into());
                behind == 0
            };
            assert!((0..100).any(is_done), "{per_page}");
        }
    }

    #[test]
    fn the_rate_rises_while_writes_stay_fast_and_halves_when_either_group_slows_down() {
        let mut throttle = Throttle::new(4 << 20);
        let mut now = Mono::default();
        assert_eq!((throttle.limit(), throttle.budget(1 << 20)), (None, 1 << 20));
        assert_eq!(throttle.pause_after(now, now, 1 << 20), Duration::ZERO);
        let mut report = |source_us, destination_us| {
            throttle.observe(GroupId(1), Some(Duration::from_micros(source_us)));
            throttle.observe(GroupId(2), Some(Duration::from_micros(destination_us)));
            now = now + WINDOW;
            let pause = throttle.pause_after(now, now, 1 << 20);
            (throttle.rate >> 20, pause.as_millis())
        };
        assert_eq!(report(1000, 4000), (6, 166));
        assert_eq!(report(1300, 5200), (8, 125));
        assert_eq!(report(900, 4000), (10, 100));
        assert_eq!(report(1000, 5300), (5, 200));
        assert_eq!(report(1400, 4000), (4, 250), "the rate has a minimum");
    }
}
