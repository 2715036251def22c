//! Metadata store over etcd's v3 API. Implements the [`Metadata`](crate::Metadata) trait for clusters of
//! several processes.
//!
//! Replication relies on this crate's error handling. It reports a write as not applied only if that is certain
//! ([`errors`]). In all other cases the outcome is *unknown*. An unknown outcome is never reported as a rejection or as a
//! lost lease.
//!
//! Modules, in reading order:
//!
//! - [`config`] - the settings.
//! - [`errors`] - classifies errors.
//! - `store`: maps the trait's calls to requests.
//! - `counter`: numbers that leave no history.
//! - `members`: selects a member for each request and renews tokens.
//! - `tls`: certificates.
//! - `watch`: streams of changes.
//!
//! Each request goes to one member of etcd. It goes to the next member only if the connection attempt
//! failed, so that nothing was sent. Nothing is cached.
//!
//! A watch ends if its connection breaks, if its member loses the leader, or if etcd has compacted the next change. The
//! caller (`ClusterStore`) then lists the keys again and starts a new watch, as the trait requires.
//!
//! Not supported: resuming a watch inside this crate, etcd's namespaces (use a key prefix), and discovery of etcd's
//! members.

pub mod config;
pub mod errors;

mod counter;
mod members;
mod store;
mod tls;
mod watch;

#[cfg(test)]
mod tests;

pub use config::EtcdConfig;
pub use store::EtcdMetadata;
