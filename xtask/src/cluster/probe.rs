//! Checks the health of a process over HTTP.

use std::time::Duration;

use super::ledger::Started;
use super::plan::Role;
use crate::http;

const WITHIN: Duration = Duration::from_secs(1);
/// Maximum size of a health check response, in bytes.
const MAX_RESPONSE_BYTES: u64 = 64 * 1024;

/// Succeeds if the process is ready. The error is the reason that the process reports.
pub(crate) fn ready(started: &Started) -> Result<(), String> {
    let path = match started.role {
        Role::Etcd => "/health",
        _ => "/readyz",
    };
    let address = started.metrics.trim_start_matches("http://").trim_end_matches("/metrics");
    let response =
        http::get(address, path, WITHIN, MAX_RESPONSE_BYTES).map_err(|error| format!("does not respond: {error}"))?;
    match response.is_ok() && (started.role != Role::Etcd || response.body.contains("\"true\"")) {
        true => Ok(()),
        false => Err(response.body.trim().to_owned()),
    }
}
