//! Opens an HTTP/2 connection to the first address of a name that answers.
//!
//! The next address is tried when one fails or has been silent for 250 ms, as in RFC 8305. A connection counts as open
//! only after the server has sent data on it. If a server rejects the client's certificate, the rejection is the first
//! thing it sends. The client therefore never sends a request on a rejected connection.

use super::BoxError;
use super::keepalive::KeepaliveTimer;
use crate::timers::{CONNECT_ATTEMPT_TIME, PING_INTERVAL};
use fulcrum_api::error::Unreachable;
use fulcrum_api::task;
use fulcrum_api::tls::{ClientTls, ReportingStream, handshake};
use fulcrum_api::{platform, sockets};
use fulcrum_cluster::limits::FRAME_BYTES_MAX;
use http::uri::Authority;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::lookup_host;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tonic::body::Body;

/// Flow-control window of a connection. It is far larger than the 2 MiB of a stream, so that watches and scans which
/// the application does not read cannot block the other streams.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// Where and how to connect.
#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) authority: Authority,
    /// How long a caller waits for an attempt.
    pub(super) connect_timeout: Duration,
    pub(super) tls: Option<Arc<ClientTls>>,
}

/// The distinct failures of an attempt so far, oldest first. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Causes(Arc<Mutex<Vec<String>>>);

impl Causes {
    pub(super) fn add(&self, cause: String) {
        let mut causes = self.0.lock();
        if !causes.contains(&cause) {
            causes.push(cause);
        }
    }

    pub(super) fn describe(&self) -> String {
        let causes = self.0.lock();
        if causes.is_empty() { "the connection closed at once".into() } else { causes.join("; ") }
    }
}

impl Endpoint {
    /// The host, without the brackets of an IPv6 address.
    pub(super) fn host(&self) -> &str {
        self.authority.host().trim_start_matches('[').trim_end_matches(']')
    }

    /// Makes one attempt. Reports each error to `causes` when it occurs. A timeout reports nothing.
    pub(super) async fn connect(&self, causes: &Causes) -> Option<Connection> {
        let default_port = if self.tls.is_some() { HTTPS_PORT } else { HTTP_PORT };
        let port = self.authority.port_u16().unwrap_or(default_port);
        let attempt = async {
            let addresses =
                lookup_host((self.host(), port)).await.map_err(|error| causes.add(error.to_string())).ok()?;
            self.connect_to_any(addresses.collect(), causes).await
        };
        timeout(CONNECT_ATTEMPT_TIME.max(self.connect_timeout), attempt).await.ok()?
    }

    async fn connect_to_any(&self, addresses: Vec<SocketAddr>, causes: &Causes) -> Option<Connection> {
        sockets::connect_to_any(addresses, |address| self.connect_to(address), |error| causes.add(error.to_string()))
            .await
    }

    async fn connect_to(&self, address: SocketAddr) -> Result<Connection, BoxError> {
        let socket = sockets::connect(address).await?;

        // The send fails if this attempt has been cancelled.
        let (report, first_read) = oneshot::channel();
        let on_first_read = move |outcome| drop(report.send(outcome));
        let Some(tls) = self.tls.clone() else {
            return Connection::start(ReportingStream::new(socket, on_first_read), first_read).await;
        };

        let name = tls.server_name(self.host())?;
        let config = platform::run_blocking(move || tls.config()).await?;
        Connection::start(handshake(config, name, socket, on_first_read).await?, first_read).await
    }
}

/// An HTTP/2 connection. It stays open while a clone or one of its streams exists.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    sender: SendRequest<Body>,
    /// The server's limit of concurrent streams.
    streams_max: Arc<AtomicUsize>,
    usage: Arc<Usage>,
}

#[derive(Debug)]
struct Usage {
    opened_at: Instant,
    is_abandoned: AtomicBool,
    /// Each open stream holds a clone.
    streams: Arc<()>,
}

/// Room for one stream on a connection. Dropping it frees the room.
pub(super) struct StreamSlot {
    pub(super) sender: SendRequest<Body>,
    streams_max: Arc<AtomicUsize>,
    _stream: Arc<()>,
}

impl StreamSlot {
    pub(super) fn streams_max(&self) -> usize {
        self.streams_max.load(Ordering::Relaxed)
    }
}

impl Connection {
    /// Starts HTTP/2 on a stream, and waits until the server has sent something.
    async fn start<S>(stream: S, first_read: oneshot::Receiver<Result<(), Unreachable>>) -> Result<Self, BoxError>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let timer = KeepaliveTimer::new();
        let stream = TokioIo::new(timer.observe(stream));
        let mut http2 = Builder::new(TokioExecutor::new());
        http2
            .timer(timer)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_INTERVAL)
            // Disable the limit on stream errors. The HTTP/2 library counts responses to cancelled calls as protocol
            // errors of the server. By default, the 1,024th such error would close the connection with all its calls.
            .max_local_error_reset_streams(None);

        let (sender, mut connection) = http2.handshake(stream).await?;
        first_read.await.map_err(|_| "the server closed the connection before it sent anything")??;

        // The server's settings can arrive late or change, so the connection's task keeps the limit current.
        let streams_max = Arc::new(AtomicUsize::new(connection.current_max_send_streams()));
        let limit = streams_max.clone();
        let driving = std::future::poll_fn(move |context| {
            limit.store(connection.current_max_send_streams(), Ordering::Relaxed);
            Pin::new(&mut connection).poll(context)
        });
        task::spawn(async move {
            // Only log the connection error here. Each request in flight receives the error separately.
            if let Err(error) = driving.await {
                tracing::debug!(%error, "connection closed with an error");
            }
        });
        let usage = Usage { opened_at: Instant::now(), is_abandoned: AtomicBool::new(false), streams: Arc::default() };
        Ok(Self { sender, streams_max, usage: Arc::new(usage) })
    }

    pub(super) fn age(&self) -> Duration {
        self.usage.opened_at.elapsed()
    }

    /// Makes new calls use another connection. The calls in flight continue.
    pub(super) fn abandon(&self) {
        self.usage.is_abandoned.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.usage.is_abandoned.load(Ordering::Relaxed)
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.sender.is_closed()
    }

    pub(super) fn free_slot(&self) -> Option<StreamSlot> {
        let open_streams = Arc::strong_count(&self.usage.streams) - 1;
        if open_streams >= self.streams_max.load(Ordering::Relaxed).max(1) {
            return None;
        }
        Some(StreamSlot {
            sender: self.sender.clone(),
            streams_max: self.streams_max.clone(),
            _stream: self.usage.streams.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_silent_or_closed_address_does_not_hide_the_next_one() {
        const EMPTY_SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let live = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = vec![silent.local_addr().unwrap(), ([127, 0, 0, 1], 1).into(), live.local_addr().unwrap()];
        let server = async {
            let (mut socket, _) = live.accept().await.unwrap();
            socket.write_all(&EMPTY_SETTINGS).await.unwrap();
            socket
        };

        let endpoint =
            Endpoint { authority: "routers:1".parse().unwrap(), connect_timeout: CONNECT_ATTEMPT_TIME, tls: None };
        let causes = Causes::default();
        let both = async { tokio::join!(endpoint.connect_to_any(addresses, &causes), server) };
        let (connection, _socket) = timeout(Duration::from_secs(60), both).await.unwrap();
        assert!(connection.is_some());
        assert!(causes.describe().contains("refused"), "{}", causes.describe());
    }
}
