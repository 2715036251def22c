//! Applies the quota of a keyspace to a request, before the primary proposes it. `context/quotas.rs` has the rules.
//!
//! No quota rejects a repeated request, because its entry only returns the stored outcome. Decisions and resolves need
//! no check.

use super::LocalReplica;
use crate::context::{Certainty, NodeContext, RequestEffect, writes_of};
use crate::kv::requests::Arrival;
use bytes::Bytes;
use fulcrum_cluster::key::bytes_of;
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{
    Condition, Index, LogPosition, Operation, Part, RequestError, TransactionId, TransactionOperation,
    TransactionState, WriteRequest, codec,
};

impl LocalReplica {
    /// Whether [`Self::quota_refusal`] reads the keys of this request.
    pub(crate) fn measures(&self, node: &NodeContext, operation: &Operation) -> bool {
        use TransactionOperation::{Prepare, Transact};
        node.is_above_quota(&self.keyspace)
            && matches!(operation, Operation::Write(_) | Operation::Transaction(Transact(_) | Prepare(_)))
    }

    /// Returns the error for a request that the quota forbids or delays.
    pub(in crate::kv) fn quota_refusal(
        &mut self,
        node: &mut NodeContext,
        arrival: &Arrival,
        operation: &Operation,
    ) -> Result<Option<RequestError>, StorageError> {
        if !node.is_above_quota(&self.keyspace) {
            self.admitted_through = None;
            node.expect_tombstones(&self.keyspace, operation);
            return Ok(None);
        }
        if !self.measures(node, operation) {
            return Ok(None);
        }
        if !self.log.is_primary() {
            return Ok(Some(self.not_primary(node)));
        }

        let effects = self.effects_of(&node.io.store, operation)?;
        if let Err(error) = node.check_quota(&self.keyspace, &effects, arrival.now.mono, arrival.deadline) {
            return Ok(Some(self.check_knows_effects(node, operation).err().unwrap_or(error)));
        }
        node.expect_tombstones(&self.keyspace, operation);
        Ok(None)
    }

    /// Loads the records that [`Self::quota_refusal`] reads. Ignores errors, because the request meets them again.
    pub(in crate::kv) fn prefetch_effects(&mut self, store: &Store, operation: &Operation) {
        // A prediction ends at the first missing block, so the keys come first.
        for (key, _) in writes_of(operation) {
            drop(self.machine.measure(store, key, &Condition::None));
        }
        drop(self.effects_of(store, operation));
    }

    /// Predicts the effect of each request in an operation. [`Self::measures`] names the operations that have any.
    fn effects_of<'a>(
        &mut self,
        store: &Store,
        operation: &'a Operation,
    ) -> Result<Vec<RequestEffect<'a>>, StorageError> {
        match operation {
            Operation::Write(requests) => {
                requests.iter().map(|request| self.effect_of_writes(store, request)).collect()
            }
            Operation::Transaction(TransactionOperation::Transact(request)) => {
                Ok(vec![self.effect_of_part(store, request.id, &request.part)?])
            }
            Operation::Transaction(TransactionOperation::Prepare(request)) => {
                // Another group can have the delete that this part belongs to.
                let mut effect = self.effect_of_part(store, request.id, &request.part)?;
                effect.add_exempt(0);
                Ok(vec![effect])
            }
            _ => Ok(Vec::new()),
        }
    }

    fn effect_of_writes<'a>(
        &mut self,
        store: &Store,
        request: &'a WriteRequest,
    ) -> Result<RequestEffect<'a>, StorageError> {
        let mut effect = RequestEffect::default();
        if !self.machine.is_new(store, request)? {
            effect.add_exempt(request.ops.iter().map(bytes_of).sum());
            return Ok(effect);
        }

        for op in &request.ops {
            let (found_bytes, certainty) = self.measure(store, &op.key, &op.condition)?;
            effect.add_write(&op.key, &op.mutation, bytes_of(op), found_bytes, certainty);
        }
        Ok(effect)
    }

    fn effect_of_part<'a>(
        &mut self,
        store: &Store,
        id: TransactionId,
        part: &'a Part,
    ) -> Result<RequestEffect<'a>, StorageError> {
        let mut effect = RequestEffect::default();
        let is_new = self.machine.state_of(store, id)? == TransactionState::NotSeen;
        for write in &part.writes {
            let sent_bytes = write.key.len() + write.mutation.value().map_or(0, Bytes::len);
            if is_new {
                let (found_bytes, certainty) = self.measure(store, &write.key, &Condition::None)?;
                effect.add_write(&write.key, &write.mutation, sent_bytes, found_bytes, certainty);
            } else {
                effect.add_exempt(sent_bytes);
            }
        }

        // A transaction that fails its validation deletes nothing, and leaves a record.
        if !(part.reads.is_empty() && part.ranges.is_empty() && part.conditions.is_empty()) {
            effect.add_repeatable(codec::encode(&(&part.reads, &part.ranges, &part.conditions)).len());
        }
        Ok(effect)
    }

    fn measure(&mut self, store: &Store, key: &[u8], condition: &Condition) -> Result<(u64, Certainty), StorageError> {
        // A transaction can have changed the key, although its intent is not resolved yet.
        let (bytes, holds) = self.machine.measure(store, key, condition)?;
        let certainty = match condition {
            _ if !holds || self.transactions().has_intent(key) => Certainty::Possible,
            Condition::None => Certainty::Certain,
            _ => Certainty::Likely,
        };
        Ok((bytes, certainty))
    }

    /// Checks that the applied state shows the keys of a rejected request, and the outcomes of its earlier attempts.
    fn check_knows_effects(&mut self, node: &NodeContext, operation: &Operation) -> Result<(), RequestError> {
        let keys = Vec::from_iter(writes_of(operation).map(|(key, _)| key));
        // After a split, both can be in another group.
        keys.iter().try_for_each(|key| self.check_owner(node, key).map(drop))?;

        let end = LogPosition::new(self.log.last_status().epoch, self.log.history().last());
        if self.applied().index < awaited_index(&mut self.admitted_through, end) {
            return Err(RequestError::NotReady);
        }

        match keys.iter().find_map(|key| self.transactions().writer_of(key)) {
            Some(by) => Err(RequestError::Locked { by }),
            None => Ok(()),
        }
    }
}

/// Returns the end of the log at the first rejection in the epoch of `end`. Waiting for later entries would never end
/// beside steady deletes.
fn awaited_index(admitted_through: &mut Option<LogPosition>, end: LogPosition) -> Index {
    admitted_through.take_if(|admitted| admitted.epoch < end.epoch);
    admitted_through.get_or_insert(end).index
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_waits_for_its_log_once_in_each_epoch() {
        let mut admitted_through = None;
        let ends = [(1, 5), (1, 9), (3, 20), (3, 21)].map(|(epoch, index)| LogPosition::new(epoch, index));
        assert_eq!(ends.map(|end| awaited_index(&mut admitted_through, end).0), [5, 5, 20, 20]);
    }
}
