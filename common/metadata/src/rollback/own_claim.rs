//! Hides revision changes of this node's data directory claim from the node, as long as the claim's value is unchanged.
//!
//! A node makes every transaction conditional on the revision of its claim. A repair rewrites the claim, which keeps
//! its value but gets a new revision. The revision also changes when another process saves a newer metadata copy during
//! a rollback. The node must not mistake such a change for a claim by another process. The node therefore keeps seeing
//! the revision that it read first, until the value changes.

use super::super::{Compare, KeyValue, Op, Revision};
use bytes::Bytes;

#[derive(Debug)]
pub(super) struct OwnClaim {
    key: String,
    seen: Option<Seen>,
}

#[derive(Debug)]
struct Seen {
    value: Bytes,
    /// The revision that the node sees: the one at which it first read or wrote this value.
    first: Revision,
    /// The claim's actual current revision in the store.
    now: Revision,
}

impl OwnClaim {
    pub(super) fn new(key: String) -> Self {
        Self { key, seen: None }
    }

    fn learn(&mut self, value: Bytes, at: Revision) {
        self.seen = Some(Seen { value, first: at, now: at });
    }

    /// If `found` is this node's data directory claim, replaces its revision with the one at which the node first saw
    /// this value. Returns other keys unchanged.
    pub(super) fn read(&mut self, mut found: KeyValue) -> KeyValue {
        if found.key != self.key {
            return found;
        }
        match &mut self.seen {
            Some(seen) if seen.value == found.value => {
                seen.now = found.mod_revision;
                found.mod_revision = seen.first;
            }
            _ => self.learn(found.value.clone(), found.mod_revision),
        }
        found
    }

    /// If `compare` checks this node's data directory claim, translates the expected revision to the claim's actual
    /// revision in the store. Returns other comparisons unchanged.
    pub(super) fn compare(&self, mut compare: Compare) -> Compare {
        if let Some(seen) = &self.seen
            && compare.key == self.key
            && compare.mod_revision == seen.first
        {
            compare.mod_revision = seen.now;
        }
        compare
    }

    /// Returns the new value of the claim if the operations write it.
    pub(super) fn written(&self, ops: &[Op]) -> Option<Bytes> {
        ops.iter().find_map(|op| match op {
            Op::Put { key, value, .. } if *key == self.key => Some(value.clone()),
            _ => None,
        })
    }

    pub(super) fn wrote(&mut self, value: Option<Bytes>, at: Revision) {
        if let Some(value) = value {
            self.learn(value, at);
        }
    }

    pub(super) fn key(&self) -> &str {
        &self.key
    }

    /// Records the claim's new revision in the store, after a repair or after a process has saved a newer copy.
    pub(super) fn moved(&mut self, found: &KeyValue) {
        if let Some(seen) = self.seen.as_mut().filter(|seen| seen.value == found.value) {
            seen.now = found.mod_revision;
        }
    }
}
