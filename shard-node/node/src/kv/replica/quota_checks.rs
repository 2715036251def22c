//! Rejects new data above the quota of a keyspace, before the primary proposes it.
//!
//! A repeated request passes, because its entry only returns the stored outcome. Decisions and resolves always pass.

use super::LocalReplica;
use crate::context::NodeContext;
use fulcrum_storage::StorageError;
use fulcrum_types::{
    LogPosition, Operation, Part, RequestError, TransactionId, TransactionOperation, TransactionState, WriteRequest,
};

type Refusal = Result<Option<RequestError>, StorageError>;

impl LocalReplica {
    /// Returns the error for a request that the quota forbids.
    pub(crate) fn quota_refusal(&mut self, node: &NodeContext, operation: &Operation) -> Refusal {
        if node.size_above_quota(&self.keyspace).is_none() {
            self.admitted_through = None;
            return Ok(None);
        }

        let refusal = match operation {
            Operation::Write(requests) => self.refusal_of_writes(node, requests)?,
            Operation::Transaction(TransactionOperation::Transact(request)) => {
                self.refusal_of_part(node, request.id, &request.part)?
            }
            Operation::Transaction(TransactionOperation::Prepare(request)) => {
                self.refusal_of_part(node, request.id, &request.part)?
            }
            _ => None,
        };
        Ok(refusal.map(|error| self.check_knows_outcomes(node).err().unwrap_or(error)))
    }

    fn refusal_of_writes(&self, node: &NodeContext, requests: &[WriteRequest]) -> Refusal {
        for request in requests {
            if let Err(error) = node.check_quota(&self.keyspace, request.ops.iter().map(|op| &op.mutation))
                && self.machine.is_new(&node.io.store, request)?
            {
                // After a split, the outcome can be in another group.
                let wrong_owner = request.ops.iter().find_map(|op| self.check_owner(node, &op.key).err());
                return Ok(Some(wrong_owner.unwrap_or(error)));
            }
        }
        Ok(None)
    }

    fn refusal_of_part(&self, node: &NodeContext, id: TransactionId, part: &Part) -> Refusal {
        let Err(error) = node.check_quota(&self.keyspace, part.writes.iter().map(|write| &write.mutation)) else {
            return Ok(None);
        };
        if self.machine.state_of(&node.io.store, id)? != Some(TransactionState::NotSeen) {
            return Ok(None);
        }

        let wrong_owner = part.writes.iter().find_map(|write| self.check_owner(node, &write.key).err());
        Ok(Some(wrong_owner.unwrap_or(error)))
    }

    /// Only a primary that has applied all admitted writes can tell that a request is new.
    fn check_knows_outcomes(&mut self, node: &NodeContext) -> Result<(), RequestError> {
        if !self.log.is_primary() {
            return Err(self.not_primary(node));
        }

        let end = LogPosition::new(self.log.last_status().epoch, self.log.history().last());
        self.admitted_through.take_if(|admitted| admitted.epoch < end.epoch);
        if self.applied().index < self.admitted_through.get_or_insert(end).index {
            return Err(RequestError::NotReady);
        }
        Ok(())
    }
}
