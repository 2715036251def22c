//! Limits the locks of a caller in keyspaces that it may only read, so that it cannot stop their writers.
//!
//! A client chooses its ids, and thus its age. Age therefore cannot limit it. The coordinator instead marks all its
//! locks in such a keyspace as *limited*: the read locks that it asks for, those of a starving read, and the shared
//! locks of a commit. Limited locks block the writers of a group for at most half of the time, with any number of
//! callers and coordinators.

use crate::timers::READER_LOCK_AGE;
use fulcrum_cluster::ClusterMap;
use fulcrum_cluster::limits::MAX_TRANSACTION_AGE;
use fulcrum_server::auth::Caller;
use fulcrum_types::{Participant, Priority, Right, TransactionId};

/// The sequence numbers from this one up name limited read locks. A release aborts the id of its locks, so it must not
/// be able to name the transaction of another client.
pub(crate) const LIMITED_LOCKS_FROM: u64 = 1 << 63;

/// The rights of a caller, as far as they limit its locks.
pub trait LockRights: Sync {
    /// Whether the caller may write in this keyspace.
    fn may_write(&self, keyspace: &str) -> bool;

    /// Whether the caller may write in any keyspace.
    fn is_writer(&self) -> bool;
}

impl LockRights for Caller {
    fn may_write(&self, keyspace: &str) -> bool {
        self.has_right(Right::Write, keyspace)
    }

    fn is_writer(&self) -> bool {
        self.has_right_anywhere(Right::Write)
    }
}

/// Whether the caller's locks in a group are limited.
pub(crate) fn is_limited(rights: &dyn LockRights, map: &ClusterMap, group: Participant) -> bool {
    map.keyspace(group.keyspace).is_none_or(|keyspace| !rights.may_write(&keyspace.name))
}

/// Limits the age that the caller claims for the limited read locks `id`, which is also their lifetime. A transaction
/// on several groups can meet them in one group after the other, and breaks them once it is older.
pub(crate) fn limited_priority(rights: &dyn LockRights, id: TransactionId, claimed: Priority, now_ms: u64) -> Priority {
    let age_max = if rights.is_writer() { MAX_TRANSACTION_AGE } else { READER_LOCK_AGE };
    let begun_at_ms = now_ms.max(id.begun_at_ms).saturating_sub(age_max.as_millis() as u64);
    claimed.max(Priority(TransactionId { begun_at_ms, ..id }))
}
