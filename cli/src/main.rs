//! The `fulcrum` binary. The library contains the code.

use std::process::ExitCode;

/// Uses mimalloc, because messages are often allocated on one thread and freed on another. The system allocator is slow
/// for this pattern.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    fulcrum_cli::main()
}
