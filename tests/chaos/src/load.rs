//! The workload of a chaos run: clients that send requests continuously and record the responses.
//!
//! There are five kinds of clients:
//!
//! - *Probes* write one key per group in a tight loop. They measure the time to the first acknowledged write after a
//!   fault, and the longest gap between acknowledged writes.
//! - *Clients* run all operations on a few hot keys of two keyspaces, at every consistency level. Each has a session.
//! - *Tellers* transfer money and read all balances ([`fulcrum_lab::recorded::bank`]).
//! - *Appenders* read lists and append to them ([`lists`]).
//! - With `--mode leaderless`, further clients replace values and increment counters ([`leaderless`]).
//!
//! Each client waits for a response or its deadline before the next request.
//!
//! All operations are recorded in histories, which are checked after the run. Availability and pauses in writes are
//! computed from the timing of these operations.

pub mod changes;
mod client;
pub mod leaderless;
pub mod lists;
mod probe;
pub mod setup;

pub use client::client;
pub use probe::probe;

use fulcrum_lab::recorded::PlacedKey;
use fulcrum_types::Mode;

/// A keyspace of a run and its keys.
#[derive(Clone, Debug)]
pub struct LoadKeyspace {
    /// Name of the keyspace.
    pub name: String,
    /// Replication mode.
    pub mode: Mode,
    /// Keys that the clients use.
    pub keys: Vec<PlacedKey>,
    /// Keys that the probes use, one for each group.
    pub probes: Vec<PlacedKey>,
}
