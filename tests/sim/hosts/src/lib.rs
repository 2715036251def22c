//! Runs production code on simulated hosts, in simulated time. A seed determines the whole run.
//!
//! A simulation has one real thread. On that thread, it replaces the clock, the random numbers, the disks, and the
//! [platform](fulcrum_api::platform) with its sockets and threads. Each simulated thread is a paused tokio runtime.
//! Time advances in steps of 1 ms, and code takes no time.
//!
//! The test runs on the [`Host`] `test`. Each thread that it starts gets a host with the thread's name, such as
//! `shard-node-1`. Threads that another host starts stay on that host.
//!
//! `SEED` selects the seed of a [`macro@test`], and `LOG` prints its logs: `SEED=7 LOG=info cargo test NAME -- --nocapture`.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod c_library;
mod disks;
mod host;
pub mod http;
mod logs;
mod network;
mod scheduler;
mod sockets;
mod world;

pub use disks::copy_disk;
pub use fulcrum_sim_hosts_attribute::test;
pub use host::Host;
pub use network::{Link, LinkState, set_endpoints};
pub use world::elapsed;

/// Whether a seed replays exactly. That needs glibc, and the flag in `.cargo/config.toml`, which `RUSTFLAGS` replaces.
pub const REPLAYS: bool = cfg!(all(tokio_unstable, target_os = "linux", target_env = "gnu"));

/// Futures are large in a debug build.
const STACK_BYTES: usize = 32 << 20;

/// Runs a simulation until the future of `main` completes, and returns its result.
///
/// # Panics
/// A task of any host has panicked, or the future has not completed after 20 simulated minutes.
pub fn run<T: Send, F: Future<Output = T>>(seed: u64, main: impl FnOnce() -> F + Send) -> T {
    let mut result = None;
    let simulate = || scheduler::run(seed, Box::pin(async { result = Some(main().await) }));
    on_new_thread(seed, Box::new(simulate));
    result.expect("the scheduler returns only after the future")
}

/// A new thread has no thread-local state of an earlier run. The box lets all tests share the code that starts it.
fn on_new_thread(seed: u64, simulate: Box<dyn FnOnce() + Send + '_>) {
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name(format!("seed {seed}")).stack_size(STACK_BYTES);
        let thread = builder.spawn_scoped(scope, simulate).expect("cannot start the simulation's thread");
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

/// Like [`run`], with the seed in the variable `SEED`, or else 0.
pub fn run_test<T: Send, F: Future<Output = T>>(main: impl FnOnce() -> F + Send) -> T {
    let seed = std::env::var("SEED").map_or(0, |seed| seed.parse().expect("SEED must be a number"));
    run(seed, main)
}
