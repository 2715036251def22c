//! `cargo xtask chaos`: injects faults into a cluster of real processes and checks the recorded histories.
//!
//! Each run has these steps:
//!
//! 1. It creates new keyspaces in a cluster of processes with etcd ([`cluster`]).
//! 2. Clients send requests continuously and record the responses ([`load`]).
//! 3. Faults are injected at planned times ([`scenario`], [`faults`]). Their presence and their removal are verified.
//! 4. After all faults are removed, the checkers that the simulation also uses verify the histories ([`judge`]). The
//!    measurements ([`measure`]) are compared to the requirements of the scenario.
//!
//! [`campaign`] repeats the runs, and [`report`] writes the results.
//!
//! The simulation can replay any schedule exactly from its seed. This tool cannot, but it tests real networks, disks,
//! processes, etcd and the wire protocol.
//!
//! Not covered: power loss (which would discard unsynced writes), an etcd cluster with several members, and clocks that
//! run at different rates.

pub mod args;
pub mod campaign;
pub mod cluster;
pub mod report;
pub mod run;
pub mod site;

pub mod scenario;
pub mod schedule;

pub mod backend;
pub mod faults;

pub mod judge;
pub mod load;
pub mod measure;
