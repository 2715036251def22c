//! Responses: the value or outcome of a request, and the receipts that prove it.

use crate::error::{Error, UnfinishedWrite};
use crate::identity::IdempotencyKeyGuard;
use bytes::Bytes;
use fulcrum_common::wire::{Malformed, status, v1};
use fulcrum_types::{IdempotencyKey, Receipt, RequestError, Version, Versioned, WriteOutcome};
use std::sync::Arc;

/// Response to a get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetResult {
    /// The value. `None` if the key has no value.
    pub value: Option<Versioned>,
    /// The receipt, which proves the consistency level that the read achieved.
    pub receipt: Receipt,
}

impl GetResult {
    pub(crate) fn from_wire(wire: v1::GetResponse) -> Result<Self, Error> {
        Ok(Self {
            value: wire.value.map(Into::into),
            receipt: receipt(wire.receipt)?,
        })
    }
}

/// Response to a put, delete or compare-and-set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteResult {
    /// Whether the write was applied or its condition did not hold.
    pub outcome: WriteOutcome,
    /// The receipt, which shows the replicas that acknowledged the write.
    pub receipt: Receipt,
    /// The idempotency key under which the servers know the write.
    pub idempotency: IdempotencyKey,
}

impl WriteResult {
    pub(crate) fn from_wire(wire: v1::WriteResponse, idempotency: IdempotencyKey) -> Result<Self, Error> {
        let outcome = wire.outcome.ok_or_else(|| Malformed::missing("outcome"))?;
        Ok(Self {
            outcome: outcome.try_into()?,
            receipt: receipt(wire.receipt)?,
            idempotency,
        })
    }

    /// Whether the write was applied.
    #[must_use]
    pub fn applied(&self) -> bool {
        matches!(self.outcome, WriteOutcome::Applied { .. })
    }

    /// The current version of the key. If the write was applied, this is the new version. Otherwise it is the version
    /// that the key had when the condition failed.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        match &self.outcome {
            WriteOutcome::Applied { version, .. } => Some(*version),
            WriteOutcome::ConditionFailed { current } => *current,
        }
    }
}

/// Response to a batch of gets. Each key succeeds or fails on its own.
#[derive(Clone, Debug)]
pub struct BatchGetResult {
    /// One item per requested key, in the same order: its value, `None`, or why the key could not be read.
    pub items: Vec<Result<Option<Versioned>, RequestError>>,
    /// One receipt per group.
    pub receipts: Vec<Receipt>,
}

impl BatchGetResult {
    pub(crate) fn from_wire(wire: v1::BatchGetResponse, expected: usize) -> Result<Self, Error> {
        use v1::batch_get_response::item::Result as R;
        check_count(wire.items.len(), expected)?;
        let items = wire.items.into_iter().map(|item| match item.result {
            Some(R::Value(value)) => Ok(Ok(Some(value.into()))),
            Some(R::Missing(_)) => Ok(Ok(None)),
            Some(R::Error(error)) => Ok(Err(status::error_from_wire(error))),
            None => Err(Malformed::missing("item.result")),
        });
        Ok(Self {
            items: items.collect::<Result<_, _>>()?,
            receipts: receipts(wire.receipts)?,
        })
    }
}

/// Response to a batch of writes. Each write succeeds or fails on its own.
#[derive(Clone, Debug)]
pub struct BatchWriteResult {
    /// One item per requested write, in the same order: its outcome, or why it failed.
    pub items: Vec<Result<WriteOutcome, RequestError>>,
    /// One receipt per group.
    pub receipts: Vec<Receipt>,
    /// Writes that failed with [`RequestError::Unknown`]. Look up their outcome with [`crate::Client::outcome`].
    pub unfinished: Vec<UnfinishedWrite>,
}

impl BatchWriteResult {
    pub(crate) fn from_wire(
        wire: v1::BatchWriteResponse,
        keyspace: &str,
        keys: Vec<Bytes>,
        key_guard: Arc<IdempotencyKeyGuard>,
    ) -> Result<Self, Error> {
        use v1::batch_write_response::item::Result as R;
        check_count(wire.items.len(), keys.len())?;
        let items = wire.items.into_iter().map(|item| match item.result {
            Some(R::Outcome(outcome)) => outcome.try_into().map(Ok),
            Some(R::Error(error)) => Ok(Err(status::error_from_wire(error))),
            None => Err(Malformed::missing("item.result")),
        });
        let items = items.collect::<Result<Vec<Result<WriteOutcome, RequestError>>, _>>()?;
        let in_doubt = items
            .iter()
            .zip(keys)
            .filter(|(item, _)| matches!(item, Err(RequestError::Unknown { .. })));
        let unfinished = in_doubt.map(|(_, key)| UnfinishedWrite {
            keyspace: keyspace.to_owned(),
            key,
            key_guard: key_guard.clone(),
        });
        Ok(Self {
            unfinished: unfinished.collect(),
            items,
            receipts: receipts(wire.receipts)?,
        })
    }
}

/// What the servers know about an earlier write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The group executed the request. Contains one outcome (applied or condition failed) for each write that the
    /// request sent to this group.
    Known(Vec<WriteOutcome>),
    /// The write has not been applied so far. It may still be applied if it is in flight.
    NotSeen,
    /// The outcome is no longer stored, so it cannot be determined.
    Expired,
}

impl Outcome {
    pub(crate) fn from_wire(wire: v1::GetOutcomeResponse) -> Result<Self, Error> {
        use v1::get_outcome_response::State;
        match State::try_from(wire.state) {
            Ok(State::Known) => {
                let outcomes = wire.outcomes.into_iter().map(TryInto::try_into);
                Ok(Outcome::Known(outcomes.collect::<Result<_, _>>()?))
            }
            Ok(State::NotSeen) => Ok(Outcome::NotSeen),
            Ok(State::Expired) => Ok(Outcome::Expired),
            Ok(State::Unspecified) | Err(_) => Err(Malformed(format!("unknown outcome state {}", wire.state)).into()),
        }
    }
}

pub(crate) fn receipt(wire: Option<v1::Receipt>) -> Result<Receipt, Malformed> {
    wire.ok_or_else(|| Malformed::missing("receipt"))?.try_into()
}

pub(crate) fn receipts(wire: Vec<v1::Receipt>) -> Result<Vec<Receipt>, Malformed> {
    wire.into_iter().map(TryInto::try_into).collect()
}

fn check_count(received: usize, expected: usize) -> Result<(), Malformed> {
    if received != expected {
        return Err(Malformed(format!("expected {expected} items, got {received}")));
    }
    Ok(())
}
