//! Code that tests and tools share: clusters, proxies, waits, HTTP requests, golden scripts and random numbers.
//!
//! `xtask` and the tests of the pure crates use this crate. It must therefore compile quickly, and depends on
//! another crate of the workspace only for the feature `encodings`.

#[cfg(feature = "async-http")]
pub mod async_http;
#[cfg(feature = "certificates")]
pub mod certificates;
pub mod cluster;
#[cfg(feature = "encodings")]
pub mod encodings;
pub mod etcd;
pub mod golden;
pub mod http;
mod ports;
pub mod process;
#[cfg(feature = "proxies")]
pub mod proxies;
mod rng;
pub mod skip;
pub mod wait;

pub use rng::Rng;
