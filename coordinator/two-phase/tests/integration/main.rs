//! Scripts and a simulation of the coordinator core.

mod golden;
mod property;
mod script;
mod simulation;
mod world;

/// The searches spend a fifth of their time in the allocator of the system.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
