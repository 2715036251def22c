//! The public key-value API: decodes requests, finds the group, sends the request and encodes the response.

use crate::calls::{deadline_of, read_map_version, session_map_version};
use crate::cuts::names_snapshot;
use crate::dispatch::RoutedRequest;
use crate::kv::counting::{CallCounter, Counted, progress_of};
use crate::kv::delete_range::RangeDelete;
use crate::kv::silent_groups::ListsSilentGroups;
use crate::kv::{KvService, batch, locks, pipeline, scan};
use fulcrum_api::trace::Span;
use fulcrum_api::wire::batch::{PipelineRequest, PipelineResponse};
use fulcrum_api::wire::kv::{SingleKeyWrite, get_response, outcome_response, write_response};
use fulcrum_api::wire::{self, timeout, v1};
use fulcrum_routing::RoutingView;
use fulcrum_server::auth::Caller;
use fulcrum_server::auth::needs::{Needs, permitted};
use fulcrum_server::call::{begin_for, end};
use fulcrum_server::listener::StreamMessages;
use fulcrum_server::pools::Account;
use fulcrum_server::tls::ConnectionInfo;
use fulcrum_types::{Answered, MapVersion, RequestError};
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Maximum number of pages of a scan or range delete that wait for the client.
const PAGES_AHEAD: usize = 2;
/// Maximum number of messages of a pipeline that wait for the client.
const MESSAGES_AHEAD: usize = 4;

impl KvService {
    /// Returns the deadline of a unary call. It also limits how long the call holds memory.
    fn unary_deadline<T>(&self, request: &Request<T>) -> Instant {
        let time = timeout::asked(request).map_or(self.default_deadline, timeout::in_time);
        Instant::now() + time.min(timeout::LONGEST_DEADLINE)
    }

    /// Checks the caller's rights, and begins to count the call.
    fn accept<T: Needs + Counted>(&self, request: Request<T>) -> Result<(T, CallCounter), Status> {
        let progress = progress_of(&request);
        let request = permitted(request)?;
        let counter = CallCounter::begin(&self.dispatch, &request, progress);
        Ok((request, counter))
    }

    /// Like [`Self::accept`]. A read that needs a silent group does not count, because its mirror answers it.
    fn accept_read<T: Needs + Counted + ListsSilentGroups>(
        &self,
        request: Request<T>,
    ) -> Result<(T, CallCounter), Status> {
        let (request, counter) = self.accept(request)?;
        request.reject_silent(&self.dispatch).map_err(|error| wire::status::error_to_status(&error))?;
        Ok((request, counter))
    }

    /// Runs a put, delete, increment or append. `name` is its gRPC method.
    async fn write_one<T: Needs + Counted + TryInto<SingleKeyWrite, Error = RequestError>>(
        &self,
        name: &'static str,
        seen: MapVersion,
        request: Request<T>,
    ) -> Result<Response<v1::WriteResponse>, Status> {
        let span = begin_for(name, &request);
        let until = self.unary_deadline(&request);
        let (request, counter) = self.accept(request)?;
        let route = |view: &RoutingView| RoutedRequest::single_write(view, request, until);
        let result = self.call(seen, until, &span, route, write_response).await;
        counter.end(&result);
        end(span, result)
    }

    /// Runs a unary call: `route` creates the request to a group, and `answer` converts the response. `seen` is the
    /// newest cluster map that the client knows. The router first catches up with that version.
    async fn call<T>(
        &self,
        seen: MapVersion,
        until: Instant,
        span: &Span,
        route: impl FnOnce(&RoutingView) -> Result<RoutedRequest, RequestError>,
        answer: fn(Answered) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        self.dispatch.catch_up(seen, until).await?;
        let request = route(&self.dispatch.table.view())?;
        let kind = request.kind;
        let reply = self.dispatch.run_part(request, span.context()).await.result;
        reply.and_then(|reply| answer(*reply)).map_err(|error| kind.final_error(error))
    }
}

#[tonic::async_trait]
impl v1::kv_server::Kv for KvService {
    /// Every authenticated client gets a client id, which gives no access by itself.
    async fn open_session(
        &self,
        request: Request<v1::OpenSessionRequest>,
    ) -> Result<Response<v1::OpenSessionResponse>, Status> {
        self.clock.refreshed().await;
        let (client, issued_at_ms) = self.dispatch.key_issuer.for_client();
        let not_ready = !self.dispatch.backends.contact().is_ready();
        let retires_in_ms = ConnectionInfo::retirement_of(&request).time_left().as_millis() as u64;
        Ok(Response::new(v1::OpenSessionResponse { client: client.0, issued_at_ms, not_ready, retires_in_ms }))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        let span = begin_for("fulcrum.v1.Kv/Get", &request);
        let until = self.unary_deadline(&request);
        let (request, counter) = self.accept_read(request)?;
        let result = if names_snapshot(request.options.as_ref()) {
            // Without the box, every get would copy this large future.
            Box::pin(batch::get_at_snapshot(&self.dispatch, request, until, span.context())).await
        } else {
            let seen = read_map_version(request.options.as_ref());
            self.call(seen, until, &span, |view| RoutedRequest::get(view, request, until), get_response).await
        };
        counter.end(&result);
        end(span, result)
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let seen = session_map_version(request.get_ref().session.as_ref());
        self.write_one("fulcrum.v1.Kv/Put", seen, request).await
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let seen = session_map_version(request.get_ref().session.as_ref());
        self.write_one("fulcrum.v1.Kv/Delete", seen, request).await
    }

    async fn increment(&self, request: Request<v1::IncrementRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let seen = session_map_version(request.get_ref().session.as_ref());
        self.write_one("fulcrum.v1.Kv/Increment", seen, request).await
    }

    async fn append(&self, request: Request<v1::AppendRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let seen = session_map_version(request.get_ref().session.as_ref());
        self.write_one("fulcrum.v1.Kv/Append", seen, request).await
    }

    async fn batch_get(&self, request: Request<v1::BatchGetRequest>) -> Result<Response<v1::BatchGetResponse>, Status> {
        let span = begin_for("fulcrum.v1.Kv/BatchGet", &request);
        let until = self.unary_deadline(&request);
        let reads = self.reads(&Caller::of(&request)?);
        let (request, counter) = self.accept_read(request)?;
        let result = batch::get(&reads, request, until, span.context()).await;
        counter.end(&result);
        end(span, result)
    }

    async fn batch_write(
        &self,
        request: Request<v1::BatchWriteRequest>,
    ) -> Result<Response<v1::BatchWriteResponse>, Status> {
        let span = begin_for("fulcrum.v1.Kv/BatchWrite", &request);
        let until = self.unary_deadline(&request);
        let (request, counter) = self.accept(request)?;
        let result = batch::write(&self.dispatch, request, until, span.context()).await;
        counter.end(&result);
        end(span, result)
    }

    type ScanStream = ReceiverStream<Result<v1::ScanPage, Status>>;

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let span = begin_for("fulcrum.v1.Kv/Scan", &request);
        let until = deadline_of(&request, self.default_deadline);
        let page_time = timeout::asked(&request).is_none().then_some(self.default_deadline);
        let reads = self.reads(&Caller::of(&request)?);
        let (request, mut counter) = self.accept_read(request)?;
        let scan = match scan::ScanCall::new(reads, request) {
            Ok(scan) => scan,
            Err(error) => {
                counter.record(Some(&error));
                return end(span, Err(error));
            }
        };

        let (pages, stream) = mpsc::channel(PAGES_AHEAD);
        let context = span.context();
        Account::current().spawn(scan.run(until, page_time, span, counter, pages));
        wire::trace::add_to_response(context, Ok(Response::new(ReceiverStream::new(stream))))
    }

    type DeleteRangeStream = ReceiverStream<Result<v1::DeleteRangeProgress, Status>>;

    async fn delete_range(
        &self,
        request: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<Self::DeleteRangeStream>, Status> {
        let span = begin_for("fulcrum.v1.Kv/DeleteRange", &request);
        // A range can have any size, so the time limit applies to each page.
        let page_time = self.unary_deadline(&request).saturating_duration_since(Instant::now());
        let entry = self.audit.range_delete(&request, span.context())?;
        let (request, mut counter) = self.accept(request)?;
        let delete = match RangeDelete::new(&self.dispatch, self.lifecycle.clone(), request, page_time, entry).await {
            Ok(delete) => delete,
            Err(error) => {
                counter.record(Some(&error));
                return end(span, Err(error));
            }
        };

        let (progress, stream) = mpsc::channel(PAGES_AHEAD + super::delete_range::PAGES_MAX);
        let context = span.context();
        Account::current().spawn(delete.run(span, counter, progress));
        wire::trace::add_to_response(context, Ok(Response::new(ReceiverStream::new(stream))))
    }

    type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Status>>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        // The span covers only the opening of the watch, because the stream can stay open indefinitely.
        let span = begin_for("fulcrum.v1.Kv/Watch", &request);
        let ends = timeout::asked(&request).map(|time| Instant::now() + time);
        let messages = StreamMessages::of(&request);
        let retirement = ConnectionInfo::retirement_of(&request);
        let opened = self.watches.open(permitted(request)?, ends, retirement, span.context()).await;
        end(span, opened.map(|changes| messages.responses(changes)))
    }

    async fn mirror(&self, request: Request<v1::MirrorRequest>) -> Result<Response<v1::MirrorResponse>, Status> {
        let span = begin_for("fulcrum.v1.Kv/Mirror", &request);
        let until = self.unary_deadline(&request);
        let response = self.mirrors.call(permitted(request)?, until, span.context()).await;
        end(span, response)
    }

    type AwaitLockStream = ReceiverStream<Result<v1::AwaitLockResponse, Status>>;

    async fn await_lock(
        &self,
        request: Request<v1::AwaitLockRequest>,
    ) -> Result<Response<Self::AwaitLockStream>, Status> {
        let span = begin_for("fulcrum.v1.Kv/AwaitLock", &request);
        let peer = request.extensions().get::<ConnectionInfo>().and_then(|connection| connection.peer);
        end(span, self.locks.open(permitted(request)?, peer))
    }

    async fn write_lock(&self, request: Request<v1::WriteLockRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let span = begin_for("fulcrum.v1.Kv/WriteLock", &request);
        let until = self.unary_deadline(&request);
        let (request, counter) = self.accept(request)?;
        let seen = session_map_version(request.session.as_ref());
        let route = |view: &RoutingView| locks::route_write(&self.dispatch, view, request, until);
        let result = self.call(seen, until, &span, route, write_response).await;
        counter.end(&result);
        end(span, result)
    }

    async fn get_lock(&self, request: Request<v1::GetLockRequest>) -> Result<Response<v1::GetLockResponse>, Status> {
        let span = begin_for("fulcrum.v1.Kv/GetLock", &request);
        let until = self.unary_deadline(&request);
        let retirement = ConnectionInfo::retirement_of(&request);
        let lock = locks::get(&self.dispatch, &self.watches, permitted(request)?, until, retirement, span.context());
        end(span, lock.await.map(|lock| v1::GetLockResponse { lock }))
    }

    async fn list_locks(
        &self,
        request: Request<v1::ListLocksRequest>,
    ) -> Result<Response<v1::ListLocksResponse>, Status> {
        let span = begin_for("fulcrum.v1.Kv/ListLocks", &request);
        let until = self.unary_deadline(&request);
        let page = locks::list(&self.dispatch, permitted(request)?, until, span.context()).await;
        end(span, page)
    }

    type PipelineStream = BoxStream<'static, Result<PipelineResponse, Status>>;

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let caller = Caller::of(&request)?;
        let (answers, stream) = mpsc::channel(MESSAGES_AHEAD);
        let messages = StreamMessages::of(&request);
        let retirement = ConnectionInfo::retirement_of(&request);
        let requests = messages.requests(request.into_inner());
        let pipeline = pipeline::Pipeline::new(self.reads(&caller), self.default_deadline, caller);
        Account::current().spawn(pipeline::serve(pipeline, retirement, requests, answers));
        Ok(Response::new(messages.responses(ReceiverStream::new(stream))))
    }

    async fn begin_snapshot(
        &self,
        request: Request<v1::BeginSnapshotRequest>,
    ) -> Result<Response<v1::BeginSnapshotResponse>, Status> {
        let span = begin_for("fulcrum.v1.Kv/BeginSnapshot", &request);
        let until = self.unary_deadline(&request);
        let caller = Caller::of(&request)?;
        let request = permitted(request)?;
        let reads = self.reads(&caller);
        let begin = reads.begin_snapshot(&request, until);
        end(span, self.dispatch.backends.contact().read_until_cut_off(begin).await)
    }

    async fn keep_snapshot(
        &self,
        request: Request<v1::KeepSnapshotRequest>,
    ) -> Result<Response<v1::KeepSnapshotResponse>, Status> {
        let span = begin_for("fulcrum.v1.Kv/KeepSnapshot", &request);
        let caller = Caller::of(&request)?;
        let keep = self.snapshots.keep(&caller, &request.get_ref().snapshot);
        let result = self.dispatch.backends.contact().read_until_cut_off(keep).await;
        end(span, result.map(|()| v1::KeepSnapshotResponse {}))
    }

    async fn end_snapshot(
        &self,
        request: Request<v1::EndSnapshotRequest>,
    ) -> Result<Response<v1::EndSnapshotResponse>, Status> {
        let span = begin_for("fulcrum.v1.Kv/EndSnapshot", &request);
        let result = self.snapshots.end(&Caller::of(&request)?, &request.get_ref().snapshot);
        end(span, result.map(|()| v1::EndSnapshotResponse {}))
    }

    async fn get_outcome(
        &self,
        request: Request<v1::GetOutcomeRequest>,
    ) -> Result<Response<v1::GetOutcomeResponse>, Status> {
        let span = begin_for("fulcrum.v1.Kv/GetOutcome", &request);
        let until = self.unary_deadline(&request);
        let (request, counter) = self.accept(request)?;
        let route = |view: &RoutingView| RoutedRequest::outcome(view, request, until);
        let result = self.call(MapVersion::ZERO, until, &span, route, outcome_response).await;
        counter.end(&result);
        end(span, result)
    }
}
