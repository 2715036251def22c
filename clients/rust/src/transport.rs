//! A single HTTP/2 connection to one server, optionally encrypted.
//!
//! tonic's own channel adds a queue, a timer and several layers to each request. For a single-threaded caller, this
//! overhead is up to 10% of a call's time. This module passes requests directly to hyper instead.
//!
//! The connection is opened on first use, and again after it has closed. Callers that arrive during a connection
//! attempt share its result. A connection counts as open only after the server has sent data on it. If a server rejects
//! the client's certificate, the rejection is the first thing it sends. The client therefore never sends a request on a
//! rejected connection.

use crate::error::Error;
use crate::token::Token;
use fulcrum_api::tls::{ClientTls, ReportingStream, handshake};
use futures::future::BoxFuture;
use http::header::AUTHORIZATION;
use http::uri::{Authority, Scheme};
use http::{HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tonic::ConnectError;
use tonic::body::Body;
use tonic::client::GrpcService;

const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(1);
const KEEP_ALIVE_WITHIN: Duration = Duration::from_secs(1);
/// Flow-control window of a connection. It is far larger than the 2 MiB of a stream, so that watches and scans which
/// the application does not read cannot block the other streams.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A connection to one server. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Transport {
    server: Arc<Server>,
    token: Option<Token>,
}

#[derive(Debug)]
struct Server {
    authority: Authority,
    connect_timeout: Duration,
    tls: Option<Arc<ClientTls>>,
    /// The latest connection. It may have closed since.
    sender: Mutex<Option<SendRequest<Body>>>,
    /// Held during an attempt to connect. Contains the error of the last attempt.
    connecting: tokio::sync::Mutex<String>,
    /// Number of finished attempts to connect.
    attempts: AtomicU64,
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

        let server = Server {
            authority,
            connect_timeout,
            tls,
            sender: Mutex::new(None),
            connecting: tokio::sync::Mutex::default(),
            attempts: AtomicU64::new(0),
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
        let same_tls = self.server.tls.as_ref().map(Arc::as_ptr) == other.server.tls.as_ref().map(Arc::as_ptr);

        self.server.authority == other.server.authority
            && self.server.connect_timeout == other.server.connect_timeout
            && same_tls
            && same_token
    }

    /// Time limit for one attempt to connect.
    pub(crate) fn connect_timeout(&self) -> Duration {
        self.server.connect_timeout
    }

    /// The value of the authorization header now. It changes if the token's file is replaced.
    pub(crate) fn authorization(&self) -> Option<HeaderValue> {
        self.token.as_ref().map(Token::header)
    }

    /// Whether the traffic is open to eavesdropping: it is not encrypted, and the server's address is not a loopback
    /// address.
    pub(crate) fn can_be_overheard(&self) -> bool {
        if self.server.tls.is_some() {
            return false;
        }
        let host = self.server.host();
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

/// Starts HTTP/2 on a stream, with a task that drives the connection.
async fn start_http2<S>(stream: S) -> Result<SendRequest<Body>, BoxError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let mut http2 = Builder::new(TokioExecutor::new());
    http2
        .timer(TokioTimer::new())
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(KEEP_ALIVE_EVERY)
        .keep_alive_timeout(KEEP_ALIVE_WITHIN)
        // Disable the limit on stream errors. The HTTP/2 library counts responses to cancelled calls as protocol errors
        // of the server. By default, the 1,024th such error would close the connection and fail all its calls.
        .max_local_error_reset_streams(None);

    let (sender, connection) = http2.handshake(TokioIo::new(stream)).await?;
    tokio::spawn(async move {
        // Only log the connection error here. Each request in flight receives the error separately.
        if let Err(error) = connection.await {
            tracing::debug!(%error, "connection closed with an error");
        }
    });
    Ok(sender)
}

impl Server {
    /// The host, without the brackets of an IPv6 address.
    fn host(&self) -> &str {
        self.authority.host().trim_start_matches('[').trim_end_matches(']')
    }

    /// Returns the connection if it is open.
    fn open_sender(&self) -> Option<SendRequest<Body>> {
        let sender = self.sender.lock();
        sender.clone().filter(|sender| !sender.is_closed())
    }

    /// Connects, or shares the result of the attempt that is in progress.
    async fn connect_shared(&self) -> Result<SendRequest<Body>, ConnectError> {
        let attempts_before = self.attempts.load(Ordering::Relaxed);
        let mut last_error = self.connecting.lock().await;

        // Another caller may have made an attempt while this one waited for the lock.
        if let Some(sender) = self.open_sender() {
            return Ok(sender);
        }
        if self.attempts.load(Ordering::Relaxed) != attempts_before {
            return Err(ConnectError(last_error.clone().into()));
        }

        let outcome = match tokio::time::timeout(self.connect_timeout, self.connect()).await {
            Ok(outcome) => outcome.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no connection within {} ms", self.connect_timeout.as_millis())),
        };
        self.attempts.fetch_add(1, Ordering::Relaxed);

        match outcome {
            Ok(sender) => {
                *self.sender.lock() = Some(sender.clone());
                Ok(sender)
            }
            Err(reason) => {
                *last_error = format!("{}: {reason}", self.authority);
                Err(ConnectError(last_error.clone().into()))
            }
        }
    }

    /// Opens a connection, and waits until the server has sent something on it.
    async fn connect(&self) -> Result<SendRequest<Body>, BoxError> {
        let host = self.host();
        let default_port = if self.tls.is_some() { HTTPS_PORT } else { HTTP_PORT };
        let socket = TcpStream::connect((host, self.authority.port_u16().unwrap_or(default_port))).await?;
        socket.set_nodelay(true)?;

        // The send fails if this attempt has been cancelled.
        let (report, first_read) = oneshot::channel();
        let on_first_read = move |outcome| drop(report.send(outcome));
        let sender = match self.tls.clone() {
            None => start_http2(ReportingStream::new(socket, on_first_read)).await?,
            Some(tls) => {
                let name = tls.server_name(host)?;
                let config = tokio::task::spawn_blocking(move || tls.config()).await?;
                start_http2(handshake(config, name, socket, on_first_read).await?).await?
            }
        };

        match first_read.await {
            Ok(Ok(())) => Ok(sender),
            Ok(Err(reason)) => Err(reason.into()),
            Err(_) => Err("the server closed the connection before it sent anything".into()),
        }
    }

    /// Adds the scheme and the host to a request, which tonic creates with only a path.
    fn set_destination(&self, request: &mut Request<Body>) -> Result<(), http::Error> {
        let mut parts = std::mem::take(request.uri_mut()).into_parts();
        parts.scheme = Some(scheme(self.tls.is_some()));
        parts.authority = Some(self.authority.clone());
        *request.uri_mut() = Uri::from_parts(parts)?;
        Ok(())
    }
}

impl GrpcService<Body> for Transport {
    type ResponseBody = Incoming;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Incoming>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Err(error) = self.server.set_destination(&mut request) {
            return Box::pin(std::future::ready(Err(error.into())));
        }
        if let Some(header) = self.authorization() {
            request.headers_mut().insert(AUTHORIZATION, header);
        }

        match self.server.open_sender() {
            Some(mut sender) => Box::pin(async move { Ok(sender.send_request(request).await?) }),
            None => {
                let server = self.server.clone();
                Box::pin(async move {
                    let mut sender = server.connect_shared().await?;
                    Ok(sender.send_request(request).await?)
                })
            }
        }
    }
}
