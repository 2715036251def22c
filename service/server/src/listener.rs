//! The standard features of every gRPC port: the health service, reflection, typed errors for expired deadlines
//! ([`DeadlineLayer`]), connection limits ([`ConnectionLimits`]) and the memory budget ([`MemoryLayer`]).
//!
//! The health service reports each served API by name, and the whole process under the empty name, as the gRPC standard
//! requires. A service that stops reports `NOT_SERVING` under every name and ends all health watches. Otherwise these
//! endless streams would delay its shutdown.
//!
//! Reflection is available as `v1` and, for older tools, as `v1alpha`. It lists only the services of this port, but
//! describes the messages of all services.

mod connection_limits;
mod deadline_layer;
mod memory_layer;
mod preface;
mod retirement;
mod stream_messages;
mod trace_layer;

pub use connection_limits::{CLIENT_WINDOW_BYTES, ConnectionLimits, ConnectionPermit, ConnectionsConfig};
pub use deadline_layer::DeadlineLayer;
pub use memory_layer::MemoryLayer;
pub(crate) use preface::PREFACE_TIMEOUT;
pub use preface::PrefaceTimeout;
pub use retirement::{Retirement, RetirementPolicy, StreamEnd, end_retired_pipeline};
pub use stream_messages::{Batches, StreamMessages};

use crate::tls::{Acceptor, Connection, accepted, connections};
use anyhow::bail;
use fulcrum_api::platform::Listener;
use fulcrum_api::wire::DESCRIPTORS;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use std::io;
use std::pin::pin;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health as HealthApi, HealthServer};
use tonic_health::server::HealthReporter;
use tonic_reflection::server::{Builder, Error};
use trace_layer::TraceLayer;

/// The empty service name. In the gRPC health protocol, it stands for the whole process.
const WHOLE_PROCESS: &str = "";
const HEALTH: &str = "grpc.health.v1.Health";

/// A port that serves gRPC.
pub struct GrpcPort {
    /// The listening socket.
    pub listener: Box<dyn Listener>,
    /// Encrypts the connections, if it is set.
    pub acceptor: Option<Acceptor>,
    /// Timeouts of the connections.
    pub config: ConnectionsConfig,
    /// The connection limit and the memory budget.
    pub limits: ConnectionLimits,
    /// HTTP/2 window of one stream.
    pub window_bytes: u32,
    /// Without it, connections last until the port stops.
    pub retirement: Option<RetirementPolicy>,
}

impl GrpcPort {
    /// Serves `routes` with the standard features. Health checks and reflection list the services in `names`. When
    /// `stop` completes, the port rejects new calls, and this function returns after the last call in flight.
    ///
    /// # Errors
    /// The server has failed.
    pub async fn serve(
        self,
        routes: Routes,
        names: &'static [&'static str],
        stop: impl Future<Output = ()> + Send,
    ) -> anyhow::Result<()> {
        self.serve_on(&[Handle::current()], routes, names, stop.boxed()).await
    }

    /// Like [`Self::serve`], but assigns the connections to `runtimes` in turn.
    ///
    /// Each crate that awaits an `async fn` compiles its body. The boxes keep the whole HTTP/2 server in this crate.
    pub fn serve_on<'a>(
        self,
        runtimes: &'a [Handle],
        routes: Routes,
        names: &'static [&'static str],
        stop: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        self.run(runtimes, routes, names, stop).boxed()
    }

    async fn run(
        self,
        runtimes: &[Handle],
        routes: Routes,
        names: &'static [&'static str],
        stop: BoxFuture<'_, ()>,
    ) -> anyhow::Result<()> {
        let (health, health_service) = Health::serving(names).await;
        let routes = with_reflection(routes.add_service(health_service), names)?;
        let services = TraceLayer(DeadlineLayer::new(MemoryLayer::new(routes.prepare(), self.window_bytes)));

        let stopping = CancellationToken::new();
        let server = ConnectionServer {
            builder: self.config.server(self.window_bytes),
            services,
            policy: self.retirement,
            stopping: stopping.clone(),
        };

        // Each runtime takes its connections from a queue.
        let mut servers = JoinSet::new();
        let mut queues = Vec::new();
        for runtime in runtimes {
            // The limit of connections bounds this queue.
            let (queue, assigned) = mpsc::unbounded_channel();
            let incoming = connections(UnboundedReceiverStream::new(assigned), self.acceptor.clone(), runtimes.len());
            servers.spawn_on(server.clone().serve_all(incoming).boxed(), runtime);
            queues.push(queue);
        }

        // Distribute new connections round-robin until the port stops.
        let turns = futures::stream::iter((0..queues.len()).cycle());
        let assigning = accepted(self.listener, self.limits).zip(turns).for_each(|(connection, turn)| {
            // The send fails only if that server has ended, which the `select!` below reports.
            drop(queues[turn].send(connection));
            std::future::ready(())
        });
        tokio::select! {
            () = assigning => {}
            () = stop => {}
            Some(ended) = servers.join_next() => match ended {
                Ok(()) => bail!("a thread has stopped serving"),
                Err(error) => bail!("a thread has stopped serving: {error}"),
            },
        }

        health.report_stopped().await;
        stopping.cancel();
        drop(queues);
        while let Some(ended) = servers.join_next().await {
            ended?;
        }
        Ok(())
    }
}

/// Serves each connection with a server of its own, because tonic can shut down only a whole server.
#[derive(Clone)]
struct ConnectionServer {
    builder: Server,
    services: TraceLayer<DeadlineLayer<MemoryLayer<Routes>>>,
    policy: Option<RetirementPolicy>,
    stopping: CancellationToken,
}

impl ConnectionServer {
    /// Returns when `incoming` has ended, and all its connections have closed.
    async fn serve_all(self, incoming: impl Stream<Item = io::Result<Connection>>) {
        let tasks = TaskTracker::new();
        let mut incoming = pin!(incoming);
        while let Some(Ok(connection)) = incoming.next().await {
            tasks.spawn(self.clone().serve(Box::new(connection)).boxed());
        }
        tasks.close();
        tasks.wait().await;
    }

    async fn serve(self, mut connection: Box<Connection>) {
        let retirement = Retirement::new(self.policy.as_ref());
        let closed = connection.attach(retirement.clone());
        let (keep_open, incoming) = futures::channel::mpsc::unbounded();
        keep_open.unbounded_send(io::Result::Ok(*connection)).expect("the receiver exists");

        // The end of its incoming connections makes the server send the GOAWAY.
        let retire = async {
            let end = tokio::select! {
                () = retirement.until_due(self.policy) => StreamEnd::Retired,
                () = self.stopping.cancelled() => StreamEnd::Stopped,
                _ = closed => return drop(keep_open),
            };
            drop(keep_open);
            retirement.end_streams(end).await;
        };
        let serving = self.builder.serve_with_incoming_shutdown(self.services, incoming, std::future::pending());
        if let (Err(error), ()) = tokio::join!(Box::pin(serving), retire) {
            tracing::warn!(%error, "cannot serve a connection; its client must connect again");
        }
    }
}

/// Health status of the services on one port.
#[derive(Debug)]
pub(crate) struct Health {
    reporter: HealthReporter,
    services: &'static [&'static str],
}

impl Health {
    /// Reports all services as serving. Also returns the gRPC service that answers health checks.
    pub(crate) async fn serving(services: &'static [&'static str]) -> (Self, HealthServer<impl HealthApi>) {
        let (reporter, server) = tonic_health::server::health_reporter();
        for name in services {
            reporter.set_service_status(name, ServingStatus::Serving).await;
        }
        (Self { reporter, services }, server)
    }

    /// Reports all services as not serving, and ends the health watches.
    async fn report_stopped(mut self) {
        for name in self.services.iter().chain([&WHOLE_PROCESS]) {
            self.reporter.set_service_status(name, ServingStatus::NotServing).await;
            // Clearing the status ends the watches after they have delivered `NOT_SERVING`. The status is then set
            // again for later health checks.
            self.reporter.clear_service_status(name).await;
            self.reporter.set_service_status(name, ServingStatus::NotServing).await;
        }
    }
}

/// Adds the reflection services in both versions. They list these `services`. Fails if the compiled descriptors are
/// invalid.
fn with_reflection(routes: Routes, services: &[&str]) -> Result<Routes, Error> {
    let builder_for = |own: &str| {
        let described = Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
        let listed = services.iter().copied().chain([HEALTH, own]);
        listed.fold(described, Builder::with_service_name)
    };
    Ok(routes
        .add_service(builder_for("grpc.reflection.v1.ServerReflection").build_v1()?)
        .add_service(builder_for("grpc.reflection.v1alpha.ServerReflection").build_v1alpha()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::task;
    use tonic::{Code, Request};
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_check_response::ServingStatus as OnWire;

    #[tokio::test]
    async fn health_watches_report_a_stopping_service_and_end() {
        // Start a real server, because the health service can be called only over a connection.
        let (health, server) = Health::serving(&["fulcrum.v1.Kv"]).await;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let serving = tonic::transport::Server::builder().add_service(server);
        task::spawn(serving.serve_with_incoming(incoming));
        let channel = tonic::transport::Channel::from_shared(format!("http://{address}")).unwrap();
        let mut client = tonic_health::pb::health_client::HealthClient::new(channel.connect_lazy());

        let asked = |service: &str| Request::new(HealthCheckRequest { service: service.into() });
        let mut watches = Vec::new();
        for name in ["fulcrum.v1.Kv", ""] {
            let mut watch = client.watch(asked(name)).await.unwrap().into_inner();
            assert_eq!(watch.next().await.unwrap().unwrap().status(), OnWire::Serving);
            watches.push(watch);
        }
        let unknown = client.check(asked("fulcrum.v1.Other")).await.unwrap_err();
        assert_eq!(unknown.code(), Code::NotFound);

        health.report_stopped().await;
        for mut watch in watches {
            assert_eq!(watch.next().await.unwrap().unwrap().status(), OnWire::NotServing);
            assert!(watch.next().await.is_none(), "the watch must end");
        }
        let after = client.check(asked("")).await.unwrap().into_inner();
        assert_eq!(after.status(), OnWire::NotServing);
    }

    #[test]
    fn reflection_accepts_the_descriptors_in_both_versions() {
        assert!(with_reflection(Routes::default(), &["fulcrum.v1.Kv"]).is_ok());
    }
}
