//! Limits the number of connections to a port, and closes connections of dead clients.
//!
//! A client that crashed or lost its network does not answer pings. The server then closes the connection with all its
//! streams and watches. A connection above the limit is closed at once, before anything is read from it. The client
//! then connects to another server or retries later.

use crate::log_rate_limiter::LogRateLimiters;
use crate::memory::ByteSize;
use crate::metric;
use crate::metrics::{Metrics, gauge};
use crate::pools::{ClientConnection, Pools};
use fulcrum_api::config::{ConfigError, Validate, duration, invalid};
use fulcrum_api::platform::Accepted;
use fulcrum_os::open_files;
use prometheus::IntCounter;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::transport::Server;

/// Maximum number of calls on one connection that the client may cancel before the server has accepted them. The limit
/// exists because each such call costs the server about 1 KiB of memory. Above the limit, h2 closes the connection with
/// all its calls (`too_many_resets`).
///
/// If a server stalls for some seconds, all calls that timed out meanwhile arrive already cancelled. h2's default limit
/// is 20, so h2 would mistake these calls for an attack.
const CANCELLED_BEFORE_ACCEPT_MAX: usize = 20_000;

/// Maximum number of concurrent calls on one connection. The client delays further calls. The client packages use one
/// connection, so this exceeds the watches and the waiting locks that a router accepts by default.
const CALLS_PER_CONNECTION: u32 = 20_000;
/// HTTP/2 window of a stream at a router or coordinator. A client can send this much before the server has memory for
/// its request.
pub const CLIENT_WINDOW_BYTES: u32 = 128 * 1024;
/// HTTP/2 window of a connection. It is the largest possible, because streams that wait for memory would otherwise use
/// it up and block the streams that have memory. The budget counts the windows of the waiting streams instead.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

fulcrum_api::declare_section! {
    /// Connection settings of a service: the section `connections`.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct ConnectionsConfig {
        /// Maximum number of concurrent connections to the port. Further ones are closed at once. The limit on open
        /// files can reduce this number.
        pub max: u32,
        /// Interval between HTTP/2 pings to the client.
        #[serde(with = "duration")]
        pub ping_every: Duration,
        /// Time for the client to answer a ping. Without an answer, the server closes the connection. It also closes
        /// one that does not start HTTP/2 within 10 s.
        #[serde(with = "duration")]
        pub pong_within: Duration,
    }
}

impl Default for ConnectionsConfig {
    fn default() -> Self {
        Self { max: 12_000, ping_every: Duration::from_secs(10), pong_within: Duration::from_secs(10) }
    }
}

impl Validate for ConnectionsConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        if self.max == 0 {
            return Err(invalid("connections.max", "with 0, no client can connect; use 1 or more"));
        }
        let times = [("connections.ping_every", self.ping_every), ("connections.pong_within", self.pong_within)];
        match times.into_iter().find(|(_, time)| time.is_zero()) {
            Some((key, _)) => Err(invalid(key, "must not be 0; use 1s or more")),
            None => Ok(()),
        }
    }
}

impl ConnectionsConfig {
    /// Returns a server builder with keepalive pings enabled. The server closes the connections of clients that do not
    /// answer the pings. A call that times out does not close its connection. `window_bytes` is the HTTP/2 window of
    /// one stream.
    #[must_use]
    pub fn server(&self, window_bytes: u32) -> Server {
        Server::builder()
            .max_concurrent_streams(Some(CALLS_PER_CONNECTION))
            .initial_stream_window_size(window_bytes)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_max_pending_accept_reset_streams(Some(CANCELLED_BEFORE_ACCEPT_MAX))
            .http2_keepalive_interval(Some(self.ping_every))
            .http2_keepalive_timeout(Some(self.pong_within))
    }
}

/// What a connection holds while it is open: a permit of the port, and its entry in the memory budget.
#[derive(Debug)]
pub struct ConnectionPermit {
    _permit: OwnedSemaphorePermit,
    pub(crate) client: Arc<ClientConnection>,
}

/// Connection limit and memory budget of one port.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    max: usize,
    permits: Arc<Semaphore>,
    refused: IntCounter,
    pools: Arc<Pools>,
    evicted: IntCounter,
    log_limiters: Arc<LogRateLimiters>,
}

impl ConnectionLimits {
    /// Creates the limits and their metrics. All calls of clients share `memory`.
    #[must_use]
    pub fn of(config: &ConnectionsConfig, memory: ByteSize, metrics: &Metrics) -> Self {
        let refused = metrics.add(metric!(
            "fulcrum_connections_refused_total",
            IntCounter,
            "Connections refused because the port was at connections.max or the process was low on open files."
        ));
        let evicted = metrics.add(metric!(
            "fulcrum_connections_evicted_total",
            IntCounter,
            "Connections closed because they held memory that other clients were waiting for."
        ));

        let pools = Pools::new(memory.bytes());
        let measured = pools.clone();
        metrics.gauge_read_by(
            metric!(
                "fulcrum_request_memory_bytes",
                IntGauge,
                "Memory that the calls of clients hold or have reserved."
            ),
            move || gauge(measured.used()),
        );

        // The limit on open files can allow fewer connections than the setting.
        let room = usize::try_from(open_files::for_connections()).unwrap_or(usize::MAX);
        let max = room.min(config.max as usize);
        Self { max, permits: Arc::new(Semaphore::new(max)), refused, pools, evicted, log_limiters: Arc::default() }
    }

    /// Takes a permit for a connection. Returns `None` if the port or the process has no room for it.
    pub(crate) fn try_admit(&self, connection: &Accepted) -> Option<ConnectionPermit> {
        let peer = connection.peer;
        if let Ok(permit) = self.permits.clone().try_acquire_owned()
            && connection.leaves_reserve
        {
            return Some(ConnectionPermit { _permit: permit, client: self.pools.connection(peer) });
        }

        self.refused.inc();
        if let Some(suppressed) = self.log_limiters.admits("connections") {
            tracing::warn!(
                %peer,
                max = self.max,
                open_files_limit = open_files::limit(),
                suppressed,
                "closed a new connection: the port is at its connection limit, or the process is low on file \
                 descriptors; close unused connections, or raise connections.max and the open file limit \
                 (ulimit -n)"
            );
        }
        None
    }

    /// Advances the time of the memory budget, and reports the connections that it evicts.
    pub(crate) fn tick(&self) {
        for peer in self.pools.tick() {
            self.evicted.inc();
            if let Some(suppressed) = self.log_limiters.admits("evictions") {
                tracing::warn!(
                    %peer,
                    suppressed,
                    "closed a connection that held too much memory for too long; its writes in flight may have been \
                     applied; check whether the client sends and reads promptly, or raise the setting `memory`"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listener::Health;
    use crate::tls::{accepted, connections};
    use fulcrum_api::task;
    use futures::StreamExt;
    use std::net::SocketAddr;
    use std::sync::mpsc;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tonic::Request;
    use tonic::service::Routes;
    use tonic::transport::Channel;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    /// Start of an HTTP/2 connection: the client's preface and an empty settings frame.
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00";
    const TIMEOUT: Duration = Duration::from_secs(20);

    async fn listening() -> (Box<TcpListener>, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        (Box::new(listener), address)
    }

    fn one() -> ConnectionsConfig {
        ConnectionsConfig { max: 1, ..ConnectionsConfig::default() }
    }

    #[tokio::test]
    async fn a_connection_above_the_limit_is_closed_and_counted() {
        let (listener, address) = listening().await;
        let limits = ConnectionLimits::of(&one(), crate::memory::REQUEST_MEMORY_MIN, &Metrics::new());
        let refused = limits.refused.clone();
        let mut incoming = std::pin::pin!(connections(accepted(listener, limits), None, 1));
        let _first = TcpStream::connect(address).await.unwrap();
        let held = incoming.next().await.unwrap().unwrap();
        let mut second = TcpStream::connect(address).await.unwrap();
        tokio::select! {
            _ = incoming.next() => panic!("a connection above the limit was accepted"),
            read = second.read_u8() => assert!(read.is_err(), "the server must send nothing"),
        }
        assert_eq!(refused.get(), 1);
        drop(held);
        let _third = TcpStream::connect(address).await.unwrap();
        let admitted = tokio::time::timeout(TIMEOUT, incoming.next()).await;
        assert!(admitted.unwrap().unwrap().is_ok(), "a closed connection must make room for another");
        assert_eq!(refused.get(), 1);
    }

    #[tokio::test]
    async fn a_connection_without_ping_responses_is_closed_and_makes_room() {
        let config = ConnectionsConfig {
            ping_every: Duration::from_millis(100),
            pong_within: Duration::from_millis(100),
            ..one()
        };
        let (listener, address) = listening().await;
        let limits = ConnectionLimits::of(&config, crate::memory::REQUEST_MEMORY_MIN, &Metrics::new());
        let (_health, service) = Health::serving(&[]).await;
        let incoming = connections(accepted(listener, limits.clone()), None, 1);
        let routes = Routes::new(service).prepare();
        task::spawn(config.server(crate::listener::CLIENT_WINDOW_BYTES).serve_with_incoming(routes, incoming));

        let mut dead = TcpStream::connect(address).await.unwrap();
        dead.write_all(PREFACE).await.unwrap();
        let mut received = Vec::new();
        let end = tokio::time::timeout(TIMEOUT, dead.read_to_end(&mut received)).await;
        let _ = end.expect("the connection must be closed");
        assert!(!received.is_empty(), "the server must first accept the connection");
        let freed = async {
            while limits.permits.available_permits() == 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, freed).await.expect("the closed connection must make room for another");
    }

    fn check() -> Request<HealthCheckRequest> {
        Request::new(HealthCheckRequest::default())
    }

    /// Starts a health service on its own thread and returns its address. A message on `stall` freezes the server, and
    /// the next message resumes it.
    fn serve_apart(stall: mpsc::Receiver<()>) -> SocketAddr {
        let (reported, address) = mpsc::channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async move {
                let (listener, address) = listening().await;
                reported.send(address).unwrap();
                let config = ConnectionsConfig::default();
                let limits = ConnectionLimits::of(&config, crate::memory::REQUEST_MEMORY_MIN, &Metrics::new());
                let (_health, service) = Health::serving(&[]).await;
                let incoming = connections(accepted(listener, limits), None, 1);
                let routes = Routes::new(service).prepare();
                let serving = task::spawn(
                    config.server(crate::listener::CLIENT_WINDOW_BYTES).serve_with_incoming(routes, incoming),
                );
                loop {
                    match stall.try_recv() {
                        Ok(()) => stall.recv().unwrap(),
                        Err(mpsc::TryRecvError::Empty) => tokio::time::sleep(Duration::from_millis(1)).await,
                        Err(mpsc::TryRecvError::Disconnected) => break,
                    }
                }
                serving.abort();
            });
        });
        address.recv().unwrap()
    }

    #[tokio::test]
    async fn timeouts_during_a_server_stall_do_not_close_the_connection() {
        let (stall, reported) = mpsc::channel();
        let address = serve_apart(reported);
        let channel = Channel::from_shared(format!("http://{address}")).unwrap();
        let mut client = HealthClient::new(channel.connect().await.unwrap());
        let mut watch = client.watch(check()).await.unwrap().into_inner();
        watch.next().await.unwrap().unwrap();

        stall.send(()).unwrap();
        for _ in 0..10 {
            let calls = (0..100).map(|_| {
                let mut client = client.clone();
                async move { tokio::time::timeout(Duration::from_millis(50), client.check(check())).await }
            });
            let answered = task::join_all(calls).await;
            assert!(answered.iter().any(Result::is_err), "the server did not stall");
        }
        stall.send(()).unwrap();
        let answer = tokio::time::timeout(TIMEOUT, client.check(check())).await;
        answer.expect("the server did not respond after the stall").expect("the connection must survive the stall");
        let more = tokio::time::timeout(Duration::from_millis(100), watch.next()).await;
        more.expect_err("an earlier call must continue");
    }

    #[test]
    fn settings_that_accept_no_connection_are_rejected() {
        assert_eq!(ConnectionsConfig::default().validate(), Ok(()));
        let refused = |change: fn(&mut ConnectionsConfig)| {
            let mut config = ConnectionsConfig::default();
            change(&mut config);
            config.validate().unwrap_err().to_string()
        };
        assert!(refused(|c| c.max = 0).contains("connections.max"));
        assert!(refused(|c| c.ping_every = Duration::ZERO).contains("connections.ping_every"));
        assert!(refused(|c| c.pong_within = Duration::ZERO).contains("connections.pong_within"));
    }
}
