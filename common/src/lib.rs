//! Code that all services share: basic types, routing, the wire format and start-up helpers.
//!
//! Suggested reading order:
//!
//! - [`limits`] and [`key`]: the limits of keys and values, and the slot of a key. [`ring`] proposes a group for each
//!   slot. `fulcrum-placement` proposes the nodes of each group.
//! - [`keyspace`] and [`map`]: the keyspaces and the current cluster map. [`metadata`] stores them behind a trait that
//!   etcd can implement.
//! - [`routing`] - chooses the node for a request and decides about retries.
//! - [`wire`] - the only module that knows protocol buffers. [`record`]: the encoding of stored data and of messages
//!   between replicas.
//! - [`clock`] and [`entropy`]: the only sources of real time and randomness.
//! - [`in_flight_table`] and [`budget`]: track requests in flight and limit their size. [`log_rate_limiter`]
//!   rate-limits log lines. [`fair_queue`] shares a process between keyspaces.
//! - [`open_files`] and [`memory`]: how much of the machine's resources a process may use.
//! - [`auth`] checks permissions. [`audit`] records what operators do. [`tls`] encrypts connections.
//! - [`error`], [`config`], [`telemetry`], [`lifecycle`], [`metrics`] and [`metrics_server`]: what a service needs to
//!   start and stop.

pub mod limits;

pub mod failover_budget;
pub mod key;
pub mod keyspace;
pub mod map;
pub mod ring;

pub mod budget;
pub mod clock;
pub mod durable_file;
pub mod entropy;
pub mod fair_queue;
pub mod in_flight_table;
pub mod log_rate_limiter;
pub mod memory;
pub mod open_files;

pub mod audit;
pub mod auth;

pub mod config;
pub mod error;
pub mod lifecycle;
pub mod listener;
pub mod metrics;
pub mod metrics_server;
pub mod secret_files;
pub mod sockets;
pub mod telemetry;
pub mod tls;
pub mod trace;

pub mod metadata;
pub mod record;
pub mod routing;
pub mod wire;

pub use clock::{Clock, ManualClock, SystemClock};
pub use error::StartError;
pub use key::{Partitioning, slot_of};
pub use keyspace::{Keyspace, KeyspaceOptions, KeyspaceSpec, OptionsError, Timing};
pub use map::{ClusterId, ClusterMap, MapError, NodeInfo, ShardGroup, SlotTable};
pub use metadata::{CasResult, ClusterEvent, ClusterStore, EmbeddedMetadata, Metadata, StoreError};
