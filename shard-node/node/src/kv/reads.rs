//! The read path. The core permits a read, the state machine evaluates it at the permitted index, and the lease is
//! checked again before the response.
//!
//! 1. [`Reads::ask_permit`] asks the core for a permit: the proof that this replica may serve the requested level.
//! 2. `on_permit` evaluates the read, or queues it until the permit's index is applied.
//! 3. `release_read` checks the lease, waits for the decisions of any intents that the read has found, and answers.
//!
//! **Lease.** The lease that permits a read can expire while the read is evaluated. Reads are therefore evaluated in
//! `Node::handle` and answered in `Node::end_iteration`, which has a later clock reading. If the lease is still valid
//! then, it was valid during the evaluation. Otherwise the read asks for a new permit, up to `read_tries` times in all.

mod evaluation;

use super::cuts::Cuts;
use super::hot_slots::HotSlots;
use super::replica::{LocalReplica, ServedRequest};
use super::requests::{EvaluatedRead, PermittedRead, Read, ReadKind, ReadResult, Reads};
use super::transactions::{IntentReads, TransactionTasks};
use crate::context::NodeContext;
use crate::event::RequestId;
use crate::log::ReplicaFault;
use evaluation::Evaluation;
use fulcrum_replication::{ReadAnswer, ReadError, ReadPermit};
use fulcrum_storage::BYTES_PER_WORK;
use fulcrum_types::{Answer, Answered, Level, LogPosition, Mono, Now, Query, Receipt, RequestError, StalenessBasis};
use std::time::Duration;

/// Evaluates the permitted reads of a replica, and answers them.
pub(super) struct ReadPath<'a> {
    pub(super) replica: &'a mut LocalReplica,
    pub(super) reads: &'a mut Reads,
    pub(super) transactions: &'a mut TransactionTasks,
    pub(super) hot_slots: &'a mut HotSlots,
    pub(super) cuts: &'a mut Cuts,
}

impl ReadPath<'_> {
    /// Handles the answer of the core to [`Reads::ask_permit`].
    pub(super) fn on_permit(
        &mut self,
        node: &mut NodeContext,
        id: RequestId,
        answer: ReadAnswer,
    ) -> Result<(), ReplicaFault> {
        let Some(mut read) = self.reads.take(id) else { return Ok(()) };
        let permit = match answer {
            ReadAnswer::Permit(permit) => permit,
            ReadAnswer::Rejected(reason) => {
                self.reject_read(node, id, &read, &reason);
                return Ok(());
            }
        };
        read.rounds += permit.rounds;

        // Evaluate the read at once if its index is applied and this iteration has work left.
        let is_applied = permit.at <= self.replica.applied().index;
        let permitted = PermittedRead { id, read, permit };
        if is_applied && self.reads.may_evaluate(node) {
            return self.evaluate(node, permitted);
        }
        self.reads.await_turn(permitted);
        Ok(())
    }

    /// Answers a read with the error that tells the router where or when to retry.
    fn reject_read(&self, node: &mut NodeContext, id: RequestId, read: &Read, reason: &ReadError) {
        let hint = self.replica.log.hint(&node.io);
        let cannot_serve =
            |bound| self.replica.explain_wait(RequestError::CannotServe { level: read.level, bound, hint });

        let error = match reason {
            ReadError::NotPrimary => self.replica.not_primary(node),
            ReadError::NotReady if self.replica.log.is_primary() => RequestError::NotReady,
            // This replica is a learner without data.
            ReadError::NotReady => cannot_serve(None),
            ReadError::Fenced => RequestError::Fenced,
            ReadError::TooStale(bound) => cannot_serve(*bound),
            ReadError::Behind => cannot_serve(None),
            ReadError::HistoryLost => self.replica.history_lost(read.seen.unwrap_or_default()),
            ReadError::Overloaded => RequestError::Overloaded,
        };
        node.reply(id, Err(error));
    }

    /// Evaluates the waiting reads whose index is now applied, up to the limit for one iteration.
    pub(super) fn evaluate_due(&mut self, node: &mut NodeContext) -> Result<(), ReplicaFault> {
        while self.reads.may_evaluate(node) {
            let Some(permitted) = self.reads.take_due(self.replica.applied().index) else { break };
            self.evaluate(node, permitted)?;
        }
        Ok(())
    }

    /// Evaluates a read, or queues it again if it needs the disk or more work.
    fn evaluate(&mut self, node: &mut NodeContext, permitted: PermittedRead) -> Result<(), ReplicaFault> {
        let PermittedRead { id, mut read, permit } = permitted;

        if let ReadKind::Pin(pin) = &read.kind {
            let answer = Answer::Cut(self.cuts.pin_applied(self.replica, &mut node.io.store, read.arrived, pin));
            let result = ReadResult { answer: Ok(answer), intents: Vec::new() };
            self.await_release(node, PermittedRead { id, read, permit }, result, self.replica.applied());
            return Ok(());
        }

        // Reset the store's counter, so that only the work of this read counts. The attempt returns `None` instead of
        // waiting for the disk.
        node.io.store.take_work();
        let mut fetch = std::mem::take(&mut read.fetch);
        let attempt = fetch.attempt(|| self.replica.evaluate(node, self.transactions, &read));
        read.fetch = fetch;
        let store_work = node.io.store.take_work();

        let result = match attempt {
            Some(Ok(Evaluation::Finished(result))) => result,
            // An unreadable table fails only the reads that need it.
            Some(Err(ReplicaFault::Unreadable(reason))) => ReadResult::rejected(RequestError::Stopped { reason }),
            // The read has left its table, so the stop of the replica would not answer it.
            Some(Err(fault)) => {
                node.reply(id, Err(RequestError::Stopped { reason: fault.to_string() }));
                return Err(fault);
            }
            // The read has reached its limit of work, or needs the disk.
            Some(Ok(Evaluation::OutOfWork)) | None => {
                self.reads.add_work(node, store_work);
                if !read.fetch.is_pending() {
                    self.reads.end_turn();
                }
                self.reads.await_turn(PermittedRead { id, read, permit });
                return Ok(());
            }
        };
        self.reads.add_work(node, store_work.max(least_work(&result.answer)));

        // The unapplied entries must be checked in the same step as the state.
        let position = if permit.basis == StalenessBasis::ReadLease {
            self.reads.add_work(node, self.replica.mark_dirty_keys());
            self.replica.position_of_local_read(&node.io.store, &read, &result)
        } else {
            Some(self.replica.position_of(&result.answer))
        };
        match position {
            Some(position) => self.await_release(node, PermittedRead { id, read, permit }, result, position),
            None => self.reject_read(node, id, &read, &ReadError::Behind),
        }
        Ok(())
    }

    /// Keeps the result of a read until the lease has been checked again.
    // A call would copy the whole read.
    #[inline(always)]
    fn await_release(
        &mut self,
        node: &mut NodeContext,
        permitted: PermittedRead,
        result: ReadResult,
        position: LogPosition,
    ) {
        let PermittedRead { id, read, mut permit } = permitted;
        let ReadResult { answer, intents } = result;

        // A large answer needs a share of the node's memory.
        let mut share = None;
        if let Ok(answer) = &answer {
            match node.hold_result(answer) {
                Ok(granted) => share = granted,
                Err(throttled) => return node.reply(id, Err(throttled)),
            }
        }

        // The permit proves nothing about the writes of a child.
        if self.replica.reads_past_seal(&read) {
            permit.fresh_as_of = None;
        }

        // `release_reads` checks the lease again and sends the answer.
        let role = self.replica.log.last_status().role;
        let last_transaction = answer.as_ref().ok().and_then(|answer| self.replica.last_transaction(&read, answer));
        let evaluated =
            EvaluatedRead { id, read, permit, answer, position, role, intents, last_transaction, _share: share };
        self.reads.push_evaluated(evaluated);
    }

    /// Answers one evaluated read, unless its lease has expired or it must wait for the decisions of intents.
    pub(super) fn release_read(&mut self, node: &mut NodeContext, now: Now, mut evaluated: EvaluatedRead) {
        // The permit proves nothing if its lease may have ended during the evaluation. One check settles that, however
        // long the read then waits for decisions.
        if evaluated.permit.recheck_before.take().is_some_and(|before| now.mono >= before) {
            return self.retry_read(node, evaluated.id, evaluated.read, &ReadError::Fenced);
        }

        // Intents change the answer if their transactions have committed.
        if let Some(found) = evaluated.intents.first() {
            if matches!(evaluated.read.kind, ReadKind::Query(Query::Get { coalesced: true, .. })) {
                // A coalesced read fails instead of waiting for the decision. The router then retries each get
                // separately, so only the gets that encounter an intent wait.
                return node.reply(evaluated.id, Err(RequestError::Locked { by: found.intent.id }));
            }
            let mut intent_reads =
                IntentReads { replica: self.replica, reads: self.reads, transactions: self.transactions };
            match intent_reads.await_decisions(node, evaluated) {
                Some(decided) => evaluated = decided,
                None => return,
            }
        }

        self.answer_read(node, now, evaluated);
    }

    /// Sends the answer with its receipt. Retries the read instead if it has become too stale while it waited.
    fn answer_read(&mut self, node: &mut NodeContext, now: Now, evaluated: EvaluatedRead) {
        let EvaluatedRead { id, read, permit, answer, position, role, last_transaction, .. } = evaluated;
        let staleness = staleness(&permit, now.mono);
        if let Level::Bounded(bound) = read.level
            && staleness.is_none_or(|staleness| staleness > bound)
        {
            return self.retry_read(node, id, read, &ReadError::TooStale(staleness));
        }

        if let Ok(answer) = &answer {
            self.hot_slots.meter(self.replica, now.mono).count_read(&read.kind, answer);
        }
        let result = answer.map(|answer| {
            let served =
                ServedRequest::Read { level: read.level, role, staleness, basis: permit.basis, rounds: read.rounds };
            let receipt = self.replica.receipt(node, served, position, read.arrived, now.mono);
            Answered { answer, receipt: Receipt { last_transaction, ..receipt } }
        });
        node.reply(id, result);
    }

    /// Asks for a new permit. After the last try, rejects the read for `reason` instead.
    fn retry_read(&mut self, node: &mut NodeContext, id: RequestId, mut read: Read, reason: &ReadError) {
        read.tries += 1;
        if read.tries < node.settings.read_tries {
            node.requests.insert(id, self.replica.id, read.deadline);
            self.reads.ask_permit(&mut self.replica.log, id, read);
        } else {
            self.reject_read(node, id, &read, reason);
        }
    }

    /// Answers all reads with an error.
    pub(super) fn refuse_reads(&mut self, node: &mut NodeContext, error: &RequestError) {
        for id in self.reads.take_all() {
            node.reply(id, Err(error.clone()));
        }
    }
}

/// The staleness bound that a permit proves at `now`.
fn staleness(permit: &ReadPermit, now: Mono) -> Option<Duration> {
    let since = now.since(permit.fresh_as_of?);
    Some(since + since * permit.drift_ppm / 1_000_000)
}

/// The work that an answer counts at least. The store does not see the reads that the cache serves.
fn least_work(answer: &Result<Answer, RequestError>) -> usize {
    let Ok(Answer::Values(values)) = answer else { return 1 };
    let size_work: usize = values.iter().flatten().map(|found| found.value.len() / BYTES_PER_WORK).sum();
    values.len() + size_work
}
