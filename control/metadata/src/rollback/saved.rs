//! The metadata copy that processes save in a rolled-back store, and the rollback mark that points to this copy.
//!
//! The mark is written last, by compare-and-swap, so it always refers to a complete copy. A process that knows newer
//! values replaces the saved copy with a merged one, which includes all changes so far.
//!
//! Changes and reports are valid only if they are newer than [`Mark::base`]. Leftovers from an earlier rollback
//! therefore have no effect, even if they were never deleted.
//!
//! A restored store reuses revisions, but callers must never see them decrease. The mark therefore shifts them. For
//! example, a store was restored to revision 40, and the copy has revision 100. Then `base` is 40 and `shown` is 100,
//! and callers see the store's revision 43 as 103.

use super::copy::StoreCopy;
use super::{Keys, find};
use crate::{Compare, KeyValue, Listing, Metadata, MetadataError, Op, Revision, TxnOutcome};
use bytes::Bytes;
use fulcrum_os::entropy::random_u64;
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;
/// Maximum size of a part of the copy. etcd accepts 1.5 MiB per request.
const PART_BYTES: usize = 1024 * 1024;
pub(super) const OPS_IN_A_TRANSACTION: usize = 64;

/// The record that marks the store as rolled back. It points to the metadata copy that a process has saved in the
/// store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mark {
    format: u32,
    /// Random id in the keys of the copy's parts.
    id: u64,
    /// Number of parts of the copy.
    parts: usize,
    /// The store's revision when the copy was saved.
    pub(super) base: u64,
    /// The revision that callers see when the store is at revision `base`. This translation ensures that revisions
    /// never appear to decrease. When the copy was saved, no caller had seen a revision above this one.
    pub(super) shown: u64,
    /// A description of the evidence for the rollback.
    pub(super) reason: String,
}

impl Mark {
    /// Translates a revision of the store into the one that callers see.
    pub(super) fn visible_revision(&self, stored: Revision) -> Revision {
        Revision(self.shown + stored.0.saturating_sub(self.base))
    }

    /// Whether `found`, a change or a node's report, was written after the copy was saved. Older entries are already
    /// included in the copy.
    pub(super) fn precedes(&self, found: &KeyValue) -> bool {
        found.mod_revision.0 > self.base
    }

    /// Converts an entry under `rollback/changes/` to its original key and to the revision that callers see. Returns
    /// `None` for other keys and for changes that the saved copy already includes.
    pub(super) fn visible_entry(&self, keys: &Keys, found: &KeyValue) -> Option<KeyValue> {
        if !self.precedes(found) {
            return None;
        }
        Some(KeyValue {
            key: keys.original_key(&found.key)?,
            mod_revision: self.visible_revision(found.mod_revision),
            ..found.clone()
        })
    }

    /// Whether `node` has confirmed that the current saved copy includes everything it knows. Reports written before
    /// the copy was saved do not count.
    pub(super) fn has_report(&self, keys: &Keys, reports: &Listing, node: &str) -> bool {
        find(reports, &format!("{}{node}", keys.reports())).is_some_and(|found| self.precedes(found))
    }
}

/// The rollback state that was read from the store: the rollback mark, its revision, and the saved metadata copy.
pub(super) struct SavedCopy {
    pub(super) mark: Mark,
    pub(super) mark_revision: Revision,
    pub(super) copy: StoreCopy,
}

impl SavedCopy {
    /// Returns the current state: the saved copy with all later changes.
    pub(super) fn current(&self, keys: &Keys, listing: &Listing) -> StoreCopy {
        let mut copy = self.copy.clone();
        for entry in &listing.entries {
            if let Some(change) = self.mark.visible_entry(keys, entry) {
                copy.put_newer(&change);
            }
        }
        copy
    }
}

/// Finds the saved copy in a listing of all keys. Returns `None` if the store is not marked.
pub(super) fn find_saved(keys: &Keys, listing: &Listing) -> Result<Option<SavedCopy>, MetadataError> {
    let Some(found) = find(listing, &keys.mark()) else {
        return Ok(None);
    };
    let unreadable = |reason: &str| MetadataError::Unavailable(format!("{}: {reason}", found.key));
    let mark: Mark = serde_json::from_slice(&found.value).map_err(|error| unreadable(&error.to_string()))?;
    if mark.format > FORMAT {
        return Err(unreadable("a newer release wrote it; use that release"));
    }

    let prefix = keys.saved_copy_prefix(mark.id);
    let parts = listing.entries.iter().filter(|entry| entry.key.starts_with(&prefix));
    let parts: Vec<&[u8]> = parts.map(|entry| &entry.value[..]).collect();
    if parts.len() != mark.parts {
        return Err(unreadable("parts of the saved copy are missing"));
    }

    let copy = StoreCopy::decode(&parts.concat()).ok_or_else(|| unreadable("the saved copy cannot be decoded"))?;
    Ok(Some(SavedCopy { mark, mark_revision: found.mod_revision, copy }))
}

/// Saves a copy in the store and marks the store as rolled back. Has no effect if another process has changed the mark.
/// `listed_at` is the revision of the listing that the copy was compared with.
pub(super) async fn save(
    store: &dyn Metadata,
    keys: &Keys,
    copy: &StoreCopy,
    reason: &str,
    listed_at: Revision,
    replaced: Option<&SavedCopy>,
) -> Result<(), MetadataError> {
    let id = random_u64();
    let encoded = copy.encode();
    let prefix = keys.saved_copy_prefix(id);
    let parts = encoded.chunks(PART_BYTES);

    // Compute the highest revision that callers may have seen. A process that has not detected the rollback reads the
    // store directly, so it may have seen revisions up to `listed_at`.
    let seen = replaced.map_or(listed_at, |saved| saved.mark.visible_revision(listed_at));
    let mark = Mark {
        format: FORMAT,
        id,
        parts: parts.len(),
        base: listed_at.0,
        shown: copy.highest_revision().max(seen).0,
        reason: reason.to_owned(),
    };

    let mut unchanged = vec![Compare::new(keys.mark(), replaced.map_or(Revision::ABSENT, |saved| saved.mark_revision))];
    for (index, part) in parts.enumerate() {
        let key = format!("{prefix}{index:06}");
        let put = Op::put(key.clone(), Bytes::copy_from_slice(part));
        let outcome = store.txn(Vec::new(), vec![put]).await?;
        if index == 0
            && let TxnOutcome::Succeeded { revision } = outcome
        {
            // Write the mark only if the first part still exists, so that the mark never points to deleted parts.
            // Checking one part is enough, because `remove_leftovers` deletes the first part before the others.
            unchanged.push(Compare::new(key, revision));
        }
    }

    let value = serde_json::to_vec(&mark).map_err(|error| MetadataError::Invalid(error.to_string()))?;
    let outcome = store.txn(unchanged, vec![Op::put(keys.mark(), value)]).await?;

    // Delete the copy to which the mark does not point.
    let unused = match outcome {
        TxnOutcome::Succeeded { .. } => replaced.map(|saved| keys.saved_copy_prefix(saved.mark.id)),
        TxnOutcome::Failed { .. } => Some(prefix),
    };
    match unused {
        Some(unused) => remove_prefix(store, &unused).await,
        None => Ok(()),
    }
}

/// Deletes the keys that a rollback or an interrupted repair has left behind. Stops if the store is marked as rolled
/// back again.
pub(super) async fn remove_leftovers(store: &dyn Metadata, keys: &Keys) -> Result<(), MetadataError> {
    let unmarked = Compare::new(keys.mark(), Revision::ABSENT);
    let leftovers = store.list(&keys.rollback()).await?.entries.into_iter();
    let deletes: Vec<Op> = leftovers.map(|KeyValue { key, .. }| Op::Delete { key }).collect();
    for ops in deletes.chunks(OPS_IN_A_TRANSACTION) {
        if let TxnOutcome::Failed { .. } = store.txn(vec![unmarked.clone()], ops.to_vec()).await? {
            break;
        }
    }
    Ok(())
}

pub(super) async fn remove_prefix(store: &dyn Metadata, prefix: &str) -> Result<(), MetadataError> {
    for KeyValue { key, .. } in store.list(prefix).await?.entries {
        store.txn(Vec::new(), vec![Op::Delete { key }]).await?;
    }
    Ok(())
}
