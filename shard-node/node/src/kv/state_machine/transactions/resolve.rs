//! Applies `Resolve` commands, which carry a transaction's decision to a participant. The participant keeps a marker of
//! each transaction, so that it rejects a late prepare.
//!
//! | result | meaning |
//! | --- | --- |
//! | `Resolved::Now` | this command has ended the prepared transaction, and released its locks |
//! | `Resolved::Before` | the transaction had already ended here |
//! | `Resolved::Nothing` | the transaction is not prepared here |
//!
//! A client can reuse an id by mistake. The *fingerprint* of a transaction tells such transactions apart.

use super::record::{CommitRecord, TransactionRecord};
use super::{TransactionEvent, Transactions};
use crate::kv::state_machine::ApplyOutcome;
use crate::kv::state_machine::writer::EntryWriter;
use fulcrum_storage::StorageError;
use fulcrum_types::{
    AbortCause, CommittedPart, Decision, Fingerprint, Resolution, Resolved, TransactionAnswer, TransactionId,
};

impl Transactions {
    /// Applies the decisions of several transactions, and reports the effect of each.
    pub(crate) fn resolve(
        &mut self,
        writer: &mut EntryWriter<'_>,
        resolutions: &[Resolution],
    ) -> Result<ApplyOutcome, StorageError> {
        let mut results = Vec::with_capacity(resolutions.len());
        for resolution in resolutions {
            results.push(match resolution.decision {
                Decision::Committed { fingerprint, ref parts } => {
                    self.resolve_commit(writer, resolution.id, fingerprint, parts)?
                }
                Decision::Aborted(cause) => self.resolve_abort(writer, resolution, cause)?,
            });
        }
        Ok(ApplyOutcome::Transaction(TransactionAnswer::Resolved(results)))
    }

    /// Applies a commit. The intents become values, and a record of the commit replaces the vote. With
    /// `votes`, the home group may still be in doubt, so that record stays until `Forget`.
    fn resolve_commit(
        &mut self,
        writer: &mut EntryWriter<'_>,
        id: TransactionId,
        fingerprint: Fingerprint,
        votes: &[CommittedPart],
    ) -> Result<Resolved, StorageError> {
        let prepared = match self.record(writer.store, id)? {
            Some(TransactionRecord::Prepared(prepared)) => prepared,
            Some(_) => return Ok(Resolved::Before),
            None => return Ok(Resolved::Nothing),
        };

        if prepared.fingerprint == fingerprint {
            self.release(writer, id, &Decision::recorded_commit(fingerprint))?;
            let commit = CommitRecord {
                fingerprint,
                version: prepared.version,
                other_home: Some(prepared.home).filter(|home| home.group != self.place.group),
                parts: votes.to_vec(),
                at_ms: writer.moment.time.0,
                unresolved: !votes.is_empty(),
            };
            self.record_commit(writer, id, commit);
        } else {
            // The home group has committed another transaction with the same id, so it never prepares this one.
            self.abort_prepared(writer, id, AbortCause::NotPrepared { group: prepared.home.group })?;
        }
        Ok(Resolved::Now)
    }

    /// Applies an abort.
    fn resolve_abort(
        &mut self,
        writer: &mut EntryWriter<'_>,
        abort: &Resolution,
        cause: AbortCause,
    ) -> Result<Resolved, StorageError> {
        let id = abort.id;
        let Some(record) = self.record(writer.store, id)? else {
            // The prepare may still arrive.
            self.record_refusal(writer, id, cause);
            return Ok(Resolved::Nothing);
        };

        // An abort of a committed transaction has no effect, but is reported as a bug. An expiry can follow a commit.
        match record {
            TransactionRecord::Prepared(prepared) if abort.concerns(prepared.fingerprint) => {
                self.abort_prepared(writer, id, cause)?;
                Ok(Resolved::Now)
            }
            // The abort is for another transaction with the same id. The one that is prepared here may have committed.
            TransactionRecord::Prepared(_) => Ok(Resolved::Nothing),
            TransactionRecord::Committed(commit) => {
                if abort.concerns(commit.fingerprint) && cause != AbortCause::Expired {
                    self.events.push(TransactionEvent::InvalidAbort(id));
                }
                Ok(Resolved::Before)
            }
            TransactionRecord::Refused(_) => Ok(Resolved::Before),
        }
    }

    /// Aborts a prepared transaction: releases its locks, deletes its intents and stores a marker.
    pub(super) fn abort_prepared(
        &mut self,
        writer: &mut EntryWriter<'_>,
        id: TransactionId,
        cause: AbortCause,
    ) -> Result<(), StorageError> {
        self.release(writer, id, &Decision::Aborted(cause))?;
        self.delete_record(writer.store, id);
        self.record_refusal(writer, id, cause);
        Ok(())
    }

    /// Stores a marker for an attempt that can never commit. An attempt older than the maximum transaction age needs no
    /// marker, because its prepare is rejected as too old.
    pub(super) fn record_refusal(&mut self, writer: &mut EntryWriter<'_>, id: TransactionId, cause: AbortCause) {
        if !self.is_too_old(id, writer.moment.time) {
            self.put_until_too_old(writer, id, &TransactionRecord::Refused(cause));
        }
    }

    /// Releases the locks and intents of a transaction, if it is prepared. On a commit, the intents become values.
    fn release(
        &mut self,
        writer: &mut EntryWriter<'_>,
        id: TransactionId,
        decision: &Decision,
    ) -> Result<(), StorageError> {
        let Some(prepared) = self.find_prepared(id).cloned() else { return Ok(()) };
        self.settle_intents(writer, id, &prepared, decision)?;
        self.open.remove_prepared(writer.store, id);
        self.events.push(TransactionEvent::Released { id, committed: decision.is_commit() });
        Ok(())
    }
}
