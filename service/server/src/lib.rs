//! What the three services share: start and stop, listeners, security, settings and telemetry.
//!
//! - `process` runs a program. It needs the feature `etcd`. [`config`] loads its settings.
//!   [`lifecycle`] runs the thread of any service.
//! - [`http_server`] accepts the connections of the metrics port and of the console.
//! - [`listener`] limits connections and requests. [`fair_queue`] shares a process between keyspaces.
//!   [`memory`] says how much of the machine a process may use.
//! - [`pools`] limits the memory that clients cause. [`batch_get`] limits the size of a response.
//! - [`tls`] encrypts connections. [`auth`] checks tokens. [`audit`] records what operators do.
//! - [`call`] traces and answers the calls of clients.
//! - [`telemetry`], [`log_rate_limiter`], [`metrics`] and [`metrics_server`] report what a process does.
//! - [`messages`] keeps secrets and control codes out of errors and logs.
//! - [`timers`] has the timers that depend on each other.

pub mod audit;
pub mod auth;
pub mod batch_get;
pub mod call;
pub mod config;
pub mod fair_queue;
pub mod http_server;
pub mod lifecycle;
pub mod listener;
pub mod log_rate_limiter;
pub mod memory;
pub mod messages;
pub mod metrics;
pub mod metrics_server;
pub mod pools;
#[cfg(feature = "etcd")]
pub mod process;
pub mod telemetry;
pub mod threads;
pub mod timers;
pub mod tls;
