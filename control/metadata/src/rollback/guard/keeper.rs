//! Writes a shard-node's copy of the metadata to its disk, and increments the node's canary in the store.
//!
//! Both let the node detect that the store was restored from an older snapshot. For example, the node sees a new
//! keyspace, raises its **canary** from 7 to 8, and writes 8 to its disk. A snapshot from before the keyspace has at
//! most 7. That reveals the restore even after other writes have raised the store's revision again.
//!
//! The canary also states the number of nodes in the copy on disk, as in `8 3`. While the node is down, that tells a
//! revocation how many peers the node needs for a start without the store.

use super::GuardState;
use crate::rollback::copy::StoreCopy;
use crate::rollback::{counter_or_zero, revision_of};
use crate::timers::{CANARY_PAUSE, SAVE_PAUSE};
use crate::{Compare, KeyValue, Metadata, MetadataError, Op, Revision, TxnOutcome};
use fulcrum_api::task;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// After a slow write of the copy, the pause is this many times as long as that write.
const SAVE_PAUSE_FACTOR: u32 = 5;
/// Pause before a failed write of the copy is repeated.
const SAVE_RETRY: Duration = Duration::from_secs(3);
/// After a slow increment of the canary, the next one waits this many times as long as that increment.
const CANARY_PAUSE_FACTOR: u32 = 10;
/// A node does not increment its canary for a change that this many others have recorded. Each increment stays in
/// the history of the store, so their number must not grow with the cluster.
const CANARIES_PER_CHANGE: usize = 5;
/// If its last increment is older than this, a node records the next change in any case. The other canaries could
/// all lose their disks together with the store.
const CANARY_AGE_MAX: Duration = Duration::from_secs(3600);
/// Range of the random delay of an increment, for each node beyond [`CANARIES_PER_CHANGE`].
const SPREAD_PER_NODE_MS: u64 = 100;
const SPREAD_MAX_MS: u64 = 10_000;

/// Runs both loops until it is dropped. The drop blocks while it writes an unsaved copy.
pub(in crate::rollback) struct Keeper {
    shared: Arc<GuardState>,
    _task: AbortOnDropHandle<()>,
}

impl Keeper {
    pub(in crate::rollback) fn start(shared: &Arc<GuardState>) -> Option<Self> {
        // Only shard-nodes have a disk and a canary.
        shared.node.as_ref()?;

        let state = shared.clone();
        // The loops are independent, because a store that hangs must not delay the copy.
        let task = async move {
            tokio::join!(run_save_loop(&state), run_canary_loop(&state));
        };
        Some(Self { shared: shared.clone(), _task: AbortOnDropHandle::new(task::spawn(task)) })
    }
}

impl Drop for Keeper {
    /// Writes unsaved changes of the metadata copy to disk before the process stops.
    fn drop(&mut self) {
        save_copy_blocking(&self.shared);
    }
}

/// Writes the copy as soon as it has changed. After a power cut, the node may have to start from it.
async fn run_save_loop(shared: &Arc<GuardState>) {
    loop {
        // The timeout repeats a write that has failed.
        let _ = timeout(SAVE_RETRY, shared.save_due.notified()).await;
        if !shared.memory.lock().is_unsaved {
            continue;
        }

        let started = Instant::now();
        save_copy(shared).await;
        sleep(SAVE_PAUSE.max(started.elapsed() * SAVE_PAUSE_FACTOR)).await;
    }
}

/// An increment of the canary that is due. Dropping it requests it again, because the loop ends with each watch.
struct PendingIncrement<'a>(Option<&'a Notify>);

impl PendingIncrement<'_> {
    fn finish(mut self) {
        self.0 = None;
    }
}

impl Drop for PendingIncrement<'_> {
    fn drop(&mut self) {
        if let Some(due) = self.0 {
            due.notify_one();
        }
    }
}

/// Increments the canary after each change, unless enough other nodes have incremented theirs.
async fn run_canary_loop(shared: &GuardState) {
    let mut pause = CANARY_PAUSE;
    let mut incremented_at: Option<Instant> = None;
    loop {
        shared.canary_due.notified().await;
        let increment = PendingIncrement(Some(&shared.canary_due));
        let seen = shared.memory.lock().copy.revision;
        sleep(pause + random_delay(shared)).await;

        // Skip the increment if enough other nodes have recorded the change during the pause.
        let is_recent = incremented_at.is_some_and(|time| time.elapsed() < CANARY_AGE_MAX);
        if is_recent && is_cluster_size_stated(shared) && canaries_after(shared, seen) >= CANARIES_PER_CHANGE {
            // The copy on disk must contain these canaries. A store that lacks the change has older ones.
            shared.memory.lock().is_unsaved = true;
            shared.save_due.notify_one();
            increment.finish();
            continue;
        }

        let started = Instant::now();
        match write_canary(shared).await {
            Ok(()) => {
                incremented_at = Some(started);
                increment.finish();
            }
            // The end of the rollback requests the next increment.
            Err(MetadataError::RolledBack(_)) => increment.finish(),
            Err(error) => tracing::debug!(%error, "cannot write this node's canary; retrying"),
        }
        pause = CANARY_PAUSE.max(started.elapsed() * CANARY_PAUSE_FACTOR);
    }
}

/// Returns the number of nodes that a canary states.
pub(in crate::rollback) fn stated_cluster_size(canary: &KeyValue) -> Option<usize> {
    let (_counter, size) = std::str::from_utf8(&canary.value).ok()?.split_once(' ')?;
    size.parse().ok()
}

/// Whether this node's canary states the number of nodes in the copy on its disk.
fn is_cluster_size_stated(shared: &GuardState) -> bool {
    let Some((node, _)) = &shared.node else { return true };
    let memory = shared.memory.lock();
    memory.copy.get(&shared.keys.canary(*node)).and_then(stated_cluster_size) == memory.saved_cluster_size
}

/// Number of canaries that were incremented after this revision.
fn canaries_after(shared: &GuardState, revision: Revision) -> usize {
    let prefix = shared.keys.canaries();
    shared.memory.lock().copy.with_prefix(&prefix).filter(|canary| canary.mod_revision > revision).count()
}

/// Spreads the increments of a large cluster over time, so that the later nodes see those of the earlier ones.
fn random_delay(shared: &GuardState) -> Duration {
    let extra_nodes = canaries_after(shared, Revision::ABSENT).saturating_sub(CANARIES_PER_CHANGE) as u64;
    Duration::from_millis(shared.host.random() % (extra_nodes * SPREAD_PER_NODE_MS).clamp(1, SPREAD_MAX_MS))
}

/// Increments this node's canary in the store. Any snapshot of the store that has the new value also has every
/// change that this node has seen.
///
/// The write is a compare-and-swap. A write that has timed out can still arrive after later ones, for example when a
/// partition heals. It must not lower the counter, because that would prove a rollback.
pub(in crate::rollback) async fn write_canary(shared: &GuardState) -> Result<(), MetadataError> {
    let Some((node, _)) = &shared.node else { return Ok(()) };
    let key = shared.keys.canary(*node);
    if let Some(rollback) = shared.detect_rollback().await? {
        return Err(MetadataError::RolledBack(rollback.explain()));
    }

    // A lower value is evidence of a rollback, which the increment would destroy.
    let known = shared.memory.lock().canary;
    let stored = shared.store.get(&key).await?;
    if counter_or_zero(stored.as_ref()) < known {
        shared.ensure_current().await?;
    }

    // The new value must exceed every value that this node knows: in its memory, in its copy and in the store.
    let next = {
        let memory = shared.memory.lock();
        memory.canary.max(counter_or_zero(memory.copy.get(&key))).max(counter_or_zero(stored.as_ref())) + 1
    };

    let unchanged = Compare::new(key.clone(), revision_of(stored.as_ref()));
    let value = match shared.memory.lock().saved_cluster_size {
        Some(size) => format!("{next} {size}"),
        None => next.to_string(),
    };
    let put = Op::put(key, value);
    if let TxnOutcome::Failed { .. } = shared.apply_fenced(vec![unchanged], vec![put]).await? {
        return Err(MetadataError::Unavailable("an earlier write of the canary arrived late".to_owned()));
    }

    let mut memory = shared.memory.lock();
    memory.canary = next;
    memory.is_unsaved = true;
    shared.save_due.notify_one();
    Ok(())
}

/// Writes the copy to disk if it has changed, on another thread.
pub(in crate::rollback) async fn save_copy(shared: &Arc<GuardState>) {
    let state = shared.clone();
    shared.host.run_blocking(Box::new(move || save_copy_blocking(&state))).await;
}

/// Writes the copy to disk if it has changed. Blocks.
fn save_copy_blocking(shared: &GuardState) {
    let Some((_, data_dir)) = &shared.node else { return };
    // Return before the wait for another write, because the caller may be on the event loop's thread.
    if !shared.memory.lock().is_unsaved {
        return;
    }

    // Write a clone, so that the state is not locked during the I/O. A change meanwhile sets `is_unsaved` again.
    let _exclusive = shared.writing.lock();
    let memory = {
        let mut memory = shared.memory.lock();
        memory.is_unsaved = false;
        memory.clone()
    };

    if let Err(error) = shared.host.write_copy(data_dir, memory.canary, &memory.copy) {
        shared.memory.lock().is_unsaved = true;
        let path = data_dir.display();
        tracing::error!(
            %path,
            %error,
            "cannot write the local copy of the metadata; a rollback of the store may go undetected"
        );
        return;
    }
    record_saved(shared, &memory.copy);
}

/// Records what the disk holds now. A new number of nodes needs a new canary.
fn record_saved(shared: &GuardState, saved: &StoreCopy) {
    let cluster_size = saved.cluster_size(&shared.keys);
    let mut memory = shared.memory.lock();
    memory.saved_tokens = saved.tokens_revision(&shared.keys);
    if memory.saved_cluster_size != cluster_size {
        memory.saved_cluster_size = cluster_size;
        shared.canary_due.notify_one();
    }
}
