//! The public transactions API: decodes requests, computes deadlines, calls the coordinator and encodes responses.

mod measurement;
mod pipeline;

use crate::coordinator::{Coordinator, with_lookup_hint};
use crate::metrics::Metrics;
use fulcrum_api::wire::batch::{TransactionPipelineRequest, TransactionPipelineResponse};
use fulcrum_api::wire::v1::transactions_server::{Transactions, TransactionsServer};
use fulcrum_api::wire::{call_history, status, timeout, v1};
use fulcrum_cluster::limits::MAX_MESSAGE_BYTES;
use fulcrum_routing::server::ServerContext;
use fulcrum_routing::{GroupClient, NodeContact};
use fulcrum_server::audit::Audit;
use fulcrum_server::auth::needs::Needs;
use fulcrum_server::auth::{Caller, Verb};
use fulcrum_server::call::{begin_for, end, respond};
use fulcrum_server::config::ServerConfig;
use fulcrum_server::listener::StreamMessages;
use fulcrum_server::metrics::{CallMetrics, RequestMetrics};
use fulcrum_server::pools::Account;
use fulcrum_server::tls::ConnectionInfo;
use fulcrum_types::{
    CommitRequest, OutcomeRequest, Receipt, RequestError, ResolveRequest, TraceContext, TransactionOutcome,
    TransactionRead,
};
use futures::stream::BoxStream;
use measurement::Measurement;
use prost::Message;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Maximum number of messages that the transport buffers for one stream.
const MESSAGES_AHEAD: usize = 8;
/// Room for the fields around a response in a pipeline.
const ENVELOPE_BYTES: usize = 64;

/// Learns of each successful read and commit, with the receipts of its groups. A router derives its advice from them.
pub trait TransactionObserver: Send + Sync {
    /// Whether the observer wants to learn of requests now.
    fn is_active(&self) -> bool;
    /// A read has returned its values.
    fn on_read(&self, read: &TransactionRead, receipts: &[Receipt], took: Duration);
    /// A commit has returned its outcome.
    fn on_commit(&self, commit: &CommitRequest, receipts: &[Receipt], took: Duration);
}

/// The `Transactions` service.
#[derive(Clone)]
pub struct TransactionsService {
    coordinator: Coordinator,
    calls: Arc<CallMetrics>,
    requests: Arc<RequestMetrics>,
    audit: Audit,
    default_deadline: Duration,
    contact: Arc<NodeContact>,
    observer: Option<Arc<dyn TransactionObserver>>,
}

impl TransactionsService {
    /// Starts a coordinator on the current Tokio runtime, and creates its service. The streams end when the server
    /// stops. Serve it behind an [`AuthenticationCheck`](fulcrum_server::auth::AuthenticationCheck), which
    /// authenticates the callers.
    #[must_use]
    pub fn start(context: &ServerContext, groups: Arc<dyn GroupClient>, config: &ServerConfig) -> Self {
        let coordinator = Coordinator::start(
            groups,
            context.table.clone(),
            context.cluster_clock.clone(),
            config.transactions_max as usize,
            Metrics::new(&context.metrics).with_zero_counts(),
        );
        coordinator.set_parallel_votes_from(config.parallel_votes_from);

        Self {
            coordinator,
            calls: context.calls.clone(),
            requests: context.requests.clone(),
            audit: context.audit.clone(),
            default_deadline: config.default_deadline,
            contact: context.backends.contact().clone(),
            observer: None,
        }
    }

    /// Reports the reads and commits to `observer`.
    #[must_use]
    pub fn with_observer(self, observer: Arc<dyn TransactionObserver>) -> Self {
        Self { observer: Some(observer), ..self }
    }

    fn active_observer(&self) -> Option<&Arc<dyn TransactionObserver>> {
        self.observer.as_ref().filter(|observer| observer.is_active())
    }

    /// Wraps the service for a tonic server.
    #[must_use]
    pub fn into_server(self) -> TransactionsServer<Self> {
        TransactionsServer::new(self)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// Returns the deadline for sending the response, derived from the client's timeout or the default deadline.
    pub(crate) fn deadline(&self, asked: Option<Duration>) -> Instant {
        let time = asked.map_or(self.default_deadline, timeout::in_time);
        Instant::now() + time.min(timeout::LONGEST_DEADLINE)
    }

    /// Checks the caller's rights and executes a read, for a unary call or a pipeline.
    pub(crate) async fn serve_read(
        &self,
        caller: &Caller,
        request: v1::TransactionReadRequest,
        history: Option<&v1::CallHistory>,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<v1::TransactionReadResponse, RequestError> {
        request.check(caller)?;
        let read = TransactionRead::try_from(request)?;

        let measurement = Measurement::of_read(&self.coordinator.map(), &read, caller, history);
        let observed = self.active_observer().map(|observer| (observer, Box::new(read.clone())));
        let values = self.contact.read_until_cut_off(self.coordinator.read(read, caller, until, trace)).await;
        let took = measurement.end(&self.calls, &self.requests, values.as_ref().err());
        if let (Some((observer, read)), Ok(values)) = (observed, &values) {
            observer.on_read(&read, &values.receipts, took);
        }

        let response = v1::TransactionReadResponse::from(values?);
        // Each group limits only its own part. A larger response would end the pipeline that carries it.
        if response.encoded_len() > MAX_MESSAGE_BYTES - ENVELOPE_BYTES {
            let reason = format!("the values exceed the limit of {MAX_MESSAGE_BYTES} bytes; read fewer keys at a time");
            return Err(RequestError::Invalid { reason });
        }
        Ok(response)
    }

    /// Checks the caller's rights and executes a commit, for a unary call or a pipeline.
    pub(crate) async fn serve_commit(
        &self,
        caller: &Caller,
        request: v1::CommitRequest,
        history: Option<&v1::CallHistory>,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<v1::CommitResponse, RequestError> {
        request.check(caller)?;
        let commit = CommitRequest::try_from(request)?;

        let measurement = Measurement::of_commit(&self.coordinator.map(), &commit, caller, history);
        let observed = self.active_observer().map(|observer| (observer, Box::new(commit.clone())));
        let id = commit.id;
        let has_writes = !commit.writes.is_empty();
        let cancelled = || {
            let unknown = RequestError::Unknown { reason: "no shard-node responds".into() };
            if has_writes { with_lookup_hint(id, unknown) } else { unknown.of_read() }
        };
        let committed =
            self.contact.until_cut_off(self.coordinator.commit(commit, caller, until, trace), cancelled).await;
        let took = measurement.end(&self.calls, &self.requests, committed.as_ref().err());
        if let (Some((observer, commit)), Ok(committed)) = (observed, &committed) {
            observer.on_commit(&commit, &committed.receipts, took);
        }
        Ok(committed?.into())
    }
}

#[tonic::async_trait]
impl Transactions for TransactionsService {
    async fn read(
        &self,
        request: Request<v1::TransactionReadRequest>,
    ) -> Result<Response<v1::TransactionReadResponse>, Status> {
        let until = self.deadline(timeout::asked(&request));
        let caller = Caller::of(&request)?;
        let span = begin_for("fulcrum.v1.Transactions/Read", &request);
        let history = call_history::from_metadata(request.metadata());
        let result = self.serve_read(&caller, request.into_inner(), history.as_ref(), until, span.context()).await;
        end(span, result)
    }

    async fn commit(&self, request: Request<v1::CommitRequest>) -> Result<Response<v1::CommitResponse>, Status> {
        let until = self.deadline(timeout::asked(&request));
        let caller = Caller::of(&request)?;
        let span = begin_for("fulcrum.v1.Transactions/Commit", &request);
        let history = call_history::from_metadata(request.metadata());
        let result = self.serve_commit(&caller, request.into_inner(), history.as_ref(), until, span.context()).await;
        end(span, result)
    }

    type PipelineStream = BoxStream<'static, Result<TransactionPipelineResponse, Status>>;

    async fn pipeline(
        &self,
        request: Request<Streaming<TransactionPipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let (answers, outbound) = mpsc::channel(MESSAGES_AHEAD);
        let caller = Caller::of(&request)?;
        let messages = StreamMessages::of(&request);
        let retirement = ConnectionInfo::retirement_of(&request);
        let requests = messages.requests(request.into_inner());
        Account::current().spawn(pipeline::serve(self.clone(), caller, retirement, requests, answers));
        Ok(Response::new(messages.responses(ReceiverStream::new(outbound))))
    }

    async fn get_outcome(
        &self,
        request: Request<v1::TransactionOutcomeRequest>,
    ) -> Result<Response<v1::TransactionOutcomeResponse>, Status> {
        let until = self.deadline(timeout::asked(&request));
        let caller = Caller::of(&request)?;
        let history = call_history::from_metadata(request.metadata());
        let outcome = async {
            let request = request.into_inner();
            request.check(&caller)?;
            let verified = request.first_written_verified;
            let lookup = OutcomeRequest::try_from(request)?;

            let measure = |(home, history)| Measurement::of_lookup(&self.coordinator.map(), home, &caller, history);
            let measurement = lookup.first_written.as_ref().zip(history.as_ref()).map(measure);
            // A lookup can abort its transaction, but a repeated one finds that decision.
            let response = self.contact.read_until_cut_off(self.coordinator.outcome(lookup, verified, until)).await?;
            if let (Some(measurement), TransactionOutcome::Committed(_)) = (measurement, &response.outcome) {
                measurement.end(&self.calls, &self.requests, None);
            }
            Ok(response)
        };
        respond(outcome.await)
    }

    async fn list_in_doubt(
        &self,
        request: Request<v1::ListInDoubtRequest>,
    ) -> Result<Response<v1::ListInDoubtResponse>, Status> {
        let until = self.deadline(timeout::asked(&request));
        let caller = Caller::of(&request)?;
        let list = async {
            let request = request.into_inner();
            request.check(&caller)?;
            self.coordinator.list(request.into(), &caller, until).await
        };
        respond(list.await)
    }

    async fn resolve(&self, request: Request<v1::ResolveRequest>) -> Result<Response<v1::ResolveResponse>, Status> {
        let until = self.deadline(timeout::asked(&request));
        let command = ResolveRequest::try_from(*request.get_ref());
        let command = command.map_err(|malformed| status::error_to_status(&malformed.into()))?;
        let arguments = json!({"transaction": command.id.to_string(), "home_group": command.home.0});
        let resolve = async { respond(self.coordinator.resolve(command, until).await) };
        self.audit.verb(&request, Verb::ResolveTransaction, arguments, None, resolve).await
    }
}
