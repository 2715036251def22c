//! Golden scripts, scenarios and exhaustive searches of the replication cores.

mod attack;
mod combinations;
mod first_primaries;
mod golden;
mod lasting_faults;
mod leaderless;
mod model_check;
mod partial_connectivity;
mod script;
mod voting_attack;
mod world;

/// The searches spend a fifth of their time in the allocator of the system.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
