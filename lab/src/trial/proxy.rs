//! The gRPC server in front of the router.
//!
//! It decodes the calls that can get an event, and passes all others on unchanged. Each operation of a pipeline becomes
//! a call of its own at the router, so both forms of a request take one path.

use super::call::{Call, Caller, RawCodec, decode, encode};
use super::{EventKind, State};
use bytes::Bytes;
use fulcrum_api::platform::Listener;
use fulcrum_api::wire::batch::{Batch, BatchBuilder};
use fulcrum_api::wire::status::{error_to_status, error_to_wire};
use fulcrum_api::wire::v1::pipeline_answer::Answer;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_api::wire::v1::{transaction_answer, transaction_call};
use fulcrum_api::wire::{Malformed, timeout, v1};
use fulcrum_cluster::limits::{MAX_BATCH_OPS, MAX_MESSAGE_BYTES};
use fulcrum_keys::text::show_key;
use fulcrum_server::tls::Dialer;
use fulcrum_types::RequestError;
use futures::future::{BoxFuture, ready};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::StreamingService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// Pause after a failed accept, for example while the process has no free file descriptor.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(100);
/// The methods that the proxy decodes, without their package. It never touches the calls that manage keyspaces.
const INTERCEPTED: &str = "Kv/Get Kv/Put Kv/Delete Kv/Increment Kv/Append Kv/BatchGet Kv/BatchWrite Kv/WriteLock \
                           Kv/Scan Kv/DeleteRange Kv/Watch Kv/Mirror Kv/Pipeline Transactions/Commit \
                           Transactions/GetOutcome Transactions/Pipeline";

type Messages = BoxStream<'static, Result<Bytes, Status>>;

/// Accepts connections forever.
pub(super) async fn serve(listener: Box<dyn Listener>, state: Arc<State>, caller: Caller) {
    let router = Channel::from_shared(format!("http://{}", state.router_address)).expect("an address is a valid URL");
    loop {
        let Ok(socket) = listener.accept().await.and_then(|accepted| (accepted.open)()) else {
            tokio::time::sleep(PAUSE_AFTER_ERROR).await;
            continue;
        };
        let call = Call { state: state.clone(), caller, channel: Dialer::default().lazy(&router), timeout: None };
        let service = service_fn(move |request| call.clone().respond(request).map(Ok::<_, Infallible>).boxed());
        let mut server = http2::Builder::new(TokioExecutor::new());
        state.spawn(server.max_concurrent_streams(None).serve_connection(TokioIo::new(socket), service));
    }
}

impl Call {
    async fn respond(mut self, request: http::Request<Incoming>) -> http::Response<Body> {
        let method = request.uri().path().strip_prefix("/fulcrum.v1.");
        let Some(method) = INTERCEPTED.split(' ').find(|name| Some(*name) == method) else {
            let passed = async {
                std::future::poll_fn(|context| self.channel.poll_ready(context)).await?;
                self.channel.call(request.map(Body::new)).await
            };
            return passed.await.unwrap_or_else(|error| Status::from_error(error.into()).into_http());
        };

        self.timeout = timeout::in_headers(request.headers());
        let mut server = tonic::server::Grpc::new(RawCodec).max_decoding_message_size(MAX_MESSAGE_BYTES);
        server.streaming(Handler { call: self, method }, request).await
    }

    async fn handle(self, method: &str, mut requests: Streaming<Bytes>) -> Result<Messages, Status> {
        match method {
            "Kv/Pipeline" => return Ok(pipeline(requests, move |message| self.kv_message(message))),
            "Transactions/Pipeline" => return Ok(pipeline(requests, move |message| self.transaction_message(message))),
            _ => {}
        }

        let request = requests.message().await?.ok_or_else(|| Status::internal("the call has no request"))?;
        let response = match method {
            "Kv/Scan" => return self.scan(decode(request)?).await,
            "Kv/DeleteRange" => return self.delete_range(decode(request)?).await,
            "Kv/Watch" => return self.watch(decode(request)?).await,
            "Kv/Get" => self.get(decode(request)?).await.map(encode),
            "Kv/BatchGet" => self.batch_get(decode(request)?).await.map(encode),
            "Kv/Mirror" => self.mirror(decode(request)?).await.map(encode),
            "Kv/Put" => self.put(decode(request)?).await.map(encode),
            "Kv/Delete" => self.delete(decode(request)?).await.map(encode),
            "Kv/Increment" => self.increment(decode(request)?).await.map(encode),
            "Kv/Append" => self.append(decode(request)?).await.map(encode),
            "Kv/BatchWrite" => self.batch_write(decode(request)?).await.map(encode),
            "Kv/WriteLock" => self.write_lock(decode(request)?).await.map(encode),
            "Transactions/Commit" => self.commit(decode(request)?).await.map(encode),
            _ => self.transaction_outcome(decode(request)?).await.map(encode),
        };
        Ok(stream::once(ready(Ok(response.map_err(|error| error_to_status(&error))?))).boxed())
    }

    /// Returns the work of one message. The writes of one key stay together, because the API keeps their order.
    fn kv_message(&self, operations: Vec<v1::PipelineOp>) -> Vec<BoxFuture<'static, Bytes>> {
        let mut sequences: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (number, operation) in operations.into_iter().enumerate() {
            let sequence = match &operation.op {
                Some(
                    Op::Put(v1::PutRequest { key, .. })
                    | Op::Delete(v1::DeleteRequest { key, .. })
                    | Op::Increment(v1::IncrementRequest { key, .. })
                    | Op::Append(v1::AppendRequest { prefix: key, .. }),
                ) => (0, Some(key.clone())),
                _ => (number, None),
            };
            sequences.entry(sequence).or_default().push((self.within(operation.deadline_ms), operation));
        }

        let run = |sequence: Vec<(Self, v1::PipelineOp)>| async move {
            let mut answers = BatchBuilder::default();
            for (call, v1::PipelineOp { id, op, .. }) in sequence {
                let answer = call.execute(op).await.unwrap_or_else(|error| Answer::Error(error_to_wire(&error).into()));
                answers.push(&v1::PipelineAnswer { id, answer: Some(answer) });
            }
            encode(answers.take())
        };
        sequences.into_values().map(|sequence| run(sequence).boxed()).collect()
    }

    async fn execute(&self, operation: Option<Op>) -> Result<Answer, RequestError> {
        match operation.ok_or_else(|| Malformed::missing("op"))? {
            Op::Get(request) => self.get(request).await.map(Answer::Get),
            Op::BatchGet(request) => self.batch_get(request).await.map(Answer::BatchGet),
            Op::Scan(request) => self.scan_page(request).await.map(Answer::Scan),
            Op::Put(request) => self.put(request).await.map(Answer::Write),
            Op::Delete(request) => self.delete(request).await.map(Answer::Write),
            Op::Increment(request) => self.increment(request).await.map(Answer::Write),
            Op::Append(request) => self.append(request).await.map(Answer::Write),
            Op::BatchWrite(request) => self.batch_write(request).await.map(Answer::BatchWrite),
            Op::WriteLock(request) => self.write_lock(request).await.map(Answer::Write),
        }
    }

    fn transaction_message(&self, calls: Vec<v1::TransactionCall>) -> Vec<BoxFuture<'static, Bytes>> {
        use transaction_answer::Answer;
        let run = |call: Self, request: v1::TransactionCall| async move {
            let answer = match request.call {
                Some(transaction_call::Call::Read(read)) => {
                    call.send("Transactions/Read", &read).await.map(Answer::Read)
                }
                Some(transaction_call::Call::Commit(commit)) => call.commit(commit).await.map(Answer::Commit),
                None => Err(Malformed::missing("call").into()),
            };
            let answer = Some(answer.unwrap_or_else(|error| Answer::Error(error_to_wire(&error).into())));
            let mut answers = BatchBuilder::default();
            answers.push(&v1::TransactionAnswer { id: request.id, answer });
            encode(answers.take())
        };
        calls.into_iter().map(|request| run(self.within(request.deadline_ms), request).boxed()).collect()
    }

    /// Serves a weak scan page by page, so that each page can be stale.
    async fn scan(self, mut request: v1::ScanRequest) -> Result<Messages, Status> {
        let options = request.options.clone();
        if self.weak_read_of_many(&request.keyspace, &mut request.options).is_none() {
            return Ok(self.open("Kv/Scan", &request).await?.boxed());
        }
        // The limit 0 means none. Each page applies a lowered default level again.
        request.options = options;
        request.limit = if request.limit == 0 { u64::MAX } else { request.limit };
        let pages = stream::try_unfold((self, request), |(call, mut request)| async move {
            if request.limit == 0 {
                return Ok(None);
            }
            let page = call.scan_page(request.clone()).await.map_err(|error| error_to_status(&error))?;
            request.limit = if page.resume_token.is_empty() { 0 } else { request.limit.saturating_sub(page.count) };
            request.resume_token = page.resume_token.clone();
            Ok(Some((encode(page), (call, request))))
        });
        Ok(pages.boxed())
    }

    async fn delete_range(self, request: v1::DeleteRangeRequest) -> Result<Messages, Status> {
        if self.caller == Caller::Setup {
            self.state.mirrors.record_setup_write(&request.keyspace);
        }
        let pages = self.open("Kv/DeleteRange", &request).await?;
        let pass = |call: Self, page: Bytes| async move {
            let progress: v1::DeleteRangeProgress = decode(page.clone())?;
            call.record_write(&progress.receipts).await;
            Ok::<_, Status>(page)
        };
        Ok(pages.and_then(move |page| pass(self.clone(), page)).boxed())
    }

    /// Breaks a watch just before a change. A program that resumes without its token misses that change.
    async fn watch(self, request: v1::WatchRequest) -> Result<Messages, Status> {
        let messages = self.open("Kv/Watch", &request).await?;
        let Some(keyspace) = self.keyspace(&request.keyspace) else { return Ok(messages.boxed()) };
        let state = self.state;
        // The watch that follows a break delivers one message first, so that it makes progress.
        let mut may_break =
            !state.choices.take_spared(EventKind::BrokenWatches, &keyspace, b"") && request.from.is_none();
        let pass = move |message: Result<Bytes, Status>| {
            let message = message?;
            let Some(change) = decode::<v1::WatchResponse>(message.clone())?.changes.pop() else { return Ok(message) };
            let is_eligible = std::mem::replace(&mut may_break, true);
            if !is_eligible || !state.choices.selects_once(EventKind::BrokenWatches, &keyspace, "watch", b"") {
                return Ok(message);
            }
            let text = format!("a watch lost its connection just before a change of `{}`", show_key(&change.key));
            state.report().record(EventKind::BrokenWatches, &keyspace, text);
            Err(Status::unavailable("the connection was lost; resume the watch from its token"))
        };
        Ok(messages.map(pass).boxed())
    }
}

/// Runs the work of all messages concurrently, and returns each response when it is ready.
fn pipeline<M: Message + Default + 'static>(
    requests: Streaming<Bytes>,
    work: impl Fn(Vec<M>) -> Vec<BoxFuture<'static, Bytes>> + Send + 'static,
) -> Messages {
    let work = requests.map(move |message| {
        let items = Batch::<M>::of(message?).items().collect::<Result<_, Malformed>>();
        let items = items.map_err(|malformed| error_to_status(&malformed.into()))?;
        Ok::<_, Status>(stream::iter(work(items)).map(Ok::<_, Status>))
    });
    work.try_flatten().map_ok(|response| response.map(Ok)).try_buffer_unordered(MAX_BATCH_OPS).boxed()
}

/// Serves one method. On the network, a call with one request or response is a stream with one message.
struct Handler {
    call: Call,
    method: &'static str,
}

impl StreamingService<Bytes> for Handler {
    type Response = Bytes;
    type ResponseStream = Messages;
    type Future = BoxFuture<'static, Result<Response<Messages>, Status>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        self.call.clone().handle(self.method, request.into_inner()).map(|messages| messages.map(Response::new)).boxed()
    }
}
