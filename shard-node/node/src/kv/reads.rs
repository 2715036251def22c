//! The read path. The core permits a read, the state machine evaluates it at the permitted index, and the lease is
//! checked again before the response.
//!
//! **Lease.** The lease that permits a read can expire while the read is evaluated. Reads are therefore evaluated in
//! `Node::handle` and answered in `Node::end_iteration`, which has a later clock reading. If the lease is still valid
//! then, it was valid during the evaluation. Otherwise the read asks for a new permit, up to `read_tries` times in all.

use super::KeyValueService;
use super::moves::move_answer;
use super::read_table::{EvaluatedRead, FoundIntents, Read, ReadKind, TransactionRead, is_legal};
use crate::context::NodeContext;
use crate::event::RequestId;
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_cluster::limits::MAX_BATCH_BYTES;
use fulcrum_replication::{ReadAnswer, ReadError, ReadId, ReadPermit, ReadWanted};
use fulcrum_storage::{BYTES_PER_WORK, StorageError};
use fulcrum_types::{
    Answer, Answered, Index, Level, LogPosition, Mono, Now, Query, RecordedOutcome, RequestError, StalenessBasis,
    WriteOutcome,
};
use std::cmp::Ordering;
use std::time::Duration;

/// A replica stops evaluating reads after this much work in one iteration of the event loop. A small record counts 1,
/// and so does each KiB. One commit or one confirming round can make thousands of reads due at once.
const WORK_PER_ITERATION: usize = 4_096;

type AnswerWithIntents = (Result<Answer, RequestError>, FoundIntents);

impl KeyValueService {
    /// Starts a read and asks the core for a permit. The core often answers at once.
    pub(super) fn start_read(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        read: Read,
    ) -> Result<(), ReplicaFault> {
        if !self.offers(&read) {
            node.reply(id, Err(self.illegal_level(&read)));
            return Ok(());
        }
        self.ask_permit(id, read);
        self.drain(node, now)
    }

    /// Whether the keyspace's replication mode supports the read's consistency level.
    /// Transaction lookups and lists are always allowed, because no mode loses transaction records.
    fn offers(&self, read: &Read) -> bool {
        is_legal(read.level, self.mode())
            || matches!(read.kind, ReadKind::Transactional(TransactionRead::LookUp(..) | TransactionRead::List { .. }))
    }

    fn illegal_level(&self, read: &Read) -> RequestError {
        RequestError::IllegalLevel { level: read.level, mode: self.mode() }
    }

    /// Asks the core for a permit. The caller must then call `drain` to process the core's answer.
    pub(super) fn ask_permit(&mut self, id: RequestId, mut read: Read) {
        let wanted = match read.level {
            // Returning the outcome of an earlier write amounts to acknowledging that write. Only a primary with a
            // valid lease may do that, even in `async`. A page of a slot move must include every earlier step.
            _ if matches!(read.kind, ReadKind::Outcome(..) | ReadKind::Pull { .. }) => ReadWanted::Linearizable,
            Level::Linearizable => ReadWanted::Linearizable,
            Level::Bounded(bound) => ReadWanted::Bounded(bound),
            Level::Session => ReadWanted::Session(read.seen),
            Level::Eventual => ReadWanted::Eventual,
        };
        read.permit = None;
        self.reads.waiting.insert(id, read);
        self.log.ask_read(ReadId(id.0), wanted);
    }

    /// Handles the answer of the core to [`KeyValueService::ask_permit`].
    pub(super) fn on_permit(
        &mut self,
        node: &mut NodeContext,
        id: RequestId,
        answer: ReadAnswer,
    ) -> Result<(), ReplicaFault> {
        let Some(mut read) = self.reads.waiting.remove(id) else {
            return Ok(());
        };
        match answer {
            ReadAnswer::Rejected(reason) => self.reject_read(node, id, &read, &reason),
            ReadAnswer::Permit(permit) => {
                read.rounds += permit.rounds;
                let ready = permit.at <= self.applied().index;
                if ready && node.allows_work(self.reads.work, WORK_PER_ITERATION) {
                    return self.evaluate(node, id, read, permit);
                }
                self.await_turn(id, read, permit);
            }
        }
        Ok(())
    }

    /// Queues a read until its index is applied, its blocks are in memory, and an iteration has room for its work.
    fn await_turn(&mut self, id: RequestId, mut read: Read, permit: ReadPermit) {
        if read.fetch.is_pending() {
            self.reads.parked.push((permit.at, id));
        } else {
            self.reads.due.insert((permit.at, id));
        }
        read.permit = Some(permit);
        self.reads.waiting.insert(id, read);
    }

    fn reject_read(&self, node: &mut NodeContext, id: RequestId, read: &Read, reason: &ReadError) {
        let error = self.read_error(node, read.level, read.seen, reason);
        node.reply(id, Err(error));
    }

    fn read_error(
        &self,
        node: &NodeContext,
        level: Level,
        seen: Option<LogPosition>,
        reason: &ReadError,
    ) -> RequestError {
        let hint = self.log.hint(&node.io);
        let cannot_serve = |bound| RequestError::CannotServe { level, bound, hint };
        match reason {
            ReadError::NotPrimary => self.not_primary(node),
            ReadError::NotReady if self.log.is_primary() => RequestError::NotReady,
            // This replica is a learner without data.
            ReadError::NotReady => cannot_serve(None),
            ReadError::Fenced => RequestError::Fenced,
            ReadError::TooStale(bound) => cannot_serve(*bound),
            ReadError::Behind => cannot_serve(None),
            ReadError::HistoryLost => RequestError::HistoryLost { group: self.id, seen: seen.unwrap_or_default() },
            ReadError::Overloaded => RequestError::Overloaded,
        }
    }

    /// Whether a read waits only for its turn to be evaluated.
    pub(super) fn has_due_read(&self) -> bool {
        self.reads.due.first().is_some_and(|(at, _)| *at <= self.applied().index)
    }

    /// Evaluates the waiting reads whose index is now applied, up to the limit for one iteration.
    pub(super) fn evaluate_due(&mut self, node: &mut NodeContext) -> Result<(), ReplicaFault> {
        while node.allows_work(self.reads.work, WORK_PER_ITERATION)
            && self.has_due_read()
            && let Some((_, id)) = self.reads.due.pop_first()
        {
            let Some(mut read) = self.reads.waiting.remove(id) else {
                continue;
            };
            let Some(permit) = read.permit.take() else { continue };
            self.evaluate(node, id, read, permit)?;
        }
        Ok(())
    }

    fn evaluate(
        &mut self,
        node: &mut NodeContext,
        id: RequestId,
        mut read: Read,
        permit: ReadPermit,
    ) -> Result<(), ReplicaFault> {
        node.io.store.take_work();
        let mut fetch = std::mem::take(&mut read.fetch);
        let attempt = fetch.attempt(|| self.answer_with_intents(node, &read));
        read.fetch = fetch;
        let (answer, intents) = match attempt {
            Some(Ok(Some(found))) => found,
            Some(Err(ReplicaFault::Unreadable(reason))) => (Err(RequestError::Stopped { reason }), Default::default()),
            Some(Err(fault)) => return Err(fault),
            Some(Ok(None)) | None => {
                let work = node.io.store.take_work();
                (self.reads.work, node.work) = (self.reads.work + work, node.work + work);
                self.await_turn(id, read, permit);
                return Ok(());
            }
        };
        // The store does not see the reads that the cache serves.
        let cached = match &answer {
            Ok(Answer::Values(values)) => {
                let large = values.iter().flatten().map(|found| found.value.len() / BYTES_PER_WORK);
                values.len() + large.sum::<usize>()
            }
            _ => 1,
        };
        let work = node.io.store.take_work().max(cached);
        self.reads.work += work;
        node.work += work;
        let share = match answer.as_ref().map_or(Ok(None), |answer| node.hold_result(answer)) {
            Ok(share) => share,
            Err(throttled) => {
                node.reply(id, Err(throttled));
                return Ok(());
            }
        };
        let versions_are_indexes = !self.machine.has_moved() && self.machine.version_bases().are_zero();
        let index = match &answer {
            Ok(Answer::Outcome(RecordedOutcome::Known(outcomes))) if versions_are_indexes => index_of(outcomes),
            _ => None,
        };
        let index = index.unwrap_or(self.applied().index);
        let at = LogPosition::new(self.log.history().epoch_of(index), index);
        self.reads.evaluated.push(EvaluatedRead {
            id,
            read,
            permit,
            answer,
            at,
            role: self.log.last_status().role,
            intents,
            is_checked: false,
            _share: share,
        });
        Ok(())
    }

    /// Returns `None` if the read must be evaluated again.
    fn answer_with_intents(
        &mut self,
        node: &NodeContext,
        read: &Read,
    ) -> Result<Option<AnswerWithIntents>, ReplicaFault> {
        let mut answer = match self.contradiction(node, read).or_else(|| self.unserved(node, read)) {
            Some(error) => Err(error),
            // The replication mode changed while the read waited, and the new mode does not support the read's level.
            None if !self.offers(read) => Err(self.illegal_level(read)),
            None => match self.look_up(node, read)? {
                Some(answer) => answer,
                None => return Ok(None),
            },
        };
        let intents = match &mut answer {
            Ok(answer) => self.find_intents(node, read, answer)?,
            Err(_) => FoundIntents::default(),
        };
        Ok(Some((answer, intents)))
    }

    fn look_up(
        &mut self,
        node: &NodeContext,
        read: &Read,
    ) -> Result<Option<Result<Answer, RequestError>>, ReplicaFault> {
        Ok(Some(match &read.kind {
            ReadKind::Transactional(wanted) => return self.read_for_transaction(node, read.arrived, wanted),
            ReadKind::Outcome(key, slot) => Ok(Answer::Outcome(self.machine.outcome(&node.io.store, key, *slot)?)),
            ReadKind::Pull { id, pull, budget } => {
                let state = self.machine.pull(&node.io.store, *id, pull, *budget)?;
                Ok(move_answer(&self.log, &self.machine, read.arrived, state))
            }
            ReadKind::Query(Query::Get { keys, coalesced }) => self.get(node, keys, *coalesced)?,
            ReadKind::Query(Query::Changes(query)) => self.changes(node, query)?,
            ReadKind::Query(Query::Scan(scan) | Query::Current(scan)) => {
                let found = self.machine.scan(&node.io.store, scan, self.scanned_slots(read).as_ref())?;
                let (mut rows, mut next) = (found.rows, found.next);
                // The router asks many groups at once. It gets a large row only by asking for it.
                if let (ReadKind::Query(Query::Scan(_)), [(key, row)]) = (&read.kind, &rows[..])
                    && key.len() + row.value.len() > scan.max_bytes as usize
                    && !scan.begins_at(key)
                {
                    next = rows.pop().map(|(key, _)| scan.direction.before(&key));
                }
                Ok(Answer::Rows { rows, next })
            }
        }))
    }

    /// Rejects a read if this replica's history contradicts what the session has seen (rule "session history"). A log
    /// that only lags within the session's epoch is not a contradiction. A replica whose log ends in an epoch before
    /// the session's cannot detect a contradiction, so it cannot serve the read. The check applies at every consistency
    /// level. Without it, the session token would advance to a position in this replica's history, and the client would
    /// never learn that writes were lost.
    fn contradiction(&self, node: &NodeContext, read: &Read) -> Option<RequestError> {
        let seen = read.seen.filter(|seen| seen.index > Index::ZERO)?;
        let ours = self.log.history().epoch_of(seen.index.min(self.log.history().last()));
        match ours.cmp(&seen.epoch) {
            Ordering::Equal => None,
            Ordering::Greater => Some(RequestError::HistoryLost { group: self.id, seen }),
            Ordering::Less => {
                Some(RequestError::CannotServe { level: read.level, bound: None, hint: self.log.hint(&node.io) })
            }
        }
    }

    /// Returns the first values that fit into a response. A coalesced get needs all of them.
    fn get(
        &mut self,
        node: &NodeContext,
        keys: &[Bytes],
        coalesced: bool,
    ) -> Result<Result<Answer, RequestError>, ReplicaFault> {
        self.machine.prefetch(keys);
        let mut values = Vec::with_capacity(keys.len());
        let mut bytes = 0;
        for key in keys {
            let value = match self.machine.get(&node.io.store, key) {
                // The attempt has failed. It continues, so that the pool reads the other keys at the same time.
                Err(StorageError::NotInMemory) => None,
                found => found?,
            };
            bytes += value.as_ref().map_or(0, |v| v.value.len());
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

    /// Answers the evaluated reads whose permits are still valid at `now`. Reads with an expired permit request a new
    /// one.
    pub(super) fn release_reads(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        if self.reads.evaluated.is_empty() {
            return Ok(());
        }
        let mut evaluated = std::mem::take(&mut self.reads.evaluated);
        for read in evaluated.drain(..) {
            self.release_read(node, now, read);
        }
        if self.reads.evaluated.is_empty() {
            // Reuse the vector's allocation.
            self.reads.evaluated = evaluated;
        }
        self.drain(node, now)
    }

    fn release_read(&mut self, node: &mut NodeContext, now: Now, mut evaluated: EvaluatedRead) {
        let permit = &evaluated.permit;
        let lapsed = !evaluated.is_checked && permit.recheck_before.is_some_and(|before| now.mono >= before);
        if !lapsed && let Some(by) = evaluated.intents.first() {
            if matches!(evaluated.read.kind, ReadKind::Query(Query::Get { coalesced: true, .. })) {
                // A coalesced read fails instead of waiting for the decision. The router then retries each get
                // separately, so only the gets that encounter an intent wait.
                return node.reply(evaluated.id, Err(RequestError::Locked { by }));
            }
            match self.await_decisions(node, evaluated) {
                Some(decided) => evaluated = decided,
                None => return,
            }
        }
        let EvaluatedRead { id, mut read, permit, answer, at, role, .. } = evaluated;
        let staleness = staleness(&permit, now.mono);
        let too_stale = match read.level {
            Level::Bounded(bound) => staleness.is_none_or(|s| s > bound),
            _ => false,
        };
        if lapsed || too_stale {
            read.tries += 1;
            if read.tries < node.settings.read_tries {
                node.requests.insert(id, self.id, read.deadline);
                self.ask_permit(id, read);
            } else {
                let reason = if lapsed { ReadError::Fenced } else { ReadError::TooStale(staleness) };
                self.reject_read(node, id, &read, &reason);
            }
            return;
        }
        let result = answer.map(|answer| {
            self.count_read(now.mono, &read.kind, &answer);
            let mut receipt = self.receipt(node, at, read.arrived, now.mono);
            receipt.role = role;
            receipt.asked = read.level;
            receipt.achieved = read.level;
            receipt.staleness = staleness;
            receipt.basis = if staleness.is_some() { permit.basis } else { StalenessBasis::None };
            receipt.rounds = read.rounds;
            Answered { answer, receipt }
        });
        node.reply(id, result);
    }

    /// Answers all reads with an error.
    pub(super) fn refuse_reads(&mut self, node: &mut NodeContext, error: &RequestError) {
        for id in self.reads.take_all() {
            node.reply(id, Err(error.clone()));
        }
    }
}

/// Returns the log index of the write request that had these outcomes, or `None` if none of its writes was applied.
fn index_of(outcomes: &[WriteOutcome]) -> Option<Index> {
    let versions = outcomes.iter().filter_map(|outcome| match outcome {
        WriteOutcome::Applied { version, .. } | WriteOutcome::Incremented { version, .. } => Some(Index(version.0)),
        WriteOutcome::ConditionFailed { .. }
        | WriteOutcome::NotIncremented { .. }
        | WriteOutcome::Stored { .. }
        | WriteOutcome::TooManySiblings => None,
    });
    versions.max()
}

/// The staleness bound that a permit proves at `now`.
fn staleness(permit: &ReadPermit, now: Mono) -> Option<Duration> {
    let since = now.since(permit.fresh_as_of?);
    Some(since + since * permit.drift_ppm / 1_000_000)
}
