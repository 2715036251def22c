//! Accepts the HTTP/1.1 connections of the metrics port and of the console.

use crate::tls::Acceptor;
use bytes::Bytes;
use fulcrum_api::sockets;
use fulcrum_metadata::StartError;
use futures::FutureExt;
use futures::future::select_all;
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::either::Either;

const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(100);

/// The body of a response.
pub type Body = UnsyncBoxBody<Bytes, Infallible>;

/// The limits of an HTTP port.
#[derive(Clone, Copy, Debug)]
pub struct HttpLimits {
    /// Maximum number of connections.
    pub connections: usize,
    /// What happens to a further connection.
    pub when_full: WhenFull,
    /// Time for a client to send the head of a request.
    pub header_deadline: Duration,
    /// A connection is closed if the handler reports no [`Client::progress`] for this long.
    pub stall_timeout: Duration,
}

/// What happens to a connection above the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenFull {
    /// It waits in the kernel's queue.
    Wait,
    /// It replaces the oldest unauthenticated connection, so a client without a token cannot lock others out. If all
    /// are authenticated, the new connection is closed.
    ReplaceUnauthenticated,
}

/// The other end of a connection.
#[derive(Debug)]
pub struct Client {
    /// Address of the client.
    pub peer: SocketAddr,
    /// The handler notifies this to restart the stall timeout.
    pub progress: Notify,
    /// The handler sets this once a request has passed the authentication check.
    pub authenticated: AtomicBool,
}

/// Binds a port. `what` names it in the error.
///
/// # Errors
/// The port is in use, or the address does not belong to this machine.
pub async fn bind(what: &str, address: SocketAddr) -> Result<(TcpListener, SocketAddr), StartError> {
    let cannot_bind = |error| StartError::bind(what, address, error);
    let listener = TcpListener::bind(address).await.map_err(cannot_bind)?;
    let address = listener.local_addr().map_err(cannot_bind)?;
    Ok((listener, address))
}

/// Accepts connections forever, and passes their requests to `handler`. Encrypts them if `acceptor` is set.
pub async fn serve<H, F>(listener: TcpListener, acceptor: Option<Acceptor>, limits: HttpLimits, handler: H)
where
    H: Fn(Request<Incoming>, Arc<Client>) -> F + Clone + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    // Oldest first.
    let mut open: Vec<(Arc<Client>, JoinHandle<()>)> = Vec::new();
    loop {
        if limits.when_full == WhenFull::Wait && open.len() >= limits.connections {
            let tasks: Vec<_> = open.iter_mut().map(|(_, task)| task).collect();
            let ended = select_all(tasks).await.1;
            open.remove(ended);
        }
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept an HTTP connection");
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                continue;
            }
        };
        open.retain(|(_, task)| !task.is_finished());
        if open.len() >= limits.connections {
            let Some(oldest) = open.iter().position(|(client, _)| !client.authenticated.load(Ordering::Relaxed)) else {
                tracing::debug!(%peer, "closed a new HTTP connection: the limit is reached");
                continue;
            };
            open.remove(oldest).1.abort();
        }
        sockets::without_delay(&stream);
        let client = Arc::new(Client { peer, progress: Notify::new(), authenticated: AtomicBool::new(false) });
        let task = tokio::spawn(serve_connection(stream, client.clone(), acceptor.clone(), limits, handler.clone()));
        open.push((client, task));
    }
}

async fn serve_connection<F: Future<Output = Response<Body>>>(
    stream: TcpStream,
    client: Arc<Client>,
    acceptor: Option<Acceptor>,
    limits: HttpLimits,
    handler: impl Fn(Request<Incoming>, Arc<Client>) -> F,
) {
    let peer = client.peer;
    let socket = match acceptor {
        Some(acceptor) => acceptor.handshake(stream, peer).await.map(Either::Right),
        None => Some(Either::Left(stream)),
    };
    let Some(socket) = socket else { return };
    let sender = client.clone();
    let service = service_fn(move |request| handler(request, sender.clone()).map(Ok::<_, Infallible>));
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.header_deadline)
        .serve_connection(TokioIo::new(socket), service);
    let stalled =
        async { while tokio::time::timeout(limits.stall_timeout, client.progress.notified()).await.is_ok() {} };
    tokio::select! {
        served = serving => if let Err(error) = served {
            tracing::debug!(%peer, %error, "an HTTP connection failed");
        },
        () = stalled => tracing::debug!(%peer, "closed a stalled HTTP connection"),
    }
}
