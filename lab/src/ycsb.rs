//! The measured load of `fulcrum bench` and of the benchmarks.
//!
//! [`drive`] repeats the calls of any [`Caller`], and records their latencies. A [`Workload`] creates callers that run
//! a [`Mix`] of operations against a [`Store`].
//!
//! The mixes follow the Yahoo! Cloud Serving Benchmark (Cooper et al., 2010), with its six core workloads and three key
//! distributions. A seeded generator makes all choices, so the same seed produces the same requests. Unlike in YCSB, a
//! record is a single value without fields.

mod driver;
mod histogram;
mod keys;
mod mix;
mod workload;
mod zipfian;

pub use driver::{Caller, Schedule, drive};
pub use histogram::Histogram;
pub use keys::{KeyChooser, KeyDistribution, key_name};
pub use mix::{Mix, WorkloadOperation};
pub use workload::{MixCaller, OperationOutcome, Store, StoreError, Workload, WorkloadOptions};

use bytes::Bytes;
use fastrand::Rng;
use fulcrum_types::splitmix::mix;

/// Creates an independent generator for stream `number`, so that clients with the same seed send different requests.
#[must_use]
pub fn random_stream(seed: u64, number: u64) -> Rng {
    Rng::with_seed(mix(seed).wrapping_add(mix(number.wrapping_add(1))))
}

/// Returns `length` random printable bytes, which compress poorly.
pub fn random_text(rng: &mut Rng, length: usize) -> Bytes {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut random = vec![0; length];
    rng.fill(&mut random);
    random.into_iter().map(|byte| LETTERS[usize::from(byte % 64)]).collect()
}
