//! Finds the intents that can change the answer of a read. `intent_reads` then learns their decisions.
//!
//! An intent is a write of a prepared transaction. The transaction may already have committed, so a
//! read that ignored the intent could miss an acknowledged write. Eventual reads accept that.

use crate::kv::replica::LocalReplica;
use crate::kv::requests::{FoundIntent, IntentRule, IntentTarget, Read, ReadKind, TransactionRead};
use crate::kv::state_machine::Intent;
use bytes::Bytes;
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{Answer, KeyRange, Level, Observed, Query, ScanQuery, TransactionAnswer, VersionedValue};

/// Maximum number of intents per scan. A scan that reaches the limit ends at the last of these intents.
pub(crate) const INTENTS_PER_SCAN: usize = 1_024;

impl LocalReplica {
    /// Finds the intents that can affect a read that was just evaluated. Truncates the answer of a scan that finds too
    /// many intents.
    pub(crate) fn find_intents(
        &self,
        store: &Store,
        read: &Read,
        answer: &mut Answer,
    ) -> Result<Vec<FoundIntent>, StorageError> {
        let ignores_intents = read.intents == IntentRule::Ignore || read.level == Level::Eventual;
        if !self.machine.transactions().holds_locks() || ignores_intents {
            return Ok(Vec::new());
        }

        // Look only at the keys and ranges that the answer covers.
        let mut intents = match (&read.kind, answer) {
            (ReadKind::Query(Query::Get { keys, .. }), Answer::Values(values)) => {
                self.intents_of_keys(store, &keys[..values.len()])?
            }
            (
                ReadKind::Transactional(TransactionRead::Observe { keys, ranges, .. }),
                Answer::Transaction(TransactionAnswer::Observations(observations)),
            ) if observations.met_intents => {
                let mut intents = self.intents_of_keys(store, keys)?;
                intents.extend(ranges.iter().flat_map(|query| self.intents_of_range(&query.range)));
                intents
            }
            (ReadKind::Query(Query::Scan(scan)), Answer::Rows { rows, next }) => {
                self.intents_of_scan(store, scan, rows, next)?
            }
            (ReadKind::Query(Query::Current(scan)), Answer::Rows { next, .. }) => {
                // An intent causes a second evaluation, which can reach further. A watch reads only keys to wait for
                // the intents of its whole range.
                let page = scan.range.covered(scan.direction, next.as_ref());
                let needs_range = scan.keys_only || self.intents_of_range(&page).next().is_some();
                if needs_range { self.intents_of_range(&scan.range).collect() } else { Vec::new() }
            }
            _ => Vec::new(),
        };

        // A session needs only the writes up to the position that it has seen.
        if read.level == Level::Session
            && let Some(seen) = read.seen
        {
            let newest = self.machine.version_bases().version_at(seen.index);
            intents.retain(|found| found.intent.becomes.version <= newest);
        }

        // A scan returns no rows of other slots.
        if let Some(slots) = &read.slots {
            intents.retain(|found| match &found.target {
                IntentTarget::Row(key) => slots.contains(self.keyspace().slot_of(key)),
                IntentTarget::Key(_) | IntentTarget::Range => true,
            });
        }
        Ok(intents)
    }

    fn intents_of_keys(&self, store: &Store, keys: &[Bytes]) -> Result<Vec<FoundIntent>, StorageError> {
        let mut intents = Vec::new();
        for (number, key) in keys.iter().enumerate() {
            if let Some(intent) = self.machine.intent_on(store, key)? {
                intents.push(FoundIntent { target: IntentTarget::Key(number), intent });
            }
        }
        Ok(intents)
    }

    fn intents_of_range(&self, range: &KeyRange) -> impl Iterator<Item = FoundIntent> {
        self.machine.transactions().writers_in(range).map(|(id, prepared)| {
            let becomes = Observed { version: prepared.version, value: None };
            let intent = Intent { id, fingerprint: prepared.fingerprint, home: prepared.home, becomes };
            FoundIntent { target: IntentTarget::Range, intent }
        })
    }

    fn intents_of_scan(
        &self,
        store: &Store,
        scan: &ScanQuery,
        rows: &mut Vec<(Bytes, VersionedValue)>,
        next: &mut Option<Bytes>,
    ) -> Result<Vec<FoundIntent>, StorageError> {
        let direction = scan.direction;
        let covered = scan.range.covered(direction, next.as_ref());
        let intents = self.machine.intents_between(store, &covered, direction, INTENTS_PER_SCAN)?;

        // Rows beyond the limit could have intents that the read does not know.
        if let Some((last, _)) = intents.get(INTENTS_PER_SCAN - 1) {
            rows.retain(|(key, _)| direction.compare(key, last).is_le());
            *next = Some(direction.after(last));
        }
        Ok(intents.into_iter().map(|(key, intent)| FoundIntent { target: IntentTarget::Row(key), intent }).collect())
    }
}
