//! What a node reports about its work. Nothing here influences a request.
//!
//! - [`metrics`] are for Prometheus, and [`traces`] are for OpenTelemetry.
//! - [`observations`] writes the events of the replicas to the log.
//! - [`failover_history`] is for `fulcrum status`.
//! - [`staleness`] is for the routers' measurement of stale reads.
//! - [`tap`] is for the lab.

pub(crate) mod crashes;
pub(crate) mod failover_history;
pub(crate) mod metrics;
pub(crate) mod observations;
pub(crate) mod staleness;
pub(crate) mod tap;
pub(crate) mod traces;

/// Formats ids as one field of a log line, such as `n1 n3`.
pub(crate) fn spaced<'a, T: ToString + 'a>(ids: impl IntoIterator<Item = &'a T>) -> String {
    Vec::from_iter(ids.into_iter().map(T::to_string)).join(" ")
}
