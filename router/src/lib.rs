//! The router: the stateless entry point for clients.
//!
//! - `kv` serves the key-value API. It turns each call into requests to single groups.
//! - `dispatch` sends such a request to a replica, retries it, and checks the receipt of the response. It uses the
//!   streams of [`fulcrum_routing`].
//! - `cuts` makes and reads the consistent cuts of snapshots and backups.
//! - `staleness` samples requests, and measures visibility delay and stale reads.
//! - `admin` serves operators, and continues their changes in the background.
//! - `inspector` gives [`fulcrum_console`] read-only access to these services.
//! - [`server`] starts the services with a [`RouterConfig`].
//! - `usage` records the recent traffic of each keyspace, for `fulcrum advise`.
//! - `timers` has the timers that depend on each other.
//!
//! The router updates its view of the cluster from the metadata store in the background, so no request waits for that
//! store. It caches no values and keeps no state that a restart would lose.

pub mod config;
pub mod server;

mod admin;
mod cuts;
mod dispatch;
mod inspector;
mod kv;
mod metrics;
mod staleness;
mod timers;
mod usage;

pub use config::RouterConfig;
pub use inspector::RouterInspector;
pub use server::{Router, RunningRouter};
