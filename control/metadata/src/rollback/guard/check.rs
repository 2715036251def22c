//! Compares the store with this process's copy of the metadata, and updates the copy.
//!
//! A check finds a current store, a store that was rolled back, or the store of another cluster. A current store
//! replaces the copy. A rolled-back store receives the copy. The store of another cluster is never written.
//!
//! The **mark** is the key that declares the store rolled back. It points to the **saved copy**, the newest state that
//! a process has written there. A node's **canary** is a counter in the store that the node only increments.
//!
//! | Marked | Listing is older than the own copy | Action |
//! | --- | --- | --- |
//! | no | no | take the listing as the own copy |
//! | no | yes | save the own copy, write the mark, and check again |
//! | yes | yes, and the saved copy lacks something | save a merged copy, and check again |
//! | yes | otherwise | report that the saved copy is complete, and serve from it |

use super::{GuardState, KnownState, Mode, Verdict};
use crate::rollback::copy::StoreCopy;
use crate::rollback::frozen::Rollback;
use crate::rollback::saved::{SavedCopy, find_saved, save};
use crate::rollback::{counter_or_zero, find, invalid_counter};
use crate::{Compare, KeyValue, Listing, Metadata, MetadataError, Op};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Maximum number of attempts of one rollback check. The check starts over each time it has tried to save a metadata
/// copy in the store, even if another process saved its own copy first.
const ATTEMPTS: u32 = 5;

impl GuardState {
    /// Lists all keys in the store and compares them with this process's copy of the metadata. If the comparison
    /// reveals a rollback, saves the copy in the store and marks the store as rolled back.
    pub(super) async fn check(&self) -> Result<Verdict, MetadataError> {
        let _exclusive = self.checking.lock().await;
        for _ in 0..ATTEMPTS {
            // Read this process's metadata copy before listing the store. This order guarantees that the listing is at
            // least as new as the copy, unless the store was rolled back.
            let known = self.memory.lock().clone();
            let listing = self.store.list(&self.keys.root).await?;
            let saved = find_saved(&self.keys, &listing)?;
            if self.is_other_cluster(&known.copy, &listing, saved.as_ref()) {
                return Ok(self.reject_other_cluster(known.copy, listing));
            }
            let mut evidence = self.rollback_evidence(&known, &listing);
            if let Some(key) = invalid_counter(&self.keys, &listing) {
                tracing::warn!(key, "a counter in the metadata store is not a number; it counts as 0");
                evidence = evidence.map(|reason| format!("{reason}, and {key} is not a number"));
            }

            let Some(saved) = saved else {
                let Some(reason) = evidence else { return Ok(self.accept_current_store(listing)) };

                // This process is the first to notice the rollback. The next attempt reads the mark back.
                if let Err(error) = save(&*self.store, &self.keys, &known.copy, &reason, listing.revision, None).await {
                    tracing::warn!(
                        %error,
                        "cannot save this process's newer metadata copy to the rolled-back metadata store; retrying"
                    );
                    return Ok(self.enter_rollback(Rollback::unmarked(reason, known.copy)));
                }
                continue;
            };

            // The saved copy must include everything that this process knows before the process reports.
            let current = saved.current(&self.keys, &listing);
            if let Some(reason) = evidence {
                let merged = current.merge(&self.keys, &known.copy);
                if merged != current {
                    save(&*self.store, &self.keys, &merged, &reason, listing.revision, Some(&saved)).await?;
                    continue;
                }
            }

            self.write_report(&saved, &listing).await?;

            // A peer can have passed a newer copy meanwhile. The next attempt merges it.
            if self.memory.lock().copy.version(&self.keys) != known.copy.version(&self.keys) {
                continue;
            }
            self.adopt_saved_copy(current);
            return Ok(self.enter_rollback(Rollback::of(saved)));
        }

        Err(MetadataError::Unavailable(
            "other processes are saving their metadata copies to the rolled-back store; retry".to_owned(),
        ))
    }

    /// Compares the listing with this process's copy and canary. If the listing shows an older state, returns
    /// a description of the evidence.
    pub(in crate::rollback) fn rollback_evidence(&self, known: &KnownState, listing: &Listing) -> Option<String> {
        if known.copy.is_empty() {
            return None;
        }

        let instance_key = self.keys.cluster_instance();
        if find(listing, &instance_key).is_none() && known.copy.get(&instance_key).is_some() {
            return Some("it has lost this cluster's metadata".to_owned());
        }
        if let Some(contradiction) = known.copy.contradiction(&self.keys, listing) {
            return Some(contradiction);
        }

        // Only shard-nodes have a canary. A repair may have restored an older value of it.
        let (node, _) = self.node.as_ref()?;
        let is_repaired = counter_or_zero(find(listing, &self.keys.repairs()))
            > counter_or_zero(known.copy.get(&self.keys.repairs()));
        let stored_canary = counter_or_zero(find(listing, &self.keys.canary(*node)));
        if is_repaired || stored_canary >= known.canary {
            return None;
        }
        Some(format!("the store is missing the latest changes that {node} has seen"))
    }

    /// Whether this is a shard-node that has used neither the store nor its copy yet.
    fn is_starting(&self) -> bool {
        let is_unchecked = matches!(*self.mode.lock(), Mode::Unchecked);
        self.node.is_some() && is_unchecked && !self.has_used_copy.load(Ordering::Relaxed)
    }

    /// Whether the store belongs to another cluster with the same name. During start-up, an empty store also counts as
    /// another cluster's, because the configured address may be wrong.
    fn is_other_cluster(&self, known: &StoreCopy, listing: &Listing, saved: Option<&SavedCopy>) -> bool {
        let key = self.keys.cluster_instance();
        let Some(own) = known.get(&key) else { return false };
        let found = match saved {
            Some(saved) => saved.copy.get(&key),
            None => find(listing, &key),
        };
        match found {
            Some(found) => found.value != own.value,
            None => self.is_starting(),
        }
    }

    /// Handles a store that belongs to another cluster, without writing to it. During start-up, the listing is passed
    /// through unchanged, so that the caller detects the mismatch.
    fn reject_other_cluster(&self, known: StoreCopy, listing: Listing) -> Verdict {
        if self.is_starting() {
            return Verdict::Current(listing);
        }
        self.enter_rollback(Rollback::other_cluster(&self.keys, known))
    }

    /// Schedules a write of the copy to disk and an increment of the canary, after a change of the copy.
    pub(super) fn note_change(&self, memory: &mut KnownState) {
        memory.is_unsaved = true;
        memory.revision_sum = None;
        self.canary_due.notify_one();
        self.save_due.notify_one();
    }

    /// Replaces this process's copy by a later state of the store. Ignores an older state.
    pub(in crate::rollback) fn install(&self, memory: &mut KnownState, copy: StoreCopy) {
        let found = copy.version(&self.keys);
        let known = memory.copy.version(&self.keys);
        if found < known {
            return;
        }

        // Only a change of the cluster's own state is worth a write to the disk.
        let is_cluster_state = |entry: &&KeyValue| self.keys.is_cluster_state(&entry.key);
        let previous = memory.copy.entries().filter(is_cluster_state);
        if copy.entries().filter(is_cluster_state).ne(previous) {
            self.note_change(memory);
        }

        // The store has been repaired since the old copy was made.
        if found.repairs > known.repairs
            && let Some((node, _)) = &self.node
        {
            // Reload the canary from the store, because the repair may have restored an older value.
            memory.canary = counter_or_zero(copy.get(&self.keys.canary(*node)));
            self.note_change(memory);
            self.must_register.store(true, Ordering::Relaxed);
        }

        memory.copy = copy;
    }

    /// Takes a listing that shows no rollback as the new copy. Calls then pass through to the store.
    fn accept_current_store(&self, listing: Listing) -> Verdict {
        let copy = StoreCopy::of(&self.keys, &listing);
        self.install(&mut self.memory.lock(), copy);

        let before = std::mem::replace(&mut *self.mode.lock(), Mode::Current);
        if let Mode::RolledBack(_) = before {
            tracing::info!("the metadata store was repaired");
            self.canary_due.notify_one();
            let mut claim = self.claim.lock();
            if let Some(found) = find(&listing, claim.key()) {
                claim.record_revision(found);
            }
        }
        Verdict::Current(listing)
    }

    /// Replaces this process's copy with `current`: the copy saved in the rolled-back store, plus later changes. The
    /// process needs these changes if the store is restored a second time.
    fn adopt_saved_copy(&self, mut current: StoreCopy) {
        let mut claim = self.claim.lock();
        if let Some(found) = current.get(claim.key()) {
            claim.record_revision(found);
        }
        drop(claim);

        // The watch can have delivered changes that are newer than the listing. Only they exceed the copy's revision.
        let mut memory = self.memory.lock();
        let saved = current.version(&self.keys);
        if memory.copy.version(&self.keys) == saved {
            for change in memory.copy.entries().filter(|entry| entry.mod_revision > saved.revision) {
                current.put_newer(change);
            }
        }
        if memory.copy != current {
            memory.copy = current;
            self.note_change(&mut memory);
        }
    }

    /// Adds a value that was written during a rollback to this process's copy of the metadata.
    pub(super) fn learn_change(&self, found: &KeyValue) {
        let mut memory = self.memory.lock();
        if self.keys.overlay_key(&found.key).is_none() {
            return;
        }

        let is_added = memory.copy.put_newer(found);
        if is_added {
            self.note_change(&mut memory);
        }
    }

    /// Serves all further calls from `found`. Logs each reason once.
    fn enter_rollback(&self, found: Rollback) -> Verdict {
        let mut mode = self.mode.lock();
        let is_known = matches!(&*mode, Mode::RolledBack(known) if known.reason == found.reason);
        if !is_known {
            tracing::error!(reason = %found.explain(), "metadata store rolled back");
        }

        let rollback = Arc::new(found);
        *mode = Mode::RolledBack(rollback.clone());
        Verdict::RolledBack(rollback)
    }

    /// Records in the store that the saved metadata copy includes everything this node knows. A repair waits for this
    /// report from every node.
    async fn write_report(&self, saved: &SavedCopy, listing: &Listing) -> Result<(), MetadataError> {
        let Some((node, _)) = &self.node else { return Ok(()) };
        let node = node.0.to_string();
        if !saved.mark.has_report(&self.keys, listing, &node) {
            let unchanged = Compare::new(self.keys.mark(), saved.mark_revision);
            let put = Op::put(format!("{}{node}", self.keys.reports()), "{}");
            self.store.txn(vec![unchanged], vec![put]).await?;
        }
        Ok(())
    }
}
