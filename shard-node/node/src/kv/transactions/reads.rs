//! Reads in the transaction protocol: versioned values, read validation, transaction lookups, and lists of pending
//! transactions.
//!
//! A transaction usually reads without locks. It *observes* values with their versions, and these are checked later. A
//! *validation* makes that check without a log entry. A lookup returns the group's vote, or the decision.

use super::TransactionTasks;
use crate::kv::replica::LocalReplica;
use crate::kv::requests::TransactionRead;
use crate::kv::state_machine::queries::{observe, validate};
use crate::kv::state_machine::{ApplyRejection, StateMachine, TransactionReadError};
use fulcrum_cluster::limits::MAX_TRANSACTION_KEYS;
use fulcrum_storage::Store;
use fulcrum_types::{Mono, Pending, RequestError, TransactionAnswer, TransactionInfo};
use std::time::Duration;

impl TransactionRead {
    /// Evaluates the read on the applied state.
    pub(crate) fn evaluate(
        &self,
        replica: &mut LocalReplica,
        store: &Store,
        tasks: &TransactionTasks,
        now: Mono,
    ) -> Result<TransactionAnswer, TransactionReadError> {
        let machine = &mut replica.machine;
        match self {
            Self::LookUp(id, _) => Ok(TransactionAnswer::State(machine.state_of(store, *id)?)),
            Self::Observe { begun_at_ms, .. } | Self::Validate { begun_at_ms, .. }
                if is_too_old(machine, *begun_at_ms) =>
            {
                Err(TransactionReadError::Rejected(RequestError::OutcomeExpired))
            }
            Self::Observe { keys, ranges, .. } => observe(machine, store, keys, ranges),
            Self::Validate { reads, ranges, walks, .. } => {
                validate(machine, store, reads, ranges, &mut walks.borrow_mut()).map(TransactionAnswer::Validation)
            }
            Self::List { limit } => Ok(TransactionAnswer::List(list(replica, tasks, now, *limit))),
        }
    }
}

fn is_too_old(machine: &StateMachine, begun_at_ms: u64) -> bool {
    machine.check_transaction_age(begun_at_ms, machine.time()) == Err(ApplyRejection::OutcomeExpired)
}

/// Lists the pending transactions: first the in-doubt transactions, then the unresolved commits. Each of the two
/// lists is ordered oldest first.
fn list(replica: &LocalReplica, tasks: &TransactionTasks, now: Mono, limit: u32) -> Vec<TransactionInfo> {
    let machine = &replica.machine;
    let limit = (limit as usize).min(MAX_TRANSACTION_KEYS);

    // The transactions that this group has prepared, and whose decision it lacks.
    let in_doubt = machine.transactions().prepared().take(limit).map(|(id, prepared)| TransactionInfo {
        id,
        pending: Pending::InDoubt,
        fingerprint: prepared.fingerprint,
        home: prepared.home,
        participants: prepared.purpose.participants().to_vec(),
        age: age(machine, prepared.at_ms, tasks.in_doubt.age(id, now)),
        silent: tasks.in_doubt.silent_for(id, now),
        keys: u32::try_from(prepared.keys()).unwrap_or(u32::MAX),
    });

    // The commits that this group keeps, because another participant may not have resolved them.
    let unresolved = machine.transactions().unresolved().take(limit).map(|(id, committed)| TransactionInfo {
        id,
        pending: Pending::Unresolved,
        fingerprint: committed.fingerprint,
        home: committed.other_home.unwrap_or(replica.as_participant()),
        participants: committed.parts.iter().map(|part| part.participant).collect(),
        age: age(machine, committed.at_ms, tasks.unresolved.age(id, now)),
        silent: None,
        keys: 0,
    });

    // Merge both lists, and keep the first `limit`.
    let mut all: Vec<TransactionInfo> = in_doubt.chain(unresolved).collect();
    all.sort_by_key(|info| (info.pending != Pending::InDoubt, std::cmp::Reverse(info.age), info.id));
    all.truncate(limit);
    all
}

/// The age of a record. Replicated time does not advance without writes, so the local measurement can be larger.
fn age(machine: &StateMachine, recorded_at_ms: u64, measured: Option<Duration>) -> Duration {
    let replicated = Duration::from_millis(machine.time().0.saturating_sub(recorded_at_ms));
    replicated.max(measured.unwrap_or_default())
}
