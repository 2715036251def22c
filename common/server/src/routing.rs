//! Sends requests to shard groups. Routers, coordinators and shard-nodes that call other groups share this code.
//!
//! The choice of a replica does no I/O:
//!
//! - [`RoutingView`] is a consistent snapshot of the cluster map, each group's last known primary, and the
//!   `node_table`, which has the health, the distance and the relay of each node.
//! - [`Attempts`] is the retry policy of one request. It returns the next node, a pause, or the error for the caller.
//! - [`levels`] chooses the level of a read that accepts several.
//! - [`has_moved`] detects that a request's slot now belongs to another group. The request then ends with
//!   `WrongGroup`, and its caller sends it to the new owner.
//!
//! The other parts send the requests, and keep the view current:
//!
//! - [`Backends`] keeps the streams to shard-nodes. [`StreamedGroupClient`] sends a [`RoutedRequest`] over these
//!   streams, and retries as [`Attempts`] decides.
//! - [`GroupClient`] is its interface for transactions and backups, which tests can replace.
//! - [`follow()`] updates the routing view from the metadata store.
//! - The `prober` updates the node table. The process reaches a node through a [`Relay`] if the direct path fails.
//! - [`NodeContact`] shows whether the process reaches any node.
//! - [`isolated_nodes`] finds the nodes that must get no replicas.
//! - [`ClusterClock`] shows the groups' replicated time. Use it for timestamps that groups will check.

mod attempts;
mod backends;
mod cluster_clock;
mod contact;
mod follow;
mod group_client;
mod in_flight;
mod isolation;
pub mod levels;
mod moved;
mod node_clock;
mod node_table;
mod prober;
mod read_options;
mod relay;
mod relay_choice;
mod request;
mod request_kind;
mod retries;
mod stored_version;
mod streamed;
mod view;
mod view_wire;

pub use attempts::{Attempts, Next, requires_split};
pub use backends::{AttemptEnded, Backends, NodeClient, RequestTap};
pub use cluster_clock::ClusterClock;
pub use contact::NodeContact;
pub use follow::follow;
pub use fulcrum_api::error::AttemptError;
pub use group_client::{GroupCall, GroupClient, ResponseCallback};
pub use in_flight::RequestOwner;
pub use isolation::{IsolatedNodes, isolated_nodes};
pub use moved::{has_moved, home_slot};
pub use node_clock::NodeClock;
pub(crate) use prober::Prober;
pub use read_options::{Fallback, ReadConsistency};
pub use relay::{Relay, RelayService};
pub use request::{RoutedRequest, find_keyspace, validate_bound};
pub use request_kind::RequestKind;
pub use retries::into_answer;
pub use streamed::StreamedGroupClient;
pub use view::{Primary, RoutingTable, RoutingView, other_history};
