//! Coalesced writes: several write requests in one log entry.
//!
//! **Guarantees.** Each request is evaluated as if it had its own entry: by its own idempotency key, the locks on its
//! own keys, and its own conditions. Its result does not affect the others. A retry is recognized, whether it arrives
//! alone or with other requests.
//!
//! No key occurs twice in an entry. This is checked before the entry is proposed. The version of a key is the index of
//! its entry, so two writes of one key would get the same version.

use super::ApplyOutcome;
use super::retry::RetryTable;
use super::transactions::Transactions;
use super::writer::EntryWriter;
use super::writes::RequestWrites;
use fulcrum_storage::StorageError;
use fulcrum_types::{RequestError, WriteOutcome, WriteRequest};

/// Applies the write requests of an entry.
pub(super) fn apply(
    writer: &mut EntryWriter<'_>,
    retries: &mut RetryTable,
    transactions: &Transactions,
    requests: &[WriteRequest],
) -> Result<ApplyOutcome, StorageError> {
    // The outcome of a single request is that of the entry. If it is blocked, the primary lets it wait for the lock.
    if let [request] = requests {
        let outcome = RequestWrites::new(request, 0).apply(writer, retries, transactions)?;
        writer.annotation.has_no_effect = !matches!(outcome, ApplyOutcome::Written(_));
        return Ok(outcome);
    }

    // The annotation tells watches which writes had no effect. It numbers them across all requests.
    let mut results = Vec::with_capacity(requests.len());
    let mut first_write = 0;
    for request in requests {
        let outcome = RequestWrites::new(request, first_write).apply(writer, retries, transactions)?;
        let end = first_write + request.ops.len() as u32;
        if !matches!(outcome, ApplyOutcome::Written(_)) {
            writer.annotation.unchanged.extend(first_write..end);
        }
        results.push(result_of(outcome));
        first_write = end;
    }
    Ok(ApplyOutcome::Several(results))
}

/// Converts `outcome` into the result of one write request.
fn result_of(outcome: ApplyOutcome) -> Result<Vec<WriteOutcome>, RequestError> {
    match outcome {
        ApplyOutcome::Written(outcomes) | ApplyOutcome::Repeated(outcomes) => Ok(outcomes),
        ApplyOutcome::Blocked { by } => Err(RequestError::Locked { by }),
        ApplyOutcome::Rejected(error) => Err(error.into()),
        ApplyOutcome::Noop
        | ApplyOutcome::Several(_)
        | ApplyOutcome::Transaction(_)
        | ApplyOutcome::Cut(_)
        | ApplyOutcome::Sealed { .. } => {
            unreachable!("a write cannot have this outcome")
        }
    }
}
