//! Replication protocols as pure state machines.
//!
//! A core manages one replica of one group. Its runner, the shard-node, drives it only by [`Replica::step`], which maps
//! the time and an input to a list of effects. A core has no clock, randomness, I/O, threads or log output, so the same
//! inputs always produce the same effects.
//!
//! [`Input`] lists everything that can happen to a core. [`Effect`] lists everything that a core can ask its runner to
//! do. An [`Effect::Send`] names the write that must be durable before the message leaves. Tests can therefore check
//! that no replica acknowledges an entry before it is on disk.
//!
//! [`ordered`] implements the modes `sync`, `async`, `raft` and `paxos`. [`leaderless`] implements the mode of that name.
//! It has no log, and therefore its own contract.

pub mod contract;
pub mod leaderless;
pub mod ordered;

pub use contract::*;
