//! The public API for the groups on this node. It serves unary calls on one key, with which tools and tests examine
//! one replica. Applications use a router.

use super::convert::RequestConverter;
use super::{ServiceContext, caller_span, respond};
use crate::runtime::inquiry::Inquiry;
use fulcrum_api::wire::batch::{PipelineRequest, PipelineResponse};
use fulcrum_api::wire::kv::{get_response, outcome_response, write_response};
use fulcrum_api::wire::status::error_to_status;
use fulcrum_api::wire::v1;
use fulcrum_os::entropy::random_u64;
use fulcrum_server::auth::needs::{Needs, permitted};
use fulcrum_server::pools::Account;
use fulcrum_types::{Answered, GroupRequest, RequestError};
use futures::stream::BoxStream;
use tonic::{Request, Response, Status, Streaming};

pub(crate) struct KvService {
    pub(crate) context: ServiceContext,
}

impl KvService {
    /// Handles a unary call. `to_request` converts the public request into a group request, and `to_response` converts
    /// the group's response.
    async fn call<In: Needs, Out>(
        &self,
        request: Request<In>,
        to_request: impl FnOnce(&RequestConverter, In) -> Result<GroupRequest, RequestError>,
        to_response: fn(Answered) -> Result<Out, RequestError>,
    ) -> Result<Response<Out>, Status> {
        let deadline = self.context.deadline(&request);
        let trace = caller_span(&request);
        let converter = RequestConverter { map: self.context.map(), deadline };
        let request = to_request(&converter, permitted(request)?).map_err(|error| error_to_status(&error))?;

        let (answered, charge) = self.context.ask(request, trace).await;
        // The result stays in memory after this method returns, so the call's account keeps its charge.
        Account::current().keep(charge);
        respond(answered.and_then(to_response))
    }
}

/// Rejects a request that spans the groups of a keyspace.
fn only_at_routers<T>(request: &str) -> Result<T, Status> {
    let reason = format!("a shard-node holds only some groups of a keyspace; send the {request} to a router");
    Err(error_to_status(&RequestError::Invalid { reason }))
}

#[tonic::async_trait]
impl v1::kv_server::Kv for KvService {
    async fn open_session(
        &self,
        _: Request<v1::OpenSessionRequest>,
    ) -> Result<Response<v1::OpenSessionResponse>, Status> {
        // Use the highest replicated time of this node's groups as the client id's issue time, because groups measure
        // the age of a client id in replicated time. After a clock correction, the wall clock can be far behind
        // replicated time.
        let times = self.context.inquire(Inquiry::Probe).await?.group_times;
        let issued_at_ms = match times {
            Some((_, newest_ms)) => newest_ms,
            None => self.context.clock.now().wall_ms,
        };
        Ok(Response::new(v1::OpenSessionResponse { client: random_u64(), issued_at_ms, ..Default::default() }))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        self.call(request, RequestConverter::get, get_response).await
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        self.call(request, RequestConverter::write, write_response).await
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        self.call(request, RequestConverter::write, write_response).await
    }

    async fn increment(&self, request: Request<v1::IncrementRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        self.call(request, RequestConverter::write, write_response).await
    }

    async fn append(&self, request: Request<v1::AppendRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        self.call(request, RequestConverter::write, write_response).await
    }

    async fn get_outcome(
        &self,
        request: Request<v1::GetOutcomeRequest>,
    ) -> Result<Response<v1::GetOutcomeResponse>, Status> {
        self.call(request, RequestConverter::outcome, outcome_response).await
    }

    async fn batch_get(&self, _: Request<v1::BatchGetRequest>) -> Result<Response<v1::BatchGetResponse>, Status> {
        only_at_routers("batch")
    }

    async fn batch_write(&self, _: Request<v1::BatchWriteRequest>) -> Result<Response<v1::BatchWriteResponse>, Status> {
        only_at_routers("batch")
    }

    async fn begin_snapshot(
        &self,
        _: Request<v1::BeginSnapshotRequest>,
    ) -> Result<Response<v1::BeginSnapshotResponse>, Status> {
        only_at_routers("snapshot")
    }

    async fn keep_snapshot(
        &self,
        _: Request<v1::KeepSnapshotRequest>,
    ) -> Result<Response<v1::KeepSnapshotResponse>, Status> {
        only_at_routers("snapshot")
    }

    async fn end_snapshot(
        &self,
        _: Request<v1::EndSnapshotRequest>,
    ) -> Result<Response<v1::EndSnapshotResponse>, Status> {
        only_at_routers("snapshot")
    }

    type ScanStream = BoxStream<'static, Result<v1::ScanPage, Status>>;

    async fn scan(&self, _: Request<v1::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        only_at_routers("scan")
    }

    type DeleteRangeStream = BoxStream<'static, Result<v1::DeleteRangeProgress, Status>>;

    async fn delete_range(
        &self,
        _: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<Self::DeleteRangeStream>, Status> {
        only_at_routers("range delete")
    }

    type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Status>>;

    async fn watch(&self, _: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        only_at_routers("watch")
    }

    async fn mirror(&self, _: Request<v1::MirrorRequest>) -> Result<Response<v1::MirrorResponse>, Status> {
        only_at_routers("mirror")
    }

    type AwaitLockStream = BoxStream<'static, Result<v1::AwaitLockResponse, Status>>;

    async fn await_lock(&self, _: Request<v1::AwaitLockRequest>) -> Result<Response<Self::AwaitLockStream>, Status> {
        only_at_routers("request for a lock")
    }

    async fn write_lock(&self, _: Request<v1::WriteLockRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        only_at_routers("request for a lock")
    }

    async fn get_lock(&self, _: Request<v1::GetLockRequest>) -> Result<Response<v1::GetLockResponse>, Status> {
        only_at_routers("request for a lock")
    }

    async fn list_locks(&self, _: Request<v1::ListLocksRequest>) -> Result<Response<v1::ListLocksResponse>, Status> {
        only_at_routers("request for locks")
    }

    type PipelineStream = BoxStream<'static, Result<PipelineResponse, Status>>;

    async fn pipeline(&self, _: Request<Streaming<PipelineRequest>>) -> Result<Response<Self::PipelineStream>, Status> {
        only_at_routers("pipeline")
    }
}
