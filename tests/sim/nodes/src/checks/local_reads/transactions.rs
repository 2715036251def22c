//! Checks the reads and validations of transactions that a backup serves.
//!
//! A validation returns no values. If it succeeds, it must have named the versions that the primary has returned.

use super::PendingGet;
use crate::environment::host::Caller;
use crate::run::situations::Situation;
use crate::world::{RunFailure, World};
use bytes::Bytes;
use fulcrum_routing_policy::local_reads::is_dirty;
use fulcrum_types::{
    Answer, Answered, Index, LogPosition, NodeId, ReadCheck, RequestError, StalenessBasis, TransactionAnswer,
    TransactionOperation, Validation,
};

/// Returns the keys of a local step, the position of its session, and the reads that it validates.
pub(super) fn contents_of(step: &TransactionOperation) -> (Vec<Bytes>, Option<LogPosition>, Vec<ReadCheck>) {
    match step {
        TransactionOperation::Read { keys, seen, .. } => (keys.clone(), *seen, Vec::new()),
        TransactionOperation::Validate { reads, .. } => {
            (reads.iter().map(|read| read.key.clone()).collect(), None, reads.clone())
        }
        other => panic!("{other:?} is no local read"),
    }
}

impl PendingGet {
    /// The steps that repeat a get of the primary at a backup: a read, and a validation of each key's previous value.
    pub(super) fn as_local_steps(&self, begun_at_ms: u64) -> Vec<TransactionOperation> {
        let keys = self.keys.clone();
        let ranges = Vec::new();
        let read =
            TransactionOperation::Read { begun_at_ms, seen: None, keys, ranges, reservation: None, is_local: true };
        let validations = self.keys.iter().zip(&self.returned).filter_map(|(key, returned)| {
            let version = returned.as_ref()?.1.as_ref()?.version;
            let reads = vec![ReadCheck { key: key.clone(), version, exists: true }];
            Some(TransactionOperation::Validate { begun_at_ms, reads, ranges: Vec::new(), is_local: true })
        });
        validations.chain([read]).collect()
    }

    fn check_valid_reads(&self, index: Index) -> Result<(), RunFailure> {
        for (read, returned) in self.checks.iter().flatten().zip(&self.returned) {
            if let Some((at, expected)) = returned
                && index <= *at
                && read.exists.then_some(read.version) != expected.as_ref().map(|value| value.version)
            {
                let reason = format!("{read:?} is valid, but the primary had returned {expected:?} at {at}");
                return Err(RunFailure::new("local reads (values)", reason));
            }
        }
        Ok(())
    }
}

impl World {
    /// Checks the response to a local step at the moment its node sends it.
    pub(super) fn check_local_step(&mut self, node: NodeId, get: &PendingGet, result: &Result<Answered, RequestError>) {
        let is_probe = matches!(get.caller, Caller::Probe);
        let Ok(Answered { answer: Answer::Transaction(answer), receipt }) = result else {
            if !is_probe && result.as_ref().is_err_and(is_dirty) {
                self.record.count(Situation::LocalStepOfDirtyKey);
            }
            return;
        };
        if receipt.basis != StalenessBasis::ReadLease {
            return;
        }

        let (situation, verdict) = match answer {
            TransactionAnswer::Observations(found) => {
                let values = Vec::from_iter(found.observed.iter().map(|observed| observed.value.clone()));
                (Situation::LocalReadOfTransaction, get.check_values(receipt.index, &values))
            }
            TransactionAnswer::Validation(Validation::Valid) => {
                (Situation::LocalValidation, get.check_valid_reads(receipt.index))
            }
            _ => (Situation::LocalValidation, Ok(())),
        };
        if !is_probe {
            self.record.count(situation);
        }
        if let Err(RunFailure { property, reason, .. }) = self.check_holder(get, receipt).and(verdict) {
            self.fail(property, format!("{node} read {} at {}: {reason}", receipt.group, receipt.position()));
        }
    }
}
