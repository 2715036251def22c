//! Remembers the transactions that a stopped group has blocked, so that their retries take no read locks in vain.

use fulcrum_routing::RoutingView;
use fulcrum_two_phase::{Plan, PlannedRead};
use fulcrum_types::{GroupId, Priority};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Maximum number of [`BlockedTransactions`].
const BLOCKED_MAX: usize = 4_096;

/// The youngest transactions that have waited in vain, each with its stopped group.
///
/// A client takes read locks after two aborts. Its reads need not name the stopped group, which it may only write.
#[derive(Default)]
pub(crate) struct BlockedTransactions(Mutex<BTreeMap<Priority, GroupId>>);

impl BlockedTransactions {
    pub(crate) fn insert(&self, transaction: Priority, group: GroupId) {
        let mut blocked = self.0.lock();
        blocked.insert(transaction, group);
        if blocked.len() > BLOCKED_MAX {
            blocked.pop_first();
        }
    }

    /// Whether a commit is a later attempt with reads, which this coordinator may have granted read locks. Its earlier
    /// attempts can have met the stopped group at another one.
    pub(crate) fn may_hold_locks(&self, plan: &Plan) -> bool {
        plan.may_hold_read_locks() && !self.0.lock().contains_key(&plan.priority)
    }

    /// Whether a read may take read locks. They would block writers in vain if its transaction needs a stopped group.
    pub(crate) fn may_lock(&self, view: &RoutingView, transaction: Priority, parts: &[PlannedRead]) -> bool {
        let blocked_by = self.0.lock().get(&transaction).copied();
        !parts.iter().map(|part| part.participant.group).chain(blocked_by).any(|group| view.is_stopped(group))
    }
}
