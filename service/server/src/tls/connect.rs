//! Outgoing connections. The settings alone decide whether they are encrypted: there is no fallback to plain text.

use super::config::Transition;
use super::live::Tls;
use fulcrum_api::error::{Unreachable, chain_of};
use fulcrum_api::platform::Socket;
use fulcrum_api::sockets;
use fulcrum_api::tls::{EncryptedStream, handshake};
use futures::future::BoxFuture;
use http::uri::{Authority, Uri};
use hyper_util::rt::TokioIo;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::DuplexStream;
use tokio::sync::oneshot;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint};

/// Replaces TCP for the outgoing connections of a service. A cluster in one process uses it to simulate distance.
pub trait Detour: Debug + Send + Sync {
    /// Opens a connection to `address`, which has the form `host:port`.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<DuplexStream>>;
}

impl PartialEq for dyn Detour {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::addr_eq(self, other)
    }
}

impl Eq for dyn Detour {}

/// Opens a service's connections to other processes of the cluster. `Dialer::default` opens unencrypted connections.
#[derive(Clone, Default)]
pub struct Dialer {
    tls: Option<Arc<Tls>>,
    detour: Option<Arc<dyn Detour>>,
}

impl Dialer {
    /// Returns [`Self::lazy`] as a function, for code that does not know this type.
    #[must_use]
    pub fn to_function(&self) -> Arc<dyn Fn(&Endpoint) -> Channel + Send + Sync> {
        let dialer = self.clone();
        Arc::new(move |endpoint| dialer.lazy(endpoint))
    }

    /// Uses TLS if `tls` is set, except in the first step of a transition, in which other processes may lack TLS.
    #[must_use]
    pub fn of(tls: Option<&Arc<Tls>>) -> Self {
        Self { tls: tls.filter(|tls| tls.config.transition != Transition::Accept).cloned(), detour: None }
    }

    /// Opens unencrypted connections through `detour`, if it is set. TLS connections never use it.
    #[must_use]
    pub fn through(self, detour: Option<Arc<dyn Detour>>) -> Self {
        Self { detour, ..self }
    }

    /// Returns a channel that connects on first use and reconnects after failures.
    #[must_use]
    pub fn lazy(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(Connector { dialer: self.clone(), first_read: None })
    }

    /// Connects at once. With TLS, also waits until the server has sent its first data.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn now(&self, endpoint: &Endpoint) -> Result<Channel, Unreachable> {
        let describe = |error: tonic::transport::Error| Unreachable(chain_of(error.to_string(), &error));
        let (first_read, outcome) = oneshot::channel();
        let connector = Connector { dialer: self.clone(), first_read: Some(first_read) };
        let channel = endpoint.connect_with_connector(connector).await.map_err(describe)?;
        if self.tls.is_none() {
            return Ok(channel);
        }

        // This wait ends even if the server stays silent, because HTTP/2 keepalive closes such a connection.
        match outcome.await {
            Ok(outcome) => outcome.map(|()| channel),
            Err(_) => Err(Unreachable::new("the server closed the connection before it sent anything")),
        }
    }
}

/// Opens the connections of a channel.
struct Connector {
    dialer: Dialer,
    /// Receives the outcome of the first read on the channel's first connection, if that is encrypted.
    first_read: Option<oneshot::Sender<Result<(), Unreachable>>>,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Socket>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<Socket>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, address: Uri) -> Self::Future {
        let Dialer { tls, detour } = self.dialer.clone();
        let waiter = self.first_read.take();
        Box::pin(async move {
            let socket: Socket = match (tls, detour) {
                (Some(tls), _) => Box::new(dial(&tls, &address, waiter).await?),
                (None, Some(detour)) => {
                    Box::new(detour.connect(address.authority().map_or("", Authority::as_str)).await?)
                }
                (None, None) => sockets::connect((host_of(&address), address.port_u16().unwrap_or(80))).await?,
            };
            Ok(TokioIo::new(socket))
        })
    }
}

/// The host, without the brackets of an IPv6 address.
fn host_of(address: &Uri) -> &str {
    address.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']')
}

async fn dial(
    tls: &Arc<Tls>,
    address: &Uri,
    waiter: Option<oneshot::Sender<Result<(), Unreachable>>>,
) -> io::Result<EncryptedStream> {
    let host = host_of(address);
    let name = tls.server_name(host).map_err(io::Error::other)?;
    let stream = sockets::connect((host, address.port_u16().unwrap_or(443))).await?;

    // In TLS 1.3, a client learns only from its first read that the server has rejected its certificate.
    let authority = address.authority().map(ToString::to_string).unwrap_or_default();
    let logger = tls.clone();
    let logged_address = authority.clone();
    let on_first_read = move |outcome: Result<(), Unreachable>| {
        if let Err(reason) = &outcome {
            logger.log_failure(&logged_address, reason);
        }
        // Only `Dialer::now` waits for this outcome, so there is usually no receiver.
        if let Some(waiter) = waiter {
            let _ = waiter.send(outcome);
        }
    };
    handshake(tls.client(), name, stream, on_first_read).await.map_err(|reason| {
        tls.log_failure(&authority, &reason);
        io::Error::other(reason)
    })
}

impl Tls {
    /// Logs a failed connection attempt. Channels retry constantly, so the log lines are rate-limited.
    fn log_failure(&self, address: &str, reason: &Unreachable) {
        if self.dialling.admits("dialling").is_some() {
            tracing::warn!(%address, %reason, "cannot connect to another process of the cluster; retrying");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listener::{ConnectionLimits, ConnectionsConfig, Health};
    use crate::metrics::Metrics;
    use crate::tls::{Port, TlsConfig, accepted, connections};
    use fulcrum_api::task;
    use fulcrum_test_support::certificates::{Authority, Holds};
    use tonic::service::Routes;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    /// Returns the `Tls` of a process whose certificate contains the DNS name `role`.
    fn process(authority: &Authority, role: &str) -> Arc<Tls> {
        process_in(Transition::Off, authority, role)
    }

    fn process_in(transition: Transition, authority: &Authority, role: &str) -> Arc<Tls> {
        let own = authority.sign(role, &[role, "127.0.0.1"], Holds::Now);
        let (cert, key, ca) = (Some(own.certificate), Some(own.key), Some(authority.file()));
        let config = TlsConfig { cert, key, ca, transition, service_name: role.to_owned(), ..TlsConfig::default() };
        Tls::open(&config, &Metrics::new()).unwrap().unwrap()
    }

    /// Runs a server that accepts every client with a CA-signed certificate. Returns its endpoint.
    async fn serving(tls: Option<&Arc<Tls>>) -> Endpoint {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let config = ConnectionsConfig::default();
        let limits = ConnectionLimits::of(&config, crate::memory::REQUEST_MEMORY_MIN, &Metrics::new());
        let (_health, service) = Health::serving(&[]).await;
        let incoming = connections(accepted(Box::new(listener), limits), tls.map(|tls| tls.acceptor(Port::Clients)), 1);
        let routes = Routes::new(service).prepare();
        task::spawn(config.server(crate::listener::CLIENT_WINDOW_BYTES).serve_with_incoming(routes, incoming));
        endpoint
    }

    #[tokio::test]
    async fn processes_in_neighbouring_steps_of_a_transition_reach_each_other() {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::new(folder.path());
        let steps = [None, Some(Transition::Accept), Some(Transition::Connect), Some(Transition::Off)];
        let process = |step: Option<Transition>| step.map(|step| process_in(step, &authority, "fulcrum-service"));

        let mut outcomes = Vec::new();
        for caller in steps.map(process) {
            let mut row = Vec::new();
            for server in steps.map(process) {
                let channel = Dialer::of(caller.as_ref()).lazy(&serving(server.as_ref()).await);
                let answer = HealthClient::new(channel).check(HealthCheckRequest::default()).await;
                row.push(match (answer, server.map(|server| server.peers().plain_text_addresses)) {
                    (Err(_), _) => "fails",
                    (Ok(_), Some(listed)) if listed == ["127.0.0.1"] => "listed",
                    (Ok(_), _) => "works",
                });
            }
            outcomes.push(row.join(" "));
        }
        let plain = "works listed listed fails";
        let encrypted = "fails works works works";
        assert_eq!(outcomes, [plain, plain, encrypted, encrypted]);
    }

    #[tokio::test]
    async fn a_server_without_the_service_name_in_its_certificate_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::new(folder.path());
        let own = process(&authority, "fulcrum-service");
        let dialer = Dialer::of(Some(&own));
        let peer = serving(Some(&process(&authority, "fulcrum-service"))).await;
        dialer.now(&peer).await.unwrap();
        let stranger = serving(Some(&process(&authority, "another-service"))).await;
        let refused = dialer.now(&stranger).await.map(drop).unwrap_err();
        assert!(refused.0.contains("tls.service_name"), "{refused}");
    }
}
