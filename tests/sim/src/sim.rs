//! Deterministic simulation of whole shard-nodes.
//!
//! **Guarantee.** One seed determines everything: topology, limits, clocks, load, faults and the order of events. The
//! same seed gives the same trace hash, so each finding can be replayed with its trace ([`run::run`]).
//!
//! **Real code:** the production node with its protocol core, state machine and storage layer, on an in-memory disk.
//! **Simulated:** time ([`time`]), the network ([`network`]), disks ([`host`]), the metadata store ([`metadata`]),
//! clients ([`client`], [`watcher`]) and faults ([`faults`], `nemesis`). Some runs add [`transactions`] or slot
//! [`moves`]. Runs with [`applications`] and in the mode [`leaderless`] have their own clients and checks. One
//! seed in ten runs in three zones ([`distance`]).
//!
//! **Course of a run** ([`run`]). In the safety phase, faults occur at random, and invariants are checked after every
//! iteration of a node's event loop. Then all faults end. Voting groups must first recover without the metadata store.
//! In some runs, one node stays [without the store](without_store) to the end, or [faults remain](lasting_faults) first.
//! Within a time limit, every replica must be in sync, and every key must be readable and writable. Finally the
//! checkers examine the responses to clients and the data on the disks ([`judge`]).
//!
//! **Out of scope:** sockets, the wire format, threads and real disks. The end-to-end tests cover them.

pub mod connections;
pub mod distance;
pub mod network;
pub mod queue;
pub mod rng;
pub mod time;

pub mod client;
pub mod coalesced;
pub mod faults;
pub mod host;
pub mod metadata;
pub mod plan;
pub mod record;
pub mod watcher;

pub mod applications;
pub mod lasting_faults;
pub mod leaderless;
pub mod mode_changes;
pub mod moves;
pub mod transactions;
pub mod without_store;
pub mod world;

mod cluster;
mod expiry;
mod liveness;
mod nemesis;
mod nodes;
mod requests;
mod swaps;
mod voting;

pub mod inspect;
pub mod judge;
pub mod pool;
pub mod run;
