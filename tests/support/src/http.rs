//! A minimal, blocking HTTP client. It speaks HTTP/1.0, so the end of the connection marks the end of the response.

use std::fmt::Display;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// The response to a request.
#[derive(Debug)]
pub struct Response {
    /// The status code, or 0 if the response has none.
    pub status: u16,
    /// The text after the headers.
    pub body: String,
}

/// Sends a `GET` request for the host `fulcrum.test`. `within` limits connecting, each write and each read.
///
/// # Errors
/// The address is invalid, or the server does not respond in time.
pub fn get(address: impl Display, path: &str, within: Duration) -> io::Result<Response> {
    let address: SocketAddr = address.to_string().parse().map_err(io::Error::other)?;
    let mut stream = TcpStream::connect_timeout(&address, within)?;
    stream.set_read_timeout(Some(within))?;
    stream.set_write_timeout(Some(within))?;
    // Send the request in one write, because a server may respond and close the connection after the first line.
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: fulcrum.test\r\n\r\n").as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok(Response { status: status.unwrap_or(0), body: body.to_owned() })
}

/// Returns the text of `/metrics`.
///
/// # Errors
/// The server does not respond within 60 s.
pub fn metrics(address: impl Display) -> io::Result<String> {
    Ok(get(address, "/metrics", crate::wait::TIMEOUT)?.body)
}
