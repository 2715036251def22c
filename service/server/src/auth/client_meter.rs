//! Estimates which tokens and addresses send the most requests to one server.
//!
//! The meter samples requests at random. The first 8 of each period are all samples, then half of the requests, then a
//! third, and so on. It keeps 64 tokens and 64 addresses. Their number has no limit, so no metric has them.

use foldhash::fast::RandomState;
use fulcrum_api::wire::v1::status_response::{Client, Clients};
use fulcrum_types::heavy_hitters::HeavyHitters;
use parking_lot::Mutex;
use std::cell::Cell;
use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

const COUNTERS: usize = 64;
/// Number of tokens, and of addresses, in the result of a period.
const REPORTED: usize = 16;
/// The mean gap between samples grows by 1 after this many samples within one period.
const SAMPLES_PER_STEP: u32 = 8;
/// Time constant of the moving average. Nodes use the same one for slots.
const DECAY_SECONDS: f64 = 20.0;

thread_local! {
    /// Number of requests that this thread skips before its next sample. A thread serves only one server.
    static SKIP: Cell<u32> = const { Cell::new(0) };
}

/// The request rates of the busiest clients.
#[derive(Debug, Default)]
pub struct ClientMeter {
    /// Number of samples in this period.
    samples: AtomicU32,
    hasher: RandomState,
    tokens: Mutex<HeavyHitters<String, COUNTERS>>,
    addresses: Mutex<HeavyHitters<IpAddr, COUNTERS>>,
}

impl ClientMeter {
    /// Counts requests of one caller.
    #[inline]
    pub(super) fn count(&self, token_name: Option<&str>, address: IpAddr, requests: u32) {
        let skip = SKIP.get();
        match skip.checked_sub(requests) {
            Some(skip) => SKIP.set(skip),
            None => self.sample(token_name, address, requests - skip - 1),
        }
    }

    /// Counts a sample for a whole gap, and the `rest` of its batch exactly.
    #[cold]
    fn sample(&self, token_name: Option<&str>, address: IpAddr, rest: u32) {
        // Gaps with a geometric distribution give each request the same chance, also after a batch.
        let gap = f64::from(self.samples.fetch_add(1, Relaxed) / SAMPLES_PER_STEP + 1);
        SKIP.set((1.0 - fastrand::f64()).log(1.0 - 1.0 / gap) as u32);

        let weight = gap + f64::from(rest);
        self.addresses.lock().add(self.hasher.hash_one(address), weight, || address.to_canonical());
        if let Some(name) = token_name {
            self.tokens.lock().add(self.hasher.hash_one(name), weight, || name.to_owned());
        }
    }

    /// Ends a period of this length. Returns the requests per second of all clients together, and the busiest clients.
    pub fn end_period(&self, length: Duration) -> (u64, Clients) {
        self.samples.store(0, Relaxed);
        let (_, tokens) = rates(&mut self.tokens.lock(), length);
        let (total, addresses) = rates(&mut self.addresses.lock(), length);
        (total, Clients { tokens, addresses })
    }
}

/// Converts the weights to rates, and lets them decay for the next period.
fn rates<T: ToString>(weights: &mut HeavyHitters<T, COUNTERS>, period: Duration) -> (u64, Vec<Client>) {
    let seconds = period.as_secs_f64().max(1e-3);
    let old_weight = (-seconds / DECAY_SECONDS).exp();
    let rate = |weight: f64| (weight * (1.0 - old_weight) / seconds).round() as u64;

    let busiest = weights.ranked().into_iter().take(REPORTED).filter(|(_, weight)| rate(*weight) > 0);
    let clients =
        busiest.map(|(name, weight)| Client { name: name.to_string(), requests_per_second: rate(weight) }).collect();
    let total = rate(weights.total());
    weights.decay(old_weight);
    (total, clients)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::Caller;

    #[test]
    fn few_samples_find_a_busy_address_and_a_token_with_many_addresses() {
        fastrand::seed(1);
        let meter = ClientMeter::default();
        let period = Duration::from_secs(10);
        let run_period = || {
            for n in 0..30_000_u32 {
                meter.count(Caller::root().token_name(), n.to_be_bytes().into(), 1);
                if n % 300 == 0 {
                    meter.count(Caller::anyone().token_name(), [10, 0, 0, 1].into(), 100);
                }
            }
            assert!(meter.samples.load(Relaxed) < 1_500);
            meter.end_period(period)
        };
        let (total, clients) = std::iter::repeat_with(run_period).nth(10).unwrap();
        let is = |client: &Client, name, rate: u64| {
            client.name == name && client.requests_per_second.abs_diff(rate) < rate / 10
        };
        assert!(total.abs_diff(4_000) < 400, "{total}");
        assert!(is(&clients.addresses[0], "10.0.0.1", 1_000), "{clients:?}");
        assert!(is(&clients.tokens[0], "root", 3_000) && clients.tokens.len() == 1, "{clients:?}");

        meter.end_period(30 * period);
        assert_eq!(meter.end_period(period), (0, Clients::default()));
    }
}
