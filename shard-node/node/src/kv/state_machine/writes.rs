//! Applies the write requests of clients, each at most once.
//!
//! A request takes effect only if the group serves all its keys, the retry table does not know it, and no transaction
//! has locked one of its keys. The retry table then records its outcomes.

use super::outcome::{ApplyOutcome, ApplyRejection};
use super::retry::{RetryStatus, RetryTable};
use super::transactions::Transactions;
use super::writer::EntryWriter;
use fulcrum_cluster::slot_of;
use fulcrum_storage::StorageError;
use fulcrum_types::{IdempotencyKey, WriteFingerprint, WriteOp, WriteRequest};

/// The writes of one request. They share one idempotency key and one lock check.
pub(super) struct RequestWrites<'a> {
    idempotency: Option<&'a IdempotencyKey>,
    fingerprint: WriteFingerprint,
    ops: &'a [WriteOp],
    /// Number of writes that precede `ops` in the log entry, which can hold several requests.
    first_number: u32,
}

impl<'a> RequestWrites<'a> {
    pub(super) fn new(request: &'a WriteRequest, first_number: u32) -> Self {
        Self {
            idempotency: request.idempotency.as_ref(),
            fingerprint: request.fingerprint,
            ops: &request.ops,
            first_number,
        }
    }

    /// Applies the request, or returns why it has no effect.
    pub(super) fn apply(
        &self,
        writer: &mut EntryWriter<'_>,
        retries: &mut RetryTable,
        transactions: &Transactions,
    ) -> Result<ApplyOutcome, StorageError> {
        if !writer.ownership.serves_keys(self.ops.iter().map(|op| &op.key)) {
            return Ok(ApplyOutcome::Rejected(ApplyRejection::SlotMoving));
        }

        // A retry gets its recorded outcomes, even if its keys are locked now.
        if let Some(key) = self.idempotency {
            match retries.check(writer.store, key, self.fingerprint, writer.moment.time)? {
                RetryStatus::New => {}
                RetryStatus::Applied(recorded) => {
                    // After a split, the router sends each half its part of the batch.
                    let outcomes = recorded.in_slots(|slot| writer.ownership.serves(*slot));
                    return Ok(ApplyOutcome::Repeated(outcomes));
                }
                RetryStatus::Rejected(error) => return Ok(ApplyOutcome::Rejected(error)),
            }
        }
        if let Some(by) = transactions.blocker_of_writes(self.ops.iter()) {
            return Ok(ApplyOutcome::Blocked { by });
        }

        // Each write has its own outcome. A failed condition does not stop the others.
        let mut outcomes = Vec::with_capacity(self.ops.len());
        for (number, op) in (self.first_number..).zip(self.ops) {
            outcomes.push(writer.write(number, op)?);
        }

        // Record the outcomes with their slots, so that each half of a split finds its own.
        if let Some(key) = self.idempotency {
            let partitioning = writer.ownership.partitioning();
            let slots = self.ops.iter().map(|op| slot_of(&op.key, partitioning));
            retries.record(writer, key, self.fingerprint, slots.zip(outcomes.iter().cloned()))?;
        }
        Ok(ApplyOutcome::Written(outcomes))
    }
}
