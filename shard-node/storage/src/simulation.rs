//! Runs the real engine on a simulated machine. One seed determines the options, the writes, the faults and the order
//! in which the threads run.
//!
//! `driver` plays the event loop on `os::simulated`, and compares the store with `model`. `node_disk` serves the
//! simulation of a cluster. The other modules are scenarios, which `search` runs.

#[cfg(test)]
mod cold_scans;
#[cfg(test)]
mod driver;
#[cfg(test)]
mod faults;
#[cfg(test)]
mod full_disk;
#[cfg(test)]
mod model;
#[cfg(feature = "simulation")]
mod node_disk;
#[cfg(test)]
mod pins;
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

#[cfg(feature = "simulation")]
pub use node_disk::SimulatedDisk;
