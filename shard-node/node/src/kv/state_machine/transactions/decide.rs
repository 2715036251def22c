//! Transaction decisions at the home group. The first recorded decision is final.
//!
//! The home group's own prepare comes last and records the commit. A coordinator or participant that gives up before
//! this prepare asks the home group to record an abort. Other groups record no decision, because only the home group
//! decides their prepared transactions.
//!
//! A request has two optional fields. `home_slot` finds the home group by the slot of the first written key, which may
//! have moved since. It is absent if a participant asks the group that its own prepare names. The *fingerprint* tells
//! apart different transactions that use the same id. It is absent if the sender knows only the id.
//!
//! | this group's record | answer |
//! | --- | --- |
//! | a commit | committed |
//! | an abort, or a rejected prepare (`Refused`) | aborted |
//! | a prepare whose home is another group | usually that group's name |
//! | none | aborted, and the group records that |
//!
//! A coordinator can run several *internal attempts* for one attempt of a client. Their commit also needs the first
//! decision of the client's attempt, so at most one of them commits.

use super::record::{CommitRecord, PreparedTransaction, TransactionRecord};
use super::{TransactionEvent, Transactions};
use crate::kv::state_machine::ownership::Ownership;
use crate::kv::state_machine::writer::EntryWriter;
use crate::kv::state_machine::{ApplyOutcome, ApplyRejection};
use fulcrum_storage::StorageError;
use fulcrum_types::{
    AbortCause, Decide, Decision, Fingerprint, Participant, PrepareRequest, TransactionAnswer, TransactionId,
};

impl Transactions {
    /// Returns the recorded decision of a transaction. If there is none, records an abort.
    pub(crate) fn decide(
        &mut self,
        writer: &mut EntryWriter<'_>,
        request: &Decide,
    ) -> Result<ApplyOutcome, StorageError> {
        let id = request.id;

        // The first record is final.
        if let Some(record) = self.record(writer.store, id)? {
            return Ok(match record {
                TransactionRecord::Committed(commit) => decision_outcome(commit.decision()),
                TransactionRecord::Aborted(cause) | TransactionRecord::Refused(cause) => {
                    decision_outcome(Decision::Aborted(cause))
                }
                TransactionRecord::Prepared(PreparedTransaction { home, fingerprint, .. })
                | TransactionRecord::Resolved { home, fingerprint, .. } => {
                    self.answer_as_participant(writer.ownership, request, home, fingerprint)
                }
            });
        }

        // The new owner of the home slot could still commit the transaction.
        if request.home_slot.is_some_and(|slot| !writer.ownership.serves(slot)) {
            return Ok(ApplyOutcome::Rejected(ApplyRejection::SlotMoving));
        }

        // An old transaction may have committed, and its record may have been removed since. `Expired` is therefore
        // the only correct cause.
        let is_too_old = self.is_too_old(id, writer.moment.time);
        let cause = if is_too_old { AbortCause::Expired } else { request.cause };
        self.record_abort(writer, id, cause);
        Ok(decision_outcome(Decision::Aborted(cause)))
    }

    /// Answers a request for a decision if this group's record names another group as `home`.
    fn answer_as_participant(
        &self,
        ownership: &Ownership,
        request: &Decide,
        home: Participant,
        fingerprint: Fingerprint,
    ) -> ApplyOutcome {
        let not_prepared = decision_outcome(Decision::Aborted(AbortCause::NotPrepared { group: self.place.group }));

        // In this group, the id belongs to another transaction. The requested one can never be prepared here.
        if request.fingerprint.is_some_and(|requested| requested != fingerprint) {
            return not_prepared;
        }

        // Only a split can give one transaction two home groups.
        if ownership.has_split() && self.find_prepared(request.id).is_some() {
            // The sender's map is older than the split that gave the home slot to `home`.
            if request.home_slot.is_some() {
                return ApplyOutcome::Rejected(ApplyRejection::SlotMoving);
            }
            // A participant has prepared the transaction with this group as its home, and this group has prepared it
            // with another home. Each prepare prevents the other commit. Without this answer, both groups would ask
            // each other forever.
            if request.fingerprint.is_some() {
                return not_prepared;
            }
        }
        ApplyOutcome::Rejected(ApplyRejection::NotTheHome { id: request.id, home })
    }

    /// Marks commits as resolved by all participants, so that their records can expire.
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

    /// Records a commit. The record cannot expire until all participants have resolved it.
    pub(super) fn record_commit(&mut self, writer: &mut EntryWriter<'_>, id: TransactionId, commit: CommitRecord) {
        self.put_record(writer, id, &TransactionRecord::Committed(commit.clone()));
        self.events.push(TransactionEvent::Committed(id));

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

    /// Records an abort, even for an unknown transaction id. Past the maximum transaction age no record is needed,
    /// because no commit can follow.
    pub(super) fn record_abort(&mut self, writer: &mut EntryWriter<'_>, id: TransactionId, cause: AbortCause) {
        self.events.push(TransactionEvent::Aborted(id, cause));
        if self.is_too_old(id, writer.moment.time) {
            self.delete_record(writer.store, id);
        } else {
            self.put_until_too_old(writer, id, &TransactionRecord::Aborted(cause));
        }
    }
}

fn decision_outcome(decision: Decision) -> ApplyOutcome {
    ApplyOutcome::Transaction(TransactionAnswer::Decision(decision))
}
