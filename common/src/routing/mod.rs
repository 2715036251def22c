//! Request routing: chooses the node for a request, handles errors and retries, and keeps the streams to shard-nodes.
//! Routers, coordinators, smart clients and shard-nodes that call other groups share this code.
//!
//! - [`RoutingView`] - a consistent snapshot of the cluster map and of each group's last known primary.
//! - [`Attempts`] - the decision table of one request. It names the next node, a pause, or the error for the caller. It
//!   repeats a request only if an earlier attempt was certainly not applied, if the request changes nothing, or if it
//!   carries an idempotency key. [`RoutingView`] and [`Attempts`] do no I/O.
//! - [`Backends`] - the streams to shard-nodes. A [`RoutedRequestRef`] is a request that is sent over them as
//!   [`Attempts`] decides. An [`InFlightRequest`] does this without a task until an attempt fails.
//! - [`GroupClient`] - calls a group without knowing its primary. [`StreamedGroupClient`] implements it.
//! - [`follow()`] - updates the view from the metadata store.
//! - [`ClusterClock`] - shows the groups' replicated time. Use it for timestamps that groups will check.
//!
//! Not implemented: moving slots between groups. The cluster map alone determines a key's group.

mod attempts;
mod backends;
mod cluster_clock;
mod follow;
mod group_client;
mod in_flight;
mod request;
mod streamed;
mod view;

pub use attempts::{AttemptError, Attempts, Next, RequestKind, requires_split};
pub use backends::{Backends, NodeClient};
pub use cluster_clock::ClusterClock;
pub use follow::follow;
pub use group_client::{GroupCall, GroupClient, ResponseCallback};
pub use in_flight::{InFlightRequest, RequestOwner};
pub use request::{ReadConsistency, RoutedRequestRef, understood};
pub use streamed::StreamedGroupClient;
pub use view::{Primary, RoutingTable, RoutingView};
