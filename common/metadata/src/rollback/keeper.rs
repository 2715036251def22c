//! Writes a shard-node's copy of the metadata to its disk, and increments the node's witness counter in the store.

use super::super::{Metadata, MetadataError, Op, TxnOutcome};
use super::guard::GuardState;
use super::{count, file};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

/// Minimum pause between two writes of the copy. After a slow write, the pause is five times as long as that write.
const SAVE_PAUSE: Duration = Duration::from_millis(50);
/// Time from a change to the increment of the witness. After a slow increment, it is ten times as long as that took.
const WITNESS_PAUSE: Duration = Duration::from_millis(200);

/// Owns the background task.
pub(super) struct Keeper {
    shared: Arc<GuardState>,
    _task: AbortOnDropHandle<()>,
}

impl Keeper {
    pub(super) fn start(shared: &Arc<GuardState>) -> Option<Self> {
        shared.node.as_ref()?;
        let state = shared.clone();
        // The loops are independent, because a store that hangs must not delay the copy.
        let task = async move {
            tokio::join!(keep_copy(&state), keep_witness(&state));
        };
        Some(Self { shared: shared.clone(), _task: AbortOnDropHandle::new(tokio::spawn(task)) })
    }
}

impl Drop for Keeper {
    /// Writes unsaved changes of the metadata copy to disk before the process stops.
    fn drop(&mut self) {
        write_copy(&self.shared);
    }
}

/// Writes the copy as soon as it has changed. After a power cut, the node may have to start from it.
async fn keep_copy(shared: &Arc<GuardState>) {
    loop {
        shared.unsaved.notified().await;
        let begun = Instant::now();
        save_copy(shared).await;
        sleep(SAVE_PAUSE.max(begun.elapsed() * 5)).await;
    }
}

async fn keep_witness(shared: &GuardState) {
    let mut pause = WITNESS_PAUSE;
    loop {
        shared.changed.notified().await;
        sleep(pause).await;
        let begun = Instant::now();
        if let Err(error) = write_witness(shared).await {
            tracing::debug!(%error, "cannot write this node's witness; retrying");
            shared.changed.notify_one();
        }
        pause = WITNESS_PAUSE.max(begun.elapsed() * 10);
    }
}

/// Increments this node's witness counter in the store. Any snapshot of the store that has the new value also has every
/// change that this node has seen.
async fn write_witness(shared: &GuardState) -> Result<(), MetadataError> {
    let Some((node, _)) = &shared.node else { return Ok(()) };
    let key = shared.keys.witness(*node);
    let next = {
        let memory = shared.memory.lock();
        memory.witness.max(count(memory.copy.get(&key))) + 1
    };
    let put = Op::put(key, next.to_string());
    if let TxnOutcome::Succeeded { .. } = shared.store.txn(vec![shared.unmarked()], vec![put]).await? {
        let mut memory = shared.memory.lock();
        memory.witness = next;
        memory.is_unsaved = true;
        shared.unsaved.notify_one();
    }
    Ok(())
}

/// Writes the copy to disk if it has changed, on another thread.
pub(super) async fn save_copy(shared: &Arc<GuardState>) {
    let shared = shared.clone();
    // `write_copy` logs its errors.
    let _ = tokio::task::spawn_blocking(move || write_copy(&shared)).await;
}

/// Writes the copy to disk if it has changed. Blocks.
fn write_copy(shared: &GuardState) {
    let Some((_, data_dir)) = &shared.node else { return };
    // Return before the wait for another write, because the caller may be on the event loop's thread.
    if !shared.memory.lock().is_unsaved {
        return;
    }
    let _one = shared.writing.lock();
    let memory = {
        let mut memory = shared.memory.lock();
        memory.is_unsaved = false;
        memory.clone()
    };
    if let Err(error) = file::write(data_dir, memory.witness, &memory.copy) {
        shared.memory.lock().is_unsaved = true;
        let path = data_dir.display();
        tracing::error!(
            %path,
            %error,
            "cannot write the local copy of the metadata; a rollback of the store may go undetected"
        );
    }
}
