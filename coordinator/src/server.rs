//! Starts a stand-alone coordinator. A router serves the same API in its own process.

use crate::service::TransactionsService;
use fulcrum_api::wire::ProcessKind;
use fulcrum_api::wire::v1::transactions_server::TransactionsServer;
use fulcrum_metadata::{ClusterStore, StartError};
use fulcrum_os::Clock;
use fulcrum_routing::server::{Server, ServerContext};
use fulcrum_server::auth::AuthenticationCheck;
use fulcrum_server::config::ServerConfig;
use fulcrum_server::tls::Port;
use std::sync::Arc;
use tonic::server::NamedService;
use tonic::service::Routes;

const SERVICES: &[&str] = &[TransactionsServer::<TransactionsService>::NAME];

/// Starts a coordinator. Returns once it listens and has the cluster map.
///
/// # Errors
/// The configuration is invalid, the port is in use, or the metadata store cannot be read.
pub async fn start(config: ServerConfig, store: ClusterStore, clock: Arc<dyn Clock>) -> Result<Server<()>, StartError> {
    let settings = config.clone();
    let create = move |context: ServerContext| {
        context.follow_metadata(|_| {});
        let transactions = TransactionsService::start(&context, context.groups.clone(), &settings);
        (Routes::new(AuthenticationCheck::for_clients(&context.guard, transactions.into_server())), ())
    };
    Server::start(ProcessKind::Coordinator, Port::Services, SERVICES, config, store, clock, create).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::error::Unreachable;
    use fulcrum_api::task;
    use fulcrum_api::wire::batch::TransactionPipelineRequest;
    use fulcrum_api::wire::status::{error_from_status, error_from_wire};
    use fulcrum_api::wire::v1;
    use fulcrum_api::wire::v1::transaction_answer::Answer;
    use fulcrum_api::wire::v1::transaction_call::Call;
    use fulcrum_api::wire::v1::transactions_client::TransactionsClient;
    use fulcrum_cluster::ClusterId;
    use fulcrum_cluster::limits::MAX_BATCH_OPS;
    use fulcrum_metadata::EmbeddedMetadata;
    use fulcrum_os::SystemClock;
    use fulcrum_server::tls::Dialer;
    use std::net::SocketAddr;
    use tokio_stream::StreamExt;
    use tonic::Status;
    use tonic::transport::Channel;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::health_client::HealthClient;

    async fn connect(address: SocketAddr) -> Result<Channel, Unreachable> {
        Dialer::default().now(&Channel::from_shared(format!("http://{address}")).unwrap()).await
    }

    #[fulcrum_sim_hosts::test]
    async fn the_coordinator_serves_requests_reports_its_health_and_stops() {
        let store = store().await;
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let config = ServerConfig { listen: any, metrics_listen: Some(any), ..ServerConfig::default() };
        let start = |config| super::start(config, store.clone(), Arc::new(SystemClock));
        let running = start(config.clone()).await.unwrap();
        let taken = ServerConfig { listen: running.address(), ..config };
        let refused = start(taken).await.err().unwrap();
        assert!(matches!(refused, StartError::PortInUse { .. }), "{refused}");

        let address = running.address();
        let channel = connect(address).await.unwrap();
        let mut health = HealthClient::new(channel);
        let service = "fulcrum.v1.Transactions".to_owned();
        let checked = health.check(HealthCheckRequest { service }).await.unwrap();
        assert_eq!(checked.into_inner().status(), ServingStatus::Serving);
        let mut transactions = TransactionsClient::new(connect(address).await.unwrap());
        let list = transactions.list_in_doubt(v1::ListInDoubtRequest::default()).await;
        assert_eq!(list.unwrap().into_inner(), v1::ListInDoubtResponse::default());
        let nameless = transactions.commit(v1::CommitRequest::default()).await.unwrap_err();
        assert_eq!(error_from_status(&nameless).code(), "INVALID");

        let at = running.metrics_address().unwrap();
        let metrics = fulcrum_sim_hosts::http::get(at, "/metrics").await.unwrap().text().await.unwrap();
        assert!(metrics.contains("\nfulcrum_coordinator_aborts_total{cause=\"abandoned\"} 0\n"));
        assert!(metrics.contains("\nfulcrum_coordinator_calls_in_flight 0\n"));
        assert_eq!(fulcrum_sim_hosts::http::get(at, "/readyz").await.unwrap().status, 200);
        running.shutdown().await;
        assert!(connect(address).await.is_err(), "the coordinator still accepts connections");
    }

    async fn store() -> ClusterStore {
        let id = ClusterId::new("test").unwrap();
        let metadata = EmbeddedMetadata::in_memory(id.clone(), Arc::new(SystemClock));
        ClusterStore::open(Arc::new(metadata), id).await.unwrap()
    }

    async fn connected() -> (Server<()>, TransactionsClient<Channel>) {
        let config = ServerConfig {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            metrics_listen: None,
            ..ServerConfig::default()
        };
        let running = super::start(config, store().await, Arc::new(SystemClock)).await.unwrap();
        let address = running.address();
        let transactions = TransactionsClient::new(connect(address).await.unwrap());
        (running, transactions)
    }

    fn call(id: u64, call: Option<Call>) -> v1::TransactionCall {
        v1::TransactionCall { id, call, deadline_ms: 500, ..Default::default() }
    }

    #[fulcrum_sim_hosts::test]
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
        running.shutdown().await;
    }

    #[fulcrum_sim_hosts::test]
    async fn an_open_pipeline_ends_without_an_error_when_the_coordinator_stops() {
        let (running, mut transactions) = connected().await;
        let (asked, waiting) = tokio::sync::mpsc::channel(1);
        let waiting = tokio_stream::wrappers::ReceiverStream::new(waiting);
        let mut answers = transactions.pipeline(waiting).await.unwrap().into_inner();
        let message = [call(1, None)].into_iter().collect::<TransactionPipelineRequest>();
        asked.send(message).await.unwrap();
        let answered = answers.message().await.unwrap().unwrap();
        assert_eq!(answered.items().count(), 1);
        let stopped = task::spawn(running.shutdown());
        let end = answers.message().await;
        assert!(matches!(end, Ok(None)), "the stream ended with {end:?}");
        stopped.await.unwrap();
    }
}
