//! Applies `Resolve` commands, which carry a transaction's decision to a participant. The participant keeps a marker of
//! each transaction, so that it rejects a late prepare.

use super::record::{Committed, TransactionRecord};
use super::table::TransactionEvent;
use super::{Age, Moment};
use crate::kv::state_machine::{ApplyOutcome, StateMachine};
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{AbortCause, Resolution, Resolved, TransactionAnswer, TransactionId, Verdict};

impl StateMachine {
    pub(in crate::kv::state_machine) fn resolve(
        &mut self,
        store: &mut Store,
        moment: Moment,
        resolutions: &[Resolution],
    ) -> Result<ApplyOutcome, StorageError> {
        let mut found = Vec::with_capacity(resolutions.len());
        for resolution in resolutions {
            found.push(self.resolve_one(store, moment, *resolution)?);
        }
        Ok(ApplyOutcome::Transaction(TransactionAnswer::Resolved(found)))
    }

    fn resolve_one(
        &mut self,
        store: &mut Store,
        moment: Moment,
        resolution: Resolution,
    ) -> Result<Resolved, StorageError> {
        let Resolution { id, verdict } = resolution;
        let known = self.as_participant(store, id)?;
        match (known, verdict) {
            (Some(TransactionRecord::Prepared(prepared)), Verdict::Commit(fingerprint)) => {
                if prepared.fingerprint != fingerprint {
                    self.abort_prepared(store, moment, id, AbortCause::NotPrepared { group: self.group })?;
                    return Ok(Resolved::Now);
                }
                self.release(store, moment, id, true)?;
                let resolved =
                    TransactionRecord::Resolved { version: prepared.version, fingerprint, home: prepared.home };
                self.put_transaction(store, id, resolved.encode());
                self.schedule_transaction(store, self.past_at(id), id);
                Ok(Resolved::Now)
            }
            (Some(TransactionRecord::Prepared(prepared)), Verdict::Abort { of, .. })
                if of.is_some_and(|of| of != prepared.fingerprint) =>
            {
                // The abort is for another transaction with the same id. The transaction prepared here may have
                // committed.
                Ok(Resolved::Nothing)
            }
            (Some(TransactionRecord::Prepared(_)), Verdict::Abort { cause, .. }) => {
                self.abort_prepared(store, moment, id, cause)?;
                Ok(Resolved::Now)
            }
            (
                Some(
                    TransactionRecord::Resolved { fingerprint, .. }
                    | TransactionRecord::Committed(Committed { fingerprint, .. }),
                ),
                Verdict::Abort { of, .. },
            ) if of.is_none_or(|of| of == fingerprint) => {
                self.transactions.events.push(TransactionEvent::InvalidAbort(id));
                Ok(Resolved::Before)
            }
            (Some(_), _) => Ok(Resolved::Before),
            (None, Verdict::Commit(_)) => Ok(Resolved::Nothing),
            (None, Verdict::Abort { cause, .. }) => {
                self.mark(store, moment, id, cause);
                Ok(Resolved::Nothing)
            }
        }
    }

    /// Aborts a prepared transaction: releases its locks, deletes its intents and stores a marker.
    pub(super) fn abort_prepared(
        &mut self,
        store: &mut Store,
        moment: Moment,
        id: TransactionId,
        cause: AbortCause,
    ) -> Result<(), StorageError> {
        self.release(store, moment, id, false)?;
        self.drop_transaction(store, id);
        self.mark(store, moment, id, cause);
        Ok(())
    }

    /// Stores a marker for an attempt that can never commit. An attempt older than the maximum transaction age needs no
    /// marker, because its prepare is rejected as too old.
    pub(super) fn mark(&mut self, store: &mut Store, moment: Moment, id: TransactionId, cause: AbortCause) {
        if self.age(id, moment.time) == Age::Past {
            return;
        }
        self.put_transaction(store, id, TransactionRecord::Refused(cause).encode());
        self.schedule_transaction(store, self.past_at(id), id);
    }

    /// Releases the locks and intents of a transaction, if it is prepared. On a commit, the intents become values.
    pub(super) fn release(
        &mut self,
        store: &mut Store,
        moment: Moment,
        id: TransactionId,
        committed: bool,
    ) -> Result<(), StorageError> {
        let Some(prepared) = self.transactions.prepared.get(&id).cloned() else {
            return Ok(());
        };
        self.settle_intents(store, moment, id, &prepared, committed)?;
        self.transactions.release(id);
        self.index_open(store, id, false);
        self.transactions.events.push(TransactionEvent::Released { id, committed });
        Ok(())
    }
}
