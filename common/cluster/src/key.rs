//! Checks keys, values, writes and ranges against the [limits](crate::limits), before a request reaches a log.

use crate::limits::{
    MAX_BATCH_BYTES, MAX_BATCH_OPS, MAX_CONTEXT_BYTES, MAX_KEY_BYTES, MAX_RANGE_ROWS, MAX_TRANSACTION_BYTES,
    MAX_TRANSACTION_KEYS, MAX_TRANSACTION_RANGES, MAX_VALUE_BYTES,
};
use crate::{Partitioning, locks, restore_progress};
use bytes::Bytes;
use fulcrum_types::append::SUFFIX_BYTES;
use fulcrum_types::{Condition, KeyRange, Mutation, RequestError, WriteOp};
use thiserror::Error;

/// A key, value, write, batch or range that violates a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum LimitError {
    /// The key is empty.
    #[error("the key is empty; use 1 to {MAX_KEY_BYTES} bytes")]
    EmptyKey,
    /// The key is too long.
    #[error("the key has {0} bytes, the limit is {MAX_KEY_BYTES}")]
    KeyTooLong(usize),
    /// The key has the prefix that is reserved for [`locks`].
    #[error("the key begins with the prefix that is reserved for locks; nothing was applied; use another key")]
    ReservedKey,
    /// The value is too large.
    #[error("the value has {0} bytes, the limit is {MAX_VALUE_BYTES}")]
    ValueTooLarge(usize),
    /// The causal context is too large.
    #[error("the causal context has {0} bytes, the limit is {MAX_CONTEXT_BYTES}; use the context of a response")]
    ContextTooLarge(usize),
    /// A renewal lacks its version or its time to live.
    #[error("a renewal needs the condition `version` and a time to live of at least 1 ms; nothing was applied")]
    IncompleteRenewal,
    /// The prefix of an append lacks a partition key.
    #[error(
        "the prefix of an append must contain a whole partition key, as in `posts/{{room}}/`; nothing was applied; mark \
         one part of a tuple as the partition key, or include the delimiter if the keyspace has one"
    )]
    AppendWithoutPartition,
    /// The key of an append would be too long.
    #[error("the prefix of an append has {0} bytes, the limit is {limit}", limit = MAX_KEY_BYTES - SUFFIX_BYTES)]
    PrefixTooLong(usize),
    /// The batch has no operations.
    #[error("the batch is empty; write at least one key")]
    EmptyBatch,
    /// The batch has too many operations.
    #[error("the batch has {0} operations, the limit is {MAX_BATCH_OPS}; split it")]
    TooManyOps(usize),
    /// The keys and values of the batch are too large together.
    #[error("the batch has {0} bytes, the limit is {MAX_BATCH_BYTES}; split it")]
    BatchTooLarge(usize),
    /// The transaction has too many ranges.
    #[error(
        "the transaction has at least {0} ranges, the limit is {MAX_TRANSACTION_RANGES}; nothing was applied; \
         split it, or read the ranges from a snapshot"
    )]
    TooManyRanges(usize),
    /// The ranges of a transaction have too many rows.
    #[error(
        "the ranges of the transaction have more than {MAX_RANGE_ROWS} rows; nothing was applied; narrow them, set a \
         limit, or read them from a snapshot"
    )]
    TooManyRows,
    /// The result of a transaction's read is too large.
    #[error(
        "the values exceed the limit of {MAX_TRANSACTION_BYTES} bytes; read fewer keys or rows per request, or read \
         them from a snapshot"
    )]
    ReadTooLarge,
    /// A transaction that deletes a range has too many keys.
    #[error(
        "the transaction deletes a range and has more than {MAX_TRANSACTION_KEYS} keys; nothing was applied; narrow \
         the range, or use the plain range delete, which is not atomic"
    )]
    TooManyDeletes,
}

impl From<LimitError> for RequestError {
    fn from(error: LimitError) -> Self {
        RequestError::Invalid { reason: error.to_string() }
    }
}

/// Checks the length of a key.
pub const fn validate_key(key: &[u8]) -> Result<(), LimitError> {
    match key.len() {
        0 => Err(LimitError::EmptyKey),
        1..=MAX_KEY_BYTES => Ok(()),
        len => Err(LimitError::KeyTooLong(len)),
    }
}

/// Checks the prefix of an append, and returns its partition key.
pub fn validate_append(prefix: &[u8], partitioning: Partitioning) -> Result<&[u8], LimitError> {
    if prefix.len() + SUFFIX_BYTES > MAX_KEY_BYTES {
        return Err(LimitError::PrefixTooLong(prefix.len()));
    }
    if locks::is_reserved(prefix) {
        return Err(LimitError::ReservedKey);
    }
    partitioning.partition_prefix(prefix).ok_or(LimitError::AppendWithoutPartition)?;
    Ok(partitioning.partition_key(prefix))
}

/// Checks the size of a value. An empty value is valid.
pub const fn validate_value(value: &[u8]) -> Result<(), LimitError> {
    if value.len() > MAX_VALUE_BYTES {
        return Err(LimitError::ValueTooLarge(value.len()));
    }
    Ok(())
}

/// Checks the number of operations in a batch, and the total size of its keys and values.
pub const fn validate_batch(ops: usize, bytes: usize) -> Result<(), LimitError> {
    if ops > MAX_BATCH_OPS {
        return Err(LimitError::TooManyOps(ops));
    }
    if bytes > MAX_BATCH_BYTES {
        return Err(LimitError::BatchTooLarge(bytes));
    }
    Ok(())
}

/// Returns the total size of a write's key, new value and causal context, and of the value in its `ValueIs` condition.
#[must_use]
pub fn bytes_of(op: &WriteOp) -> usize {
    let value = op.mutation.value().map_or(0, Bytes::len);
    let expected = match &op.condition {
        Condition::ValueIs(value) => value.len(),
        _ => 0,
    };
    op.key.len() + value + expected + op.context.len()
}

/// Checks the size limits of one write: its key, new value and causal context, and the value in its condition. Also
/// checks that a renewal is complete, and that a reserved key gets no data.
pub fn validate_write(op: &WriteOp) -> Result<(), LimitError> {
    validate_key(&op.key)?;
    if misuses_reserved_key(op) {
        return Err(LimitError::ReservedKey);
    }

    if op.context.len() > MAX_CONTEXT_BYTES {
        return Err(LimitError::ContextTooLarge(op.context.len()));
    }
    if let Some(value) = op.mutation.value() {
        validate_value(value)?;
    }
    if let Condition::ValueIs(value) = &op.condition {
        validate_value(value)?;
    }

    // A renewal changes only the expiry. It must name the version that it renews.
    if let Mutation::Renew { ttl } = op.mutation
        && (ttl.is_zero() || !matches!(op.condition, Condition::VersionIs(_)))
    {
        return Err(LimitError::IncompleteRenewal);
    }
    Ok(())
}

/// Whether a write changes a reserved key in another way than a lock or a restore does.
fn misuses_reserved_key(op: &WriteOp) -> bool {
    locks::is_reserved(&op.key)
        && !locks::is_lock_key(&op.key)
        && op.mutation != Mutation::Delete
        && !restore_progress::is_update(op)
}

/// Checks that a client's key, prefix or bound does not name the storage of a lock. Groups cannot tell routers from
/// clients, so each public service must call this.
pub fn reject_lock_key(key: &[u8]) -> Result<(), LimitError> {
    if locks::is_lock_key(key) { Err(LimitError::ReservedKey) } else { Ok(()) }
}

/// Checks each write of a batch, and the limits of the batch as a whole.
pub fn validate_writes<'a>(ops: impl Iterator<Item = &'a WriteOp>) -> Result<(), LimitError> {
    let mut count = 0;
    let mut bytes = 0;
    for op in ops {
        validate_write(op)?;
        count += 1;
        bytes += bytes_of(op);
    }

    if count == 0 {
        return Err(LimitError::EmptyBatch);
    }
    validate_batch(count, bytes)
}

/// Checks the keys of a batch read.
pub fn validate_keys<K: AsRef<[u8]>>(keys: &[K]) -> Result<(), LimitError> {
    validate_batch(keys.len(), 0)?;
    keys.iter().try_for_each(|key| validate_key(key.as_ref()))
}

/// Checks the bounds of a range of a transaction. A bound can be the successor of the longest key.
pub fn validate_range(range: &KeyRange) -> Result<(), LimitError> {
    reject_lock_key(&range.start)?;
    match [&range.start, &range.end].into_iter().find(|bound| bound.len() > MAX_KEY_BYTES + 1) {
        Some(bound) => Err(LimitError::KeyTooLong(bound.len())),
        None => Ok(()),
    }
}

/// Checks the number of ranges in a transaction.
pub const fn validate_range_count(ranges: usize) -> Result<(), LimitError> {
    if ranges > MAX_TRANSACTION_RANGES {
        return Err(LimitError::TooManyRanges(ranges));
    }
    Ok(())
}

/// Checks the number of rows in all ranges of a transaction.
pub const fn validate_range_rows(rows: usize) -> Result<(), LimitError> {
    if rows > MAX_RANGE_ROWS {
        return Err(LimitError::TooManyRows);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_values_and_batches_above_a_limit_are_rejected() {
        assert_eq!(validate_key(b""), Err(LimitError::EmptyKey));
        assert_eq!(validate_key(&[b'k'; MAX_KEY_BYTES]), Ok(()));
        let error = validate_key(&[b'k'; MAX_KEY_BYTES + 1]).unwrap_err();
        assert_eq!(error.to_string(), "the key has 4097 bytes, the limit is 4096");
        assert_eq!(validate_value(b""), Ok(()));
        assert_eq!(validate_value(&vec![0; MAX_VALUE_BYTES]), Ok(()));
        let error = validate_value(&vec![0; MAX_VALUE_BYTES + 1]).unwrap_err();
        assert!(error.to_string().contains("1048576"), "{error}");
        assert_eq!(validate_batch(1025, 0), Err(LimitError::TooManyOps(1025)));
        assert_eq!(validate_batch(1, MAX_BATCH_BYTES + 1), Err(LimitError::BatchTooLarge(MAX_BATCH_BYTES + 1)));
    }

    #[test]
    fn the_size_of_a_write_includes_the_value_of_its_condition() {
        let put = |key: usize, value: usize, condition| WriteOp {
            key: vec![b'k'; key].into(),
            condition,
            mutation: Mutation::put(vec![0; value]),
            context: Default::default(),
        };
        let expecting = |bytes: usize| Condition::ValueIs(vec![0; bytes].into());
        let good = put(3, 20, expecting(100));
        assert_eq!((bytes_of(&good), validate_write(&good)), (123, Ok(())));
        let too_large = LimitError::ValueTooLarge(MAX_VALUE_BYTES + 1);
        for (bad, error) in [
            (put(0, 1, Condition::None), LimitError::EmptyKey),
            (put(1, MAX_VALUE_BYTES + 1, Condition::None), too_large),
            (put(1, 1, expecting(MAX_VALUE_BYTES + 1)), too_large),
        ] {
            assert_eq!(validate_write(&bad), Err(error));
            assert_eq!(validate_writes([&good, &bad].into_iter()), Err(error));
        }
        assert_eq!(validate_writes(std::iter::empty()), Err(LimitError::EmptyBatch));
        let many = vec![put(1, MAX_VALUE_BYTES, Condition::None); 8];
        assert_eq!(validate_writes(many.iter()), Err(LimitError::BatchTooLarge(8 * (MAX_VALUE_BYTES + 1))));
    }
}
