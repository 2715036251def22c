//! Verification of whole shard-nodes. The crate has a deterministic simulation ([`sim`]) and invariants that are
//! checked while the simulation runs ([`invariants`]). It also has tests of each replication mode's guarantees
//! ([`conformance`]).
//!
//! `cargo xtask sim` runs seeds. `cargo xtask mutants` runs the planted bugs. `cargo xtask conformance` compares the
//! modes.

pub mod conformance;
pub mod invariants;
pub mod sim;

/// The simulation allocates memory for every event, and mimalloc does that faster than the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
