//! Measures the requests and bytes that a replica serves, per slot.
//!
//! The replica samples keys. The gap between two samples is random and grows with the rate, and each sample counts for
//! its whole gap. The first 64 keys of every second are all sampled. At 100,000 keys per second, about 4 % are. Any
//! other key costs one decrement.
//!
//! The counters need no ticks, so they keep no group from becoming quiescent. Samples and status requests update the
//! rates. A status request also frees the counters once all rates have decayed.

mod keys;

use super::replica::LocalReplica;
use super::requests::{ReadKind, TransactionRead};
use crate::group_status::HotKey;
use bytes::Bytes;
use foldhash::fast::FixedState;
use fulcrum_types::{
    Answer, KeyRange, Mono, Mutation, ObservedRange, Part, Query, Rate, Slot, Traffic, TransactionAnswer,
    VersionedValue, WriteRequest,
};
use keys::HotKeys;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::Duration;

/// Minimum time between two updates of the rates.
const PERIOD: Duration = Duration::from_secs(1);
/// Time constant of the exponential moving average, in seconds.
const DECAY_SECONDS: f32 = 20.0;
/// The mean gap between samples grows by 1 after this many samples within one period.
const SAMPLES_PER_STEP: u32 = 64;
/// A slot with fewer requests per second than this is forgotten.
const RATE_MIN: f32 = 0.02;

/// The traffic counters of one replica. They are in cells, because status requests update them through a shared
/// reference.
#[derive(Debug, Default)]
pub(crate) struct HotSlots {
    /// Number of keys to skip before the next sample.
    skip: Cell<u32>,
    counters: RefCell<Option<Box<Counters>>>,
    keys: HotKeys,
}

#[derive(Debug, Default)]
struct Counters {
    period_start: Mono,
    /// Number of samples in this period.
    samples: u32,
    /// Number of keys that the next sample skips.
    skipped: u32,
    /// State of the generator that chooses the gaps.
    random: u32,
    /// `None` stands for the scans over several slots.
    slots: HashMap<Option<Slot>, SlotCounter, FixedState>,
    /// The rates at the start of this period.
    traffic: Traffic,
}

/// The traffic of one slot.
#[derive(Debug, Default)]
struct SlotCounter {
    requests: MovingRate,
    bytes: MovingRate,
}

/// An exponential moving average.
#[derive(Debug, Default)]
struct MovingRate {
    in_period: f32,
    per_second: f32,
}

impl MovingRate {
    /// Ends a period of this length. The previous rate gets the weight `old_weight`.
    fn end_period(&mut self, seconds: f32, old_weight: f32) {
        self.per_second = self.per_second * old_weight + self.in_period / seconds * (1.0 - old_weight);
        self.in_period = 0.0;
    }
}

impl HotSlots {
    /// Counts one key. Calls `describe` for its slot and its bytes only if the key is sampled.
    #[inline]
    pub(crate) fn count(&self, now: Mono, describe: impl FnOnce() -> (Slot, usize)) {
        self.count_row(now, || {
            let (slot, bytes) = describe();
            (Some(slot), bytes)
        });
    }

    /// Like [`Self::count`] for a row of a scan. It has a slot only if the whole range of the scan lies in that slot.
    #[inline]
    pub(crate) fn count_row(&self, now: Mono, describe: impl FnOnce() -> (Option<Slot>, usize)) {
        match self.skip.get().checked_sub(1) {
            Some(skip) => self.skip.set(skip),
            None => self.sample(now, describe()),
        }
    }

    /// Counts a key in the search for the hottest key of its slot. The rows of scans take no part in that.
    #[inline]
    pub(crate) fn note_key(&self, key: &[u8], value_bytes: usize, slot: impl FnOnce() -> Slot) {
        self.keys.count(key, value_bytes, slot);
    }

    /// The hottest key of each busy slot, as of the last update of the rates.
    pub(crate) fn hot_keys(&self) -> Vec<HotKey> {
        self.counters.borrow().as_ref().map(|counters| self.keys.hottest(&counters.traffic)).unwrap_or_default()
    }

    /// Returns a meter for the requests of a replica with a log.
    pub(super) fn meter<'a>(&'a self, replica: &'a LocalReplica, now: Mono) -> RequestMeter<'a> {
        RequestMeter { hot_slots: self, replica, now }
    }

    fn sample(&self, now: Mono, (slot, bytes): (Option<Slot>, usize)) {
        let mut counters = self.counters.borrow_mut();
        let counters = counters.get_or_insert_with(|| Box::new(Counters { period_start: now, ..Counters::default() }));
        counters.end_period_if_due(now, &self.keys);

        // The sample also stands for the keys that were skipped before it.
        let keys = (counters.skipped + 1) as f32;
        let counter = counters.slots.entry(slot).or_default();
        counter.requests.in_period += keys;
        counter.bytes.in_period += keys * bytes as f32;

        // A fixed gap could hit the same key of a repeating pattern every time.
        let mean_gap = counters.samples / SAMPLES_PER_STEP;
        counters.skipped = counters.next_random() % (2 * mean_gap + 1);
        counters.samples += 1;
        self.skip.set(counters.skipped);
    }

    /// Brings the rates up to date and returns them. Frees the counters if all rates have decayed.
    pub(crate) fn traffic(&self, now: Mono) -> Traffic {
        let mut allocated = self.counters.borrow_mut();
        let Some(counters) = allocated.as_mut() else { return Traffic::default() };

        counters.end_period_if_due(now, &self.keys);
        if counters.slots.is_empty() {
            *allocated = None;
            return Traffic::default();
        }
        counters.traffic.clone()
    }
}

impl Counters {
    /// Merges the counts of the period into the rates, if the period is over.
    fn end_period_if_due(&mut self, now: Mono, keys: &HotKeys) {
        let elapsed = now.since(self.period_start);
        if elapsed < PERIOD {
            return;
        }
        self.period_start = now;
        self.samples = 0;

        // A longer period gives the old rate less weight.
        let seconds = elapsed.as_secs_f32();
        let old_weight = (-seconds / DECAY_SECONDS).exp();
        let mut total = SlotCounter::default();
        for counter in self.slots.values_mut() {
            counter.requests.end_period(seconds, old_weight);
            counter.bytes.end_period(seconds, old_weight);
            total.requests.per_second += counter.requests.per_second;
            total.bytes.per_second += counter.bytes.per_second;
        }

        // Forget the slots that have cooled down.
        self.slots.retain(|_, counter| counter.requests.per_second >= RATE_MIN);
        let slots = self.slots.iter().filter_map(|(slot, counter)| Some(((*slot)?, counter.rate())));
        let wide_scans = self.slots.get(&None).map(SlotCounter::rate).unwrap_or_default();
        self.traffic = Traffic { wide_scans, ..Traffic::new(total.rate(), slots) };
        keys.end_period(&self.traffic, old_weight);
    }

    /// Returns the upper 16 bits of a linear congruential generator. Simulations need the same gaps in every run.
    fn next_random(&mut self) -> u32 {
        self.random = self.random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        self.random >> 16
    }
}

impl SlotCounter {
    fn rate(&self) -> Rate {
        Rate { requests: self.requests.per_second.round() as u64, bytes: self.bytes.per_second.round() as u64 }
    }
}

/// Counts the keys of requests.
pub(super) struct RequestMeter<'a> {
    hot_slots: &'a HotSlots,
    replica: &'a LocalReplica,
    now: Mono,
}

impl RequestMeter<'_> {
    /// Counts the writes of an admitted request.
    pub(super) fn count_writes(&self, requests: &[WriteRequest]) {
        for op in requests.iter().flat_map(|request| &request.ops) {
            self.count_write(&op.key, &op.mutation);
        }
    }

    /// Counts the writes of an admitted transaction. Its reads were counted when they were answered.
    pub(super) fn count_part(&self, part: &Part) {
        for write in &part.writes {
            self.count_write(&write.key, &write.mutation);
        }
    }

    fn count_write(&self, key: &[u8], mutation: &Mutation) {
        // Other replicas reject the write, and the primary counts the retry.
        if self.replica.log.is_primary() {
            self.count_key(key, mutation.value().map_or(0, Bytes::len));
        }
    }

    /// Counts the keys of an answered read.
    pub(super) fn count_read(&self, read: &ReadKind, answer: &Answer) {
        match (read, answer) {
            (ReadKind::Query(Query::Get { keys, .. }), Answer::Values(values)) => {
                for (key, value) in keys.iter().zip(values) {
                    self.count_value(key, value.as_ref());
                }
            }

            (
                ReadKind::Transactional(TransactionRead::Observe { keys, .. }),
                Answer::Transaction(TransactionAnswer::Observations(found)),
            ) => {
                for (key, observed) in keys.iter().zip(&found.observed) {
                    self.count_value(key, observed.value.as_ref());
                }
                for ObservedRange { rows, covered, .. } in &found.ranges {
                    self.count_rows(covered, rows);
                }
            }

            (ReadKind::Query(Query::Scan(scan) | Query::Current(scan)), Answer::Rows { rows, .. }) => {
                self.count_rows(&scan.range, rows);
            }
            _ => {}
        }
    }

    fn count_rows(&self, range: &KeyRange, rows: &[(Bytes, VersionedValue)]) {
        let slot = || self.replica.keyspace().slot_of_range(range);
        for (key, row) in rows {
            self.hot_slots.count_row(self.now, || (slot(), key.len() + row.value.len()));
        }
    }

    fn count_value(&self, key: &[u8], found: Option<&VersionedValue>) {
        self.count_key(key, found.map_or(0, |found| found.value.len()));
    }

    fn count_key(&self, key: &[u8], value_bytes: usize) {
        let slot = || self.replica.keyspace().slot_of(key);
        self.hot_slots.count(self.now, || (slot(), key.len() + value_bytes));
        self.hot_slots.note_key(key, value_bytes, slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Mono {
        Mono(second * 1_000_000_000)
    }

    #[test]
    fn sampling_finds_the_rates_of_a_repeating_pattern() {
        let (hot, mut sampled) = (HotSlots::default(), 0);
        for (second, n) in (0..100).flat_map(|second| (0..10_000_u16).map(move |n| (second, n))) {
            hot.count(at(second), || {
                sampled += 1;
                match n % 10 {
                    0..4 => (Slot(1000), 10),
                    4 => (Slot(1001), 5000),
                    _ => (Slot(n % 1000), 10),
                }
            });
        }
        let traffic = hot.traffic(at(100));
        let near = |found: u64, expected: u64| found.abs_diff(expected) < expected / 10;
        assert!(near(traffic.total.requests, 10_000), "{traffic:?}");
        let (slot, rate) = traffic.hottest_by(|rate| rate.requests).unwrap();
        assert!(slot == Slot(1000) && near(rate.requests, 4000), "{traffic:?}");
        let (slot, rate) = traffic.hottest_by(|rate| rate.bytes).unwrap();
        assert!(slot == Slot(1001) && near(rate.bytes, 5_000_000), "{traffic:?}");
        assert!(sampled < 150_000, "sampled {sampled} of 1,000,000 keys");
    }

    #[test]
    fn rates_decay_and_an_idle_replica_frees_its_counters() {
        let hot = HotSlots::default();
        (0..6000).for_each(|n| hot.count(at(n / 60), || (Slot(7), 100)));
        assert_eq!(hot.traffic(at(100)).total.requests, 60);
        assert_eq!(hot.traffic(at(120)).total.requests, 22);
        assert_eq!(hot.traffic(at(400)), Traffic::default());
        assert!(hot.counters.borrow().is_none());
    }
}
