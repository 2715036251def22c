//! Coalesced writes: several write requests in one log entry.
//!
//! **Guarantees.** Each request is evaluated as if it had its own entry: by its own idempotency key, the locks on its
//! own keys, and its own conditions. Its result does not affect the others. A retry is recognized, whether it arrives
//! alone or with other requests.
//!
//! No key occurs twice in an entry. This is checked before the entry is proposed. The version of a key is the index of
//! its entry, so two writes of one key would get the same version.

use super::{ApplyOutcome, Moment, StateMachine};
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{RequestError, WriteOutcome, WriteRequest};

impl StateMachine {
    pub(super) fn coalesced(
        &mut self,
        store: &mut Store,
        moment: Moment,
        requests: &[WriteRequest],
    ) -> Result<ApplyOutcome, StorageError> {
        let mut results = Vec::with_capacity(requests.len());
        // Index of the request's first write within the entry.
        let mut first = 0;
        for WriteRequest { idempotency, ops, .. } in requests {
            let outcome = self.write(store, moment, idempotency.as_ref(), first, ops)?;
            let next = first + ops.len() as u32;
            if !matches!(outcome, ApplyOutcome::Written(_)) {
                self.annotation.unchanged.extend(first..next);
            }
            first = next;
            results.push(answer(outcome, ops.len()));
        }
        Ok(ApplyOutcome::Several(results))
    }
}

/// Converts `outcome` into the result of one write request. `ops` is the number of writes in that request.
fn answer(outcome: ApplyOutcome, ops: usize) -> Result<Vec<WriteOutcome>, RequestError> {
    match outcome {
        ApplyOutcome::Written(outcomes) | ApplyOutcome::Repeated(outcomes) if outcomes.len() == ops => Ok(outcomes),
        ApplyOutcome::Written(_) | ApplyOutcome::Repeated(_) => Err(RequestError::Invalid {
            reason: "the idempotency key was already used for a batch; nothing was applied; use a new key for each \
                     request"
                .into(),
        }),
        ApplyOutcome::Blocked { by } => Err(RequestError::Locked { by }),
        ApplyOutcome::Rejected(error) => Err(error.into()),
        ApplyOutcome::Noop
        | ApplyOutcome::Several(_)
        | ApplyOutcome::Transaction(_)
        | ApplyOutcome::Cut(_)
        | ApplyOutcome::Move(_) => {
            unreachable!("a write cannot have this outcome")
        }
    }
}
