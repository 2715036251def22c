//! The HTTP/2 connection to one server, optionally encrypted.
//!
//! tonic's own channel adds a queue, a timer and several layers to each request. For a single-threaded caller, this
//! overhead is up to 10% of a call's time. This module passes requests directly to hyper instead.
//!
//! The connection is opened on first use, and again after it has closed or was abandoned. Callers that arrive during an
//! attempt to [`connect`] share its result. A further connection is opened only if the others have as many streams as
//! the server allows. Proxies allow about 100.

mod connect;
mod keepalive;

pub(crate) use connect::Connection;

use crate::connection::token::Token;
use crate::timers::ACCEPT_TIME;
use crate::values::error::Error;
use bytes::Bytes;
use connect::{Causes, Endpoint, StreamSlot};
use fulcrum_api::task;
use fulcrum_api::tls::ClientTls;
use fulcrum_api::wire::status::error_to_status;
use fulcrum_types::RequestError;
use futures::future::BoxFuture;
use http::header::{AUTHORIZATION, SERVER};
use http::uri::Scheme;
use http::{HeaderValue, Request, Response, StatusCode, Uri};
use hyper::body::{Frame, Incoming};
use parking_lot::{Mutex, MutexGuard};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::{Code, ConnectError, Status};

/// A server that allows at most this many streams on a connection is a proxy. It is the default of nginx.
const PROXY_STREAMS: usize = 128;
/// The most bytes that nginx allows in one request by default.
pub(crate) const PROXY_REQUEST_BYTES: usize = 1024 * 1024;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A connection to one server. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Transport {
    server: Arc<Server>,
    token: Option<Token>,
}

/// The state that all clones of a [`Transport`] share.
#[derive(Debug)]
struct Server {
    endpoint: Endpoint,
    /// The connections, oldest first. They may have closed since.
    connections: Mutex<Vec<Connection>>,
    /// Held by the caller that waits for the attempt. If that caller is cancelled, the next one takes over.
    attempt: tokio::sync::Mutex<Option<ConnectAttempt>>,
    /// Held during [`Transport::replace`].
    replacement: tokio::sync::Mutex<()>,
    /// Number of failed attempts to connect.
    failures: AtomicU64,
    /// Why the last attempt failed. `None` after a success.
    last_error: Mutex<Option<String>>,
    /// Whether the last response came through a proxy.
    is_proxy: AtomicBool,
}

/// An attempt to connect. It continues after `until`, so that a later call can use the connection of a slow link.
#[derive(Debug)]
struct ConnectAttempt {
    task: JoinHandle<()>,
    until: Instant,
    causes: Causes,
}

impl Transport {
    /// Creates a connection to `http://host:port`, or with encryption to `https://host:port`.
    ///
    /// # Errors
    /// The address is invalid, or its scheme does not match the TLS configuration.
    pub(crate) fn new(address: &str, connect_timeout: Duration, tls: Option<Arc<ClientTls>>) -> Result<Self, Error> {
        let expected = scheme(tls.is_some());
        let invalid = |why: &str| Error::Config {
            reason: format!("invalid address '{address}': {why}; use {expected}://host:port"),
        };

        // A wrong scheme is an error, so that an address never turns encryption on or off by itself.
        let uri: Uri = address.parse().map_err(|error: http::uri::InvalidUri| invalid(&error.to_string()))?;
        match uri.scheme() {
            Some(scheme) if *scheme == Scheme::HTTPS && tls.is_none() => {
                return Err(invalid("https requires a trusted certificate authority (`Config::tls`, `--tls-ca`)"));
            }
            Some(scheme) if *scheme != expected => {
                return Err(invalid(&format!("this client is configured to use {expected}")));
            }
            _ => {}
        }
        let authority = uri.authority().cloned().ok_or_else(|| invalid("the host is missing"))?;

        // The first request connects.
        let server = Server {
            endpoint: Endpoint { authority, connect_timeout, tls },
            connections: Mutex::default(),
            attempt: tokio::sync::Mutex::default(),
            replacement: tokio::sync::Mutex::default(),
            failures: AtomicU64::new(0),
            last_error: Mutex::default(),
            is_proxy: AtomicBool::new(false),
        };
        Ok(Self { server: Arc::new(server), token: None })
    }

    /// Returns the same connection, set to send `token` with every call.
    pub(crate) fn with_token(mut self, token: Token) -> Self {
        self.token = Some(token);
        self
    }

    /// Whether both connect to the same server in the same way, and with the same credentials.
    pub(crate) fn has_settings_of(&self, other: &Self) -> bool {
        let same_token = match (&self.token, &other.token) {
            (Some(ours), Some(theirs)) => ours.has_source_of(theirs),
            (None, None) => true,
            _ => false,
        };
        let ours = &self.server.endpoint;
        let theirs = &other.server.endpoint;
        let same_tls = ours.tls.as_ref().map(Arc::as_ptr) == theirs.tls.as_ref().map(Arc::as_ptr);
        ours.authority == theirs.authority && ours.connect_timeout == theirs.connect_timeout && same_tls && same_token
    }

    /// The connection that new calls use first, if one is open.
    pub(crate) fn connection(&self) -> Option<Connection> {
        self.server.usable_connections().first().cloned()
    }

    /// Abandons the connections. It spares young ones, which may already replace the connection that has failed.
    pub(crate) fn abandon_older_than(&self, age: Duration) {
        let mut connections = self.server.usable_connections();
        connections.extract_if(.., |connection| connection.age() >= age).for_each(|connection| connection.abandon());
    }

    /// Abandons `old` once a new connection is open, unless another client of this link has done so.
    pub(crate) async fn replace(&self, old: &Connection) {
        let _one_at_a_time = self.server.replacement.lock().await;
        if old.is_abandoned() || !old.is_open() {
            return;
        }
        if let Some(new) = self.server.endpoint.connect(&Causes::default()).await {
            self.server.connections.lock().push(new);
            old.abandon();
        }
    }

    /// Time limit for the server to accept a stream. It exceeds the time to connect, whose error says more.
    pub(crate) fn accept_timeout(&self) -> Duration {
        self.server.endpoint.connect_timeout + ACCEPT_TIME
    }

    /// Why the last attempt to connect failed. `None` if it succeeded.
    pub(crate) fn connect_error(&self) -> Option<String> {
        self.server.last_error.lock().clone()
    }

    /// Whether the last response came through a proxy.
    pub(crate) fn is_proxied(&self) -> bool {
        self.server.is_proxy.load(Ordering::Relaxed)
    }

    /// The value of the authorization header now. It changes if the token's file is replaced.
    pub(crate) fn authorization(&self) -> Option<HeaderValue> {
        self.token.as_ref().map(Token::header)
    }

    /// Whether the traffic is open to eavesdropping: it is not encrypted, and the server's address is not a loopback
    /// address.
    pub(crate) fn can_be_overheard(&self) -> bool {
        if self.server.endpoint.tls.is_some() {
            return false;
        }
        let host = self.server.endpoint.host();
        match host.parse::<IpAddr>() {
            Ok(ip) => !ip.is_loopback(),
            Err(_) => host != "localhost",
        }
    }
}

/// Returns the URI scheme: `https` if `encrypted`, otherwise `http`.
fn scheme(encrypted: bool) -> Scheme {
    if encrypted { Scheme::HTTPS } else { Scheme::HTTP }
}

impl Server {
    fn usable_connections(&self) -> MutexGuard<'_, Vec<Connection>> {
        let mut connections = self.connections.lock();
        connections.retain(|connection| connection.is_open() && !connection.is_abandoned());
        connections
    }

    /// Returns room for one more stream, if a usable connection has any.
    fn free_slot(&self) -> Option<StreamSlot> {
        self.usable_connections().iter().find_map(Connection::free_slot)
    }

    /// Connects, or shares the result of the attempt that is in progress.
    async fn connect_shared(self: &Arc<Self>) -> Result<StreamSlot, ConnectError> {
        let failures_before = self.failures.load(Ordering::Relaxed);
        let mut current = self.attempt.lock().await;

        // Another caller may have made an attempt while this one waited for the lock.
        if let Some(slot) = self.free_slot() {
            return Ok(slot);
        }
        if self.failures.load(Ordering::Relaxed) != failures_before
            && let Some(reason) = self.last_error.lock().clone()
        {
            return Err(ConnectError(reason.into()));
        }

        // Continue the attempt of a cancelled caller if it still has time. Otherwise begin a new one.
        current.take_if(|abandoned| abandoned.task.is_finished() || abandoned.until <= Instant::now());
        let attempt = current.get_or_insert_with(|| self.begin_attempt());
        if timeout_at(attempt.until, &mut attempt.task).await.is_err() {
            attempt.causes.add(format!("no connection within {} ms", self.endpoint.connect_timeout.as_millis()));
        }
        let causes = attempt.causes.clone();
        *current = None;

        // Record a failure for the callers that wait for the lock.
        self.free_slot().ok_or_else(|| {
            let reason = format!("{}: {}", self.endpoint.authority, causes.describe());
            *self.last_error.lock() = Some(reason.clone());
            self.failures.fetch_add(1, Ordering::Relaxed);
            ConnectError(reason.into())
        })
    }

    fn begin_attempt(self: &Arc<Self>) -> ConnectAttempt {
        let causes = Causes::default();
        let task = task::spawn(self.clone().add_connection(causes.clone()));
        ConnectAttempt { task, until: Instant::now() + self.endpoint.connect_timeout, causes }
    }

    async fn add_connection(self: Arc<Self>, causes: Causes) {
        let Some(connection) = self.endpoint.connect(&causes).await else { return };
        *self.last_error.lock() = None;

        // A later attempt may have been faster.
        if self.free_slot().is_none() {
            self.connections.lock().push(connection);
        }
    }

    /// Adds the scheme and the host to a request, which tonic creates with only a path.
    fn set_destination(&self, request: &mut Request<Body>) -> Result<(), http::Error> {
        let mut parts = std::mem::take(request.uri_mut()).into_parts();
        parts.scheme = Some(scheme(self.endpoint.tls.is_some()));
        parts.authority = Some(self.endpoint.authority.clone());
        *request.uri_mut() = Uri::from_parts(parts)?;
        Ok(())
    }
}

impl Transport {
    /// Sends a request on a connection with room for it, and returns when the response headers arrive.
    async fn send(self, mut request: Request<Body>) -> Result<Response<ResponseBody>, BoxError> {
        self.server.set_destination(&mut request)?;
        let authorization = self.authorization();
        if let Some(header) = &authorization {
            request.headers_mut().insert(AUTHORIZATION, header.clone());
        }

        let mut slot = match self.server.free_slot() {
            Some(slot) => slot,
            None => self.server.connect_shared().await?,
        };
        let response = slot.sender.try_send_request(request).await.map_err(|mut error| -> BoxError {
            // The connection has received a GOAWAY, or has closed, before the request was sent.
            match error.take_message() {
                Some(_) => error_to_status(&RequestError::Reconnect).into(),
                None => error.into_error().into(),
            }
        })?;

        // Routers send no header `server`, and allow thousands of streams.
        let is_proxy = response.headers().contains_key(SERVER) || slot.streams_max() <= PROXY_STREAMS;
        self.server.is_proxy.store(is_proxy, Ordering::Relaxed);

        // Translate two rejections. After the second one, a retry with the new token can succeed.
        if response.status() == StatusCode::PAYLOAD_TOO_LARGE {
            let reason = "a proxy rejected the request as too large (HTTP 413); it was not applied; raise the proxy's \
                          limit, such as client_max_body_size of nginx";
            return Err(Status::invalid_argument(reason).into());
        }
        if is_unauthenticated(&response) && self.token.as_ref().map(Token::fresh_header) != authorization {
            return Err(ConnectError("the server rejected a token that has been replaced since".into()).into());
        }
        Ok(response.map(|body| ResponseBody { body, _slot: slot }))
    }
}

/// Whether the server has rejected the token before it executed the call.
fn is_unauthenticated<B>(response: &Response<B>) -> bool {
    let code = response.headers().get(Status::GRPC_STATUS);
    code.is_some_and(|code| Code::from_bytes(code.as_bytes()) == Code::Unauthenticated)
}

impl GrpcService<Body> for Transport {
    type ResponseBody = ResponseBody;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<ResponseBody>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().send(request))
    }
}

/// The body of a response. Its stream counts against the connection's limit until it is dropped.
pub(crate) struct ResponseBody {
    body: Incoming,
    _slot: StreamSlot,
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
