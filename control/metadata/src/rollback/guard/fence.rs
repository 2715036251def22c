//! Keeps writes out of a restored store that no process has marked yet.
//!
//! The repair would discard such a write. It could also overwrite the evidence of the rollback. A check before the
//! write is not enough, because the store can be restored in between. Each transaction therefore carries a **fence**:
//! the conditions that the store has no mark, and has the newest changes that this process knows.

use super::{GuardState, Verdict};
use crate::rollback::copy::StoreCopy;
use crate::{Compare, KeyValue, Metadata, MetadataError, Op, Revision, TxnOutcome};

/// Maximum number of fences that one transaction tries. A fence also fails if one of its keys was just deleted.
const ATTEMPTS: u32 = 3;
const RESTORED_STORE_APPLIED: &str = "the store was restored from an older state; read the current state, then retry";

impl GuardState {
    /// Applies a transaction, unless the store is older than this process's copy or has the mark.
    /// [`TxnOutcome::Failed`] refers only to the caller's own comparisons.
    pub(in crate::rollback) async fn apply_fenced(
        &self,
        compare: Vec<Compare>,
        ops: Vec<Op>,
    ) -> Result<TxnOutcome, MetadataError> {
        let has_put = ops.iter().any(|op| matches!(op, Op::Put { .. }));
        for attempt in 0..ATTEMPTS {
            // A put creates a revision, so a current store responds with a higher one than this process knows.
            let known = self.known_revision();
            let lowest = if has_put { known.next() } else { known };

            let fence = self.fence();
            let outcome = self.store.txn([&compare[..], &fence].concat(), ops.clone()).await?;
            match outcome {
                TxnOutcome::Succeeded { revision } if revision >= lowest => return Ok(outcome),
                TxnOutcome::Succeeded { .. } => {
                    // The store has lost only changes that the fence omits, such as those of leased keys. The outcome
                    // is unknown even if the check fails.
                    let _ = self.check().await;
                    return Err(MetadataError::Unknown(RESTORED_STORE_APPLIED.to_owned()));
                }
                TxnOutcome::Failed { revision } => {
                    if !compare.is_empty() && revision >= known && self.holds(&fence, revision).await? {
                        return Ok(outcome);
                    }
                }
            }

            // A check lists the whole store. Concurrent writes need none if the watch has delivered a deletion by now.
            if attempt > 0 || self.fence() == fence {
                self.ensure_current().await?;
            }
        }
        Err(MetadataError::Unavailable("the store lacks keys that this process has just seen; retry".to_owned()))
    }

    /// Compares the whole store with this process's copy, and updates the copy. Fails if the store is rolled back.
    pub(in crate::rollback) async fn ensure_current(&self) -> Result<(), MetadataError> {
        match self.check().await? {
            Verdict::Current(_) => Ok(()),
            Verdict::RolledBack(rollback) => Err(MetadataError::RolledBack(rollback.explain())),
        }
    }

    fn fence(&self) -> Vec<Compare> {
        let memory = self.memory.lock();
        let mut fence = vec![Compare::new(self.keys.mark(), Revision::ABSENT)];
        for known in self.fenced_keys(&memory.copy).into_iter().flatten() {
            fence.push(Compare::at_least(&known.key, known.mod_revision));
        }
        fence
    }

    /// A snapshot that has the newest change also has all older ones. But a process that has missed all changes since
    /// the snapshot can overwrite that key. It never writes another node's canary, so the fence adds two canaries.
    pub(in crate::rollback) fn fenced_keys<'a>(&self, copy: &'a StoreCopy) -> [Option<&'a KeyValue>; 3] {
        let newest_change = newest(copy.entries().filter(|entry| self.keys.is_cluster_state(&entry.key)));
        let canaries = self.keys.canaries();
        let newest_canary = newest(copy.with_prefix(&canaries));
        let own_canary = self.node.as_ref().and_then(|(node, _)| copy.get(&self.keys.canary(*node)));
        [newest_change, newest_canary, own_canary]
    }

    /// Tests a fence without a write. A lagging member of etcd can answer that, so the answer counts only from the
    /// revision `since` on.
    async fn holds(&self, fence: &[Compare], since: Revision) -> Result<bool, MetadataError> {
        match self.store.txn(fence.to_vec(), Vec::new()).await {
            Ok(outcome) => Ok(matches!(outcome, TxnOutcome::Succeeded { revision } if revision >= since)),
            Err(MetadataError::Unknown(reason)) => Err(MetadataError::Unavailable(reason)),
            Err(error) => Err(error),
        }
    }
}

fn newest<'a>(entries: impl Iterator<Item = &'a KeyValue>) -> Option<&'a KeyValue> {
    entries.max_by_key(|entry| entry.mod_revision)
}
