//! Test support for protocol cores: [golden scripts](golden) and [random numbers](Rng) from a seed.
//!
//! This crate does not depend on any protocol core, because the cores use this crate as a dev-dependency.

pub mod golden;
mod rng;

pub use rng::Rng;
