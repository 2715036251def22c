//! Conformance suite: a matrix of replication modes and properties.
//!
//! If a mode promises a property, the suite checks the property by running the simulation with many seeds
//! ([`properties`]). Otherwise, a scenario demonstrates the anomaly ([`scenarios`]). The suite fails if the scenario
//! does not produce that anomaly, because the documented limitation would be unconfirmed. The suite does not repeat the
//! anomalies that the lab shows, and names the lab's scenario instead. `internals/testing.md` has the [`matrix`].
//!
//! `cargo xtask conformance` runs the suite.

pub mod matrix;
pub mod properties;
pub mod scenarios;
