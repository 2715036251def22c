//! Finds the hottest key of each busy slot of a replica.
//!
//! The replica samples at most about 256 small keys per second, and none while no slot is busy. It keeps 16 keys of up
//! to 256 bytes for each of at most 16 slots.

use crate::group_status::HotKey;
use bytes::Bytes;
use foldhash::fast::FixedState;
use fulcrum_types::heavy_hitters::HeavyHitters;
use fulcrum_types::{Rate, Slot, Traffic, splitmix};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::BuildHasher;

const KEYS_PER_SLOT: usize = 16;
const KEY_BYTES_MAX: usize = 256;
const SAMPLES_PER_SECOND_MAX: u64 = 256;
/// A replica with few requests shortens its gaps below [`GAP_MIN`] to get this many samples per second.
const SAMPLES_PER_SECOND_MIN: u64 = 8;
const GAP_MIN: u64 = 64;
/// Each request of this size is a sample, because few of them can make a slot hot.
const LARGE_BYTES: usize = 16 << 10;
/// A slot is busy from one of these rates on. They are low, because replicas can share the reads of a hot slot.
const BUSY_FROM: Rate = Rate { requests: 5, bytes: 128 << 10 };
/// A busy slot also needs this share of the replica's rate.
const BUSY_SHARE: f64 = 0.025;

/// The sampled keys of one replica.
#[derive(Debug, Default)]
pub(super) struct HotKeys {
    /// Number of keys to skip before the next sample.
    skip: Cell<u64>,
    samples: RefCell<Samples>,
}

#[derive(Debug, Default)]
struct Samples {
    /// The mean number of keys per sample.
    gap: u64,
    /// Number of gaps that were chosen. It seeds the next one.
    gaps: u64,
    slots: BTreeMap<Slot, HeavyHitters<HotKey, KEYS_PER_SLOT>>,
}

impl HotKeys {
    /// Counts a key. Calls `slot` only if the key is sampled.
    #[inline]
    pub(super) fn count(&self, key: &[u8], value_bytes: usize, slot: impl FnOnce() -> Slot) {
        if value_bytes >= LARGE_BYTES {
            self.add(slot(), key, 1);
        } else if let Some(skip) = self.skip.get().checked_sub(1) {
            self.skip.set(skip);
        } else {
            self.add(slot(), key, self.begin_gap());
        }
    }

    /// Chooses the next sample at random, because keys can repeat in a pattern. Returns the mean gap.
    fn begin_gap(&self) -> u64 {
        let mut samples = self.samples.borrow_mut();
        samples.gaps += 1;
        let skip =
            if samples.slots.is_empty() { u64::MAX } else { splitmix::hash(samples.gaps) % (2 * samples.gap - 1) };
        self.skip.set(skip);
        samples.gap
    }

    fn add(&self, slot: Slot, key: &[u8], weight: u64) {
        let mut samples = self.samples.borrow_mut();
        let Some(keys) = samples.slots.get_mut(&slot) else { return };
        keys.add(FixedState::default().hash_one(key), weight as f64, || HotKey {
            slot,
            key: Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]),
            is_truncated: key.len() > KEY_BYTES_MAX,
            requests: 0,
        });
    }

    /// Selects the busy slots and the gap for the next period. The earlier samples get the weight `old_weight`.
    pub(super) fn end_period(&self, traffic: &Traffic, old_weight: f32) {
        let total = traffic.total;
        let mut earlier = self.samples.take();
        let mut slots = BTreeMap::new();
        for (slot, _) in traffic.hot_slots.iter().filter(|(_, rate)| is_busy(*rate, total)) {
            let mut keys = earlier.slots.remove(slot).unwrap_or_default();
            keys.decay(old_weight.into());
            slots.insert(*slot, keys);
        }

        let shortest = (total.requests / SAMPLES_PER_SECOND_MIN).clamp(1, GAP_MIN);
        let gap = shortest.max(total.requests / SAMPLES_PER_SECOND_MAX);
        self.samples.replace(Samples { gap, gaps: earlier.gaps, slots });
        self.begin_gap();
    }

    /// The hottest key of each busy slot. Its rate is its share of the samples, times the rate of its slot.
    pub(super) fn hottest(&self, traffic: &Traffic) -> Vec<HotKey> {
        let samples = self.samples.borrow();
        let hottest = samples.slots.iter().filter_map(|(slot, keys)| {
            let (key, weight) = *keys.ranked().first()?;
            let requests = traffic.of_slot(*slot).requests as f64 * weight / keys.total();
            Some(HotKey { requests: requests.round() as u64, ..key.clone() })
        });
        hottest.collect()
    }
}

fn is_busy(slot: Rate, total: Rate) -> bool {
    let reaches = |part: u64, whole: u64, minimum: u64| part >= minimum && part as f64 >= whole as f64 * BUSY_SHARE;
    reaches(slot.requests, total.requests, BUSY_FROM.requests) || reaches(slot.bytes, total.bytes, BUSY_FROM.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_samples_find_the_key_that_is_hottest_now() {
        let rate = Rate { requests: 10_000, bytes: 0 };
        let traffic = Traffic::new(rate, [(Slot(7), rate)]);
        let keys = HotKeys::default();
        let mut sampled = 0;
        for hot in ["first", "second"] {
            for n in 0..100_000 {
                if n % 10_000 == 0 {
                    keys.end_period(&traffic, 0.7);
                }
                let key = if n % 4 == 0 { hot.to_owned() } else { n.to_string() };
                keys.count(key.as_bytes(), 100, || {
                    sampled += 1;
                    Slot(7)
                });
            }
            let found = keys.hottest(&traffic).remove(0);
            assert!(found.key == hot && (2_000..3_000).contains(&found.requests), "{found:?}");
        }
        assert!(sampled < 6_000, "{sampled}");

        keys.end_period(&Traffic::default(), 0.7);
        keys.count(b"k", 100, || unreachable!("no slot is busy"));
        assert_eq!(keys.hottest(&traffic), []);
    }

    #[test]
    fn rare_large_values_count_and_long_keys_stay_distinct() {
        let large = Rate { requests: 3, bytes: 3 << 20 };
        let traffic = Traffic::new(Rate { requests: 100_000, ..large }, [(Slot(7), large)]);
        let keys = HotKeys::default();
        keys.end_period(&traffic, 1.0);
        for length in [300, 300, 400] {
            keys.count(&vec![b'k'; length], 1 << 20, || Slot(7));
        }
        let found = keys.hottest(&traffic).remove(0);
        assert_eq!((found.key.len(), found.is_truncated, found.requests), (KEY_BYTES_MAX, true, 2));
    }
}
