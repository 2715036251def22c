//! The simulated surroundings of the nodes. The seed is their only source of randomness.

pub mod host;
pub mod metadata;
pub mod network;
pub mod queue;
pub mod rng;
pub mod time;
