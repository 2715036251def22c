//! Conformance suite: a matrix of replication modes and properties.
//!
//! If a mode promises a property, simulation runs with many seeds check the property ([`properties`]). Otherwise, a
//! scenario demonstrates the anomaly ([`scenarios`]). A scenario that does not show its anomaly fails the suite,
//! because then the missing guarantee is not understood. `docs/conformance.md` explains the [`matrix`].
//!
//! `cargo xtask conformance` runs the suite.

pub mod matrix;
pub mod properties;
pub mod scenarios;
