//! The checks that all workloads share.
//!
//! The [`invariants`] must hold after every iteration of a node's event loop. [`recovery`] checks progress after all
//! faults have ended. Finally, [`history`] examines the responses to clients and the data on the [`disks`].

pub mod convergence;
pub mod disks;
pub mod history;
pub mod invariants;
pub(crate) mod local_reads;
pub mod recovery;
pub mod serial_order;

mod disk_space;
mod distance;
mod elections;
mod expiry;
