//! Accepts connections to a service and performs the TLS handshake if TLS is configured.
//!
//! Handshakes run concurrently, with a time limit of 5 s. A silent client cannot block others. The serving threads
//! share a limit of 512 handshakes equally. A thread at its limit drops its oldest one for each new one. A rejected
//! client receives only a TLS alert. During a transition, the client's first byte tells TLS from plain text.
//!
//! One thread runs [`accepted`], which enforces the connection limit. Each serving thread passes its share of the
//! sockets to [`connections`], which runs the handshakes and yields a [`Connection`] for tonic.

use super::live::Tls;
use super::material::Port;
use super::peers::ListedPeer;
use super::role::{ConnectionInfo, PeerRole};
use crate::listener::{ConnectionLimits, ConnectionPermit, PREFACE_TIMEOUT, PrefaceTimeout, Retirement};
use crate::pools::TICK;
use fulcrum_api::platform::{Accepted, Listener, Socket};
use fulcrum_api::tls::explain::{self, CROWDED_OUT, TOO_SLOW};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Interval, MissedTickBehavior};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tonic::transport::server::Connected;

/// Time limit for a TLS handshake. It needs two round trips, which can take seconds on a bad link or a busy machine.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent handshakes. Each uses about 20 KiB.
const HANDSHAKES_MAX: usize = 512;
/// Time for a rejected client to read the alert and close the connection.
const ALERT_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of reads while draining the socket of a rejected client.
const ALERT_READS_MAX: usize = 64;
/// The first byte of a TLS handshake (RFC 8446, section 5.1). No HTTP request begins with it.
const HANDSHAKE_RECORD: u8 = 22;
const PAUSE_AFTER_ACCEPT_ERROR: Duration = Duration::from_millis(20);

/// Performs the TLS handshakes of a port.
#[derive(Clone)]
pub struct Acceptor {
    tls: Arc<Tls>,
    port: Port,
}

impl Tls {
    /// Returns the TLS acceptor for a port of this service.
    #[must_use]
    pub fn acceptor(self: &Arc<Self>, port: Port) -> Acceptor {
        Acceptor { tls: self.clone(), port }
    }

    /// Returns the TLS acceptor for the metrics port, if `tls.metrics` is set.
    #[must_use]
    pub fn of_metrics(self: &Arc<Self>) -> Option<Acceptor> {
        self.config.metrics.then(|| self.acceptor(Port::Metrics))
    }
}

/// A socket that is ready for HTTP.
pub(crate) struct Negotiated {
    pub(crate) transport: Transport,
    role: PeerRole,
    /// Keep it as long as the transport.
    pub(crate) listed: Option<ListedPeer>,
}

impl Negotiated {
    /// A socket of a port without TLS.
    pub(crate) fn plain(stream: Socket) -> Self {
        Self { transport: Either::Left(stream), role: PeerRole::Unencrypted, listed: None }
    }
}

impl Acceptor {
    /// Sets up encryption, unless a transition lets the client do without. The client's certificate determines its
    /// role. Returns `None` if the client is rejected.
    pub(crate) async fn negotiate(&self, mut stream: Socket, peer: SocketAddr) -> Option<Negotiated> {
        if self.tls.config.is_in_transition() {
            // Later reads bypass a buffer of one byte.
            let mut buffered = BufReader::with_capacity(1, stream);
            let first = *tokio::time::timeout(PREFACE_TIMEOUT, buffered.fill_buf()).await.ok()?.ok()?.first()?;
            stream = Box::new(buffered);
            if first != HANDSHAKE_RECORD {
                return Some(Negotiated {
                    listed: Some(self.tls.peers.add_plain_text(peer)),
                    ..Negotiated::plain(stream)
                });
            }
        }

        let stream = self.handshake(stream, peer).await?;
        let certificates = stream.get_ref().1.peer_certificates();
        let role = self.tls.role().role_of_peer(certificates);
        let listed = match (role, certificates) {
            (PeerRole::Client, Some([own, ..])) => self.tls.peers.add_client(peer, own),
            _ => None,
        };
        Some(Negotiated { transport: Either::Right(stream), role, listed })
    }

    /// Performs a handshake. If it fails, counts and logs the reason and returns `None`.
    async fn handshake(&self, stream: Socket, peer: SocketAddr) -> Option<Box<TlsStream<Socket>>> {
        let acceptor = TlsAcceptor::from(self.tls.server(self.port));
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream).into_fallible()).await {
            Ok(Ok(stream)) => Some(Box::new(stream)),
            Ok(Err((error, stream))) => {
                self.tls.handshake_failures.record(peer, explain::handshake_failure(&error), &error);
                // The connection closes whether or not the client reads the alert.
                let _ = tokio::time::timeout(ALERT_READ_TIMEOUT, await_alert_read(stream)).await;
                None
            }
            Err(late) => {
                self.tls.handshake_failures.record(peer, TOO_SLOW, &late);
                None
            }
        }
    }
}

/// Drains the socket of a rejected client, so that the client can read the TLS alert. Clients send data before they
/// learn of the rejection. Closing a socket with unread data resets the connection, and the client would then lose the
/// alert.
async fn await_alert_read(mut stream: Socket) -> io::Result<()> {
    stream.shutdown().await?;
    let mut unread = [0; 1024];
    for _ in 0..ALERT_READS_MAX {
        if stream.read(&mut unread).await? == 0 {
            break;
        }
    }
    Ok(())
}

/// A plain or an encrypted socket.
type Transport = Either<Socket, Box<TlsStream<Socket>>>;

/// A connection to a gRPC port, after its handshake if it is encrypted.
pub struct Connection {
    socket: PrefaceTimeout<Transport>,
    peer: SocketAddr,
    role: PeerRole,
    _listed: Option<ListedPeer>,
    permit: ConnectionPermit,
    retirement: Retirement,
    /// Dropping it reports that the connection has closed.
    _open: Option<oneshot::Sender<()>>,
}

/// A handshake in flight.
struct Handshake {
    peer: SocketAddr,
    task: AbortHandle,
}

/// A connection within the limit of its port.
pub(crate) struct AcceptedSocket {
    accepted: Accepted,
    permit: ConnectionPermit,
}

/// Returns a stream of accepted connections, up to the connection limit. The stream also drives the memory budget.
pub(crate) fn accepted(listener: Box<dyn Listener>, limits: ConnectionLimits) -> impl Stream<Item = AcceptedSocket> {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    futures::stream::unfold((listener, limits, ticks), |(listener, limits, mut ticks)| async {
        let accepted = accept(&*listener, &limits, &mut ticks).await;
        Some((accepted, (listener, limits, ticks)))
    })
}

/// Waits for a connection within the limit. Meanwhile, advances the time of the memory budget on each tick.
async fn accept(listener: &dyn Listener, limits: &ConnectionLimits, ticks: &mut Interval) -> AcceptedSocket {
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(accepted) => if let Some(permit) = limits.try_admit(&accepted) {
                    return AcceptedSocket { accepted, permit };
                },
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection; retrying");
                    tokio::time::sleep(PAUSE_AFTER_ACCEPT_ERROR).await;
                }
            },
            _ = ticks.tick() => limits.tick(),
        }
    }
}

/// Turns the accepted sockets of one thread into connections.
struct Handshaker {
    accepted: BoxStream<'static, AcceptedSocket>,
    acceptor: Option<Acceptor>,
    handshakes: JoinSet<Option<Connection>>,
    handshakes_max: usize,
    /// The handshakes, oldest first. Completed ones are removed later.
    oldest_first: VecDeque<Handshake>,
}

/// Returns the connections of one of `threads` threads, encrypted if `acceptor` is set. A connection fails if its client
/// does not send the HTTP/2 preface in time. The end of either stream cancels the TLS handshakes in flight.
pub(crate) fn connections(
    accepted: impl Stream<Item = AcceptedSocket> + Send + 'static,
    acceptor: Option<Acceptor>,
    threads: usize,
) -> impl Stream<Item = io::Result<Connection>> {
    let handshakes_max = HANDSHAKES_MAX.div_ceil(threads);
    let handshaker = Handshaker {
        accepted: accepted.boxed(),
        acceptor,
        handshakes: JoinSet::new(),
        handshakes_max,
        oldest_first: VecDeque::new(),
    };
    futures::stream::unfold(handshaker, |mut handshaker| async {
        let connection = handshaker.next().await?;
        Some((Ok(connection), handshaker))
    })
}

impl Handshaker {
    /// Returns the next connection that is ready for HTTP/2. Returns `None` when the listener has stopped.
    async fn next(&mut self) -> Option<Connection> {
        loop {
            tokio::select! {
                accepted = self.accepted.next() => {
                    let AcceptedSocket { accepted: Accepted { peer, open, .. }, permit } = accepted?;
                    let Ok(stream) = open() else { continue };
                    match self.acceptor.clone() {
                        None => return Some(Connection::new(Negotiated::plain(stream), peer, permit)),
                        Some(acceptor) => self.spawn_handshake(acceptor, stream, peer, permit),
                    }
                }
                Some(completed) = self.handshakes.join_next() => if let Ok(Some(connection)) = completed {
                    return Some(connection);
                },
            }
        }
    }

    /// Starts a handshake in a task of its own.
    fn spawn_handshake(&mut self, acceptor: Acceptor, stream: Socket, peer: SocketAddr, permit: ConnectionPermit) {
        self.make_room(&acceptor);
        let handshake = async move { Some(Connection::new(acceptor.negotiate(stream, peer).await?, peer, permit)) };
        let task = self.handshakes.spawn(handshake);
        self.oldest_first.push_back(Handshake { peer, task });
    }

    /// Forgets the completed handshakes at the front. At the limit, drops the oldest one in flight.
    fn make_room(&mut self, acceptor: &Acceptor) {
        while self.oldest_first.front().is_some_and(|oldest| oldest.task.is_finished()) {
            self.oldest_first.pop_front();
        }
        if self.handshakes.len() < self.handshakes_max {
            return;
        }

        if let Some(oldest) = self.oldest_first.pop_front() {
            oldest.task.abort();
            acceptor.tls.handshake_failures.record(oldest.peer, CROWDED_OUT, &"dropped in favour of a newer handshake");
        }
    }
}

impl Connection {
    fn new(Negotiated { transport, role, listed }: Negotiated, peer: SocketAddr, permit: ConnectionPermit) -> Self {
        let socket = PrefaceTimeout::new(transport);
        Self { socket, peer, role, _listed: listed, permit, retirement: Retirement::default(), _open: None }
    }

    /// Shows `retirement` to the calls of this connection. The result completes when the connection has closed.
    pub(crate) fn attach(&mut self, retirement: Retirement) -> oneshot::Receiver<()> {
        let (open, closed) = oneshot::channel();
        self.retirement = retirement;
        self._open = Some(open);
        closed
    }

    /// Fails if the memory budget has evicted the connection.
    fn check_eviction(&self, cx: &Context<'_>) -> io::Result<()> {
        if self.permit.client.must_close(cx.waker()) { Err(io::ErrorKind::OutOfMemory.into()) } else { Ok(()) }
    }

    /// The socket for a write, unless the connection was evicted.
    fn writer(self: Pin<&mut Self>, cx: &Context<'_>) -> io::Result<Pin<&mut Transport>> {
        self.check_eviction(cx)?;
        Ok(Pin::new(&mut self.get_mut().socket.connection))
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        ConnectionInfo {
            peer: Some(self.peer),
            role: self.role,
            client: Some(self.permit.client.clone()),
            retirement: self.retirement.clone(),
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_eviction(cx)?;
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writer(cx)?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer(cx)?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.connection.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer(cx)?.poll_shutdown(cx)
    }
}
