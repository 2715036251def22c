//! The table of all methods with a single response. Each entry implements [`Unary`] for one request type.

use super::{Call, Effect, ItemErrors, Unary, attempt_own_call, needs_own_call};
use crate::connection::calls::unexpected_response;
use crate::connection::link::Link;
use crate::connection::rpc::{Telemetry, admin, backup, kv, transactions};
use crate::connection::transport::Transport;
use crate::dispatch::mirrors::Mirrors;
use crate::dispatch::repeats::WriteKinds;
use crate::dispatch::retry::{FinalError, Retries};
use fulcrum_api::wire::{status, v1};
use fulcrum_types::{AttemptError, KeyRange, RequestError};
use tokio::time::Instant;
use tonic::Request;

/// Defines a method: `service.method(Request) -> Response, Effect`. A block can override defaults of [`Unary`].
macro_rules! unary {
    ($service:ident.$method:ident($request:ident) -> $answer:ident, $effect:ident $(, { $($overrides:tt)* })?) => {
        impl Unary for v1::$request {
            type Answer = v1::$answer;
            const EFFECT: Effect = Effect::$effect;

            fn call(transport: Transport, request: Request<Self>) -> Call<Self::Answer> {
                Box::pin(async move { $service(transport).$method(request).await })
            }

            $($($overrides)*)?
        }
    };
}

/// Sends a method on the shared `Kv.Pipeline` if possible. The arguments are the variants of its call and its answer.
macro_rules! on_key_stream {
    ($op:ident -> $answer:ident) => {
        async fn attempt(self, link: &Link, until: Instant, telemetry: Telemetry) -> AttemptResult<Self> {
            if needs_own_call(&self, link, telemetry.trace) {
                // The box keeps the future of all other calls small.
                return Box::pin(attempt_own_call(self, link, until, telemetry)).await;
            }
            match link.key_stream().attempt(v1::pipeline_op::Op::$op(self), until, telemetry).await?.answer {
                Some(v1::pipeline_answer::Answer::$answer(answer)) => Ok(answer),
                _ => Err(unexpected_response()),
            }
        }
    };
}

/// Sends a method on the shared `Transactions.Pipeline`. The argument is the variant of its call and its answer.
macro_rules! on_transaction_stream {
    ($variant:ident) => {
        async fn attempt(self, link: &Link, until: Instant, telemetry: Telemetry) -> AttemptResult<Self> {
            match link.transactions.attempt(v1::transaction_call::Call::$variant(self), until, telemetry).await?.answer
            {
                Some(v1::transaction_answer::Answer::$variant(answer)) => Ok(answer),
                _ => Err(unexpected_response()),
            }
        }
    };
}

/// Finds the errors in the response to a batch. The argument is the module of that response's nested messages.
macro_rules! with_item_errors {
    ($response:ident) => {
        fn item_errors(answer: &Self::Answer) -> ItemErrors {
            let errors = answer.items.iter().filter_map(|item| match &item.result {
                Some(v1::$response::item::Result::Error(error)) => Some(status::error_from_wire(error.clone())),
                _ => None,
            });
            ItemErrors { errors: errors.collect(), items: answer.items.len() }
        }
    };
}

/// Defines [`Unary::note_writes`] for a request with the fields `keyspace` and `key`.
macro_rules! writes_key {
    () => {
        fn note_writes(&self, mirrors: &Mirrors) {
            mirrors.note_write(&self.keyspace, &self.key);
        }
    };
}

type AttemptResult<Q> = Result<<Q as Unary>::Answer, AttemptError>;

unary!(kv.open_session(OpenSessionRequest) -> OpenSessionResponse, Read);

unary!(kv.get(GetRequest) -> GetResponse, Read, {
    const SPAN: Option<&'static str> = Some("fulcrum.v1.Kv/Get");
    on_key_stream!(Get -> Get);
});

unary!(kv.put(PutRequest) -> WriteResponse, Write, {
    const SPAN: Option<&'static str> = Some("fulcrum.v1.Kv/Put");
    on_key_stream!(Put -> Write);
    writes_key!();

    fn writes(&self) -> Option<WriteKinds<'_>> {
        Some(WriteKinds::put(&self.keyspace, &self.context))
    }
});

unary!(kv.delete(DeleteRequest) -> WriteResponse, Write, {
    const SPAN: Option<&'static str> = Some("fulcrum.v1.Kv/Delete");
    on_key_stream!(Delete -> Write);
    writes_key!();

    fn writes(&self) -> Option<WriteKinds<'_>> {
        Some(WriteKinds::put(&self.keyspace, &self.context))
    }
});

unary!(kv.append(AppendRequest) -> WriteResponse, Write, {
    const SPAN: Option<&'static str> = Some("fulcrum.v1.Kv/Append");
    on_key_stream!(Append -> Write);

    fn note_writes(&self, mirrors: &Mirrors) {
        mirrors.note_range_write(Some(&self.keyspace), &KeyRange::prefix(&self.prefix));
    }
});

unary!(kv.increment(IncrementRequest) -> WriteResponse, Write, {
    const SPAN: Option<&'static str> = Some("fulcrum.v1.Kv/Increment");
    on_key_stream!(Increment -> Write);
    writes_key!();

    fn writes(&self) -> Option<WriteKinds<'_>> {
        Some(WriteKinds::increment(&self.keyspace))
    }
});

unary!(kv.write_lock(WriteLockRequest) -> WriteResponse, Write, {
    const SPAN: Option<&'static str> = Some("fulcrum.v1.Kv/WriteLock");
    on_key_stream!(WriteLock -> Write);
});
unary!(kv.get_lock(GetLockRequest) -> GetLockResponse, Read);
unary!(kv.list_locks(ListLocksRequest) -> ListLocksResponse, Read);

unary!(kv.batch_get(BatchGetRequest) -> BatchGetResponse, Read, {
    const SPAN: Option<&'static str> = Some("fulcrum.v1.Kv/BatchGet");
    with_item_errors!(batch_get_response);
});

unary!(kv.batch_write(BatchWriteRequest) -> BatchWriteResponse, Write, {
    const SPAN: Option<&'static str> = Some("fulcrum.v1.Kv/BatchWrite");
    with_item_errors!(batch_write_response);

    fn mark_in_doubt(answer: &mut Self::Answer, retries: &Retries) {
        for item in &mut answer.items {
            if let Some(v1::batch_write_response::item::Result::Error(error)) = &mut item.result
                && let FinalError::Unknown(reason) = retries.final_rejection(&status::error_from_wire(error.clone()))
            {
                *error = status::error_to_wire(&RequestError::Unknown { reason });
            }
        }
    }

    fn writes(&self) -> Option<WriteKinds<'_>> {
        Some(WriteKinds::of_batch(self))
    }

    fn note_writes(&self, mirrors: &Mirrors) {
        self.writes.iter().for_each(|write| mirrors.note_listed_write(&self.keyspace, write));
    }
});

unary!(kv.get_outcome(GetOutcomeRequest) -> GetOutcomeResponse, Read, {
    const SPAN: Option<&'static str> = Some("fulcrum.v1.Kv/GetOutcome");
});

unary!(kv.mirror(MirrorRequest) -> MirrorResponse, Read);

// If the response is lost, the unused snapshot expires.
unary!(kv.begin_snapshot(BeginSnapshotRequest) -> BeginSnapshotResponse, Read);
unary!(kv.keep_snapshot(KeepSnapshotRequest) -> KeepSnapshotResponse, Read);
unary!(kv.end_snapshot(EndSnapshotRequest) -> EndSnapshotResponse, Read);

unary!(transactions.read(TransactionReadRequest) -> TransactionReadResponse, Read, {
    const SPAN: Option<&'static str> = Some("fulcrum.v1.Transactions/Read");
    on_transaction_stream!(Read);
});

unary!(transactions.commit(CommitRequest) -> CommitResponse, Write, {
    const SPAN: Option<&'static str> = Some("fulcrum.v1.Transactions/Commit");
    on_transaction_stream!(Commit);
});

unary!(transactions.get_outcome(TransactionOutcomeRequest) -> TransactionOutcomeResponse, Read);
unary!(transactions.list_in_doubt(ListInDoubtRequest) -> ListInDoubtResponse, Read);
unary!(transactions.resolve(ResolveRequest) -> ResolveResponse, Write);

unary!(admin.create_keyspace(CreateKeyspaceRequest) -> Keyspace, Write);
unary!(admin.list_keyspaces(ListKeyspacesRequest) -> ListKeyspacesResponse, Read);
unary!(admin.advise(AdviseRequest) -> AdviseResponse, Read);
unary!(admin.get_keyspace(GetKeyspaceRequest) -> Keyspace, Read);
unary!(admin.alter_keyspace(AlterKeyspaceRequest) -> Keyspace, Write);
unary!(admin.scale_keyspace(ScaleKeyspaceRequest) -> Keyspace, Write);
unary!(admin.drop_keyspace(DropKeyspaceRequest) -> DropKeyspaceResponse, Write, {
    fn note_writes(&self, mirrors: &Mirrors) {
        mirrors.note_range_write(Some(&self.name), &KeyRange::default());
    }
});
unary!(admin.status(StatusRequest) -> StatusResponse, Read);
unary!(admin.failover_report(FailoverReportRequest) -> FailoverReportResponse, Read);
unary!(admin.promote(PromoteRequest) -> PromoteResponse, Write);
unary!(admin.close_losses(CloseLossesRequest) -> CloseLossesResponse, Write);
unary!(admin.force_start(ForceStartRequest) -> ForceStartResponse, Write);
unary!(admin.drain_node(DrainNodeRequest) -> DrainNodeResponse, Write);
unary!(admin.remove_node(RemoveNodeRequest) -> RemoveNodeResponse, Write);
unary!(admin.repair_metadata(RepairMetadataRequest) -> RepairMetadataResponse, Write);
unary!(admin.finalize_upgrade(FinalizeUpgradeRequest) -> FinalizeUpgradeResponse, Write);
unary!(admin.create_token(CreateTokenRequest) -> CreateTokenResponse, Write);
unary!(admin.list_tokens(ListTokensRequest) -> ListTokensResponse, Read);
unary!(admin.set_token_rights(SetTokenRightsRequest) -> Token, Write);
unary!(admin.revoke_token(RevokeTokenRequest) -> RevokeTokenResponse, Write);
unary!(admin.reserve_stop(ReserveStopRequest) -> ReserveStopResponse, Write, {
    /// A request without nodes only returns the reservations.
    fn is_write(&self) -> bool {
        !self.nodes.is_empty()
    }
});
unary!(admin.placement(PlacementRequest) -> PlacementSettings, Write, {
    /// A request that changes no setting only returns the settings.
    fn is_write(&self) -> bool {
        *self != Self::default()
    }
});

// `BeginCutRequest` does not count as a write. If its response is lost, the replicas discard the unused cut after 60 s.
unary!(backup.begin(BeginCutRequest) -> Cut, Read);
unary!(backup.keep(KeepCutRequest) -> KeepCutResponse, Read);
unary!(backup.end(EndCutRequest) -> EndCutResponse, Read);
unary!(backup.get_metadata(GetBackupMetadataRequest) -> BackupMetadata, Read);
// The next two requests can be repeated after an unknown outcome, because a repetition has the same effect.
unary!(backup.restore_tokens(RestoreTokensRequest) -> RestoreTokensResponse, Read);
unary!(backup.record_verified(RecordVerifiedRequest) -> RecordVerifiedResponse, Read);
