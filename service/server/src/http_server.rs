//! Accepts the HTTP/1.1 connections of the metrics port and of the console, and passes their requests to
//! an [`axum::Router`].
//!
//! Unlike `axum::serve`, this module limits the number of connections, and closes those that stall.

use crate::tls::{Acceptor, Negotiated};
use axum::Router;
use fulcrum_api::platform::{Listener, Socket};
use fulcrum_api::sockets::ReservedPort;
use fulcrum_api::task;
use fulcrum_metadata::StartError;
use futures::future::select_all;
use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// Pause after a failed accept, for example while the process has no free file descriptor.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(100);

/// The limits of an HTTP port.
#[derive(Clone, Copy, Debug)]
pub struct HttpLimits {
    /// Maximum number of connections.
    pub connections: usize,
    /// What happens to a further connection.
    pub when_full: WhenFull,
    /// Time for a client to send the head of a request.
    pub header_deadline: Duration,
    /// A connection is closed if the handler does not call [`Client::record_progress`] for this long.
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

/// The other end of a connection. Every request has an `Arc<Client>` as an [extension](axum::Extension).
#[derive(Debug)]
pub struct Client {
    peer: SocketAddr,
    progress: Notify,
    is_authenticated: AtomicBool,
}

impl Client {
    /// The address of the client.
    #[must_use]
    pub fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Restarts the stall timeout.
    pub fn record_progress(&self) {
        self.progress.notify_one();
    }

    /// Records that a request has passed the authentication check. No new connection then replaces this one.
    pub fn mark_authenticated(&self) {
        self.is_authenticated.store(true, Ordering::Relaxed);
    }

    /// Returns when the client has made no progress for `timeout`.
    async fn stalled(&self, timeout: Duration) {
        while tokio::time::timeout(timeout, self.progress.notified()).await.is_ok() {}
    }
}

struct Connection {
    client: Arc<Client>,
    task: JoinHandle<()>,
}

/// Binds a port. `what` names it in the error.
///
/// # Errors
/// The port is in use, or the address does not belong to this machine.
pub fn bind(what: &str, address: SocketAddr) -> Result<(Box<dyn Listener>, SocketAddr), StartError> {
    let cannot_bind = |error| StartError::bind(what, address, error);
    let port = ReservedPort::at(address).map_err(cannot_bind)?;
    let address = port.address().map_err(cannot_bind)?;
    Ok((port.listen().map_err(cannot_bind)?, address))
}

/// Accepts connections forever, and passes their requests to `routes`. Encrypts them if `acceptor` is set.
pub async fn serve(listener: Box<dyn Listener>, acceptor: Option<Acceptor>, limits: HttpLimits, routes: Router) {
    // Oldest first.
    let mut open: Vec<Connection> = Vec::new();
    loop {
        // A port that waits accepts nothing until one of its connections has ended.
        if limits.when_full == WhenFull::Wait && open.len() >= limits.connections {
            let tasks: Vec<_> = open.iter_mut().map(|connection| &mut connection.task).collect();
            let (_, ended, _) = select_all(tasks).await;
            open.remove(ended);
        }

        let accepted = listener.accept().await.and_then(|accepted| Ok(((accepted.open)()?, accepted.peer)));
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept an HTTP connection");
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                continue;
            }
        };

        // Only a port that does not wait can be full here.
        open.retain(|connection| !connection.task.is_finished());
        if open.len() >= limits.connections {
            let is_replaceable = |connection: &Connection| !connection.client.is_authenticated.load(Ordering::Relaxed);
            let Some(oldest) = open.iter().position(is_replaceable) else {
                tracing::debug!(%peer, "closed a new HTTP connection: the limit is reached");
                continue;
            };
            open.remove(oldest).task.abort();
        }

        let client = Arc::new(Client { peer, progress: Notify::new(), is_authenticated: AtomicBool::new(false) });
        let task = task::spawn(serve_connection(stream, client.clone(), acceptor.clone(), limits, routes.clone()));
        open.push(Connection { client, task });
    }
}

/// Serves the requests of one connection, until it closes or stalls.
async fn serve_connection(
    stream: Socket,
    client: Arc<Client>,
    acceptor: Option<Acceptor>,
    limits: HttpLimits,
    routes: Router,
) {
    // The acceptor itself logs a failed handshake.
    let peer = client.peer;
    let negotiated = match acceptor {
        Some(acceptor) => acceptor.negotiate(stream, peer).await,
        None => Some(Negotiated::plain(stream)),
    };
    let Some(Negotiated { transport, listed: _listed, .. }) = negotiated else { return };

    // Each request carries its `Client`, so that handlers can report progress and authentication.
    let routes = TowerToHyperService::new(routes);
    let service = service_fn(|mut request: Request<Incoming>| {
        request.extensions_mut().insert(client.clone());
        routes.call(request)
    });
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.header_deadline)
        .serve_connection(TokioIo::new(transport), service);

    tokio::select! {
        served = serving => if let Err(error) = served {
            tracing::debug!(%peer, %error, "an HTTP connection failed");
        },
        () = client.stalled(limits.stall_timeout) => tracing::debug!(%peer, "closed a stalled HTTP connection"),
    }
}
