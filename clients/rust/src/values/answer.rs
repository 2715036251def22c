//! Responses: the value or outcome of a request, and the receipts that prove it.

use crate::values::batch_outcomes::BatchWriteResult;
use crate::values::client_id::IdempotencyKeyGuard;
use crate::values::error::Error;
use crate::values::siblings::SiblingsResult;
use crate::values::unfinished::UnfinishedWrite;
use bytes::Bytes;
use fulcrum_api::wire::kv::KeyValues;
use fulcrum_api::wire::leaderless::siblings_from_wire;
use fulcrum_api::wire::v1::batch_get_response::item::Result as ReadItem;
use fulcrum_api::wire::v1::batch_write_response::item::Result as WriteItem;
use fulcrum_api::wire::{Malformed, status, v1};
use fulcrum_types::{
    IdempotencyKey, Receipt, RequestError, Sibling, Siblings, TransactionOutcome, Version, VersionedValue, WriteOutcome,
};
use std::sync::Arc;

/// Response to a get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetResult {
    /// The key.
    pub key: Bytes,
    /// The value. `None` if the key has no value. Its version is 0 in a leaderless keyspace.
    pub value: Option<VersionedValue>,
    /// Wall clock of the leaderless replica that accepted the value, in milliseconds since the Unix epoch. Otherwise 0.
    pub written_at_ms: u64,
    /// The causal context that covers the value. Empty in an ordered keyspace.
    pub context: Bytes,
    /// The receipt, which proves the consistency level that the read achieved.
    pub receipt: Receipt,
}

impl GetResult {
    /// Converts a response. Fails if the key has siblings.
    pub(crate) fn from_wire(key: Bytes, wire: KeyValues, receipt: Receipt) -> Result<Self, Error> {
        if !wire.siblings.is_empty() {
            return Err(conflict(&key, wire.siblings, wire.context, receipt));
        }

        Ok(Self {
            key,
            written_at_ms: wire.value.as_ref().map_or(0, |value| value.written_at_ms),
            value: wire.value.map(Into::into),
            context: wire.context,
            receipt,
        })
    }
}

impl SiblingsResult {
    /// Converts the result of a get. A conflict is not an error here.
    pub(crate) fn from_get(result: Result<GetResult, Error>) -> Result<Self, Error> {
        let GetResult { key, value, written_at_ms, context, receipt } = match result {
            Ok(found) => found,
            Err(Error::Conflict(conflict)) => return Ok(*conflict),
            Err(error) => return Err(error),
        };
        let Some(VersionedValue { value, version, expires_at_ms }) = value else {
            return Ok(Self { key, values: Vec::new(), context, version: None, receipt });
        };

        let values = vec![Sibling { value, written_at_ms, expires_at_ms }];
        let version = receipt.mode.is_ordered().then_some(version);
        Ok(Self { key, values, context, version, receipt })
    }
}

/// The error for a get that has found siblings.
fn conflict(key: &Bytes, siblings: Vec<v1::Value>, context: Bytes, receipt: Receipt) -> Error {
    Error::Conflict(Box::new(SiblingsResult {
        key: key.clone(),
        values: siblings.into_iter().map(Into::into).collect(),
        context,
        version: None,
        receipt,
    }))
}

/// Response to a put, delete, increment or compare-and-set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteResult {
    /// Whether the write was applied or its condition did not hold.
    pub outcome: WriteOutcome,
    /// After an increment, also a refused one: when the counter expires, in milliseconds since the Unix epoch.
    /// 0 means never. Always 0 after other writes.
    pub expires_at_ms: u64,
    /// The receipt, which shows the replicas that acknowledged the write.
    pub receipt: Receipt,
    /// The idempotency key under which the servers know the write. All zero if an update has used a transaction.
    pub idempotency: IdempotencyKey,
}

impl WriteResult {
    pub(crate) fn from_wire(wire: v1::WriteResponse, idempotency: IdempotencyKey) -> Result<Self, Error> {
        let outcome = wire.outcome.ok_or_else(|| Malformed::missing("outcome"))?;
        let expires_at_ms = expiry_of(&outcome);
        Ok(Self { outcome: outcome.try_into()?, expires_at_ms, receipt: receipt(wire.receipt)?, idempotency })
    }

    /// Whether the write was applied.
    #[must_use]
    pub fn applied(&self) -> bool {
        self.outcome.is_applied()
    }

    /// The current version of the key. If the write was applied, this is the new version. Otherwise it is the version
    /// that the key had when the condition failed. Keys of leaderless keyspaces have no versions.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        if !self.receipt.mode.is_ordered() {
            return None;
        }
        match &self.outcome {
            WriteOutcome::ConditionFailed { current } => *current,
            outcome => outcome.written_version(),
        }
    }

    /// The causal context for the next write, after a put or delete in a leaderless keyspace.
    #[must_use]
    pub fn context(&self) -> Option<&Bytes> {
        match &self.outcome {
            WriteOutcome::Stored { context, .. } => Some(context),
            _ => None,
        }
    }

    /// The number of values that the accepting replica has for the key, after a put or delete in a leaderless keyspace.
    #[must_use]
    pub fn siblings(&self) -> Option<u32> {
        match self.outcome {
            WriteOutcome::Stored { siblings, .. } => Some(siblings),
            _ => None,
        }
    }

    /// The value of the counter after an increment. In a leaderless keyspace, it can lack concurrent increments.
    #[must_use]
    pub fn counter(&self) -> Option<i64> {
        match self.outcome {
            WriteOutcome::Incremented { value, .. } => Some(value),
            _ => None,
        }
    }
}

/// Returns the expiry of the counter that an outcome concerns, or 0.
pub(crate) fn expiry_of(wire: &v1::WriteOutcome) -> u64 {
    match &wire.outcome {
        Some(v1::write_outcome::Outcome::Incremented(counter)) => counter.expires_at_ms,
        Some(v1::write_outcome::Outcome::ConditionFailed(refused)) => refused.expires_at_ms,
        _ => 0,
    }
}

/// Response to a write with a condition or a bound. It dereferences to its [`WriteResult`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "nothing was written if the condition has failed; check `applied`"]
pub struct ConditionalWriteResult(pub WriteResult);

impl std::ops::Deref for ConditionalWriteResult {
    type Target = WriteResult;

    fn deref(&self) -> &WriteResult {
        &self.0
    }
}

/// Response to a batch of gets. Each key succeeds or fails on its own.
#[derive(Clone, Debug)]
#[must_use = "each key can have failed; check `items`"]
pub struct BatchGetResult {
    /// One item per requested key, in the same order: its value, `None`, or why the key could not be read.
    pub items: Vec<Result<Option<VersionedValue>, RequestError>>,
    /// One receipt per group and request.
    pub receipts: Vec<Receipt>,
}

impl BatchGetResult {
    /// Fails with the siblings of the first key that has some.
    pub(crate) fn from_wire(wire: v1::BatchGetResponse, keys: &[Bytes]) -> Result<Self, Error> {
        check_count("items", wire.items.len(), keys.len())?;
        let receipts = receipts(wire.receipts)?;

        let mut items = Vec::with_capacity(keys.len());
        for (item, key) in wire.items.into_iter().zip(keys) {
            items.push(match item.result.ok_or_else(missing_result)? {
                ReadItem::Value(value) => Ok(Some(value.into())),
                ReadItem::Missing(_) => Ok(None),
                ReadItem::Error(error) => Err(status::error_from_wire(error)),
                ReadItem::Siblings(siblings) => {
                    let receipt = receipt_with_most_siblings(receipts)?;
                    return Err(conflict(key, siblings.values, item.context, receipt));
                }
            });
        }
        Ok(Self { items, receipts })
    }
}

/// Response to a batch of gets that return all values. Each key succeeds or fails on its own.
#[derive(Clone, Debug, Default)]
#[must_use = "each key can have failed; check `items`"]
pub struct BatchSiblingsResult {
    /// One item per requested key, in the same order: its values and context, or why the key could not be read.
    pub items: Vec<Result<Siblings, RequestError>>,
    /// One receipt per group and request.
    pub receipts: Vec<Receipt>,
}

impl BatchSiblingsResult {
    pub(crate) fn from_wire(wire: v1::BatchGetResponse, expected: usize) -> Result<Self, Error> {
        check_count("items", wire.items.len(), expected)?;

        let mut items = Vec::with_capacity(expected);
        for item in wire.items {
            items.push(match item.result.ok_or_else(missing_result)? {
                ReadItem::Value(value) => Ok(siblings_from_wire(Some(value), Vec::new(), item.context)),
                ReadItem::Siblings(siblings) => Ok(siblings_from_wire(None, siblings.values, item.context)),
                ReadItem::Missing(_) => Ok(siblings_from_wire(None, Vec::new(), item.context)),
                ReadItem::Error(error) => Err(status::error_from_wire(error)),
            });
        }
        Ok(Self { items, receipts: receipts(wire.receipts)? })
    }
}

impl BatchWriteResult {
    pub(crate) fn from_wire(
        wire: v1::BatchWriteResponse,
        keyspace: &str,
        keys: Vec<Bytes>,
        key_guard: Arc<IdempotencyKeyGuard>,
    ) -> Result<Self, Error> {
        check_count("items", wire.items.len(), keys.len())?;
        let mut items = Vec::with_capacity(keys.len());
        for item in wire.items {
            items.push(match item.result.ok_or_else(missing_result)? {
                WriteItem::Outcome(outcome) => Ok(outcome.try_into()?),
                WriteItem::Error(error) => Err(status::error_from_wire(error)),
            });
        }
        let receipts = receipts(wire.receipts)?;

        // The writes in doubt keep the idempotency key unfinished, so that the groups keep their outcomes.
        let is_leaderless = receipts.iter().any(|receipt| !receipt.mode.is_ordered());
        let mut unfinished = Vec::new();
        for (item, key) in items.iter().zip(keys) {
            if let Err(RequestError::Unknown { .. }) = item {
                unfinished.push(UnfinishedWrite {
                    keyspace: keyspace.to_owned(),
                    key,
                    key_guard: key_guard.clone(),
                    is_leaderless,
                    commit: None,
                });
            }
        }

        Ok(Self { items, receipts, unfinished })
    }
}

/// What the servers know about an earlier write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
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
    /// Converts the outcome of an update's transaction. An abort counts as a failed condition.
    pub(crate) fn of_commit(outcome: TransactionOutcome, existed: bool) -> Self {
        match outcome {
            TransactionOutcome::Committed(parts) => {
                Self::Known(parts.iter().map(|part| WriteOutcome::Applied { version: part.version, existed }).collect())
            }
            TransactionOutcome::Expired => Self::Expired,
            TransactionOutcome::Aborted(_) => Self::Known(vec![WriteOutcome::ConditionFailed { current: None }]),
            TransactionOutcome::Undecided | TransactionOutcome::NotSeen => Self::NotSeen,
        }
    }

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

/// Fails unless a response has one item for each item of its request.
pub(crate) fn check_count(what: &str, received: usize, expected: usize) -> Result<(), Malformed> {
    if received != expected {
        return Err(Malformed(format!("expected {expected} {what}, got {received}")));
    }
    Ok(())
}

/// Chooses the receipt for a conflict in a batch, whose response does not name the group of each key.
fn receipt_with_most_siblings(receipts: Vec<Receipt>) -> Result<Receipt, Malformed> {
    receipts
        .into_iter()
        .max_by_key(|receipt| receipt.quorum.as_ref().map(|quorum| quorum.siblings))
        .ok_or_else(|| Malformed::missing("receipts"))
}

fn missing_result() -> Malformed {
    Malformed::missing("item.result")
}
