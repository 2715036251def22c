//! Evaluates a read on the applied state.
//!
//! An evaluation changes no state, so the read path can repeat it after it has waited for the disk or for a new permit.

use crate::context::NodeContext;
use crate::kv::replica::{LocalReplica, invalid};
use crate::kv::requests::{Read, ReadKind, ReadResult, TransactionRead};
use crate::kv::state_machine::TransactionReadError;
use crate::kv::transactions::TransactionTasks;
use crate::kv::watches::search;
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_cluster::limits::MAX_BATCH_BYTES;
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{
    Answer, Index, LastTransaction, Level, LogPosition, Query, RecordedOutcome, RequestError, ScanQuery, WriteOutcome,
};
use std::cmp::Ordering;

/// How an evaluation has ended.
#[allow(clippy::large_enum_variant, reason = "the large variant is the common one")]
pub(crate) enum Evaluation {
    Finished(ReadResult),
    /// The read has reached its limit of work. The next evaluation gets further.
    OutOfWork,
}

impl LocalReplica {
    /// Evaluates a read. An error for the client is part of the result. A fault concerns the replica itself.
    pub(crate) fn evaluate(
        &mut self,
        node: &NodeContext,
        tasks: &TransactionTasks,
        read: &Read,
    ) -> Result<Evaluation, ReplicaFault> {
        if let Err(error) = self.check_before_evaluation(node, read) {
            return Ok(Evaluation::Finished(ReadResult::rejected(error)));
        }

        // Read the applied state, which contains no intents.
        let store = &node.io.store;
        let mut answer = match &read.kind {
            ReadKind::Query(Query::Get { keys, coalesced }) => self.get(node, keys, *coalesced)?,
            ReadKind::Query(Query::Scan(scan) | Query::Current(scan)) => Ok(self.scan(store, read, scan)?),
            ReadKind::Query(Query::Changes(query)) => search::answer_poll(self, node, query, read.arrived)?,
            ReadKind::Query(Query::Count(_)) => unreachable!("the node turns a count into a scan"),
            ReadKind::Outcome(key, slot) => Ok(Answer::Outcome(self.machine.outcome(store, key, *slot)?)),
            ReadKind::Pin(_) => unreachable!("the read path takes a pin itself"),
            ReadKind::Transactional(wanted) => match wanted.evaluate(self, store, tasks, read.arrived) {
                Ok(answer) => Ok(Answer::Transaction(answer)),
                Err(TransactionReadError::Rejected(error)) => Err(error),
                Err(TransactionReadError::Unfinished) => return Ok(Evaluation::OutOfWork),
                Err(TransactionReadError::Storage(error)) => return Err(error.into()),
            },
        };

        // The caller must learn the decisions of the intents that could change this answer.
        let intents = match &mut answer {
            Ok(answer) => self.find_intents(store, read, answer)?,
            Err(_) => Vec::new(),
        };
        Ok(Evaluation::Finished(ReadResult { answer, intents }))
    }

    /// The history, the slots and the replication mode can all change while a read waits.
    fn check_before_evaluation(&self, node: &NodeContext, read: &Read) -> Result<(), RequestError> {
        self.check_history(node, read)?;
        self.check_served(node, read)?;
        self.check_level(read)
    }

    /// Checks that the keyspace's replication mode supports the read's consistency level. Transaction lookups and lists
    /// are always allowed, because no mode loses transaction records.
    pub(crate) fn check_level(&self, read: &Read) -> Result<(), RequestError> {
        let mode = self.mode();
        let reads_only_records =
            matches!(read.kind, ReadKind::Transactional(TransactionRead::LookUp(..) | TransactionRead::List { .. }));
        if read.level == Level::Linearizable && mode.may_lose_writes() && !reads_only_records {
            return Err(RequestError::IllegalLevel { level: read.level, mode });
        }
        if read.level == Level::Snapshot {
            return Err(invalid("the level snapshot needs the token of a snapshot".into()));
        }
        Ok(())
    }

    /// Rejects a read if this replica's history contradicts what the session has seen (rule "session history"). A log
    /// that only lags within the session's epoch is not a contradiction. A replica whose log ends in an epoch before
    /// the session's cannot detect a contradiction, so it cannot serve the read. The check applies at every consistency
    /// level. Without it, the session token would advance to a position in this replica's history, and the client would
    /// never learn that writes were lost.
    fn check_history(&self, node: &NodeContext, read: &Read) -> Result<(), RequestError> {
        let Some(seen) = read.seen.filter(|seen| seen.index > Index::ZERO) else { return Ok(()) };
        let history = self.log.history();
        let own_epoch = history.epoch_of(seen.index.min(history.last()));
        match own_epoch.cmp(&seen.epoch) {
            Ordering::Equal => Ok(()),
            Ordering::Greater => Err(self.history_lost(seen)),
            // A later primary has kept older entries in the place of the session's entry.
            Ordering::Less if self.applied().epoch > seen.epoch => Err(self.history_lost(seen)),
            Ordering::Less => {
                Err(RequestError::CannotServe { level: read.level, bound: None, hint: self.log.hint(&node.io) })
            }
        }
    }

    /// Returns the first values that fit into a response. A coalesced get, which a router has combined from several
    /// requests, fails unless all fit.
    fn get(
        &mut self,
        node: &NodeContext,
        keys: &[Bytes],
        coalesced: bool,
    ) -> Result<Result<Answer, RequestError>, ReplicaFault> {
        let mut values = Vec::with_capacity(keys.len());
        let mut bytes = 0;

        for found in self.machine.get_many(&node.io.store, keys) {
            let value = match found {
                // This evaluation will be repeated. Continue, so that the blocks of the other keys are loaded in
                // parallel.
                Err(StorageError::NotInMemory) => None,
                found => found?,
            };

            // An ordinary get returns the first values, and the client asks for the rest.
            bytes += value.as_ref().map_or(0, |found| found.value.len());
            if bytes > MAX_BATCH_BYTES && !coalesced {
                break;
            }
            if bytes > MAX_BATCH_BYTES {
                let reason =
                    format!("the values exceed the limit of {MAX_BATCH_BYTES} bytes; read fewer keys per request");
                return Ok(Err(RequestError::Invalid { reason }));
            }
            values.push(value);
        }
        Ok(Ok(Answer::Values(values)))
    }

    fn scan(&self, store: &Store, read: &Read, scan: &ScanQuery) -> Result<Answer, StorageError> {
        let mut page = self.machine.scan(store, scan, self.scanned_slots(read).as_ref())?;
        if scan.has_hard_limit || matches!(read.kind, ReadKind::Query(Query::Scan(_))) {
            page.defer_oversized_row(scan);
        }
        Ok(Answer::Rows { rows: page.rows, next: page.next })
    }

    /// Returns the last transaction in the keys or the range that an answer covers, if the read can be part of a whole
    /// one. Call it in the same step as the evaluation.
    pub(crate) fn last_transaction(&self, read: &Read, answer: &Answer) -> Option<LastTransaction> {
        match (&read.kind, answer) {
            _ if read.level != Level::Linearizable => None,
            (ReadKind::Query(Query::Get { keys, coalesced: false }), _) => self.machine.last_transaction_in_keys(keys),
            (ReadKind::Query(Query::Scan(scan)), Answer::Rows { next, .. }) => {
                self.machine.last_transaction_in_range(&scan.range.covered(scan.direction, next.as_ref()))
            }
            _ => None,
        }
    }

    /// The position for the receipt of a read. The outcome of an earlier write gets that write's position, if its
    /// version tells the index.
    pub(crate) fn position_of(&self, answer: &Result<Answer, RequestError>) -> LogPosition {
        let versions_are_indexes =
            !self.machine.ownership().has_split() && self.machine.version_bases().versions_equal_indexes();
        let written_at = match answer {
            Ok(Answer::Outcome(RecordedOutcome::Known(outcomes))) if versions_are_indexes => index_of(outcomes),
            _ => None,
        };
        let index = written_at.unwrap_or(self.applied().index);
        LogPosition::new(self.log.history().epoch_of(index), index)
    }
}

/// Returns the log index of the write request that had these outcomes, or `None` if none of its writes was applied.
fn index_of(outcomes: &[WriteOutcome]) -> Option<Index> {
    outcomes.iter().filter_map(WriteOutcome::written_version).max().map(|version| Index(version.0))
}
