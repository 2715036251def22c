//! HTTP requests over the current platform, for tests in simulated or in real time.

use anyhow::Result;
use fulcrum_api::sockets;
use fulcrum_test_support::async_http::{Builder, Request, Response, send_over};
use std::net::SocketAddr;

/// Sends a request over a new connection.
///
/// # Errors
/// The server refuses the connection, or no valid response arrives within 60 s.
pub async fn send(address: SocketAddr, request: Builder, body: &str) -> Result<Response> {
    send_over(sockets::connect(address).await?, request, body).await
}

/// Like [`send`], with a `GET` request for the host `localhost`.
pub async fn get(address: SocketAddr, path: &str) -> Result<Response> {
    send(address, Request::get(path).header("host", "localhost"), "").await
}

/// Returns the text of `/metrics`.
pub async fn scrape(address: SocketAddr) -> String {
    get(address, "/metrics").await.unwrap().text().await.unwrap()
}

/// Whether `/readyz` reports that the process is ready.
pub async fn is_ready(address: SocketAddr) -> bool {
    get(address, "/readyz").await.is_ok_and(|response| response.status == 200)
}
