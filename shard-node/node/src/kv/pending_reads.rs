//! The reads of a replica that wait for the decisions of other groups. See `intent_reads`.

use super::read_table::{EvaluatedRead, Read};
use crate::event::{CallId, RequestId};
use fulcrum_types::{TransactionId, Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// A read that waits for decisions.
pub(super) struct PendingRead {
    pub(super) evaluated: EvaluatedRead,
    /// Transactions without a known decision.
    pub(super) open: BTreeSet<TransactionId>,
    pub(super) known: BTreeMap<TransactionId, Verdict>,
}

/// The reads of a replica that wait for decisions.
#[derive(Default)]
pub(super) struct PendingReads {
    pub(super) reads: BTreeMap<RequestId, PendingRead>,
    /// Decision lookups in flight, each with the reads that wait for its response.
    pub(super) lookups: BTreeMap<CallId, BTreeSet<RequestId>>,
    /// Decision lookups that were not sent yet, by transaction. Further reads that need the same decision can share
    /// them.
    pub(super) unsent: BTreeMap<TransactionId, CallId>,
    /// Decision lookups that got no answer. The next tick retries them.
    pub(super) retries: BTreeSet<(RequestId, TransactionId)>,
    /// Reads that wait for this group to resolve the intents of committed transactions, each with the ids of those
    /// transactions.
    pub(super) resolving: BTreeMap<RequestId, (Read, BTreeSet<TransactionId>)>,
}

impl PendingReads {
    /// Returns one of the transactions that read `id` waits for.
    pub(super) fn waits_for(&self, id: RequestId) -> Option<TransactionId> {
        let open = self.reads.get(&id).map(|read| &read.open);
        let open = open.or_else(|| self.resolving.get(&id).map(|(_, open)| open))?;
        open.first().copied()
    }

    pub(super) fn forget(&mut self, id: RequestId) {
        self.reads.remove(&id);
        self.resolving.remove(&id);
    }

    pub(super) fn take_all(&mut self) -> Vec<RequestId> {
        let all = std::mem::take(self);
        all.reads.into_keys().chain(all.resolving.into_keys()).collect()
    }

    /// Removes and returns the reads that have nothing left to wait for now that `transaction` is resolved.
    pub(super) fn take_resolved(&mut self, transaction: TransactionId) -> Vec<(RequestId, Read)> {
        for (_, open) in self.resolving.values_mut() {
            open.remove(&transaction);
        }
        let done = self.resolving.extract_if(.., |_, (_, open)| open.is_empty());
        done.map(|(id, (read, _))| (id, read)).collect()
    }

    /// Stops further reads from sharing the unsent decision lookups, which are about to be sent. Later reads need new
    /// lookups.
    pub(super) fn close_lookups(&mut self) {
        self.unsent.clear();
    }
}
