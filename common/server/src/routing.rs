//! Sends requests to shard groups. Routers, coordinators and shard-nodes that call other groups share this code.
//!
//! - [`Backends`] keeps the streams to shard-nodes. A [`RoutedRequestRef`] sends a request over these streams, and
//!   retries as [`fulcrum_api::routing::Attempts`] decides. An [`InFlightRequest`] does the same, but needs no task
//!   until an attempt fails.
//! - [`GroupClient`] calls a group without knowing its primary. [`StreamedGroupClient`] implements it.
//! - [`follow()`] updates the routing view from the metadata store.
//! - [`ClusterClock`] shows the groups' replicated time. Use it for timestamps that groups will check.

mod backends;
mod cluster_clock;
mod follow;
mod group_client;
mod in_flight;
mod request;
mod streamed;

pub use backends::{AttemptEnded, Backends, NodeClient, RequestTap};
pub use cluster_clock::ClusterClock;
pub use follow::follow;
pub use group_client::{GroupCall, GroupClient, ResponseCallback};
pub use in_flight::{InFlightRequest, RequestOwner};
pub use request::{Fallback, ReadConsistency, RoutedRequestRef, understood};
pub use streamed::StreamedGroupClient;
