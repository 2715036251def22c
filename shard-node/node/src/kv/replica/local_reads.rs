//! Decides whether a backup with a read lease may answer a get, or a transaction's read or validation of keys (rule
//! "dirty keys").
//!
//! The lease proves that the log holds every committed entry, but not which of its entries are committed. The applied
//! value of a key is therefore current only if it stays the same through the end of the log. A key is *dirty* if:
//!
//! - an unapplied entry writes it, or appends to its prefix,
//! - it has an intent, or
//! - its value expires by the time of the last entry.

use super::LocalReplica;
use crate::kv::requests::{Read, ReadKind, ReadResult, TransactionRead};
use bytes::Bytes;
use fulcrum_storage::Store;
use fulcrum_types::{
    Answer, LogPosition, Query, ReadCheck, ReplicatedTime, Role, TransactionAnswer, Validation, VersionedValue,
};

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
    pub(crate) fn position_of_local_read(
        &mut self,
        store: &Store,
        read: &Read,
        result: &ReadResult,
    ) -> Option<LogPosition> {
        let is_dirty =
            !result.intents.is_empty() || self.may_be_outdated(store, &read.kind, result.answer.as_ref().ok()?);
        if is_dirty || self.log.last_status().role != Role::Backup {
            return None;
        }

        // The values are the same at the session's entry, so the read need not wait for it. The receipt must name no
        // later entry, because a failover can still remove that.
        let seen = read.seen.unwrap_or_default();
        let position = if seen.index > self.applied().index { seen } else { self.applied() };
        self.log.history().holds(seen).then_some(position)
    }

    /// Whether the primary could give another answer.
    fn may_be_outdated(&mut self, store: &Store, kind: &ReadKind, answer: &Answer) -> bool {
        match (kind, answer) {
            (ReadKind::Query(Query::Get { keys, .. }), Answer::Values(values)) => {
                self.has_pending_write(&keys[..values.len()]) || self.has_pending_expiry(values.iter().flatten())
            }
            (
                ReadKind::Transactional(TransactionRead::Observe { keys, .. }),
                Answer::Transaction(TransactionAnswer::Observations(found)),
            ) => {
                let values = found.observed.iter().flat_map(|observed| &observed.value);
                self.has_pending_write(keys) || self.has_pending_expiry(values)
            }
            (
                ReadKind::Transactional(TransactionRead::Validate { reads, .. }),
                Answer::Transaction(TransactionAnswer::Validation(validation)),
            ) => match validation {
                Validation::Valid => self.has_pending_change(store, reads),
                // A read can have returned a value that this backup has not applied yet.
                Validation::Invalidated { .. } => self.has_pending_write(reads.iter().map(|read| &read.key)),
                Validation::Intents(_) => true,
            },
            // The marks cover only keys, and no transaction records.
            _ => true,
        }
    }

    /// Whether an unapplied entry writes one of these keys.
    fn has_pending_write<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> bool {
        let Some(last) = self.log.unapplied().back() else { return false };
        let Some(dirty) = &self.dirty_keys else { return true };
        dirty.contains_any(keys, self.applied().index, last.position)
    }

    /// Whether an unapplied entry can let one of these values expire.
    fn has_pending_expiry<'a>(&self, mut values: impl Iterator<Item = &'a VersionedValue>) -> bool {
        self.log.unapplied().back().is_some_and(|last| values.any(|value| expires_by(value, last.time)))
    }

    /// Whether an unapplied entry can invalidate one of these valid reads. A validation returns no values, so the
    /// expiry comes from the records. The evaluation has just loaded them.
    fn has_pending_change(&mut self, store: &Store, reads: &[ReadCheck]) -> bool {
        let Some(time) = self.log.unapplied().back().map(|last| last.time) else { return false };
        self.has_pending_write(reads.iter().map(|read| &read.key))
            || reads
                .iter()
                .any(|read| read.exists && !self.machine.has_value_at(store, &read.key, time).unwrap_or(false))
    }
}

/// Whether a value can have expired at this replicated time. The expiry clock is never ahead of that time.
fn expires_by(value: &VersionedValue, time: ReplicatedTime) -> bool {
    value.expires_at_ms != 0 && value.expires_at_ms <= time.0
}
