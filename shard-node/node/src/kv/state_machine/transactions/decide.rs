//! Transaction decisions at the home group. The first recorded decision is final.
//!
//! The home group's own prepare comes last and records the commit. A coordinator or participant that gives up before
//! this prepare asks the home group to record an abort. Other groups record no decision, because only the home group
//! decides their prepared transactions.

use super::record::{Committed, TransactionRecord};
use super::table::TransactionEvent;
use super::{Age, Moment};
use crate::kv::state_machine::{ApplyOutcome, ApplyRejection, StateMachine};
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{AbortCause, Decide, Decision, Fingerprint, Participant, TransactionAnswer, TransactionId};

impl StateMachine {
    pub(in crate::kv::state_machine) fn decide(
        &mut self,
        store: &mut Store,
        moment: Moment,
        asked: &Decide,
    ) -> Result<ApplyOutcome, StorageError> {
        let id = asked.id;
        let known = self.as_home(store, id)?;
        if let Some((home, held)) = known.as_ref().and_then(home_elsewhere) {
            return Ok(match asked.fingerprint {
                // In this group, the id belongs to a transaction with a different fingerprint. The requested
                // transaction can therefore never be prepared here.
                Some(of) if of != held => recorded(Decision::Aborted(AbortCause::NotPrepared { group: self.group })),
                // A participant has prepared the transaction with this group as its home, and this group has prepared
                // it with another home. Each prepare prevents the other commit. Without this answer, both groups would
                // ask each other forever.
                Some(_) if asked.home_slot.is_none() && self.has_moved() && self.promise_to(id).is_some() => {
                    recorded(Decision::Aborted(AbortCause::NotPrepared { group: self.group }))
                }
                // The home slot may have moved here from `home`. The transaction then ends as an abort there.
                _ if asked.home_slot.is_some() && self.has_moved() && self.promise_to(id).is_some() => {
                    ApplyOutcome::Rejected(ApplyRejection::SlotMoving)
                }
                _ => ApplyOutcome::Rejected(ApplyRejection::NotTheHome { id, home }),
            });
        }
        match &known {
            Some(TransactionRecord::Committed(committed)) => return Ok(recorded(committed.decision())),
            Some(TransactionRecord::Aborted(cause) | TransactionRecord::Refused(cause)) => {
                return Ok(recorded(Decision::Aborted(*cause)));
            }
            Some(TransactionRecord::Prepared(_) | TransactionRecord::Resolved { .. }) | None => {}
        }
        if asked.home_slot.is_some_and(|slot| !self.serves(slot)) {
            return Ok(ApplyOutcome::Rejected(ApplyRejection::SlotMoving));
        }
        let cause = match self.age(id, moment.time) {
            // The transaction is older than the maximum transaction age. It may have committed, and its record may have
            // been removed since. `Expired` is therefore the only correct cause.
            Age::Past => AbortCause::Expired,
            Age::Now | Age::Future => asked.cause,
        };
        self.record_abort(store, moment, id, cause);
        Ok(recorded(Decision::Aborted(cause)))
    }

    /// Marks commits as resolved by all participants.
    pub(in crate::kv::state_machine) fn forget(
        &mut self,
        store: &mut Store,
        ids: &[TransactionId],
    ) -> Result<ApplyOutcome, StorageError> {
        for id in ids {
            let Some(mut committed) = self.transactions.unresolved.remove(id) else {
                continue;
            };
            self.index_open(store, *id, false);
            committed.unresolved = false;
            self.put_transaction(store, *id, TransactionRecord::Committed(committed.clone()).encode());
            self.keep_decided(store, *id, &committed);
            self.transactions.events.push(TransactionEvent::Forgotten(*id));
        }
        Ok(ApplyOutcome::Transaction(TransactionAnswer::Done))
    }

    /// Records a commit.
    pub(super) fn record_commit(&mut self, store: &mut Store, id: TransactionId, committed: Committed) {
        self.put_transaction(store, id, TransactionRecord::Committed(committed.clone()).encode());
        self.transactions.events.push(TransactionEvent::Committed(id));
        if committed.unresolved {
            self.index_open(store, id, true);
            self.transactions.unresolved.insert(id, committed);
            self.transactions.events.push(TransactionEvent::Unresolved(id));
        } else {
            self.keep_decided(store, id, &committed);
        }
    }

    /// Records an abort, even for an unknown transaction id. Past the maximum transaction age no record is needed,
    /// because no commit can follow.
    pub(super) fn record_abort(&mut self, store: &mut Store, moment: Moment, id: TransactionId, cause: AbortCause) {
        self.transactions.events.push(TransactionEvent::Aborted(id, cause));
        if self.age(id, moment.time) == Age::Past {
            self.drop_transaction(store, id);
            return;
        }
        self.put_transaction(store, id, TransactionRecord::Aborted(cause).encode());
        self.schedule_transaction(store, self.past_at(id), id);
    }
}

/// Returns the transaction's home group and fingerprint if the record shows that another group is the home group.
fn home_elsewhere(record: &TransactionRecord) -> Option<(Participant, Fingerprint)> {
    match record {
        TransactionRecord::Prepared(prepared) => Some((prepared.home, prepared.fingerprint)),
        TransactionRecord::Resolved { home, fingerprint, .. } => Some((*home, *fingerprint)),
        TransactionRecord::Refused(_) | TransactionRecord::Committed(_) | TransactionRecord::Aborted(_) => None,
    }
}

fn recorded(decision: Decision) -> ApplyOutcome {
    ApplyOutcome::Transaction(TransactionAnswer::Decision(decision))
}
