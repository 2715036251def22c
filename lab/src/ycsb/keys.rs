//! Selects the keys of synthetic operations.

use super::zipfian::Zipfian;
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_types::splitmix::mix;

/// Distribution of the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(strum::IntoStaticStr, strum::EnumString)]
#[strum(serialize_all = "snake_case", parse_err_ty = String, parse_err_fn = unknown_key_distribution)]
pub enum KeyDistribution {
    /// A few keys are used very often. They are spread over the whole key space.
    Zipfian,
    /// The newest keys are used most often.
    Latest,
    /// All keys are used equally often.
    Uniform,
}

impl KeyDistribution {
    /// Returns the name used on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

fn unknown_key_distribution(text: &str) -> String {
    format!("unknown distribution '{text}': use zipfian, latest or uniform")
}

/// Selects records, which are numbered from 0.
#[derive(Clone, Debug)]
pub struct KeyChooser {
    distribution: KeyDistribution,
    records: u64,
    zipfian: Zipfian,
}

impl KeyChooser {
    /// Creates a chooser for this number of records, at least one.
    #[must_use]
    pub fn new(distribution: KeyDistribution, records: u64) -> Self {
        KeyChooser { distribution, records: records.max(1), zipfian: Zipfian::new(records) }
    }

    /// Extends the range of selectable records to `records`, after inserts.
    pub fn grow(&mut self, records: u64) {
        if records > self.records {
            self.records = records;
            self.zipfian.grow(records);
        }
    }

    /// Returns the number of the next record to use.
    pub fn choose(&self, rng: &mut Rng) -> u64 {
        match self.distribution {
            KeyDistribution::Uniform => rng.u64(..self.records),
            KeyDistribution::Latest => self.records - 1 - self.zipfian.draw(rng),
            KeyDistribution::Zipfian => mix(self.zipfian.draw(rng).wrapping_add(1)) % self.records,
        }
    }
}

/// Returns the key of a benchmark record. Consecutive records have keys that are spread over the key space.
#[must_use]
pub fn key_name(record: u64) -> Bytes {
    Bytes::from(format!("user{:020}", mix(record.wrapping_add(1))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeMap, BTreeSet};

    fn histogram(distribution: KeyDistribution, records: u64) -> BTreeMap<u64, u32> {
        let (chooser, mut rng) = (KeyChooser::new(distribution, records), Rng::with_seed(11));
        let mut counts = BTreeMap::new();
        for _ in 0..20_000 {
            *counts.entry(chooser.choose(&mut rng)).or_default() += 1;
        }
        counts
    }

    #[test]
    fn the_uniform_distribution_uses_all_keys_equally() {
        let counts = histogram(KeyDistribution::Uniform, 100);
        assert_eq!(counts.len(), 100);
        assert!(counts.values().all(|count| (100..320).contains(count)), "{counts:?}");
    }

    #[test]
    fn latest_prefers_new_keys_and_zipfian_spreads_popular_keys() {
        let latest = histogram(KeyDistribution::Latest, 1000);
        assert_eq!(latest.iter().max_by_key(|(_, count)| **count).map(|(key, _)| *key), Some(999));
        let zipfian = histogram(KeyDistribution::Zipfian, 1000);
        let favourite = zipfian.iter().max_by_key(|(_, count)| **count).map(|(key, _)| *key);
        assert_eq!(favourite, Some(mix(1) % 1000));
    }

    #[test]
    fn added_records_are_chosen() {
        let (mut chooser, mut rng) = (KeyChooser::new(KeyDistribution::Latest, 10), Rng::with_seed(2));
        chooser.grow(5_000);
        assert!((0..200).any(|_| chooser.choose(&mut rng) == 4_999));
    }

    #[test]
    fn keys_are_distinct_and_equally_long() {
        let keys: BTreeSet<Bytes> = (0..10_000).map(key_name).collect();
        assert_eq!(keys.len(), 10_000);
        assert!(keys.iter().all(|key| key.len() == 24));
    }
}
