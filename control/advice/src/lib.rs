//! Predicts what each mode and each primary zone would cost a keyspace, and what it would give up. The crate is pure.
//!
//! - `observations`: the input, which a router gathers.
//! - `latency` and `faults`: the model of one group.
//! - `paths` and `dirty_keys`: the model of a request, which can wait for several groups and rounds.
//! - `choices`: [`advise`] applies the model to all groups, and ranks the choices.
//! - `near_zones`: the lists of zones that [`advise`] also weighs.
//! - `survival`: which zones may fail now, for the status. It shares its rule with `faults`.
//! - `report` puts the advice into words and into a [`table`], for the terminal and the console.
//!
//! All times are milliseconds. `docs/guides/advise.md` lists the assumptions.

pub mod table;

mod choices;
mod dirty_keys;
mod faults;
mod latency;
mod near_zones;
mod observations;
mod paths;
mod report;
mod survival;

#[cfg(test)]
mod tests;

pub use choices::{Advice, Choice, CommitRouter, advise};
pub use faults::{CutOff, Writes};
pub use near_zones::Move;
pub use observations::{
    Access, ByZone, Call, Clients, Demand, Disk, KeySample, Layout, Observations, Path, Request, UsedFeature, median,
};
pub use report::{MIRROR_SUITS, Report, Statement};
pub use survival::{Member, Survival, empty_nodes, survival};
