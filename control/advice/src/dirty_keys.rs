//! Estimates the share of gets that find their key dirty. It compares samples of the read and the written keys, so it
//! also works for a keyspace that has no local reads yet.

use crate::observations::{Clients, KeySample, Observations};
use std::collections::BTreeMap;

/// A key with fewer sampled writes has no rate of its own. All such keys get their mean rate.
const HOT_SAMPLES_MIN: u32 = 3;

impl KeySample {
    /// Each hash with the rate for which it stands.
    fn rates(&self) -> impl Iterator<Item = (u32, f64)> {
        self.hashes.iter().map(|hash| (*hash, self.per_second / self.hashes.len() as f64))
    }
}

/// How often the keys that one zone reads are written: pairs of a share of the gets and the writes per second.
#[derive(Default)]
pub(crate) struct WriteRates(Vec<(f64, f64)>);

impl WriteRates {
    pub(crate) fn of(observed: &Observations, readers: &Clients) -> Self {
        let mut written: BTreeMap<u32, (u32, f64)> = BTreeMap::new();
        let writers = observed.clients.values().flat_map(|clients| &clients.written_keys);
        for (hash, rate) in writers.flat_map(KeySample::rates) {
            let (samples, per_second) = written.entry(hash).or_default();
            *samples += 1;
            *per_second += rate;
        }

        let all_reads: f64 = readers.read_keys.iter().map(|sample| sample.per_second).sum();
        let mut rates = Vec::new();
        let mut cold_share = 0.0;
        let mut cold_writes = 0.0;
        for (hash, reads) in readers.read_keys.iter().flat_map(KeySample::rates) {
            let share = reads / all_reads;
            let (samples, writes) = written.get(&hash).copied().unwrap_or_default();
            if samples >= HOT_SAMPLES_MIN {
                rates.push((share, writes));
            } else {
                cold_share += share;
                cold_writes += share * writes;
            }
        }
        if cold_share > 0.0 {
            rates.push((cold_share, cold_writes / cold_share));
        }
        Self(rates)
    }

    /// The share of dirty keys, if writes arrive at random times and each stays unapplied for `unapplied_ms`.
    pub(crate) fn dirty_share(&self, unapplied_ms: f64) -> f64 {
        let shares = self.0.iter().map(|(share, writes)| share * (1.0 - (-writes * unapplied_ms / 1e3).exp()));
        shares.sum::<f64>().min(1.0)
    }
}
