//! Runs the real engine on a simulated machine. One seed determines the options, the writes, the faults and the order
//! in which the threads run.
//!
//! `machine` replaces the operating system with the scheduler in `threads` and the files in `file_system`. `driver`
//! plays the event loop, and compares the store with `model`. `node_disk` serves the simulation of a cluster. The other
//! modules are scenarios, which `search` runs.

#[cfg(test)]
mod cold_scans;
#[cfg(test)]
mod driver;
#[cfg(test)]
mod faults;
mod file_system;
#[cfg(test)]
mod full_disk;
mod machine;
#[cfg(test)]
mod model;
#[cfg(feature = "simulation")]
mod node_disk;
#[cfg(test)]
pub(crate) mod scale;
#[cfg(test)]
mod search;
#[cfg(test)]
mod snapshots;
#[cfg(test)]
mod splits;
#[cfg(test)]
mod steady;
mod threads;

pub(crate) use machine::{os, scaled};
#[cfg(feature = "simulation")]
pub use node_disk::SimulatedDisk;
pub(crate) use threads::{JoinHandle, Receiver, channel, spawn};

use machine::Machine;

/// Whether this thread belongs to a simulation.
pub(crate) fn is_active() -> bool {
    Machine::current().is_some()
}

/// Runs `work` on a machine without files and faults.
#[cfg(feature = "simulation")]
pub(crate) fn on_new_machine<T>(work: impl FnOnce() -> T) -> T {
    Machine::new(0).enter();
    let result = work();
    Machine::leave();
    result
}
