//! The lab: a cluster in one process that users break on purpose, to see what each replication mode does.
//!
//! - [`local_cluster`] runs the real services in one process. `fulcrum dev` and the tests use it too.
//! - [`Lab`] starts the cluster, and `setup` creates its keyspaces. `faults` breaks and heals it, `workload` sends
//!   requests through its router, and `direct` sends requests to a chosen node.
//! - [`scenarios`] are guided sequences of faults with an expected result.
//! - [`tradeoff`] measures what each mode costs and gives up.
//! - [`demo`] shows that matrix, runs a load with crashes, and checks every guarantee.
//! - [`recorded`] has the recording clients and the checks that the demo shares with the chaos tool.
//! - [`recorder`] records the messages of chosen groups for the page's diagram.
//! - `ring` previews which keys a new group would take.
//! - [`ycsb`] selects the operations and keys of a synthetic load.
//! - `controls` adds all of this to the console, as the routes below `lab/`.
//!
//! Only the command line may depend on this crate, so no production service contains a control. `cargo xtask verify`
//! checks this.

mod controls;
mod direct;
mod faults;
mod lab;
mod ring;
mod setup;
mod workload;

pub mod demo;
pub mod local_cluster;
pub mod recorded;
pub mod recorder;
pub mod scenarios;
mod timers;
pub mod tradeoff;
pub mod ycsb;

pub use controls::LabPage;
pub use faults::Link;
pub use lab::{KEYSPACES, Lab, LabError, LabOptions};
pub use local_cluster::{Topology, Zone, ZoneFault};
pub use workload::Sample;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex. The lab's state stays usable after a panic of another task, so a poisoned lock is ignored.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
