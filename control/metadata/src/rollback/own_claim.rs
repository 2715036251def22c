//! Hides revision changes of this node's data directory claim from the node, as long as the claim's value is unchanged.
//!
//! A node makes every transaction conditional on the revision of its claim. A repair rewrites the claim, which keeps
//! its value but gets a new revision. The revision also changes when another process saves a newer metadata copy during
//! a rollback. The node must not mistake such a change for a claim by another process. The node therefore keeps seeing
//! the revision that it read first, until the value changes.

use crate::{Compare, KeyValue, Op, Revision};
use bytes::Bytes;

/// Translates between the revision of the claim in the store and the one that the node sees.
#[derive(Debug)]
pub(super) struct OwnClaim {
    key: String,
    seen: Option<ClaimVersion>,
}

#[derive(Debug)]
struct ClaimVersion {
    value: Bytes,
    /// The revision that the node sees: the one at which it first read or wrote this value.
    visible: Revision,
    /// The claim's actual current revision in the store.
    stored: Revision,
}

impl OwnClaim {
    pub(super) fn new(key: String) -> Self {
        Self { key, seen: None }
    }

    fn learn(&mut self, value: Bytes, revision: Revision) {
        self.seen = Some(ClaimVersion { value, visible: revision, stored: revision });
    }

    /// If `found` is this node's claim, records its revision in the store, and replaces it with the revision at which
    /// the node first saw this value. Returns other keys unchanged.
    pub(super) fn translate_read(&mut self, mut found: KeyValue) -> KeyValue {
        if found.key != self.key {
            return found;
        }
        match &mut self.seen {
            Some(seen) if seen.value == found.value => {
                seen.stored = found.mod_revision;
                found.mod_revision = seen.visible;
            }
            _ => self.learn(found.value.clone(), found.mod_revision),
        }
        found
    }

    /// If `compare` checks this node's data directory claim, translates the expected revision to the claim's actual
    /// revision in the store. Returns other comparisons unchanged.
    pub(super) fn translate_comparison(&self, mut compare: Compare) -> Compare {
        if let Some(seen) = &self.seen
            && compare.key == self.key
            && compare.mod_revision == seen.visible
        {
            compare.mod_revision = seen.stored;
        }
        compare
    }

    /// Returns the new value of the claim if the operations write it.
    pub(super) fn value_written_by(&self, ops: &[Op]) -> Option<Bytes> {
        ops.iter().find_map(|op| match op {
            Op::Put { key, value, .. } if *key == self.key => Some(value.clone()),
            _ => None,
        })
    }

    /// Records a successful transaction. `value` is the claim that it has written, if any.
    pub(super) fn record_write(&mut self, value: Option<Bytes>, revision: Revision) {
        if let Some(value) = value {
            self.learn(value, revision);
        }
    }

    pub(super) fn key(&self) -> &str {
        &self.key
    }

    /// Records the claim's new revision in the store, after a repair or after a process has saved a newer copy.
    pub(super) fn record_revision(&mut self, found: &KeyValue) {
        if let Some(seen) = self.seen.as_mut().filter(|seen| seen.value == found.value) {
            seen.stored = found.mod_revision;
        }
    }
}
