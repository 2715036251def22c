//! Functions of the state machine that only planted bugs use.

use super::record::TransactionRecord;
use super::table::Table;
use super::{Moment, StateMachine};
use crate::bugs::Bug;
use crate::kv::state_machine::value::ValueRecord;
use crate::storage::{StorageError, Store};
use bytes::Bytes;
use fulcrum_types::{PrepareRequest, Resolved, TransactionId};

impl Table {
    /// Releases the shared locks of a transaction.
    pub(super) fn release_shared(&mut self, id: TransactionId) {
        for key in self.prepared.get(&id).iter().flat_map(|prepared| &prepared.shared) {
            self.locks.release(key, id);
        }
    }
}

impl StateMachine {
    pub(in crate::kv) fn forget_locks(&mut self) {
        self.transactions.locks = Default::default();
    }

    /// Whether a planted bug ignores the existing record `known` and evaluates the prepare anyway.
    pub(super) fn ignores(&self, known: &TransactionRecord, request: &PrepareRequest) -> bool {
        match known {
            TransactionRecord::Refused(_) | TransactionRecord::Resolved { .. }
                if self.bugs.has(Bug::PrepareAfterTheMark) =>
            {
                true
            }
            TransactionRecord::Refused(_) | TransactionRecord::Aborted(_) => {
                request.decides() && self.bugs.has(Bug::CommitAfterTheAbort)
            }
            _ => false,
        }
    }

    /// Applies planted bugs to a value that a commit writes: alters its version, or saves it for
    /// [`StateMachine::apply_again`].
    pub(super) fn plant_in_value(&mut self, moment: Moment, id: TransactionId, key: &Bytes, record: &mut ValueRecord) {
        if self.bugs.has(Bug::VersionOfTheResolve) {
            record.version = moment.version;
        }
        if self.bugs.has(Bug::ApplyIntentsTwice) {
            let written = self.transactions.written.entry(id).or_default();
            written.push((key.clone(), record.clone()));
        }
    }

    /// Planted bug: writes the values of a committed transaction a second time.
    pub(super) fn apply_again(
        &mut self,
        store: &mut Store,
        moment: Moment,
        id: TransactionId,
    ) -> Result<Resolved, StorageError> {
        for (key, record) in self.transactions.written.remove(&id).unwrap_or_default() {
            self.become_value(store, &key, record, moment.time)?;
        }
        Ok(Resolved::Before)
    }
}
