//! The lab: a cluster in one process that users break on purpose, to see what each replication mode does.
//!
//! - [`local_cluster`] runs the real services in one process. `fulcrum dev` and the tests use it too.
//! - [`fault`] lists the faults of the lab, the simulated cluster and the chaos tool.
//! - [`Lab`] is that cluster with its keyspaces, its faults and a workload.
//! - [`scenarios`] are guided sequences of faults with an expected result.
//! - [`tradeoff`] measures what each mode costs and gives up.
//! - [`trial`] gives a program bad responses that its guarantees allow, for `fulcrum try`.
//! - [`demo`] shows that matrix, runs a load with crashes, and checks every guarantee.
//! - [`checked_load`] has the recording clients and the checks that the demo shares with the chaos tool.
//! - [`message_recorder`] records the messages of chosen groups for the page's diagram.
//! - `ring` previews which keys a new group would take.
//! - [`ycsb`] selects the operations and keys of a synthetic load.
//! - `controls` adds all of this to the console, as the routes below `lab/`.
//!
//! Only the command line may depend on this crate, so no production service contains a control. `cargo xtask verify`
//! checks this.

mod controls;
mod lab;
mod mutex;
mod ring;
mod timers;

pub mod checked_load;
pub mod demo;
pub mod fault;
pub mod local_cluster;
pub mod message_recorder;
pub mod scenarios;
pub mod tradeoff;
pub mod trial;
pub mod ycsb;

pub use controls::LabPage;
pub use lab::workload::Sample;
pub use lab::{KEYSPACES, Lab, LabError, LabOptions};
pub use local_cluster::{Topology, Zone};
