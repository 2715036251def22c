//! Recent request rates of replicas, groups and keyspaces, with their hottest slots.

use crate::ids::Slot;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter::Sum;
use std::ops::Add;

/// A [`Traffic`] lists this many slots with the most requests, and this many with the most bytes.
pub const HOT_SLOTS: usize = 8;

/// Requests and bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rate {
    /// Keys that are read or written per second. A request for several keys counts once for each.
    pub requests: u64,
    /// Bytes of these keys and their values per second.
    pub bytes: u64,
}

impl Add for Rate {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { requests: self.requests.saturating_add(other.requests), bytes: self.bytes.saturating_add(other.bytes) }
    }
}

impl Sum for Rate {
    fn sum<I: Iterator<Item = Self>>(rates: I) -> Self {
        rates.fold(Self::default(), Add::add)
    }
}

/// The recent requests of a replica, a group or a keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The rate of all slots together.
    pub total: Rate,
    /// The part of `total` from scans over several slots. It belongs to no hot slot.
    pub wide_scans: Rate,
    /// The [hottest slots](HOT_SLOTS), in descending order of requests.
    pub hot_slots: Vec<(Slot, Rate)>,
}

impl Traffic {
    /// Keeps the hottest of `slots`. Each slot must occur at most once.
    #[must_use]
    pub fn new(total: Rate, slots: impl IntoIterator<Item = (Slot, Rate)>) -> Self {
        let mut hot_slots: Vec<_> = slots.into_iter().filter(|(_, rate)| *rate != Rate::default()).collect();
        hot_slots.sort_unstable_by_key(|(slot, rate)| (Reverse(rate.bytes), *slot));
        let by_bytes: Vec<Slot> = hot_slots.iter().take(HOT_SLOTS).map(|(slot, _)| *slot).collect();

        // A slot stays if it is among the hottest by either measure.
        hot_slots.sort_by_key(|(_, rate)| Reverse(rate.requests));
        let ranked = hot_slots.into_iter().enumerate();
        let kept = ranked.filter(|(rank, (slot, _))| *rank < HOT_SLOTS || by_bytes.contains(slot));
        Self { total, wide_scans: Rate::default(), hot_slots: kept.map(|(_, slot)| slot).collect() }
    }

    /// Adds up the traffic of replicas or groups of one keyspace. The rate of a slot is a lower bound, because it
    /// lacks the parts that do not list the slot.
    #[must_use]
    pub fn sum<'a>(parts: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut total = Rate::default();
        let mut wide_scans = Rate::default();
        let mut slots: BTreeMap<Slot, Rate> = BTreeMap::new();
        for part in parts {
            total = total + part.total;
            wide_scans = wide_scans + part.wide_scans;
            for (slot, rate) in &part.hot_slots {
                let sum = slots.entry(*slot).or_default();
                *sum = *sum + *rate;
            }
        }
        Self { wide_scans, ..Self::new(total, slots) }
    }

    /// The rate that a split divides. A scan over several slots visits every group, so a split only adds to its work.
    #[must_use]
    pub fn divisible(&self) -> Rate {
        Rate {
            requests: self.total.requests.saturating_sub(self.wide_scans.requests),
            bytes: self.total.bytes.saturating_sub(self.wide_scans.bytes),
        }
    }

    /// The rate of a slot. Zero if the slot is not among the hottest.
    #[must_use]
    pub fn of_slot(&self, slot: Slot) -> Rate {
        let found = self.hot_slots.iter().find(|(hot, _)| *hot == slot);
        found.map(|(_, rate)| *rate).unwrap_or_default()
    }

    /// The listed slots in descending order of `measure`, without those for which it is 0.
    #[must_use]
    pub fn ranked_by(&self, measure: fn(&Rate) -> u64) -> Vec<(Slot, Rate)> {
        let mut ranked = self.hot_slots.clone();
        ranked.retain(|(_, rate)| measure(rate) > 0);
        ranked.sort_by_key(|(_, rate)| Reverse(measure(rate)));
        ranked
    }

    /// The slot with the highest `measure`.
    #[must_use]
    pub fn hottest_by(&self, measure: fn(&Rate) -> u64) -> Option<(Slot, Rate)> {
        self.ranked_by(measure).first().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rate(requests: u64, bytes: u64) -> Rate {
        Rate { requests, bytes }
    }

    #[test]
    fn a_sum_lists_the_hottest_slots_by_requests_and_by_bytes() {
        let busy = (0..100).map(|n| (Slot(n), rate(u64::from(n) + 10, u64::from(n))));
        let primary = Traffic::new(rate(6000, 9000), busy.chain([(Slot(500), rate(1, 4000))]));
        let backup = Traffic::new(rate(50, 5), [(Slot(95), rate(50, 5))]);
        let sum = Traffic::sum([&primary, &backup]);
        let slots: Vec<u16> = sum.hot_slots.iter().map(|(slot, _)| slot.0).collect();
        assert_eq!(slots, [95, 99, 98, 97, 96, 94, 93, 92, 500]);
        assert_eq!((sum.total, sum.of_slot(Slot(95))), (rate(6050, 9005), rate(155, 100)));
        assert_eq!(sum.hottest_by(|rate| rate.bytes), Some((Slot(500), rate(1, 4000))));
    }
}
