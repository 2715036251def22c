//! Reads that encounter intents (rule "intent reads").
//!
//! An intent is a write of a prepared transaction. Only the transaction's home group knows whether the write takes
//! effect.
//!
//! **Guarantees.** If a read's level requires it to see acknowledged writes, the read sees every acknowledged commit,
//! even one that this group has not resolved yet. A read does not wait for undecided transactions. If the home group
//! answers "undecided" after the read began, a later commit is ordered after the read. If the home group does not
//! answer, the read fails with `Locked` at its deadline.
//!
//! **Protocol.** The replica evaluates the read on the current values, notes the intents on its keys, and checks that
//! the lease was valid during the evaluation. If an intent can affect the result at the read's level, the read waits
//! while the replica asks the home group. One call serves all reads that began to wait before the call was sent. An
//! older call cannot serve a later read, because the commit may have happened in between. After the last answer,
//! committed intents replace the old values. No call is needed if this primary already knows the decision.
//!
//! **Watches.** The initial rows of a watch ([`Query::Current`]) must show the state at a single log index, so intents
//! must not replace them. Instead, the read waits until the committed transactions are resolved here, and is evaluated
//! again.
//!
//! **Ranges in transactions** wait in the same way. The second evaluation can reach further before its limit ends it,
//! so the replica asks about the intents of the whole requested range.
//!
//! **Coalesced reads** do not wait. They fail immediately with `Locked`, so that one intent does not delay all keys.
//! The router retries each get separately.

use super::KeyValueService;
use super::calls::CallPurpose;
use super::in_doubt::verdict_of;
use super::pending_reads::PendingRead;
use super::read_table::{EvaluatedRead, FoundIntents, Read, ReadKind, Spot, TransactionRead};
use crate::context::NodeContext;
use crate::event::{CallId, RequestId};
use crate::kv::state_machine::Intent;
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_types::{
    AbortCause, Answer, Answered, Level, Now, Observed, Query, RangeQuery, RequestError, ScanQuery, TransactionAnswer,
    TransactionId, TransactionOperation, TransactionState, Verdict, Versioned,
};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of intents per scan. A scan that reaches the limit ends at the last of these intents.
const INTENTS_PER_SCAN: usize = 1_024;

impl KeyValueService {
    /// Finds the intents that can affect a read that was just evaluated. Truncates the answer of a scan that finds too
    /// many intents.
    pub(super) fn find_intents(
        &self,
        node: &NodeContext,
        read: &Read,
        answer: &mut Answer,
    ) -> Result<FoundIntents, ReplicaFault> {
        if !self.machine.holds_locks() || read.past_intents {
            return Ok(FoundIntents::default());
        }
        let seen = match read.level {
            Level::Eventual => return Ok(FoundIntents::default()),
            Level::Session => read.seen.map_or(u64::MAX, |seen| self.machine.version_bases().version_at(seen.index).0),
            Level::Linearizable | Level::Bounded(_) => u64::MAX,
        };
        let mut found = match (&read.kind, answer) {
            (ReadKind::Query(Query::Get { keys, .. }), Answer::Values(values)) => {
                self.intents_on(node, &keys[..values.len()])?
            }
            (
                ReadKind::Transactional(TransactionRead::Observe { keys, ranges, .. }),
                Answer::Transaction(TransactionAnswer::Observations(found)),
            ) if found.met_intents => {
                self.intents_on(node, keys)?.into_iter().chain(self.intents_of_ranges(ranges)).collect()
            }
            (ReadKind::Query(Query::Scan(scan) | Query::Current(scan)), Answer::Rows { rows, next }) => {
                self.intents_in(node, scan, rows, next)?
            }
            _ => Vec::new(),
        };
        found.retain(|(_, intent)| intent.becomes.version.0 <= seen);
        if let Some(slots) = &read.slots {
            found.retain(|(spot, _)| !matches!(spot, Spot::Row(key) if !slots.contains(self.keyspace.slot_of(key))));
        }
        Ok(FoundIntents(found))
    }

    fn intents_on(&self, node: &NodeContext, keys: &[Bytes]) -> Result<Vec<(Spot, Intent)>, ReplicaFault> {
        let mut found = Vec::new();
        for (number, key) in keys.iter().enumerate() {
            if let Some(intent) = self.machine.intent_on(&node.io.store, key)? {
                found.push((Spot::Key(number), intent));
            }
        }
        Ok(found)
    }

    fn intents_of_ranges(&self, ranges: &[RangeQuery]) -> impl Iterator<Item = (Spot, Intent)> {
        let writers = ranges.iter().flat_map(move |query| self.machine.writers_in(&query.range));
        writers.map(|(id, prepared)| {
            let becomes = Observed { version: prepared.version, value: None };
            (Spot::Range, Intent { id, fingerprint: prepared.fingerprint, home: prepared.home, becomes })
        })
    }

    fn intents_in(
        &self,
        node: &NodeContext,
        scan: &ScanQuery,
        rows: &mut Vec<(Bytes, Versioned)>,
        next: &mut Option<Bytes>,
    ) -> Result<Vec<(Spot, Intent)>, ReplicaFault> {
        let (direction, covered) = (scan.direction, scan.range.covered(scan.direction, next.as_ref()));
        let found = self.machine.intents_between(&node.io.store, &covered, direction, INTENTS_PER_SCAN)?;
        if let Some((last, _)) = found.get(INTENTS_PER_SCAN - 1) {
            rows.retain(|(key, _)| direction.compare(key, last).is_le());
            *next = Some(direction.after(last));
        }
        let spot = |(key, intent)| (Spot::Row(key), intent);
        Ok(found.into_iter().map(spot).collect())
    }

    /// Returns the read if this replica knows the decisions for all intents that the read found. Otherwise parks the
    /// read until the home groups answer, and returns `None`.
    pub(super) fn await_decisions(
        &mut self,
        node: &mut NodeContext,
        evaluated: EvaluatedRead,
    ) -> Option<EvaluatedRead> {
        let (mut open, mut known) = (BTreeSet::new(), BTreeMap::new());
        for (_, intent) in &evaluated.intents.0 {
            match self.transactions.known.get(&intent.id) {
                Some(verdict) => {
                    known.insert(intent.id, *verdict);
                }
                None => {
                    open.insert(intent.id);
                }
            }
        }
        let id = evaluated.id;
        node.requests.insert(id, self.id, evaluated.read.deadline);
        if open.is_empty() {
            return self.apply_decisions(evaluated, &known);
        }
        let to_ask = open.clone();
        let pending = PendingRead { evaluated, open, known };
        self.transactions.pending_reads.reads.insert(id, pending);
        for transaction in to_ask {
            self.look_up_decision(node, id, transaction);
        }
        None
    }

    /// Asks the home group for the decision on a transaction whose intent a read has found. If a call for this
    /// transaction is queued but not sent yet, the read shares that call.
    fn look_up_decision(&mut self, node: &mut NodeContext, id: RequestId, transaction: TransactionId) {
        let Some(read) = self.transactions.pending_reads.reads.get(&id) else {
            return;
        };
        let mut intents = read.evaluated.intents.0.iter().map(|(_, intent)| intent);
        let Some(home) = intents.find(|intent| intent.id == transaction).map(|intent| intent.home) else {
            return;
        };
        let call = match self.transactions.pending_reads.unsent.get(&transaction) {
            Some(call) => *call,
            None => {
                let operation = TransactionOperation::LookUp(transaction);
                let purpose = CallPurpose::LookUp(transaction);
                let call = self.call_group(node, home, operation, purpose);
                self.transactions.pending_reads.unsent.insert(transaction, call);
                call
            }
        };
        let reads = self.transactions.pending_reads.lookups.entry(call).or_default();
        reads.insert(id);
    }

    /// Retries the decision lookups that the home group did not answer.
    pub(super) fn retry_lookups(&mut self, node: &mut NodeContext) {
        for (id, transaction) in std::mem::take(&mut self.transactions.pending_reads.retries) {
            self.look_up_decision(node, id, transaction);
        }
    }

    /// Handles the home group's answer to [`CallPurpose::LookUp`], or the failure of that call.
    pub(super) fn on_lookup(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        call: CallId,
        transaction: TransactionId,
        result: Result<Answered, RequestError>,
    ) -> Result<(), ReplicaFault> {
        let reads = self.transactions.pending_reads.lookups.remove(&call).unwrap_or_default();
        let state = match result {
            // Treat a `Promised` answer as a failed lookup. It comes from a group that has only prepared the
            // transaction, so that group is not the home group and does not know the decision.
            Ok(Answered { answer: Answer::Transaction(TransactionAnswer::State(state)), .. })
                if !matches!(state, TransactionState::Promised { .. }) =>
            {
                state
            }
            _ => {
                for id in reads {
                    self.retry_lookup(node, id, transaction);
                }
                return self.drain(node, now);
            }
        };
        let verdict = match state {
            TransactionState::Decided(decision) => Some(verdict_of(&decision)),
            TransactionState::Expired => Some(Verdict::Abort { of: None, cause: AbortCause::Expired }),
            TransactionState::Promised { .. } | TransactionState::NotSeen => None,
        };
        if let Some(verdict) = verdict {
            self.learn(transaction, verdict);
        }
        for id in reads {
            self.decided(id, transaction, verdict);
        }
        self.drain(node, now)
    }

    /// Schedules the retry of a decision lookup. If the home group was removed, no lookup can succeed, so the read
    /// restarts instead. This group's primary then aborts the transaction, or an operator resolves it after a forced
    /// drop. This replica must not assume an abort: it can lag behind the primary, which may have applied a commit.
    fn retry_lookup(&mut self, node: &NodeContext, id: RequestId, transaction: TransactionId) {
        let pending_reads = &mut self.transactions.pending_reads;
        let Some(read) = pending_reads.reads.get(&id) else {
            return;
        };
        let mut intents = read.evaluated.intents.0.iter().map(|(_, intent)| intent);
        if !intents.any(|intent| intent.id == transaction && node.is_removed(intent.home.group)) {
            pending_reads.retries.insert((id, transaction));
            return;
        }
        if let Some(PendingRead { evaluated, .. }) = pending_reads.reads.remove(&id) {
            self.ask_permit(id, evaluated.read);
        }
    }

    /// Passes the result of a decision lookup to a waiting read. `verdict` is `None` if the transaction was still
    /// undecided. The read continues once it has a result for each of its transactions.
    fn decided(&mut self, id: RequestId, transaction: TransactionId, verdict: Option<Verdict>) {
        let pending_reads = &mut self.transactions.pending_reads;
        let Some(read) = pending_reads.reads.get_mut(&id) else {
            return;
        };
        read.open.remove(&transaction);
        if let Some(verdict) = verdict {
            read.known.insert(transaction, verdict);
        }
        if !read.open.is_empty() {
            return;
        }
        let Some(PendingRead { evaluated, known, .. }) = pending_reads.reads.remove(&id) else {
            return;
        };
        if let Some(complete) = self.apply_decisions(evaluated, &known) {
            self.reads.evaluated.push(complete);
        }
    }

    /// Replaces the old values in an answer by committed intents. Returns none if the read has to be evaluated again.
    fn apply_decisions(
        &mut self,
        mut evaluated: EvaluatedRead,
        known: &BTreeMap<TransactionId, Verdict>,
    ) -> Option<EvaluatedRead> {
        let found = std::mem::take(&mut evaluated.intents).0;
        let saw_all = found.len() < INTENTS_PER_SCAN;
        let committed = |intent: &Intent| known.get(&intent.id) == Some(&Verdict::Commit(intent.fingerprint));
        let mut committed = found.into_iter().filter(|(_, intent)| committed(intent)).peekable();
        let needs_one_index = match &evaluated.read.kind {
            ReadKind::Transactional(TransactionRead::Observe { ranges, .. }) => !ranges.is_empty(),
            kind => matches!(kind, ReadKind::Query(Query::Current(_))),
        };
        if needs_one_index && committed.peek().is_some() {
            let committed = committed.map(|(_, intent)| intent.id).collect();
            evaluated.read.past_intents = saw_all;
            self.wait_until_resolved(evaluated.id, evaluated.read, committed);
            return None;
        }
        match &mut evaluated.answer {
            Ok(Answer::Values(values)) => {
                for (spot, intent) in committed {
                    if let Spot::Key(number) = spot {
                        values[number] = intent.becomes.value;
                    }
                }
            }
            Ok(Answer::Transaction(TransactionAnswer::Observations(observations))) => {
                for (spot, intent) in committed {
                    if let Spot::Key(number) = spot {
                        observations.observed[number] = intent.becomes;
                    }
                }
            }
            Ok(Answer::Rows { rows, next }) => {
                if let ReadKind::Query(Query::Scan(scan)) = &evaluated.read.kind {
                    merge_rows(rows, next, scan, committed);
                }
            }
            _ => {}
        }
        evaluated.is_checked = true;
        Some(evaluated)
    }

    /// Parks a read until the `committed` transactions are resolved here. The read is then evaluated again.
    fn wait_until_resolved(&mut self, id: RequestId, read: Read, mut committed: BTreeSet<TransactionId>) {
        committed.retain(|transaction| self.machine.promise_to(*transaction).is_some());
        if committed.is_empty() {
            self.ask_permit(id, read);
        } else {
            let resolving = &mut self.transactions.pending_reads.resolving;
            resolving.insert(id, (read, committed));
        }
    }

    /// Continues the reads that waited until this transaction was resolved here.
    pub(super) fn intents_resolved(&mut self, transaction: TransactionId) {
        for (id, read) in self.transactions.pending_reads.take_resolved(transaction) {
            self.ask_permit(id, read);
        }
    }
}

/// Merges committed intents into the rows of a scan.
fn merge_rows(
    rows: &mut Vec<(Bytes, Versioned)>,
    next: &mut Option<Bytes>,
    scan: &ScanQuery,
    committed: impl Iterator<Item = (Spot, Intent)>,
) {
    let mut merged: BTreeMap<Bytes, Versioned> = std::mem::take(rows).into_iter().collect();
    for (spot, intent) in committed {
        let Spot::Row(key) = spot else { continue };
        match intent.becomes.value {
            Some(value) if scan.keys_only => merged.insert(key, Versioned { value: Bytes::new(), ..value }),
            Some(value) => merged.insert(key, value),
            None => merged.remove(&key),
        };
    }
    let mut merged = scan.direction.order(merged.into_iter());
    *rows = merged.by_ref().take(scan.limit as usize).collect();
    *next = merged.next().map(|(key, _)| scan.direction.before(&key)).or(next.take());
}
