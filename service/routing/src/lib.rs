//! Sends requests to shard groups. Routers, coordinators and shard-nodes that call other groups share this code.
//!
//! [`fulcrum_routing_policy`] chooses the replica. This crate exports its items too, and adds the I/O:
//!
//! - [`RoutingView`] is a consistent snapshot of the cluster map, each group's last known primary, and the
//!   `node_table`, which has the health, the distance and the relay of each node.
//! - [`Backends`] keeps the streams to shard-nodes. [`StreamedGroupClient`] sends a [`RoutedRequest`] over these
//!   streams, and retries as [`Attempts`] decides.
//! - [`GroupClient`] is its interface for transactions and backups, which tests can replace.
//! - [`follow()`] updates the routing view from the metadata store.
//! - The `prober` updates the node table. The process reaches a node through a [`Relay`] if the direct path fails.
//! - [`RoutingView::is_stopped`] shows whether the probes have found a primary that accepts a group's writes.
//! - [`NodeContact`] shows whether the process reaches any node.
//! - [`isolated_nodes`] finds the nodes that must get no replicas.
//! - [`ClusterClock`] shows the groups' replicated time. Use it for timestamps that groups will check.
//! - [`server`] starts and stops a service that is built on these parts: a router or a coordinator.

mod backends;
mod cluster_clock;
mod contact;
mod follow;
mod group_client;
mod isolation;
mod node_clock;
mod node_table;
mod prober;
mod read_options;
mod relay;
mod relay_choice;
mod request;
mod retries;
pub mod server;
mod stopped_groups;
mod stored_version;
mod streamed;
#[cfg(test)]
mod tests;
pub mod timers;
mod view;
mod view_wire;

pub use backends::{AttemptEnded, Backends, NodeClient, RequestTap};
pub use cluster_clock::ClusterClock;
pub use contact::NodeContact;
pub use follow::follow;
pub use fulcrum_routing_policy::{
    Attempts, Next, Primary, ReplicaWait, RequestKind, ends_scan, has_moved, home_slot, levels, local_reads,
    requires_split,
};
pub use fulcrum_types::AttemptError;
pub use group_client::{GroupCall, GroupClient, ResponseCallback};
pub use isolation::{IsolatedNodes, isolated_nodes};
pub use node_clock::NodeClock;
pub(crate) use prober::Prober;
pub use read_options::{Fallback, ReadConsistency};
pub use relay::{Relay, RelayService};
pub use request::{FailedAttempt, RequestPurpose, RoutedRequest, find_keyspace, validate_bound};
pub use streamed::{RequestOwner, StreamedGroupClient};
pub use view::{RoutingTable, RoutingView, other_history};
