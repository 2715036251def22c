//! The stand-alone processes `fulcrum-shard-node`, `fulcrum-router` and `fulcrum-coordinator`. Each process runs the
//! library crate of the same name and uses etcd as its metadata store.
//!
//! A process reads its arguments and settings ([`arguments`], [`settings`]), sets up telemetry, starts its service and
//! waits for a signal ([`process`]). [`shard_node`], [`router`] and [`coordinator`] contain what is specific to each
//! process. [`cluster_instance`] prevents a node from joining another cluster of the same name. `claim` prevents two
//! processes from acting as the same node. [`waiting`] finds the first cluster map. The services themselves are in
//! other crates, and `fulcrum dev` runs the same code in one process.
//!
//! This is a separate crate so that no other crate needs an etcd client: neither the services' libraries, nor
//! `cargo demo`, nor the simulation.
//!
//! Processes find each other through etcd. Their settings need no other remote address. A
//! node registers its address and zone in the cluster map, and its presence under a lease. Routers, coordinators and
//! nodes follow the map. The first process of a new cluster creates an empty map.

pub mod arguments;
pub mod settings;

pub mod process;

mod claim;
pub mod cluster_instance;
pub mod coordinator;
pub mod router;
pub mod shard_node;
pub mod waiting;
