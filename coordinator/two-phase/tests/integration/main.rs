//! Golden scripts and an exhaustive search of the coordinator core, with the real participants.

mod golden;
mod many_groups;
mod model_check;
mod moment;
mod script;
mod world;

/// The searches spend a fifth of their time in the allocator of the system.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
