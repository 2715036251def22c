//! Serves the metadata while the store is rolled back. Callers see the newest metadata copy that a process has saved in
//! the store, plus later changes.
//!
//! Groups must be able to fail over, and nodes must be able to start. Group configurations and claims of data
//! directories can therefore change. The store keeps the new values under `rollback/changes/`, and the repair
//! writes them back. Everything else is frozen: the cluster map, tokens and placement.
//!
//! A group's configuration can change only after all members of its in-sync set have reported their copies of the
//! metadata, because any member may know a newer configuration. Otherwise, a node with an old copy could take over a
//! group that has failed over since that copy was made. Groups in `raft` and `paxos` are exempt once they have a
//! primary. They elect the primary by votes, and the store holds only a copy of their configuration. The exemption does
//! not cover the writes that decide a change to `sync`, because the rollback may have lost an earlier decision.
//!
//! Callers must never see revisions decrease. [`Mark::visible_revision`] therefore translates the store's revisions.
//!
//! | Keys | Read from | Written to |
//! | --- | --- | --- |
//! | **liveness** keys, which belong to the leases of processes | the store | the store |
//! | configurations and claims | the **overlay** (`rollback/changes/`), or else the saved copy | the overlay |
//! | all others | the saved copy | nowhere: the write fails |

use super::copy::StoreCopy;
use super::saved::{Mark, SavedCopy};
use super::{Keys, key_of, revision_of};
use crate::format::configuration_from;
use crate::timers::MARK_RETRY;
use crate::{
    Compare, KeyValue, Listing, Metadata, MetadataError, Op, Revision, TxnOutcome, WatchError, WatchEvent, WatchStream,
};
use fulcrum_types::NodeId;
use futures::StreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;

/// A detected rollback of the metadata store. It holds the copy of the metadata that callers read until the store is
/// repaired.
#[derive(Debug)]
pub(super) struct Rollback {
    /// How the rollback was detected, for messages.
    pub(super) reason: String,
    /// The store belongs to another cluster. A repair is impossible.
    pub(super) is_other_cluster: bool,
    /// The record that marks the store as rolled back, and its revision. `None` if this process could not write that
    /// record. The process then uses only its own copy of the metadata.
    mark: Option<(Mark, Revision)>,
    /// The metadata that callers read, unless the overlay has a newer value.
    copy: StoreCopy,
    /// Set when the rollback mark in the store may have changed. The next call then checks the store again.
    is_stale: AtomicBool,
    detected_at: Instant,
}

/// What a caller's comparison means during a rollback.
enum Comparison {
    /// It does not hold, so the transaction fails without a call to the store.
    Fails,
    /// It holds, and its key is read-only, so the store need not check it.
    Holds,
    /// It holds as long as this comparison holds in the store.
    HoldsIf(Compare),
}

impl Rollback {
    /// Creates the rollback that the mark in the store describes.
    pub(super) fn of(saved: SavedCopy) -> Self {
        Self {
            reason: saved.mark.reason.clone(),
            mark: Some((saved.mark, saved.mark_revision)),
            ..Self::unmarked(String::new(), saved.copy)
        }
    }

    /// Creates a rollback that has no mark in the store yet. Only this process knows about it.
    pub(super) fn unmarked(reason: String, copy: StoreCopy) -> Self {
        Self {
            reason,
            is_other_cluster: false,
            mark: None,
            copy,
            is_stale: AtomicBool::new(false),
            detected_at: Instant::now(),
        }
    }

    /// Creates the state for a store that holds another cluster of the same name. It is never marked.
    pub(super) fn other_cluster(keys: &Keys, copy: StoreCopy) -> Self {
        Self {
            is_other_cluster: true,
            ..Self::unmarked(format!("etcd holds another cluster named {}", keys.cluster()), copy)
        }
    }

    /// Whether `found` is the mark of this rollback. After a second restore, another mark can have the same revision.
    pub(super) fn has_mark(&self, found: Option<KeyValue>) -> bool {
        let (Some((mark, marked_at)), Some(found)) = (&self.mark, found) else { return false };
        found.mod_revision == *marked_at
            && serde_json::from_slice(&found.value).is_ok_and(|stored: Mark| stored == *mark)
    }

    /// Whether the store has the mark of this rollback. Otherwise only this process knows about it.
    pub(super) fn is_marked(&self) -> bool {
        self.mark.is_some()
    }

    /// Whether the next call must check the store again. Without a mark, that is due after 1 s. A watch cannot decide
    /// that, because a starting process has none.
    pub(super) fn is_stale(&self) -> bool {
        let is_retry_due = !self.is_marked() && self.detected_at.elapsed() >= MARK_RETRY;
        is_retry_due || self.is_stale.load(Ordering::Relaxed)
    }

    pub(super) fn set_stale(&self) {
        self.is_stale.store(true, Ordering::Relaxed);
    }

    /// Tells an operator what has happened, what cannot change, and what to do.
    pub(super) fn explain(&self) -> String {
        let reason = &self.reason;
        if self.is_other_cluster {
            return format!(
                "{reason}; check `etcd.endpoints`; keyspaces, tokens and placement cannot change until this is \
                 fixed"
            );
        }
        format!(
            "the metadata store was restored from an older state ({reason}); keyspaces, tokens and placement cannot \
             change until you run `fulcrum metadata repair`"
        )
    }

    fn rolled_back_error(&self) -> MetadataError {
        MetadataError::RolledBack(self.explain())
    }

    /// Reads a key. A change during the rollback takes precedence over the saved copy.
    pub(super) async fn get(
        &self,
        store: &dyn Metadata,
        keys: &Keys,
        key: &str,
    ) -> Result<Option<KeyValue>, MetadataError> {
        if let Some((mark, _)) = &self.mark {
            if keys.is_liveness(key) {
                return store.get(key).await;
            }
            if let Some(change) = keys.overlay_key(key)
                && let Some(found) = store.get(&change).await?
                && let Some(found) = mark.visible_entry(keys, &found)
            {
                return Ok(Some(found));
            }
        }
        Ok(self.copy.get(key).cloned())
    }

    /// Lists the saved copy, together with the live processes and the changes during the rollback.
    pub(super) async fn list(&self, store: &dyn Metadata, keys: &Keys, prefix: &str) -> Result<Listing, MetadataError> {
        let saved = self.copy.with_prefix(prefix).filter(|entry| !keys.is_internal(&entry.key));
        let mut entries: BTreeMap<String, KeyValue> = saved.map(|entry| (entry.key.clone(), entry.clone())).collect();
        let mut revision = self.copy.revision;

        // Without a mark, there is no overlay. With one, its entries replace those of the copy.
        if let Some((mark, _)) = &self.mark {
            let mut alive = Vec::new();
            for folder in keys.liveness_prefixes() {
                if prefix.starts_with(&folder) || folder.starts_with(prefix) {
                    alive.extend(store.list(&folder).await?.entries);
                }
            }

            let changes = store.list(&keys.overlay_prefix()).await?;
            revision = mark.visible_revision(changes.revision);
            let changes = changes.entries.iter().filter_map(|entry| mark.visible_entry(keys, entry));
            let wanted = alive.into_iter().chain(changes).filter(|entry| entry.key.starts_with(prefix));
            entries.extend(wanted.map(|entry| (entry.key.clone(), entry)));
        }

        let entries = entries.into_values().collect();
        Ok(Listing { revision, entries })
    }

    /// Applies a transaction while the store is rolled back. Returns an error if it writes a key that is read-only
    /// until the repair. Returns `TxnOutcome::Failed` if the rollback mark has changed.
    pub(super) async fn txn(
        &self,
        store: &dyn Metadata,
        keys: &Keys,
        compare: Vec<Compare>,
        ops: Vec<Op>,
    ) -> Result<TxnOutcome, MetadataError> {
        let Some((mark, marked_at)) = &self.mark else {
            return Err(self.rolled_back_error());
        };

        // Translate the comparisons. The transaction applies only while the mark is unchanged.
        let mut store_comparisons = vec![Compare::new(keys.mark(), *marked_at)];
        for comparison in compare {
            if keys.is_liveness(&comparison.key) {
                store_comparisons.push(comparison);
                continue;
            }
            match self.translate_comparison(store, keys, mark, &comparison).await? {
                Comparison::Fails => return Ok(TxnOutcome::Failed { revision: self.copy.revision }),
                Comparison::Holds => {}
                Comparison::HoldsIf(compare) => store_comparisons.push(compare),
            }
        }

        // The overlay must not change during a repair, which may already have read it.
        let writes_overlay = ops.iter().any(|op| !keys.is_liveness(key_of(op)));
        if writes_overlay {
            store_comparisons.push(Compare::new(keys.repairing(), Revision::ABSENT));
        }

        // Check and translate the writes. One write to a frozen key rejects the whole transaction.
        for op in ops.iter().filter(|op| keys.is_group(key_of(op))) {
            self.check_members(store, keys, mark, op).await?;
        }

        let Some(ops) = ops.into_iter().map(|op| translate_op(keys, op)).collect() else {
            return Err(self.rolled_back_error());
        };

        // A failure that the repair has caused must not look like a conflict with another caller.
        match store.txn(store_comparisons, ops).await? {
            TxnOutcome::Succeeded { revision } => {
                Ok(TxnOutcome::Succeeded { revision: mark.visible_revision(revision) })
            }
            TxnOutcome::Failed { revision } => {
                if writes_overlay && store.get(&keys.repairing()).await?.is_some() {
                    let reason = "the metadata store is being repaired; retry after the repair";
                    return Err(MetadataError::Unavailable(reason.to_owned()));
                }
                let revision = mark.visible_revision(revision);
                Ok(TxnOutcome::Failed { revision })
            }
        }
    }

    /// Translates a caller's comparison into a comparison on the key under `rollback/changes/`, where changes are
    /// stored during a rollback.
    async fn translate_comparison(
        &self,
        store: &dyn Metadata,
        keys: &Keys,
        mark: &Mark,
        comparison: &Compare,
    ) -> Result<Comparison, MetadataError> {
        let Some(key) = keys.overlay_key(&comparison.key) else {
            return Ok(if self.copy.satisfies(comparison) { Comparison::Holds } else { Comparison::Fails });
        };

        let found = store.get(&key).await?;
        let holds = match found.as_ref().and_then(|found| mark.visible_entry(keys, found)) {
            Some(change) => comparison.accepts(change.mod_revision),
            None => self.copy.satisfies(comparison),
        };
        if !holds {
            return Ok(Comparison::Fails);
        }
        Ok(Comparison::HoldsIf(Compare::new(key, revision_of(found.as_ref()))))
    }

    /// Fails if a member of the group's in-sync set has not reported its copy of the metadata yet. Groups in `raft` and
    /// `paxos` are exempt. They assign their own configuration versions, so the version alone identifies the newest
    /// configuration. That does not hold for a group that is changing to `sync`.
    async fn check_members(
        &self,
        store: &dyn Metadata,
        keys: &Keys,
        mark: &Mark,
        op: &Op,
    ) -> Result<(), MetadataError> {
        let Op::Put { key, value, .. } = op else { return Ok(()) };
        let Some(found) = self.get(store, keys, key).await? else {
            return Ok(());
        };

        let decode = |found| configuration_from(found).map_err(|error| MetadataError::Invalid(error.to_string()));
        let written = KeyValue { value: value.clone(), ..found.clone() };
        let configuration = decode(&found)?;
        let next = decode(&written)?;
        if configuration.is_voting() && next.is_voting() && !next.leaving_votes {
            return Ok(());
        }

        // Every member must have reported its copy.
        let mut members: BTreeSet<NodeId> = configuration.in_sync.iter().map(|member| member.node).collect();
        if members.is_empty() {
            // The group had no primary yet when the copy was made, so any replica may know a newer configuration.
            members.extend(&configuration.replicas);
        }

        let reports = store.list(&keys.reports()).await?;
        let missing = members.iter().filter(|node| !mark.has_report(keys, &reports, &node.0.to_string()));
        let missing: Vec<String> = missing.map(ToString::to_string).collect();
        if missing.is_empty() {
            return Ok(());
        }

        Err(MetadataError::RolledBack(format!(
            "{key} cannot change until nodes {} report their copy of the metadata; start them, or run `fulcrum \
             metadata repair --force` if they are lost",
            missing.join(", ")
        )))
    }

    /// Watches the keys that can change while the store is rolled back. The watch ends with an error when the record
    /// that marks the store as rolled back ([`Mark`]) changes.
    pub(super) async fn watch(
        self: Arc<Self>,
        store: &dyn Metadata,
        keys: Keys,
        from: Revision,
    ) -> Result<WatchStream, MetadataError> {
        let Some((mark, _)) = &self.mark else {
            return Err(self.rolled_back_error());
        };

        // Translate `from` back into a revision of the store. The saved copy has everything up to `base`.
        let offset = from.0.saturating_sub(mark.shown).max(1);
        let changes = store.watch(&keys.rollback(), Revision(mark.base + offset)).await?;
        let changes = changes.filter_map(move |change| std::future::ready(self.translate_event(&keys, change)));
        Ok(changes.boxed())
    }

    /// Converts an event of the store into the one that callers see, if any.
    fn translate_event(
        &self,
        keys: &Keys,
        change: Result<WatchEvent, WatchError>,
    ) -> Option<Result<WatchEvent, WatchError>> {
        let error = match change {
            // An event on the rollback mark ends the watch, so that the caller lists the keys again. Either the mark
            // has changed, or it was created after the caller's listing.
            Ok(event) if event.key() == keys.mark() => WatchError::Unavailable(
                "the rolled-back metadata store was repaired, or a process saved a newer state in it".into(),
            ),
            Ok(WatchEvent::Put(found)) => {
                let (mark, _) = self.mark.as_ref()?;
                return mark.visible_entry(keys, &found).map(|found| Ok(WatchEvent::Put(found)));
            }
            Ok(WatchEvent::Delete { .. }) => return None,
            Err(error) => error,
        };
        self.set_stale();
        Some(Err(error))
    }
}

/// Redirects a caller's put to the key under `rollback/changes/`. Passes operations on liveness keys through
/// unchanged. Returns `None` for operations that are not allowed during a rollback.
fn translate_op(keys: &Keys, op: Op) -> Option<Op> {
    if keys.is_liveness(key_of(&op)) {
        return Some(op);
    }
    match op {
        Op::Put { key, value, lease } => Some(Op::Put { key: keys.overlay_key(&key)?, value, lease }),
        Op::Delete { .. } => None,
    }
}
