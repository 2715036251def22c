//! Seeded faults in a whole cluster: the production clients, routers, coordinators, placement and nodes.
//!
//! [`site`] puts the cluster on simulated hosts, and injects faults. [`seeds`] judges safety, and [`waits`] judges how
//! long the application waits. [`simulator`] tests the faults themselves.

mod parallel;
mod seeds;
mod simulator;
mod site;
mod waits;
