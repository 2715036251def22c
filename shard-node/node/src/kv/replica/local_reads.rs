//! Decides whether a backup with a read lease may answer a linearizable get (rule "dirty keys").
//!
//! The lease proves that the log holds every committed entry, but not which of its entries are committed. The applied
//! value of a key is therefore current only if it stays the same through the end of the log. A key is *dirty* if:
//!
//! - an unapplied entry writes it,
//! - it has an intent, or
//! - its value expires by the time of the last entry.

use super::LocalReplica;
use crate::kv::requests::{Read, ReadKind, ReadResult};
use bytes::Bytes;
use fulcrum_types::{Answer, LogPosition, Query, ReplicatedTime, Role, VersionedValue};

impl LocalReplica {
    /// Marks the keys of the unapplied entries. Returns the work.
    pub(crate) fn mark_dirty_keys(&mut self) -> usize {
        if self.log.unapplied().is_empty() {
            return 0;
        }
        let applied = self.applied().index;
        self.dirty_keys.get_or_insert_default().follow(&self.log, applied)
    }

    /// Frees the marks once their entries are applied.
    pub(crate) fn release_dirty_keys(&mut self) {
        if self.dirty_keys.as_ref().is_some_and(|dirty| dirty.is_obsolete(self.applied().index)) {
            self.dirty_keys = None;
        }
    }

    /// The position for the receipt of a local read that was just evaluated. None if the primary must serve the read.
    pub(crate) fn position_of_local_read(&self, read: &Read, result: &ReadResult) -> Option<LogPosition> {
        let ReadKind::Query(Query::Get { keys, .. }) = &read.kind else { return None };
        let Ok(Answer::Values(values)) = &result.answer else { return None };
        let is_dirty = !result.intents.is_empty() || self.has_pending_change(&keys[..values.len()], values);
        if is_dirty || self.log.last_status().role != Role::Backup {
            return None;
        }

        // The values are the same at the session's entry, so the read need not wait for it. The receipt must name no
        // later entry, because a failover can still remove that.
        let seen = read.seen.unwrap_or_default();
        let position = if seen.index > self.applied().index { seen } else { self.applied() };
        self.log.history().holds(seen).then_some(position)
    }

    /// Whether an unapplied entry can change the values of these keys.
    fn has_pending_change(&self, keys: &[Bytes], values: &[Option<VersionedValue>]) -> bool {
        let Some(last) = self.log.unapplied().back() else { return false };
        let Some(dirty) = &self.dirty_keys else { return true };

        let may_expire = values.iter().flatten().any(|value| expires_by(value, last.time));
        may_expire || dirty.contains_any(keys, self.applied().index, last.position)
    }
}

/// Whether a value can have expired at this replicated time. The expiry clock is never ahead of that time.
fn expires_by(value: &VersionedValue, time: ReplicatedTime) -> bool {
    value.expires_at_ms != 0 && value.expires_at_ms <= time.0
}
