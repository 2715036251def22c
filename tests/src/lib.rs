//! Verification of whole shard-nodes: deterministic simulation ([`sim`]), invariants that are checked while it runs
//! ([`invariants`]), planted bugs that it must find ([`planted`]), and what each replication mode promises
//! ([`conformance`]).
//!
//! `cargo xtask sim` runs seeds. `cargo xtask mutants` runs the planted bugs. `cargo xtask conformance` compares the modes.

pub mod conformance;
pub mod invariants;
pub mod planted;
pub mod sim;

/// The simulation allocates memory for every event, and mimalloc does that faster than the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
