//! API methods with a single response. A common trait lets the client implement retries and routing once for all of
//! them.

use crate::calls::unexpected_response;
use crate::link::Link;
use crate::repeats::WriteKinds;
use crate::retry::Retries;
use crate::transport::Transport;
use fulcrum_api::error::AttemptError;
use fulcrum_api::wire::trace::into_metadata;
use fulcrum_api::wire::v1::admin_client::AdminClient;
use fulcrum_api::wire::v1::backup_client::BackupClient;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_api::wire::v1::pipeline_answer::Answer as KeyAnswer;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_api::wire::v1::transaction_answer::Answer;
use fulcrum_api::wire::v1::transaction_call::Call;
use fulcrum_api::wire::v1::transactions_client::TransactionsClient;
use fulcrum_api::wire::{status, v1};
use fulcrum_cluster::limits::MAX_MESSAGE_BYTES;
use fulcrum_types::{RequestError, TraceContext};
use prost::Message;
use std::error::Error as _;
use std::future::Future;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// Maximum size in bytes of a get, put or delete that is sent on the shared stream. A larger request gets its own gRPC
/// call, so that it does not delay other requests. A traced request also gets its own call, so that its spans carry the
/// name of its method.
const STREAMED_BYTES: usize = 64 * 1024;

/// A request type and its method.
pub(crate) trait Unary: Clone + Send + Sync {
    type Answer: Send;
    /// Whether the request is a write. If its response is lost, the outcome is unknown.
    const WRITE: bool;
    /// Name of the span in traces. `None` if the method is not traced.
    const SPAN: Option<&'static str> = None;

    fn call(
        channel: Transport,
        request: Request<Self>,
    ) -> impl Future<Output = Result<Response<Self::Answer>, Status>> + Send;

    /// Sends the request to a router once and waits for the response. `trace` is the caller's span, if its trace is
    /// recorded.
    fn attempt(
        self,
        link: &Link,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> impl Future<Output = Result<Self::Answer, AttemptError>> + Send {
        attempt_own_call(self, link, until, trace)
    }

    /// The retry rules that apply to this request.
    fn retries(&self) -> Retries {
        if self.is_write() { Retries::for_write() } else { Retries::for_read() }
    }

    /// Whether this request changes anything. Some methods are a read or a write, depending on the request.
    fn is_write(&self) -> bool {
        Self::WRITE
    }

    /// The writes of a request that some keyspaces cannot repeat after a lost response.
    fn writes(&self) -> Option<WriteKinds<'_>> {
        None
    }
}

/// Sends a request once, as a gRPC call of its own.
async fn attempt_own_call<Q: Unary>(
    message: Q,
    link: &Link,
    until: Instant,
    trace: Option<TraceContext>,
) -> Result<Q::Answer, AttemptError> {
    let mut request = Request::new(message);
    into_metadata(trace, request.metadata_mut());
    request.set_timeout(in_whole_ms(until.saturating_duration_since(Instant::now())));

    match tokio::time::timeout_at(until, Q::call(link.transport.clone(), request)).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(failure(&status)),
        Err(_) => Err(AttemptError::Lost("no response before the timeout".into())),
    }
}

/// Rounds a timeout up to whole milliseconds. The first attempts of different requests then have identical timeout
/// headers, which HTTP/2 header compression encodes as one byte.
fn in_whole_ms(timeout: Duration) -> Duration {
    let ms = timeout.as_micros().div_ceil(1000);
    Duration::from_millis(u64::try_from(ms).unwrap_or(u64::MAX))
}

pub(crate) fn kv(channel: Transport) -> KvClient<Transport> {
    KvClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn admin(channel: Transport) -> AdminClient<Transport> {
    AdminClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn backup(channel: Transport) -> BackupClient<Transport> {
    BackupClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn transactions(channel: Transport) -> TransactionsClient<Transport> {
    TransactionsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Whether a request needs a gRPC call of its own instead of the shared stream.
pub(crate) fn needs_own_call(request: &impl Message, link: &Link, trace: Option<TraceContext>) -> bool {
    trace.is_some() || request.encoded_len() > STREAMED_BYTES || !link.is_on_current_runtime()
}

macro_rules! unary {
    ($service:ident.$method:ident($request:ident) -> $answer:ident, write: $write:literal $(; span: $span:literal)? $(; streamed: $stream:ident($call:path) -> ($result:path) $(unless $own_call:ident)?)? $(, $item:item)*) => {
        impl Unary for v1::$request {
            type Answer = v1::$answer;
            const WRITE: bool = $write;
            $(const SPAN: Option<&'static str> = Some($span);)?

            async fn call(channel: Transport, request: Request<Self>) -> Result<Response<Self::Answer>, Status> {
                $service(channel).$method(request).await
            }

            $(
                async fn attempt(
                    self,
                    link: &Link,
                    until: Instant,
                    trace: Option<TraceContext>,
                ) -> Result<Self::Answer, AttemptError> {
                    $(if $own_call(&self, link, trace) {
                        return attempt_own_call(self, link, until, trace).await;
                    })?
                    match link.$stream.attempt($call(self), until, trace).await? {
                        $result(answer) => Ok(answer),
                        _ => Err(unexpected_response()),
                    }
                }
            )?

            $($item)*
        }
    };
}

/// A write of one key.
macro_rules! key_write {
    ($method:ident($request:ident) as $op:ident; span: $span:literal; |$write:ident| $kinds:expr) => {
        unary!(kv.$method($request) -> WriteResponse, write: true; span: $span;
            streamed: keys(Op::$op) -> (KeyAnswer::Write) unless needs_own_call,
            fn writes(&self) -> Option<WriteKinds<'_>> {
                let $write = self;
                Some($kinds)
            }
        );
    };
}

unary!(kv.open_session(OpenSessionRequest) -> OpenSessionResponse, write: false);
unary!(kv.get(GetRequest) -> GetResponse, write: false; span: "fulcrum.v1.Kv/Get";
    streamed: keys(Op::Get) -> (KeyAnswer::Get) unless needs_own_call
);
key_write!(put(PutRequest) as Put; span: "fulcrum.v1.Kv/Put"; |put| WriteKinds::put(&put.keyspace, &put.context));
key_write!(delete(DeleteRequest) as Delete; span: "fulcrum.v1.Kv/Delete";
    |delete| WriteKinds::put(&delete.keyspace, &delete.context));
key_write!(increment(IncrementRequest) as Increment; span: "fulcrum.v1.Kv/Increment";
    |increment| WriteKinds::increment(&increment.keyspace));
unary!(kv.batch_get(BatchGetRequest) -> BatchGetResponse, write: false; span: "fulcrum.v1.Kv/BatchGet");
unary!(kv.batch_write(BatchWriteRequest) -> BatchWriteResponse, write: true; span: "fulcrum.v1.Kv/BatchWrite",
    fn writes(&self) -> Option<WriteKinds<'_>> {
        Some(WriteKinds::of_batch(self))
    }
);
unary!(kv.get_outcome(GetOutcomeRequest) -> GetOutcomeResponse, write: false; span: "fulcrum.v1.Kv/GetOutcome");
unary!(transactions.read(TransactionReadRequest) -> TransactionReadResponse, write: false; span: "fulcrum.v1.Transactions/Read";
    streamed: transactions(Call::Read) -> (Answer::Read)
);
unary!(transactions.commit(CommitRequest) -> CommitResponse, write: true; span: "fulcrum.v1.Transactions/Commit";
    streamed: transactions(Call::Commit) -> (Answer::Commit)
);
unary!(transactions.get_outcome(TransactionOutcomeRequest) -> TransactionOutcomeResponse, write: false);
unary!(transactions.list_in_doubt(ListInDoubtRequest) -> ListInDoubtResponse, write: false);
unary!(transactions.resolve(ResolveRequest) -> ResolveResponse, write: true);
unary!(admin.create_keyspace(CreateKeyspaceRequest) -> Keyspace, write: true);
unary!(admin.list_keyspaces(ListKeyspacesRequest) -> ListKeyspacesResponse, write: false);
unary!(admin.get_keyspace(GetKeyspaceRequest) -> Keyspace, write: false);
unary!(admin.alter_keyspace(AlterKeyspaceRequest) -> Keyspace, write: true);
unary!(admin.scale_keyspace(ScaleKeyspaceRequest) -> Keyspace, write: true);
unary!(admin.list_moves(ListMovesRequest) -> ListMovesResponse, write: false);
unary!(admin.drop_keyspace(DropKeyspaceRequest) -> DropKeyspaceResponse, write: true);
unary!(admin.status(StatusRequest) -> StatusResponse, write: false);
unary!(admin.failover_report(FailoverReportRequest) -> FailoverReportResponse, write: false);
unary!(admin.promote(PromoteRequest) -> PromoteResponse, write: true);
unary!(admin.close_losses(CloseLossesRequest) -> CloseLossesResponse, write: true);
unary!(admin.force_start(ForceStartRequest) -> ForceStartResponse, write: true);
unary!(admin.drain_node(DrainNodeRequest) -> DrainNodeResponse, write: true);
unary!(admin.remove_node(RemoveNodeRequest) -> RemoveNodeResponse, write: true);
unary!(admin.repair_metadata(RepairMetadataRequest) -> RepairMetadataResponse, write: true);
unary!(admin.finalize_upgrade(FinalizeUpgradeRequest) -> FinalizeUpgradeResponse, write: true);
unary!(admin.create_token(CreateTokenRequest) -> CreateTokenResponse, write: true);
unary!(admin.list_tokens(ListTokensRequest) -> ListTokensResponse, write: false);
unary!(admin.set_token_rights(SetTokenRightsRequest) -> Token, write: true);
unary!(admin.revoke_token(RevokeTokenRequest) -> RevokeTokenResponse, write: true);
unary!(admin.placement(PlacementRequest) -> PlacementSettings, write: true,
    // A request that changes no setting only returns the settings, so it is not a write.
    fn is_write(&self) -> bool {
        *self != Self::default()
    }
);
// `BeginCutRequest` does not count as a write. If its response is lost, the replicas discard the unused cut after 60 s.
unary!(backup.begin(BeginCutRequest) -> Cut, write: false);
unary!(backup.keep(KeepCutRequest) -> KeepCutResponse, write: false);
unary!(backup.end(EndCutRequest) -> EndCutResponse, write: false);
unary!(backup.get_metadata(GetBackupMetadataRequest) -> BackupMetadata, write: false);
// The next two requests can be repeated after an unknown outcome, because a repetition has the same effect.
unary!(backup.restore_tokens(RestoreTokensRequest) -> RestoreTokensResponse, write: false);
unary!(backup.record_verified(RecordVerifiedRequest) -> RecordVerifiedResponse, write: false);

/// Converts the status of a failed attempt. The status comes from the server or from tonic.
pub(crate) fn failure(status: &Status) -> AttemptError {
    if never_left(status) {
        return AttemptError::NotSent(status.message().to_owned());
    }
    match status::error_from_status(status) {
        RequestError::Unknown { reason } => AttemptError::Lost(reason),
        error => AttemptError::Rejected(error),
    }
}

/// Waits up to `limit` until the server accepts a stream, and returns the stream of its responses.
pub(crate) async fn wait_until_accepted<T>(
    limit: Duration,
    opening: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, AttemptError> {
    match tokio::time::timeout(limit, opening).await {
        Ok(opened) => opened.map(Response::into_inner).map_err(|status| not_opened(&status)),
        Err(_) => {
            Err(AttemptError::NotSent(format!("the server did not accept the stream within {} s", limit.as_secs())))
        }
    }
}

/// Converts the status of a stream that could not be opened. Nothing was sent on it. An authentication error is final,
/// because every router rejects the same token. After any other error, another router may accept the stream.
pub(crate) fn not_opened(status: &Status) -> AttemptError {
    match status::error_from_status(status) {
        error @ RequestError::Unauthenticated => AttemptError::Rejected(error),
        _ => AttemptError::NotSent(status.message().to_owned()),
    }
}

/// Converts the gRPC status of a broken stream to an `AttemptError`. If the token has expired or was revoked, returns
/// `Lost` instead of `Rejected`, because requests already sent on the stream may have been applied.
pub(crate) fn broke(status: &Status) -> AttemptError {
    match failure(status) {
        AttemptError::Rejected(RequestError::Unauthenticated) => {
            AttemptError::Lost("the token was revoked or has expired".into())
        }
        other => other,
    }
}

/// Whether the attempt failed because no connection could be made.
fn never_left(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_the_placement_settings_is_not_a_write() {
        let read = v1::PlacementRequest::default();
        let change = v1::PlacementRequest { rebuilds: Some(2), ..read };
        assert_eq!((read.is_write(), change.is_write()), (false, true));
    }
}
