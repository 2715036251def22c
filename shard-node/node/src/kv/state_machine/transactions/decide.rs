//! Closes votes, and keeps the records of commits.
//!
//! A process that gives up on a transaction *closes* its participants. Each returns its vote, or records a no if it
//! has none. A [`Tally`](fulcrum_types::Tally) then finds the decision.
//!
//! A coordinator can run several *internal attempts* for one attempt of a client. Their commit also needs the first
//! record of the client's attempt, so at most one of them commits.

use super::record::{CommitRecord, TransactionRecord};
use super::{TransactionEvent, Transactions};
use crate::kv::state_machine::writer::EntryWriter;
use crate::kv::state_machine::{ApplyOutcome, ApplyRejection};
use fulcrum_storage::StorageError;
use fulcrum_types::{AbortCause, Close, Decision, PrepareRequest, TransactionAnswer, TransactionId, TransactionState};

impl Transactions {
    /// Returns the state of a transaction. If the group has not voted, it records a no.
    pub(crate) fn close(
        &mut self,
        writer: &mut EntryWriter<'_>,
        request: &Close,
    ) -> Result<ApplyOutcome, StorageError> {
        let Close { id, cause, home_slot } = *request;
        let state = match self.record(writer.store, id)?.as_ref().map(TransactionRecord::state) {
            Some(decided @ TransactionState::Decided(_)) => decided,
            // The new owner of the home slot could still commit the transaction.
            _ if home_slot.is_some_and(|slot| !writer.ownership.serves(slot)) => {
                return Ok(ApplyOutcome::Rejected(ApplyRejection::SlotMoving));
            }
            Some(yes) => yes,
            // An old transaction may have committed, and its record may have been removed since.
            None if self.is_too_old(id, writer.moment.time) => TransactionState::Expired,
            None => {
                self.vote_no(writer, id, cause);
                TransactionState::Decided(Decision::Aborted(cause))
            }
        };
        Ok(ApplyOutcome::Transaction(TransactionAnswer::State(state)))
    }

    /// Marks commits as needed by no other participant, so that their records can expire.
    pub(crate) fn mark_resolved(&mut self, writer: &mut EntryWriter<'_>, ids: &[TransactionId]) -> ApplyOutcome {
        for &id in ids {
            let Some(commit) = self.open.remove_unresolved(writer.store, id) else { continue };
            let expiry_ms = self.commit_expiry(id, &commit);
            self.put_record(writer, id, &TransactionRecord::Committed(CommitRecord { unresolved: false, ..commit }));
            self.schedule_record(writer.store, expiry_ms, id);
            self.events.push(TransactionEvent::Forgotten(id));
        }
        ApplyOutcome::Transaction(TransactionAnswer::Done)
    }

    /// Records a commit. An unresolved one cannot expire before its `Forget`.
    pub(super) fn record_commit(&mut self, writer: &mut EntryWriter<'_>, id: TransactionId, commit: CommitRecord) {
        self.put_record(writer, id, &TransactionRecord::Committed(commit.clone()));
        if commit.other_home.is_none() {
            self.events.push(TransactionEvent::Committed(id));
        }

        if commit.unresolved {
            self.open.add_unresolved(writer.store, id, commit);
            self.events.push(TransactionEvent::Unresolved(id));
        } else {
            self.schedule_record(writer.store, self.commit_expiry(id, &commit), id);
        }
    }

    /// Whether `request` would commit an internal attempt for a client's attempt that already has a record.
    pub(super) fn is_client_attempt_decided(
        &self,
        writer: &EntryWriter<'_>,
        request: &PrepareRequest,
    ) -> Result<bool, StorageError> {
        let Some(id) = request.client_attempt() else { return Ok(false) };
        Ok(self.record(writer.store, id)?.is_some())
    }

    /// Records the commit of an internal attempt under the client's id too. No participant has prepared that id, so the
    /// record needs no resolve.
    pub(super) fn commit_client_attempt(
        &mut self,
        writer: &mut EntryWriter<'_>,
        request: &PrepareRequest,
        commit: &CommitRecord,
    ) {
        let Some(id) = request.client_attempt() else { return };
        let record = TransactionRecord::Committed(CommitRecord { unresolved: false, ..commit.clone() });
        self.put_record(writer, id, &record);
        self.schedule_record(writer.store, self.commit_expiry(id, commit), id);
    }

    /// Records a no vote.
    pub(super) fn vote_no(&mut self, writer: &mut EntryWriter<'_>, id: TransactionId, cause: AbortCause) {
        self.record_refusal(writer, id, cause);
        self.events.push(TransactionEvent::Refused(id, cause));
    }
}
