//! Turns the answer to a pipelined request into the caller's result.
//!
//! The stream's task decodes a [`KeyAnswer`] and records it in the session. The caller's task expands the resulting
//! [`KeyResult`].

use crate::dispatch::repeats::WriteKinds;
use crate::dispatch::retry::Retries;
use crate::handles::options::Observers;
use crate::requests::causal::ContextPlan;
use crate::requests::sent_write::SentWrite;
use crate::values::answer::{GetResult, WriteResult, expiry_of, receipt};
use crate::values::client_id::IdempotencyKeyGuard;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_api::wire::Malformed;
use fulcrum_api::wire::kv::KeyValues;
use fulcrum_api::wire::v1::{self, pipeline_answer::Answer, pipeline_op::Op};
use fulcrum_types::{IdempotencyKey, Receipt, RequestError, WriteOutcome};
use prost::Message;

/// What a request needs for its answer.
pub(crate) enum SentRequest {
    Get(Observers),
    /// The guard keeps the idempotency key unfinished, even if the caller stops waiting.
    Write(SentWrite, IdempotencyKeyGuard),
}

impl SentRequest {
    pub(super) fn retries(&self) -> Retries {
        match self {
            Self::Get(_) => Retries::for_read(),
            Self::Write(..) => Retries::for_write(),
        }
    }

    pub(super) fn plan(&self) -> ContextPlan {
        match self {
            Self::Get(_) => ContextPlan::Unneeded,
            Self::Write(write, _) => write.plan(),
        }
    }

    /// Records the answer in the session and the known contexts. `op` is the encoded operation.
    pub(super) fn finish(
        self,
        key: &[u8],
        op: &[u8],
        answer: Result<KeyAnswer, Error>,
    ) -> Result<KeyResult, Box<Error>> {
        let error = match (self, answer) {
            (Self::Get(observers), Ok(KeyAnswer::Get(found, receipt))) => {
                observers.observe_get(key, &found.context, &receipt);
                return Ok(KeyResult::Get(found, receipt));
            }
            (Self::Write(write, key_guard), Ok(KeyAnswer::Write(outcome, receipt))) => {
                let expires_at_ms = expiry_of(&outcome);
                let outcome = WriteOutcome::try_from(outcome).map_err(Error::from)?;
                write.record(key, &outcome, &receipt)?;
                return Ok(KeyResult::Write(outcome, expires_at_ms, receipt, key_guard.key));
            }

            (Self::Get(_), Ok(_)) => Malformed("unexpected response type for a get".into()).into(),
            (Self::Write(write, key_guard), Ok(_)) => {
                write.unknown_outcome("unexpected response type for a write".into(), keyspace_of(op), key, key_guard)
            }
            (Self::Write(write, key_guard), Err(Error::Request(RequestError::Unknown { reason }))) => {
                write.unknown_outcome(reason, keyspace_of(op), key, key_guard)
            }
            (_, Err(error)) => error,
        };
        Err(Box::new(error))
    }

    /// The error of a request that was dropped without a result. A write may have been applied.
    pub(super) fn runtime_stopped(&self) -> Error {
        let reason = "the pipeline's runtime has stopped".to_owned();
        match self {
            Self::Get(_) => Error::Unreachable { reason },
            Self::Write(..) => Error::Request(RequestError::Unknown { reason }),
        }
    }
}

/// Only failures and leaderless writes need their operation again.
pub(super) fn decode_op(encoded: &[u8]) -> Op {
    let decoded = v1::PipelineOp::decode(encoded).ok().and_then(|decoded| decoded.op);
    decoded.expect("the pipeline has encoded an operation")
}

fn keyspace_of(write: &[u8]) -> String {
    WriteKinds::of_op(&decode_op(write)).map(|kinds| kinds.keyspace.to_owned()).unwrap_or_default()
}

/// A recorded answer. It has the type of its request.
pub(crate) enum KeyResult {
    Get(KeyValues, Box<Receipt>),
    Write(WriteOutcome, u64, Box<Receipt>, IdempotencyKey),
}

impl KeyResult {
    pub(crate) fn into_get(self, key: &[u8]) -> Result<GetResult, Error> {
        let Self::Get(found, receipt) = self else { unreachable!("the request was a get") };
        GetResult::from_wire(Bytes::copy_from_slice(key), found, *receipt)
    }

    pub(crate) fn into_written(self) -> WriteResult {
        let Self::Write(outcome, expires_at_ms, receipt, idempotency) = self else {
            unreachable!("the request was a write")
        };
        WriteResult { outcome, expires_at_ms, receipt: *receipt, idempotency }
    }
}

/// The answer to a get or a write.
pub(super) enum KeyAnswer {
    Get(KeyValues, Box<Receipt>),
    Write(v1::WriteOutcome, Box<Receipt>),
    /// The answer is of another type.
    Unexpected,
}

impl KeyAnswer {
    pub(super) fn from_wire(answer: Option<Answer>) -> Result<Self, Error> {
        Ok(match answer {
            Some(Answer::Get(v1::GetResponse { value, receipt: wire, siblings, context })) => {
                Self::Get(KeyValues { value, siblings, context }, Box::new(receipt(wire)?))
            }
            Some(Answer::Write(response)) => {
                let outcome = response.outcome.ok_or_else(|| Malformed::missing("outcome"))?;
                Self::Write(outcome, Box::new(receipt(response.receipt)?))
            }
            _ => Self::Unexpected,
        })
    }
}
