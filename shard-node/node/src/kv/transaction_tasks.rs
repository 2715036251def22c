//! Background transaction tasks of a replica. Their state is in memory and is not replicated. Most of them run only on
//! the primary.

use super::KeyValueService;
use super::calls::CallPurpose;
use super::in_doubt::InDoubt;
use super::lock_queue::LockQueue;
use super::pending_reads::PendingReads;
use super::unresolved::UnresolvedCommits;
use crate::context::NodeContext;
use crate::event::CallId;
use fulcrum_types::{Now, RequestError, TransactionId, Verdict};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct TransactionTasks {
    /// Requests that wait for locks.
    pub(super) lock_queue: LockQueue,
    /// Reads that wait for the decisions of other groups.
    pub(super) pending_reads: PendingReads,
    /// Transactions that are prepared here and have no known decision.
    pub(super) in_doubt: InDoubt,
    /// Transactions that were committed here and that some participants may not have resolved.
    pub(super) unresolved: UnresolvedCommits,
    /// Calls to other groups that are in flight.
    pub(super) calls: BTreeMap<CallId, CallPurpose>,
    /// Decisions to propose at the end of this iteration of the event loop.
    pub(super) decisions: BTreeMap<TransactionId, Verdict>,
    /// Decisions that are known here and not applied yet.
    pub(super) known: BTreeMap<TransactionId, Verdict>,
}

impl TransactionTasks {
    /// Whether no task is running or waiting.
    pub(super) fn is_empty(&self) -> bool {
        let reads = &self.pending_reads;
        let has_requests = !self.lock_queue.is_empty() || !reads.reads.is_empty() || !reads.resolving.is_empty();
        let open = self.in_doubt.len() + self.unresolved.len() + self.calls.len() + self.decisions.len();
        !has_requests && open == 0
    }
}

impl KeyValueService {
    /// Restarts the transaction tasks after a change of role or epoch.
    pub(super) fn role_changed(&mut self, node: &mut NodeContext, now: Now) {
        let hint = self.log.hint(&node.io);
        self.drop_transaction_tasks(node, &RequestError::NotPrimary { hint });
        if self.log.is_primary() {
            self.track_doubts(node, now.mono);
            self.track_commits(now.mono);
        }
    }

    /// Ends the transaction tasks of a primary. Requests that wait for locks fail with `error`, because they were not
    /// applied.
    pub(super) fn drop_transaction_tasks(&mut self, node: &mut NodeContext, error: &RequestError) {
        self.refuse_waiters(node, error);
        self.transactions.in_doubt.clear();
        self.transactions.unresolved.clear();
        self.transactions.decisions.clear();
        self.transactions.known.clear();
    }

    /// Runs the transaction tasks that are due: lock wait timeouts, lookup retries, in-doubt checks and commit resends.
    pub(super) fn tick_transactions(&mut self, node: &mut NodeContext, now: Now) {
        self.end_overdue_waits(node, now);
        self.retry_lookups(node);
        if self.log.is_primary() {
            self.check_doubts(node, now);
            self.resend_resolves(node, now);
        }
        #[cfg(debug_assertions)]
        self.check_waiting();
    }
}
