//! Deterministic simulation of whole shard-nodes, and the [`conformance`] suite that builds on it.
//!
//! One seed determines topology, limits, clocks, load, faults and the order of events. The same seed gives the same
//! trace hash, so each finding can be replayed with its trace.
//!
//! | module | role |
//! | --- | --- |
//! | [`plan`] | draws the features and parameters of a run from its seed |
//! | [`environment`] | simulates time, the network, machines and the metadata store |
//! | [`world`] | runs the production nodes in that environment, one event after the other |
//! | [`workloads`] | the simulated clients, each with the checks of its responses |
//! | [`faults`] | starts and ends faults |
//! | [`checks`] | the checks that all workloads share |
//! | [`run`] | the course of a run, the kinds of runs, and their reports |
//!
//! The simulation omits sockets, the wire format, threads and real disks. The end-to-end tests cover them.

#![cfg_attr(not(feature = "simulation"), allow(rustdoc::broken_intra_doc_links, reason = "the crate is empty"))]
#![cfg(feature = "simulation")]

pub mod checks;
pub mod conformance;
pub mod environment;
pub mod faults;
pub mod plan;
pub mod run;
pub mod workloads;
pub mod world;

/// The simulation allocates memory for every event, and mimalloc does that faster than the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
