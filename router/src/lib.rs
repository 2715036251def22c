//! The router: the stateless entry point for clients.
//!
//! Path of a request:
//!
//! - `methods` decodes it and determines its deadline.
//! - `dispatch` finds the group in the [view](fulcrum_server::routing::RoutingView) and sends the request to a replica
//!   that can serve the requested level. After an error, it follows the retry policy in `routing::Attempts`.
//! - The streams of [`fulcrum_server::routing`] carry the request in batches, one long-lived stream per shard-node.
//! - `proof` checks that the receipt of the response proves the requested guarantees.
//!
//! Other modules:
//!
//! - `batch` splits batches by group and merges the responses. `pipeline` serves many operations on one stream, and
//!   `coalesce` coalesces them.
//! - `scan` merges the groups' keys in order, and `delete_range` deletes them. `watch` follows the groups' logs.
//! - `locks` wakes the clients that wait for a lock.
//! - `admin` serves operators.
//! - [`Inspector`] gives the web console read-only access to these services.
//! - `backup` makes a consistent cut through all groups and reads it.
//!
//! The router updates its view from the metadata store in the background. No request waits for metadata.
//!
//! If a client sends a write without an idempotency key, the router adds its own (`key_issuer`). It can then repeat the
//! write after a failover without applying it twice.
//!
//! The router caches no values and keeps no state that a restart would lose.

pub mod config;
pub mod console;

pub mod server;

pub mod admin;
mod alters;
mod backup;
pub mod service;

mod batch;
mod certificates;
mod coalesce;
mod delete_range;
mod dispatch;
mod drops;
mod inspector;
mod locks;
mod losses;
mod methods;
mod pipeline;
mod placing;
mod proof;
mod requests;
mod retired;
mod scan;
mod tokens;
mod visible;
mod watch;

mod key_issuer;
mod metrics;

pub use admin::cluster_status::NodeAnswers;
pub use config::RouterConfig;
pub use inspector::Inspector;
pub use server::{Router, RunningRouter};
