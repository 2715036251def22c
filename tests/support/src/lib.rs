//! Code that tests and tools share: clusters, proxies, waits, HTTP, golden scripts, searches and random numbers.
//!
//! `xtask` and the tests of the pure crates use this crate. It must therefore compile quickly, and depends on
//! another crate of the workspace only for the feature `encodings`.

#[cfg(feature = "async-http")]
pub mod async_http;
pub mod cargo;
#[cfg(feature = "certificates")]
pub mod certificates;
pub mod cluster;
#[cfg(feature = "encodings")]
pub mod encodings;
pub mod etcd;
pub mod fixture;
pub mod golden;
pub mod http;
mod ports;
pub mod process;
#[cfg(feature = "async-http")]
pub mod proxies;
mod rng;
pub mod search;
pub mod skip;
pub mod wait;
pub mod workflows;

pub use rng::Rng;

/// The root folder of the workspace.
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
