//! Scripts, scenarios and simulations of the replication cores.

mod attack;
mod first_primaries;
mod golden;
mod lasting_faults;
mod leaderless;
mod model_check;
mod partial_connectivity;
mod reverted_disk;
mod script;
mod simulation;
mod voting_attack;
mod world;

/// The searches spend a fifth of their time in the allocator of the system.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns the violation that a search finds. A planted bug can fail an assertion of the core before any check.
#[cfg(planted)]
fn violation(search: impl FnOnce() -> Option<String>) -> Option<String> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(search)).unwrap_or(Some("an assertion failed".into()))
}
