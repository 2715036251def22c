//! The logic of a shard-node, without a clock, threads, a network or async code.
//!
//! The program and the simulation drive the same [`Node`]. It reaches its data only through the
//! [`Store`](fulcrum_storage::Store) that they give it. Each module imports only from the rows above its own.
//!
//! | modules | contents |
//! | --- | --- |
//! | [`event`], `group_status`, `unready` | the events that drive a node, its outputs, and its reports |
//! | `timers`, `settings` | the timers that depend on each other, and the [`NodeSettings`] |
//! | `log` | replicates the log of one group, without knowing keys |
//! | `context` | what the replicas of a node share: the store, the cluster map and the limits |
//! | `kv` | serves keys, transactions and watches on such a log. Its [`state_machine`] applies the entries |
//! | `leaderless` | serves keys in a group that has no log |
//! | `replicas` | opens, runs and stops replicas of both kinds |
//! | `splits` | divides their groups |
//! | `node` | follows the cluster map, manages the disk, and passes each event to the part that handles it |

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "some tests use real files"))]

mod context;
pub mod event;
mod group_status;
mod kv;
mod leaderless;
mod log;
mod node;
mod replicas;
mod settings;
#[cfg(any(test, feature = "simulation"))]
pub mod simulation;
mod splits;
mod timers;
mod unready;

pub use group_status::{GroupStatus, HistoryStatus, HotKey, ReplicaView, TransactionsStatus};
pub use kv::state_machine;
pub use node::{Boot, DiskUse, Node, NodeStatus, UnfinishedTransactions};
pub use replicas::Cores;
pub use settings::{NodeSettings, ScrubSettings};
pub use unready::Unready;
