//! Writes and renews the entries that hold this router's places in the queues of locks.

use super::request_to_group;
use crate::dispatch::Dispatch;
use crate::replies::write_outcomes;
use crate::timers::LOCK_RENEW_AFTER;
use bytes::Bytes;
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::locks::ENTRY_TTL;
use fulcrum_types::{
    Condition, GroupId, Mutation, Operation, RequestError, Version, WriteOp, WriteOutcome, WriteRequest,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// This router's place in the queue that the group stores.
#[derive(Clone)]
pub(super) struct QueueEntry {
    pub(super) key: Bytes,
    pub(super) version: Version,
    /// When the entry was last written or renewed.
    pub(super) renewed_at: Instant,
}

impl QueueEntry {
    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.renewed_at + LOCK_RENEW_AFTER
    }
}

/// Sends the writes of entries to one group.
#[derive(Clone)]
pub(super) struct EntryWriter {
    pub(super) dispatch: Arc<Dispatch>,
    pub(super) keyspace: Arc<Keyspace>,
    pub(super) group: GroupId,
    /// Time limit of each write.
    pub(super) timeout: Duration,
}

impl EntryWriter {
    /// Renews entries in one write. Returns those that have kept their places.
    pub(super) async fn renew(self, entries: Vec<QueueEntry>) -> Result<Vec<QueueEntry>, RequestError> {
        let renewed_at = Instant::now();
        let renewal = |entry: &QueueEntry| WriteOp {
            condition: Condition::VersionIs(entry.version),
            ..WriteOp::new(entry.key.clone(), Mutation::Renew { ttl: ENTRY_TTL })
        };
        let outcomes = self.write(entries.iter().map(renewal).collect()).await?;
        let kept =
            entries.into_iter().zip(outcomes).filter(|(_, outcome)| matches!(outcome, WriteOutcome::Applied { .. }));
        Ok(kept.map(|(entry, _)| QueueEntry { renewed_at, ..entry }).collect())
    }

    pub(super) async fn write(self, ops: Vec<WriteOp>) -> Result<Vec<WriteOutcome>, RequestError> {
        let operation = Operation::Write(vec![WriteRequest::new(None, ops)]);
        let request = request_to_group(&self.keyspace, self.group, operation, Instant::now() + self.timeout);
        Ok(write_outcomes(self.dispatch.ask(request, None).await?)?.0)
    }
}
