//! Request routing: chooses the node for a request, handles errors and retries, and keeps the streams to shard-nodes.
//! Routers, coordinators, smart clients and shard-nodes that call other groups share this code.
//!
//! - [`RoutingView`] - a consistent snapshot of the cluster map and of each group's last known primary.
//! - [`Attempts`] - the retry policy of one request. It returns the next node, a pause, or the error for the caller. It
//!   retries a request only if the earlier attempt was certainly not applied, if the request changes nothing, or if it
//!   carries an idempotency key. [`RoutingView`] and [`Attempts`] do no I/O.
//! - [`Backends`] - the streams to shard-nodes. A [`RoutedRequestRef`] sends a request over these streams and retries
//!   as [`Attempts`] decides. An [`InFlightRequest`] does the same, but needs no task until an attempt fails.
//! - [`GroupClient`] - calls a group without knowing its primary. [`StreamedGroupClient`] implements it.
//! - [`follow()`] - updates the view from the metadata store.
//! - [`ClusterClock`] - shows the groups' replicated time. Use it for timestamps that groups will check.
//! - [`has_moved`] - detects that a request's slot now belongs to another group. The request then ends with
//!   `WrongGroup`, and its caller sends it to the new owner.

mod attempts;
mod backends;
mod cluster_clock;
mod follow;
mod group_client;
mod in_flight;
mod moved;
mod request;
mod streamed;
mod view;

pub use attempts::{AttemptError, Attempts, Next, RequestKind, requires_split};
pub use backends::{Backends, NodeClient};
pub use cluster_clock::ClusterClock;
pub use follow::follow;
pub use group_client::{GroupCall, GroupClient, ResponseCallback};
pub use in_flight::{InFlightRequest, RequestOwner};
pub use moved::{has_moved, home_slot};
pub use request::{ReadConsistency, RoutedRequestRef, understood};
pub use streamed::StreamedGroupClient;
pub use view::{Primary, RoutingTable, RoutingView};
