//! A complete cluster in one process: the real services, each on its own threads, around an embedded metadata store.
//!
//! `fulcrum dev`, `fulcrum demo` and tests use it. Clients, routers and shard-nodes communicate by gRPC over loopback.
//! Every node has its own directory and journal, and a crashed node loses unsynced data. Only distance is simulated,
//! and only if the cluster has a [`Topology`].
//!
//! A data directory contains `metadata/` and `node-1/`, `node-2/` and so on. It survives restarts and `SIGKILL`, and it
//! is locked while in use. A directory of another release or another cluster is rejected. Ports may change between
//! starts, because nodes register their addresses and routers follow the cluster map. All nodes run in this process.

mod cluster;
mod node_faults;
mod options;
mod topology;
mod zone_network;

pub use cluster::LocalCluster;
pub use fulcrum_shard_node::Network;
pub use node_faults::NodeFaults;
pub use options::{LocalClusterOptions, MetricsPorts};
pub use topology::{Topology, Zone};
pub use zone_network::ZoneNetwork;
