//! Synthetic load: selects operations and keys.
//!
//! The load follows the Yahoo! Cloud Serving Benchmark (Cooper et al., 2010), with its six core workloads and three key
//! distributions. A seeded generator makes all choices, so the same seed produces the same requests. Unlike in YCSB, a
//! record is a single value without fields.

mod keys;
mod mix;
mod rng;
mod zipfian;

pub use keys::{KeyChooser, KeyDistribution, key_name};
pub use mix::{Mix, WorkloadOperation};
pub use rng::Rng;
pub use zipfian::Zipfian;
