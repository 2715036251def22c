//! HTTP/1.1 requests with any method and headers, over any stream. Each request has its own connection.
//!
//! The client adds no header, not even `Host`, and follows no redirect. Each wait ends after [`TIMEOUT`].

use crate::wait::TIMEOUT;
use anyhow::{Context, Result};
use http_body_util::BodyExt;
use hyper::HeaderMap;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

pub use hyper::Request;
pub use hyper::http::request::Builder;

/// A response whose body has not been read yet. Dropping it closes the connection.
pub struct Response {
    /// The status code.
    pub status: u16,
    headers: HeaderMap,
    body: Incoming,
    _connection: JoinSet<hyper::Result<()>>,
}

/// Sends a `GET` request for the host `localhost`.
///
/// # Errors
/// See [`send`].
pub async fn get(address: SocketAddr, path: &str) -> Result<Response> {
    send(address, Request::get(path).header("host", "localhost"), "").await
}

/// Sends a request over a new TCP connection.
///
/// # Errors
/// The server refuses the connection. Otherwise as for [`send_over`].
pub async fn send(address: SocketAddr, request: Builder, body: &str) -> Result<Response> {
    send_over(TcpStream::connect(address).await?, request, body).await
}

/// Sends a request over a connected stream.
///
/// # Errors
/// The request is invalid, or no valid response arrives in time.
pub async fn send_over<S>(stream: S, request: Builder, body: &str) -> Result<Response>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (mut sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
    let mut connection = JoinSet::new();
    connection.spawn(driver);

    let response = sender.send_request(request.body(body.to_owned())?);
    let (head, body) = timeout(TIMEOUT, response).await.context("the server does not respond")??.into_parts();
    Ok(Response { status: head.status.as_u16(), headers: head.headers, body, _connection: connection })
}

impl Response {
    /// The value of a header. It is empty if the header is missing or is not text.
    #[must_use]
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Reads the next part of the body. Returns `None` at its end.
    ///
    /// # Errors
    /// The connection has failed, or nothing arrives in time.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>> {
        let frame = timeout(TIMEOUT, self.body.frame()).await.context("the response has stalled")?;
        Ok(frame.transpose()?.and_then(|frame| frame.into_data().ok()))
    }

    /// Reads the rest of the body.
    ///
    /// # Errors
    /// The connection has failed, the body does not end in time, or it is not UTF-8.
    pub async fn text(self) -> Result<String> {
        let body = timeout(TIMEOUT, self.body.collect()).await.context("the response does not end")??;
        Ok(String::from_utf8(body.to_bytes().into())?)
    }
}
