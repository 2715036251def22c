//! Decides whether the client may repeat a write that may have been applied.
//!
//! Some leaderless keyspaces would apply such a write twice. A keyspace can be dropped and created again with other
//! options at any time, so the client asks a router after each lost response. Writes that fail together share one call.

use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_types::WriteOp;
use tokio::time::Instant;

/// The kinds of writes in a request.
#[derive(Clone, Copy)]
pub(crate) struct WriteKinds<'a> {
    pub(crate) keyspace: &'a str,
    /// Whether there is a put or delete. The writes of a restore do not count, because every keyspace can repeat them.
    has_put: bool,
    has_increment: bool,
}

/// What a router has said about repeated writes to a keyspace.
#[derive(Clone, Copy)]
pub(crate) struct RepeatRules {
    /// When the client sent its request. The rules apply only to writes that failed before this time.
    asked_at: Instant,
    may_repeat_puts: bool,
    may_repeat_increments: bool,
}

impl RepeatRules {
    pub(crate) fn of(keyspace: &v1::Keyspace, asked_at: Instant) -> Self {
        let v1::Keyspace { may_repeat_puts, may_repeat_increments, .. } = *keyspace;
        Self { asked_at, may_repeat_puts, may_repeat_increments }
    }

    pub(crate) fn apply_to_failure_at(self, failed_at: Instant) -> bool {
        self.asked_at >= failed_at
    }

    pub(crate) fn allow(self, writes: WriteKinds<'_>) -> bool {
        let puts_are_safe = self.may_repeat_puts || !writes.has_put;
        let increments_are_safe = self.may_repeat_increments || !writes.has_increment;
        puts_are_safe && increments_are_safe
    }
}

impl<'a> WriteKinds<'a> {
    /// A put or delete with this causal context.
    pub(crate) fn put(keyspace: &'a str, context: &[u8]) -> Self {
        Self { keyspace, has_put: WriteOp::restore_floor(context).is_none(), has_increment: false }
    }

    pub(crate) fn increment(keyspace: &'a str) -> Self {
        Self { keyspace, has_put: false, has_increment: true }
    }

    pub(crate) fn of_batch(batch: &'a v1::BatchWriteRequest) -> Self {
        let mut kinds = Self { keyspace: &batch.keyspace, has_put: false, has_increment: false };
        for write in &batch.writes {
            match write.mutation {
                Some(v1::write::Mutation::Increment(_)) => kinds.has_increment = true,
                _ => kinds.has_put |= Self::put(&batch.keyspace, &write.context).has_put,
            }
        }
        kinds
    }

    /// Returns `None` for a read or a lock, which every keyspace can repeat.
    pub(crate) fn of_op(op: &'a Op) -> Option<Self> {
        match op {
            Op::Get(_) | Op::BatchGet(_) | Op::Scan(_) | Op::WriteLock(_) => None,
            Op::BatchWrite(batch) => Some(Self::of_batch(batch)),
            Op::Put(put) => Some(Self::put(&put.keyspace, &put.context)),
            Op::Delete(delete) => Some(Self::put(&delete.keyspace, &delete.context)),
            Op::Append(append) => Some(Self::put(&append.keyspace, &[])),
            Op::Increment(increment) => Some(Self::increment(&increment.keyspace)),
        }
    }
}
