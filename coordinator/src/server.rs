//! A stand-alone coordinator with its own thread, listener and view of the cluster.
//! A router serves the same API in its own process.

use crate::config::CoordinatorConfig;
use crate::coordinator::{Bounds, Coordinator};
use crate::metrics::Metrics;
use crate::service::TransactionsService;
use fulcrum_api::Clock;
use fulcrum_api::routing::RoutingTable;
use fulcrum_api::wire::v1::transactions_server::TransactionsServer;
use fulcrum_metadata::StartError;
use fulcrum_metadata::{ClusterStore, StoreError};
use fulcrum_server::audit::Audit;
use fulcrum_server::auth::{AuthenticationCheck, Guard};
use fulcrum_server::lifecycle::{Lifecycle, ServiceThread};
use fulcrum_server::listener::{self, CLIENT_WINDOW_BYTES, ConnectionLimits, DeadlineLayer, Health, MemoryLayer};
use fulcrum_server::memory;
use fulcrum_server::metrics::Metrics as Registry;
use fulcrum_server::metrics_server::MetricsServer;
use fulcrum_server::routing::{Backends, ClusterClock, StreamedGroupClient, follow};
use fulcrum_server::tls::{Dialer, Port, Tls, connections};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tonic::server::NamedService;
use tonic::service::Routes;

/// Time allowed for calls in flight to finish during shutdown. The groups then finish the remaining transactions.
const DRAIN: Duration = Duration::from_secs(5);
const SERVICES: &[&str] = &[TransactionsServer::<TransactionsService>::NAME];

/// A running stand-alone coordinator. It stops on [`Self::shutdown`], or when dropped.
pub struct RunningCoordinator {
    address: SocketAddr,
    metrics_server: Option<MetricsServer>,
    lifecycle: Lifecycle,
    stop: Option<oneshot::Sender<()>>,
    thread: ServiceThread,
}

/// The values that move to the coordinator's thread when it starts.
struct CoordinatorParts {
    config: CoordinatorConfig,
    store: ClusterStore,
    table: Arc<RoutingTable>,
    clock: Arc<dyn Clock>,
    metrics: Metrics,
    guard: Arc<Guard>,
    audit: Audit,
    lifecycle: Lifecycle,
    tls: Option<Arc<Tls>>,
    limits: ConnectionLimits,
}

impl RunningCoordinator {
    /// Starts a coordinator. Returns once it listens and has the cluster map.
    ///
    /// # Errors
    /// The configuration is invalid, the port is in use, or the metadata store cannot be read.
    pub async fn start(
        config: CoordinatorConfig,
        store: ClusterStore,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, StartError> {
        let registry = Registry::new();
        let tls = Tls::open(&config.tls, &registry)?;
        let (map, tokens) = store.load_at_start().await.map_err(|error| no_metadata(&error))?;
        let metrics = Metrics::new(&registry);
        fulcrum_server::metrics::register_metadata(store.untyped(), &registry);
        let guard = Guard::open(&config.auth, clock.clone(), &registry)?;
        guard.learn(&tokens);
        guard.warn_if_open(config.listen);
        let audit = Audit::open(&config.audit, clock.clone())?;
        let cannot = |error| StartError::bind("the coordinator", config.listen, error);
        let listener = std::net::TcpListener::bind(config.listen).map_err(cannot)?;
        let address = listener.local_addr().map_err(cannot)?;
        listener.set_nonblocking(true).map_err(cannot)?;
        let lifecycle = Lifecycle::of("coordinator");
        let (scraped, ready) = (registry.registry().clone(), lifecycle.readiness());
        let metrics_server = MetricsServer::start_if(config.metrics_listen, tls.as_ref(), scraped, ready).await?;
        let limits = ConnectionLimits::of(&config.connections, memory::for_requests(config.memory), &registry);
        let parts = CoordinatorParts {
            config,
            store,
            table: Arc::new(RoutingTable::new(map)),
            clock,
            metrics,
            guard,
            audit,
            lifecycle: lifecycle.clone(),
            tls,
            limits,
        };
        let (stop, stopped) = oneshot::channel();
        let thread = ServiceThread::start("fulcrum-coordinator".into(), move || run(parts, listener, stopped))?;
        Ok(Self { address, metrics_server, lifecycle, stop: Some(stop), thread })
    }

    /// The listen address for clients.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The listen address of `/metrics`, if it is served.
    #[must_use]
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics_server.as_ref().map(MetricsServer::address)
    }

    /// Waits until the coordinator has ended.
    ///
    /// # Errors
    /// The failure that stopped the coordinator. The caller should restart the coordinator.
    pub async fn ended(&self) -> Result<(), String> {
        self.thread.ended().await
    }

    /// Stops the coordinator and waits for its thread to end. The coordinator reports itself as not ready and accepts
    /// no more requests. It keeps serving the requests in flight for up to 5 s.
    pub fn shutdown(mut self) {
        self.stop();
    }

    fn stop(&mut self) {
        self.lifecycle.stops();
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
        self.thread.join();
    }
}

impl Drop for RunningCoordinator {
    fn drop(&mut self) {
        self.stop();
    }
}

fn no_metadata(error: &StoreError) -> StartError {
    StartError::Config(format!("cannot read the cluster map from the metadata store: {error}"))
}

/// Runs the coordinator until it stops. Returns an error if it stopped because of a failure.
fn run(parts: CoordinatorParts, listener: std::net::TcpListener, stopped: oneshot::Receiver<()>) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the coordinator's runtime: {error}"))?;
    runtime.block_on(async {
        let guard = parts.guard.clone();
        tokio::spawn(guard.clone().end_expired());
        tokio::spawn(follow(parts.store.clone(), parts.table.clone(), Some(guard), |_| {}));
        let lifecycle = parts.lifecycle.clone();
        let served = serve(parts, listener, stopped).await;
        lifecycle.stops();
        served.map_err(|error| {
            tracing::error!(%error, "the coordinator stopped after an error");
            format!("the coordinator's gRPC server failed: {error}; restart the coordinator")
        })
    })
}

async fn serve(
    parts: CoordinatorParts,
    listener: std::net::TcpListener,
    stopped: oneshot::Receiver<()>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let backends = Backends::new(Dialer::of(parts.tls.as_ref()), parts.guard.to_show());
    let clock = ClusterClock::new(parts.clock);
    tokio::spawn(clock.clone().follow(parts.table.clone(), backends.clone()));
    let groups = Arc::new(StreamedGroupClient::new(parts.table.clone(), backends));
    let bounds = Bounds { transactions_max: parts.config.transactions_max as usize };
    let coordinator = Coordinator::start(groups, parts.table, clock.clone(), bounds, parts.metrics);
    let transactions =
        TransactionsService::new(coordinator, parts.audit, parts.config.default_deadline, parts.lifecycle.clone());
    let (health, health_service) = Health::serving(SERVICES).await;
    let (reflection, older_reflection) = listener::reflection(SERVICES)?;
    let acceptor = parts.tls.map(|tls| tls.acceptor(Port::Services));
    let incoming = connections(TcpListener::from_std(listener)?, acceptor, parts.limits);
    let (drain, draining) = oneshot::channel::<()>();
    let services = Routes::new(health_service)
        .add_service(reflection)
        .add_service(older_reflection)
        .add_service(AuthenticationCheck::for_clients(&parts.guard, transactions.into_server()));
    let server = parts.config.connections.server(CLIENT_WINDOW_BYTES);
    let services = DeadlineLayer::new(MemoryLayer::new(services.prepare(), CLIENT_WINDOW_BYTES));
    let serving = server.serve_with_incoming_shutdown(services, incoming, async {
        let _ = draining.await;
    });
    let stop = async {
        let _ = stopped.await;
        health.stops().await;
        let _ = drain.send(());
        tokio::time::sleep(DRAIN).await;
        tracing::warn!("shutdown timeout expired; aborting the calls that are still in flight");
    };
    clock.refreshed().await;
    parts.lifecycle.serves();
    tokio::select! {
        served = serving => served?,
        () = stop => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::SystemClock;
    use fulcrum_api::wire::batch::TransactionPipelineRequest;
    use fulcrum_api::wire::status::{error_from_status, error_from_wire};
    use fulcrum_api::wire::v1;
    use fulcrum_api::wire::v1::transaction_answer::Answer;
    use fulcrum_api::wire::v1::transaction_call::Call;
    use fulcrum_api::wire::v1::transactions_client::TransactionsClient;
    use fulcrum_cluster::ClusterId;
    use fulcrum_cluster::limits::MAX_BATCH_OPS;
    use fulcrum_metadata::EmbeddedMetadata;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tokio_stream::StreamExt;
    use tonic::Status;
    use tonic::transport::Channel;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::health_client::HealthClient;

    async fn get(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let head = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_coordinator_serves_requests_reports_its_health_and_stops() {
        let store = store().await;
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let config = CoordinatorConfig { listen: any, metrics_listen: Some(any), ..CoordinatorConfig::default() };
        let start = |config| RunningCoordinator::start(config, store.clone(), Arc::new(SystemClock));
        let running = start(config.clone()).await.unwrap();
        let taken = CoordinatorConfig { listen: running.address(), ..config };
        let refused = start(taken).await.err().unwrap();
        assert!(matches!(refused, StartError::PortInUse { .. }), "{refused}");

        let url = format!("http://{}", running.address());
        let channel = Channel::from_shared(url.clone()).unwrap().connect().await.unwrap();
        let mut health = HealthClient::new(channel);
        let service = "fulcrum.v1.Transactions".to_owned();
        let checked = health.check(HealthCheckRequest { service }).await.unwrap();
        assert_eq!(checked.into_inner().status(), ServingStatus::Serving);
        let mut transactions = TransactionsClient::connect(url.clone()).await.unwrap();
        let list = transactions.list_in_doubt(v1::ListInDoubtRequest::default()).await;
        assert_eq!(list.unwrap().into_inner(), v1::ListInDoubtResponse::default());
        let nameless = transactions.commit(v1::CommitRequest::default()).await.unwrap_err();
        assert_eq!(error_from_status(&nameless).code(), "INVALID");

        let at = running.metrics_address().unwrap();
        assert!(get(at, "/metrics").await.contains("\nfulcrum_coordinator_calls_in_flight 0\n"));
        assert!(get(at, "/readyz").await.starts_with("HTTP/1.1 200"));
        tokio::task::spawn_blocking(move || running.shutdown()).await.unwrap();
        assert!(TransactionsClient::connect(url).await.is_err(), "the coordinator still accepts connections");
    }

    async fn store() -> ClusterStore {
        let id = ClusterId::new("test").unwrap();
        let metadata = EmbeddedMetadata::in_memory(id.clone(), Arc::new(SystemClock));
        ClusterStore::open(Arc::new(metadata), id).await.unwrap()
    }

    async fn connected() -> (RunningCoordinator, TransactionsClient<Channel>) {
        let config = CoordinatorConfig {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            metrics_listen: None,
            ..CoordinatorConfig::default()
        };
        let running = RunningCoordinator::start(config, store().await, Arc::new(SystemClock)).await.unwrap();
        let url = format!("http://{}", running.address());
        let transactions = TransactionsClient::connect(url).await.unwrap();
        (running, transactions)
    }

    fn call(id: u64, call: Option<Call>) -> v1::TransactionCall {
        v1::TransactionCall { id, call, deadline_ms: 500, trace: Default::default() }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_call_of_a_pipeline_gets_its_own_response() {
        let (running, mut transactions) = connected().await;

        let (read, commit) = (v1::TransactionReadRequest::default(), v1::CommitRequest::default());
        // First send the two requests as unary calls and record their errors. The stream must return the same errors
        // for these requests.
        let message = |status: Status| error_from_status(&status).to_string();
        let read_alone = message(transactions.read(read.clone()).await.unwrap_err());
        let commit_alone = message(transactions.commit(commit.clone()).await.unwrap_err());
        let calls = [call(7, None), call(8, Some(Call::Read(read))), call(9, Some(Call::Commit(commit)))];
        let asked = tokio_stream::iter([calls.into_iter().collect::<TransactionPipelineRequest>()]);
        let answers = transactions.pipeline(asked).await.unwrap().into_inner();
        let messages: Vec<_> = answers.map(Result::unwrap).collect().await;
        let mut errors: Vec<_> = messages
            .into_iter()
            .flat_map(|message| message.items().map(Result::unwrap))
            .map(|answer| match answer.answer {
                Some(Answer::Error(error)) => (answer.id, error_from_wire(*error).to_string()),
                other => panic!("{}: {other:?}", answer.id),
            })
            .collect();
        errors.sort_unstable();
        let [missing, read, commit] = &errors[..] else {
            panic!("{errors:?}");
        };
        assert!(missing.0 == 7 && missing.1.contains("`call` is missing"), "{missing:?}");
        assert_eq!((read, commit), (&(8, read_alone), &(9, commit_alone)));

        let many = (0..=MAX_BATCH_OPS as u64).map(|id| call(id, None)).collect::<TransactionPipelineRequest>();
        let mut answers = transactions.pipeline(tokio_stream::iter([many])).await.unwrap().into_inner();
        let refused = answers.message().await.unwrap_err();
        assert_eq!(error_from_status(&refused).code(), "INVALID");
        assert!(refused.message().contains("split the message"), "{refused}");
        tokio::task::spawn_blocking(move || running.shutdown()).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_open_pipeline_ends_without_an_error_when_the_coordinator_stops() {
        let (running, mut transactions) = connected().await;
        let (asked, waiting) = tokio::sync::mpsc::channel(1);
        let waiting = tokio_stream::wrappers::ReceiverStream::new(waiting);
        let mut answers = transactions.pipeline(waiting).await.unwrap().into_inner();
        let message = [call(1, None)].into_iter().collect::<TransactionPipelineRequest>();
        asked.send(message).await.unwrap();
        let answered = answers.message().await.unwrap().unwrap();
        assert_eq!(answered.items().count(), 1);
        let stopped = tokio::task::spawn_blocking(move || running.shutdown());
        let end = answers.message().await;
        assert!(matches!(end, Ok(None)), "the stream ended with {end:?}");
        stopped.await.unwrap();
    }
}
