//! Measures the requests and bytes that a replica serves, per slot.
//!
//! The replica samples keys. The gap between two samples is random and grows with the rate, and each sample counts for
//! its whole gap. The first 64 keys of every second are all sampled. At 100,000 keys per second, about 4 % are. Any
//! other key costs one decrement.
//!
//! The counters need no ticks, so they keep no group from becoming quiescent. Samples and status requests update the
//! rates. A status request also frees the counters once all rates have decayed.

use super::KeyValueService;
use super::read_table::{ReadKind, TransactionRead};
use bytes::Bytes;
use foldhash::fast::FixedState;
use fulcrum_types::{
    Answer, Mono, Mutation, Part, Query, Rate, Slot, Traffic, TransactionAnswer, Versioned, WriteRequest,
};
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

/// The traffic counters of one replica.
#[derive(Debug, Default)]
pub(crate) struct HotSlots {
    /// Number of keys to skip before the next sample.
    skip: Cell<u32>,
    counters: RefCell<Option<Box<Counters>>>,
}

#[derive(Debug, Default)]
struct Counters {
    period_start: Mono,
    /// Number of samples in this period.
    samples: u32,
    /// Number of keys that the next sample skips.
    skipped: u32,
    random: u32,
    slots: HashMap<Slot, SlotCounter, FixedState>,
    /// The rates at the start of this period.
    traffic: Traffic,
}

/// Requests and bytes of one slot, in this order.
#[derive(Debug, Default)]
struct SlotCounter {
    in_period: [f32; 2],
    per_second: [f32; 2],
}

impl HotSlots {
    /// Counts one key. Calls `describe` for its slot and its bytes only if the key is sampled.
    #[inline]
    pub(crate) fn count(&self, now: Mono, describe: impl FnOnce() -> (Slot, usize)) {
        match self.skip.get().checked_sub(1) {
            Some(skip) => self.skip.set(skip),
            None => self.sample(now, describe()),
        }
    }

    fn sample(&self, now: Mono, (slot, bytes): (Slot, usize)) {
        let mut counters = self.counters.borrow_mut();
        let counters = counters.get_or_insert_with(|| Box::new(Counters { period_start: now, ..Counters::default() }));
        counters.update(now);
        let keys = (counters.skipped + 1) as f32;
        let counted = &mut counters.slots.entry(slot).or_default().in_period;
        counted[0] += keys;
        counted[1] += keys * bytes as f32;
        // A fixed gap could hit the same key of a repeating pattern every time.
        counters.random = counters.random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        counters.skipped = (counters.random >> 16) % (counters.samples / SAMPLES_PER_STEP * 2 + 1);
        counters.samples += 1;
        self.skip.set(counters.skipped);
    }

    /// The current rates.
    pub(crate) fn traffic(&self, now: Mono) -> Traffic {
        let mut counters = self.counters.borrow_mut();
        counters.take_if(|counters| {
            counters.update(now);
            counters.slots.is_empty()
        });
        counters.as_ref().map(|c| c.traffic.clone()).unwrap_or_default()
    }
}

impl Counters {
    /// Merges the counts of the period into the rates, if the period is over.
    fn update(&mut self, now: Mono) {
        let elapsed = now.since(self.period_start);
        if elapsed < PERIOD {
            return;
        }
        (self.period_start, self.samples) = (now, 0);
        let seconds = elapsed.as_secs_f32();
        let kept = (-seconds / DECAY_SECONDS).exp();
        let mut total = [0.0; 2];
        self.slots.retain(|_, slot| {
            let counted = std::mem::take(&mut slot.in_period);
            for ((rate, count), sum) in slot.per_second.iter_mut().zip(counted).zip(&mut total) {
                *rate = *rate * kept + count / seconds * (1.0 - kept);
                *sum += *rate;
            }
            slot.per_second[0] >= RATE_MIN
        });
        let slots = self.slots.iter().map(|(slot, c)| (*slot, rounded(c.per_second)));
        self.traffic = Traffic::new(rounded(total), slots);
    }
}

fn rounded(per_second: [f32; 2]) -> Rate {
    let [requests, bytes] = per_second.map(|rate| rate.round() as u64);
    Rate { requests, bytes }
}

impl KeyValueService {
    /// Counts the writes of an admitted request.
    pub(super) fn count_writes(&self, now: Mono, requests: &[WriteRequest]) {
        for op in requests.iter().flat_map(|request| &request.ops) {
            self.count_write(now, &op.key, &op.mutation);
        }
    }

    /// Counts the writes of an admitted transaction. Its reads were counted when they were answered.
    pub(super) fn count_part(&self, now: Mono, part: &Part) {
        for write in &part.writes {
            self.count_write(now, &write.key, &write.mutation);
        }
    }

    fn count_write(&self, now: Mono, key: &[u8], mutation: &Mutation) {
        // Other replicas reject the write, and the primary counts the retry.
        if self.log.is_primary() {
            self.count_key(now, key, mutation.value().map_or(0, Bytes::len));
        }
    }

    /// Counts the keys of an answered read.
    pub(super) fn count_read(&self, now: Mono, read: &ReadKind, answer: &Answer) {
        let count =
            |key: &[u8], found: Option<&Versioned>| self.count_key(now, key, found.map_or(0, |v| v.value.len()));
        match (read, answer) {
            (ReadKind::Query(Query::Get { keys, .. }), Answer::Values(values)) => {
                keys.iter().zip(values).for_each(|(key, v)| count(key, v.as_ref()));
            }
            (
                ReadKind::Transactional(TransactionRead::Observe { keys, .. }),
                Answer::Transaction(TransactionAnswer::Observations(found)),
            ) => {
                let values = found.observed.iter().map(|observed| observed.value.as_ref());
                keys.iter().zip(values).for_each(|(key, value)| count(key, value));
                for range in &found.ranges {
                    self.count_key(
                        now,
                        &range.check.range.start,
                        range.rows.iter().map(|(_, row)| row.value.len()).sum(),
                    );
                }
            }
            (_, Answer::Rows { rows, .. }) => rows.iter().for_each(|(key, value)| count(key, Some(value))),
            _ => {}
        }
    }

    fn count_key(&self, now: Mono, key: &[u8], value_bytes: usize) {
        let describe = || (self.keyspace.slot_of(key), key.len() + value_bytes);
        self.hot_slots.count(now, describe);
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
