//! Applies the write requests of clients, each at most once.
//!
//! A request takes effect only if the group serves all its keys, the retry table does not know it, and no transaction
//! has locked one of its keys. The retry table then records its outcomes.

use super::moves::Moves;
use super::outcome::{ApplyOutcome, ApplyRejection};
use super::retry::{Recording, RequestOutcomes, RetryStatus, RetryTable, without_slots};
use super::transactions::Transactions;
use super::writer::EntryWriter;
use fulcrum_cluster::slot_of;
use fulcrum_storage::StorageError;
use fulcrum_types::{IdempotencyKey, Slot, WriteOp, WriteOutcome, WriteRequest};
use std::collections::{BTreeMap, VecDeque};

/// The writes of one request. They share one idempotency key and one lock check.
pub(super) struct RequestWrites<'a> {
    idempotency: Option<&'a IdempotencyKey>,
    ops: &'a [WriteOp],
    /// Number of writes that precede `ops` in the log entry, which can hold several requests.
    first_number: u32,
}

impl<'a> RequestWrites<'a> {
    pub(super) fn new(request: &'a WriteRequest, first_number: u32) -> Self {
        Self { idempotency: request.idempotency.as_ref(), ops: &request.ops, first_number }
    }

    /// Applies the request, or returns why it has no effect.
    pub(super) fn apply(
        &self,
        writer: &mut EntryWriter<'_>,
        retries: &mut RetryTable,
        transactions: &Transactions,
    ) -> Result<ApplyOutcome, StorageError> {
        if !writer.moves.serves_keys(self.ops.iter().map(|op| &op.key)) {
            return Ok(ApplyOutcome::Rejected(ApplyRejection::SlotMoving));
        }

        // A retry gets its recorded outcomes, even if its keys are locked now.
        if let Some(key) = self.idempotency {
            match retries.check(writer.store, key, writer.moves.id_time(writer.moment.time))? {
                RetryStatus::New => {}
                RetryStatus::Applied(recorded) if writer.moves.has_moved() => {
                    return self.apply_retry_after_move(writer, retries, transactions, key, recorded);
                }
                RetryStatus::Applied(recorded) => return Ok(ApplyOutcome::Repeated(without_slots(recorded))),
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

        // Record the outcomes with their slots, so that a slot move can pass them on.
        if let Some(key) = self.idempotency {
            let partitioning = writer.moves.partitioning();
            let slots = self.ops.iter().map(|op| slot_of(&op.key, partitioning));
            retries.record(writer, key, slots.zip(outcomes.iter().cloned()), Recording::First)?;
        }
        Ok(ApplyOutcome::Written(outcomes))
    }

    /// Applies a retry slot by slot. After a move, this group's part of a batch can contain writes that this group
    /// applied, writes that another group applied, and writes that no group has applied.
    fn apply_retry_after_move(
        &self,
        writer: &mut EntryWriter<'_>,
        retries: &mut RetryTable,
        transactions: &Transactions,
        key: &IdempotencyKey,
        mut recorded: RequestOutcomes,
    ) -> Result<ApplyOutcome, StorageError> {
        // Usually all writes have their outcomes already.
        let Some(known) = self.match_outcomes(writer.moves, &recorded) else {
            return Ok(ApplyOutcome::Repeated(without_slots(recorded)));
        };
        if known.iter().all(Option::is_some) {
            return Ok(ApplyOutcome::Repeated(known.into_iter().flatten().collect()));
        }

        // Locks matter only for the writes that no group has applied.
        let new_ops = self.ops.iter().zip(&known).filter(|(_, known)| known.is_none()).map(|(op, _)| op);
        if let Some(by) = transactions.blocker_of_writes(new_ops) {
            return Ok(ApplyOutcome::Blocked { by });
        }

        // Apply only the missing writes. Watches must not report the others a second time.
        let mut outcomes = Vec::with_capacity(self.ops.len());
        for ((number, op), known) in (self.first_number..).zip(self.ops).zip(known) {
            if let Some(outcome) = known {
                writer.annotation.unchanged.push(number);
                outcomes.push(outcome);
            } else {
                let outcome = writer.write(number, op)?;
                recorded.push((writer.moves.slot_of(&op.key), outcome.clone()));
                outcomes.push(outcome);
            }
        }

        // The record now covers the whole request.
        retries.record(writer, key, recorded.into_iter(), Recording::Replacement)?;
        Ok(ApplyOutcome::Written(outcomes))
    }

    /// Returns the recorded outcome of each write, or `None` for a write whose slot has no outcomes. The writes of one
    /// slot are always applied together. If a slot has too few outcomes, the idempotency key was used for another
    /// request, and the whole result is `None`.
    fn match_outcomes(&self, moves: &Moves, recorded: &RequestOutcomes) -> Option<Vec<Option<WriteOutcome>>> {
        let mut by_slot: BTreeMap<Slot, VecDeque<WriteOutcome>> = BTreeMap::new();
        for (slot, outcome) in recorded {
            by_slot.entry(*slot).or_default().push_back(outcome.clone());
        }

        let mut matched = Vec::with_capacity(self.ops.len());
        for op in self.ops {
            match by_slot.get_mut(&moves.slot_of(&op.key)) {
                Some(outcomes) => matched.push(Some(outcomes.pop_front()?)),
                None => matched.push(None),
            }
        }
        Some(matched)
    }
}
