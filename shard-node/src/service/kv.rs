//! The public API for the groups on this node. It serves clients that route their requests themselves, without a
//! router.

use super::convert::{self, Frame};
use super::duplex::{Duplex, Outbox, StreamResponse};
use super::{ServiceContext, asked_by, respond};
use crate::inquiry::Inquiry;
use fulcrum_api::budget::Account;
use fulcrum_api::entropy::random_u64;
use fulcrum_api::wire::Malformed;
use fulcrum_api::wire::batch::{PipelineRequest, PipelineResponse};
use fulcrum_api::wire::status::{error_to_status, error_to_wire};
use fulcrum_api::wire::trace;
use fulcrum_api::wire::v1::{self, PipelineAnswer};
use fulcrum_cluster::ClusterMap;
use fulcrum_cluster::limits::MAX_BATCH_OPS;
use fulcrum_server::auth::Caller;
use fulcrum_server::auth::needs::{Needs, permitted};
use fulcrum_server::listener::StreamMessages;
use fulcrum_types::{Answered, GroupRequest, Mono, RequestError};
use futures::stream::BoxStream;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

pub(crate) struct KvService {
    pub(crate) context: ServiceContext,
}

impl KvService {
    /// Handles a unary call. `ask` converts the public request into a group request, and `answer` converts the group's
    /// response.
    async fn call<In: Needs, Out>(
        &self,
        request: Request<In>,
        ask: impl FnOnce(&Frame, In) -> Result<GroupRequest, RequestError>,
        answer: fn(Answered) -> Result<Out, RequestError>,
    ) -> Result<Response<Out>, Status> {
        let (deadline, trace) = (self.context.deadline(&request), asked_by(&request));
        let frame = Frame { map: self.context.map(), deadline };
        let request = ask(&frame, permitted(request)?).map_err(|error| error_to_status(&error))?;
        let (answered, charge) = self.context.ask(request, trace).await;
        Account::current().keep(charge);
        respond(answered.and_then(answer))
    }
}

/// Rejects a request that spans the groups of a keyspace.
fn only_at_routers<T>(request: &str) -> Result<T, Status> {
    Err(error_to_status(&needs_router(request)))
}

fn needs_router(request: &str) -> RequestError {
    let reason = format!("a shard-node holds only some groups of a keyspace; send the {request} to a router");
    RequestError::Invalid { reason }
}

impl StreamResponse for PipelineAnswer {
    fn id(&self) -> u64 {
        self.id
    }

    fn failure(id: u64, error: RequestError) -> Self {
        ResponseKind::Get.answer(id, Err(error))
    }
}

/// Response type of a pipelined operation.
#[derive(Clone, Copy)]
enum ResponseKind {
    Get,
    Write,
}

impl ResponseKind {
    fn answer(self, id: u64, result: Result<Answered, RequestError>) -> PipelineAnswer {
        use v1::pipeline_answer::Answer;
        let answer = result.and_then(|answered| match self {
            ResponseKind::Get => convert::get_response(answered).map(Answer::Get),
            ResponseKind::Write => convert::write_response(answered).map(Answer::Write),
        });
        let answer = answer.unwrap_or_else(|error| Answer::Error(Box::new(error_to_wire(&error))));
        PipelineAnswer { id, answer: Some(answer) }
    }
}

impl ServiceContext {
    /// Submits all operations of a pipeline message. Rejects a message with more than `MAX_BATCH_OPS` operations,
    /// because even an empty operation needs memory for its response.
    fn take_in(
        &self,
        caller: &Caller,
        batch: PipelineRequest,
        outbox: &Arc<Outbox<PipelineAnswer>>,
    ) -> Result<(), Malformed> {
        let count = batch.count();
        if count > MAX_BATCH_OPS {
            let reason = format!("{count} operations in one message, the limit is {MAX_BATCH_OPS}; split the message");
            return Err(Malformed(reason));
        }
        let (now, map) = (self.clock.now().mono, self.map());
        batch.items().try_for_each(|op| {
            self.pipelined(caller, now, &map, op?, outbox);
            Ok(())
        })
    }

    /// Submits one pipelined operation. Its response goes to the outbox.
    fn pipelined(
        &self,
        caller: &Caller,
        now: Mono,
        map: &Arc<ClusterMap>,
        op: v1::PipelineOp,
        outbox: &Arc<Outbox<PipelineAnswer>>,
    ) {
        use v1::pipeline_op::Op;
        let (id, trace) = (op.id, trace::from_wire(&op.trace));
        let frame = Frame { map: map.clone(), deadline: self.deadline_ms(op.deadline_ms) };
        let checked = op.op.as_ref().map_or(Ok(()), |op| op.check(caller));
        let (kind, asked) = match op.op {
            Some(Op::Get(get)) => (ResponseKind::Get, frame.get(get)),
            Some(Op::Put(put)) => (ResponseKind::Write, frame.write(put)),
            Some(Op::Delete(delete)) => (ResponseKind::Write, frame.write(delete)),
            Some(Op::Increment(increment)) => (ResponseKind::Write, frame.write(increment)),
            Some(Op::Scan(_)) => (ResponseKind::Get, Err(needs_router("scan"))),
            Some(Op::BatchGet(_) | Op::BatchWrite(_)) => (ResponseKind::Get, Err(needs_router("batch"))),
            None => (
                ResponseKind::Get,
                Err(RequestError::Invalid {
                    reason: "op is missing, or its lists are too long; set it to get, put, delete or increment"
                        .to_owned(),
                }),
            ),
        };
        outbox.expect();
        let submitted = checked.and(asked).and_then(|request| {
            let to = outbox.clone();
            let deliver = move |result| to.deliver(&kind.answer(id, result));
            self.ask_then(request, trace, now, deliver)
        });
        if let Err(error) = submitted {
            outbox.deliver(&kind.answer(id, Err(error)));
        }
    }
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
        let times = self.context.inquire(Inquiry::GroupTimes).await?;
        let issued_at_ms = times.map_or_else(|| self.context.clock.now().wall_ms, |(_, newest_ms)| newest_ms);
        Ok(Response::new(v1::OpenSessionResponse { client: random_u64(), issued_at_ms }))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        self.call(request, Frame::get, convert::get_response).await
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        self.call(request, Frame::write, convert::write_response).await
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        self.call(request, Frame::write, convert::write_response).await
    }

    async fn increment(&self, request: Request<v1::IncrementRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        self.call(request, Frame::write, convert::write_response).await
    }

    async fn get_outcome(
        &self,
        request: Request<v1::GetOutcomeRequest>,
    ) -> Result<Response<v1::GetOutcomeResponse>, Status> {
        self.call(request, Frame::outcome, convert::outcome_response).await
    }

    async fn batch_get(&self, _: Request<v1::BatchGetRequest>) -> Result<Response<v1::BatchGetResponse>, Status> {
        only_at_routers("batch")
    }

    async fn batch_write(&self, _: Request<v1::BatchWriteRequest>) -> Result<Response<v1::BatchWriteResponse>, Status> {
        only_at_routers("batch")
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

    type AwaitLockStream = BoxStream<'static, Result<v1::AwaitLockResponse, Status>>;

    async fn await_lock(&self, _: Request<v1::AwaitLockRequest>) -> Result<Response<Self::AwaitLockStream>, Status> {
        only_at_routers("request for a lock")
    }

    type PipelineStream = BoxStream<'static, Result<PipelineResponse, Status>>;

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let context = self.context.clone();
        let caller = Caller::of(&request)?;
        let messages = StreamMessages::of(&request);
        let duplex = Duplex {
            input: messages.requests(request.into_inner()),
            outbox: Outbox::new(),
            take_in: Box::new(move |batch, outbox| context.take_in(&caller, batch, outbox)),
            pause_at: self.context.outstanding_per_stream,
            ended: false,
        };
        Ok(Response::new(messages.responses(duplex)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inbox::{Bounds, Inbox};
    use fulcrum_api::ManualClock;
    use fulcrum_cluster::ClusterId;
    use std::time::Duration;
    use tokio::sync::watch;

    /// Creates a message with `count` empty operations. Each operation takes 2 bytes, but its response takes about 100
    /// bytes.
    fn empty(count: usize) -> PipelineRequest {
        std::iter::repeat_n(v1::PipelineOp::default(), count).collect()
    }

    #[test]
    fn a_message_with_too_many_operations_is_malformed() {
        let bounds = Bounds { requests: 1, outstanding: 1, peer_messages: 1 };
        let (_publish, map) = watch::channel(Arc::new(ClusterMap::new(ClusterId::new("test").unwrap())));
        let context = ServiceContext {
            inbox: Arc::new(Inbox::new(bounds)),
            map,
            metadata: None,
            scales: Arc::default(),
            clock: Arc::new(ManualClock::default()),
            default_deadline: Duration::from_secs(1),
            outstanding_per_stream: 1,
            budgets: crate::service::RequestBudgets::new(1),
        };
        let outbox = Outbox::new();
        let take_in = |count| context.take_in(&Caller::anyone(), empty(count), &outbox);
        assert!(take_in(MAX_BATCH_OPS).is_ok());
        assert!(take_in(MAX_BATCH_OPS + 1).is_err());
    }
}
