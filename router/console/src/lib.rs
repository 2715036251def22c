//! The web console: one page about one cluster, served by a router. See `docs/guides/console.md`.
//!
//! Path of the data:
//!
//! - `poll` asks the nodes and the metadata store while at least one page is open, and reads the router's metrics. Each
//!   poll creates one `model::Snapshot` for all pages.
//! - `view` removes from a snapshot what a token may not see. `problems` derives the problems from the rest.
//! - `events` sends a page its view, and then the differences.
//! - [`Verdicts`] derives the same problems for `fulcrum status`.
//!
//! `server` starts the console, and `routes` has its paths. `security` checks each request. `browse` reads keys and
//! lost entries.
//!
//! The console reaches the cluster only through an [`Inspector`], which cannot change anything. Controls
//! exist only if the program adds an [`Extension`].

pub mod assets;
pub mod json;
pub mod reply;

mod browse;
mod events;
mod inspector;
mod model;
mod options;
mod poll;
mod problems;
mod routes;
mod runbooks;
mod security;
mod server;
mod timers;
mod view;

#[cfg(test)]
mod testing;

pub use inspector::Inspector;
pub use options::{ConsoleOptions, Extension};
pub use poll::slots::{HOT_REQUESTS, HOT_SHARE};
pub use poll::verdicts::{RouterFindings, VerdictInput, Verdicts};
pub use problems::IN_DOUBT_WARNING_MS;
pub use server::{Console, RunningConsole};
