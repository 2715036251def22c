//! The handshake of an outgoing connection.
//!
//! In TLS 1.3, the client completes its handshake before the server has checked the client's certificate. If the server
//! rejects the certificate, an alert arrives instead of the first response. A connection therefore reports the outcome
//! of its first read to a callback.

use super::explain::not_connected;
use crate::error::Unreachable;
use crate::platform::Socket;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

type FirstDataReport = Box<dyn FnOnce(Result<(), Unreachable>) + Send>;

/// First byte of a TLS alert, which a TLS-only server sends in reply to plain text. A server's HTTP/2 frame never
/// starts with this byte.
const TLS_ALERT: u8 = 0x15;

/// A connection that reports the outcome of its first read to a callback.
pub struct ReportingStream<S> {
    stream: S,
    /// The callback for the outcome of the first read. `None` after that read.
    report: Option<FirstDataReport>,
}

/// An encrypted connection.
pub type EncryptedStream = ReportingStream<Box<TlsStream<Socket>>>;

/// Encrypts a connection to a server. The server's certificate must contain `name`. Calls `report` with `Ok` when the
/// first data arrives, or with an error if the first read fails. Does not call `report` if the connection is dropped
/// before that read completes.
///
/// # Errors
/// The handshake failed. The message describes the cause and what the user can do about it.
pub async fn handshake(
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    stream: Socket,
    report: impl FnOnce(Result<(), Unreachable>) + Send + 'static,
) -> Result<EncryptedStream, Unreachable> {
    let connected = TlsConnector::from(config).connect(name, stream).await;
    let stream = connected.map_err(|error| Unreachable(not_connected(&error)))?;
    Ok(ReportingStream::new(Box::new(stream), report))
}

impl<S> ReportingStream<S> {
    /// Wraps a connection. Calls `report` with `Ok` when the first data arrives, or with an error if the first read
    /// fails. Does not call `report` if the connection is dropped before that read completes.
    pub fn new(stream: S, report: impl FnOnce(Result<(), Unreachable>) + Send + 'static) -> Self {
        Self { stream, report: Some(Box::new(report)) }
    }
}

fn check_first_data(read: &io::Result<()>, data: &[u8]) -> Result<(), Unreachable> {
    match (read, data.first()) {
        (Err(error), _) => Err(Unreachable(not_connected(error))),
        (Ok(()), None) => Err(Unreachable(not_connected(&io::ErrorKind::UnexpectedEof.into()))),
        (Ok(()), Some(&TLS_ALERT)) => {
            Err(Unreachable::new("the server accepts only TLS; use https:// and pass the server's CA with --tls-ca"))
        }
        (Ok(()), Some(_)) => Ok(()),
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReportingStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let filled_before = buffer.filled().len();
        let read = ready!(Pin::new(&mut this.stream).poll_read(cx, buffer));
        if let Some(report) = this.report.take() {
            report(check_first_data(&read, &buffer.filled()[filled_before..]));
        }
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReportingStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
