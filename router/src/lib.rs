//! The router: the stateless entry point for clients.
//!
//! The modules form layers. A module imports only from the layers below its own:
//!
//! 1. [`server`] starts the services with a [`RouterConfig`].
//! 2. `inspector` gives [`fulcrum_console`] read-only access to these services.
//! 3. `kv` serves the key-value API. It turns each call into requests to single groups. `admin` serves operators, and
//!    continues their changes in the background.
//! 4. `cuts` makes and reads the consistent cuts of snapshots and backups.
//! 5. `dispatch` sends a request to a replica, retries it, and checks the receipt of the response. It uses the streams
//!    of [`fulcrum_routing`].
//! 6. `staleness` samples requests, and measures visibility delay and stale reads.
//! 7. `metrics` counts what the layers above do.
//! 8. `usage` records the recent traffic of each keyspace, for `fulcrum advise`. `calls` has the limits of a call, and
//!    `replies` unpacks responses. `violation` names the faults of receipts. [`config`] and `timers` have the settings.
//!
//! The router updates its view of the cluster from the metadata store in the background, so no request waits for that
//! store. It caches no values and keeps no state that a restart would lose.

pub mod config;
pub mod server;

mod admin;
mod calls;
mod cuts;
mod dispatch;
mod inspector;
mod kv;
mod metrics;
mod replies;
mod staleness;
mod timers;
mod usage;
mod violation;

pub use config::RouterConfig;
pub use inspector::RouterInspector;
pub use kv::scan::resume_token;
pub use server::{Router, RunningRouter};
