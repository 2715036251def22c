//! Blocking HTTP requests, for probes and scrapes. They need no runtime, so `xtask` can use them.

use std::fmt::Display;
use std::io;
use std::time::Duration;

/// The response to a request.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The text after the headers.
    pub body: String,
}

/// Sends a `GET` request. `within` limits the whole exchange, and is rounded down to seconds.
///
/// # Errors
/// The address is invalid, or the server does not respond in time.
pub fn get(address: impl Display, path: &str, within: Duration) -> io::Result<Response> {
    let request = minreq::get(format!("http://{address}{path}")).with_follow_redirects(false);
    let response = request.with_timeout(within.as_secs()).send().map_err(io::Error::other)?;
    Ok(Response { status: response.status_code, body: String::from_utf8_lossy(response.as_bytes()).into_owned() })
}

/// Returns the text of `/metrics`.
///
/// # Errors
/// The server does not respond within 60 s.
pub fn metrics(address: impl Display) -> io::Result<String> {
    Ok(get(address, "/metrics", crate::wait::TIMEOUT)?.body)
}
