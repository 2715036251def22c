//! Reads that encounter intents (rule "intent reads").
//!
//! An intent is a write of a prepared transaction. Only the votes of its participants show whether the
//! write takes effect.
//!
//! **Guarantees.** If a read's level requires it to see acknowledged writes, the read sees every acknowledged commit,
//! even one that this group has not resolved yet. A read does not wait for undecided transactions. If a participant
//! has not voted after the read began, a later commit is ordered after the read. If a group that is needed does not
//! answer, the read fails with `Locked` at its deadline.
//!
//! **Protocol.** The replica evaluates the read on the current values, notes the intents on its keys, and checks that
//! the lease was valid during the evaluation. If an intent can affect the result at the read's level, the read waits
//! while the replica counts the votes. One call serves all reads that began to wait before the call was sent. An
//! older call cannot serve a later read, because the commit may have happened in between. After the last answer,
//! committed intents replace the old values. No call is needed if this primary already knows the decision.
//!
//! **Watches.** The initial rows of a watch ([`Query::Current`]) must show the state at a single log index, so intents
//! must not replace them. Instead, the read waits until the committed transactions are resolved here, and is evaluated
//! again. **Ranges in transactions** wait in the same way. The second evaluation can reach further before its limit
//! ends it, so the replica asks about the intents of the whole requested range.
//!
//! **Coalesced reads** do not wait. They fail immediately with `Locked`, so that one intent does not delay all keys.
//! The router retries each get separately.

use super::TransactionTasks;
use super::calls::InquiryNumber;
use super::intents::INTENTS_PER_SCAN;
use super::pending_reads::PendingRead;
use crate::context::NodeContext;
use crate::event::RequestId;
use crate::kv::replica::LocalReplica;
use crate::kv::requests::{
    EvaluatedRead, FoundIntent, IntentRule, IntentTarget, Read, ReadKind, Reads, TransactionRead,
};
use bytes::Bytes;
use fulcrum_types::{
    AbortCause, Answer, Decision, LastTransaction, Query, ScanQuery, Tally, TransactionAnswer, TransactionId,
    VersionedValue,
};
use std::collections::{BTreeMap, BTreeSet};

/// Completes reads with the decisions of the intents that they have found.
pub(crate) struct IntentReads<'a> {
    pub(in crate::kv) replica: &'a mut LocalReplica,
    pub(in crate::kv) reads: &'a mut Reads,
    pub(in crate::kv) transactions: &'a mut TransactionTasks,
}

impl IntentReads<'_> {
    /// Returns the read if this replica knows the decisions for all intents that the read found. Otherwise parks the
    /// read until its lookups have ended, and returns `None`.
    pub(crate) fn await_decisions(
        &mut self,
        node: &mut NodeContext,
        evaluated: EvaluatedRead,
    ) -> Option<EvaluatedRead> {
        node.requests.insert(evaluated.id, self.replica.id, evaluated.read.deadline);

        let pending = PendingRead::new(evaluated, &self.transactions.in_doubt);
        if pending.has_all_answers() {
            return self.apply_decisions(pending);
        }
        self.transactions.pending_reads.await_decisions(self.replica, &mut self.transactions.calls, node, pending);
        None
    }

    /// Handles the end of a lookup. The caller must then run the core.
    pub(crate) fn on_lookup(
        &mut self,
        node: &mut NodeContext,
        lookup: InquiryNumber,
        transaction: TransactionId,
        tally: &Tally,
    ) {
        // The result serves all reads that have waited for this lookup. Without a state, the lookup has failed.
        let reads = self.transactions.pending_reads.finish_lookup(lookup);
        if tally.state().is_none() {
            for id in reads {
                if let Some(read) = self.transactions.pending_reads.on_failure(self.replica, node, id, transaction) {
                    self.reads.ask_permit(&mut self.replica.log, id, read);
                }
            }
            return;
        }

        // Without a decision, the transaction is undecided. A primary also resolves it, so that later reads need no
        // lookup.
        let decision = tally.decision();
        if let Some(decision) = &decision {
            self.transactions.in_doubt.queue_decision(self.replica, transaction, decision.clone());
        }
        for id in reads {
            let Some(pending) = self.transactions.pending_reads.on_answer(id, transaction, decision.clone()) else {
                continue;
            };
            if let Some(complete) = self.apply_decisions(pending) {
                self.reads.push_evaluated(complete);
            }
        }
    }

    /// Replaces the old values in an answer by committed intents. Returns `None` if the read must be evaluated again.
    fn apply_decisions(&mut self, pending: PendingRead) -> Option<EvaluatedRead> {
        let PendingRead { mut evaluated, decisions, .. } = pending;
        let intents = std::mem::take(&mut evaluated.intents);
        let committed = match next_step(&evaluated.read.kind, intents, &decisions) {
            NextStep::Merge(committed) => committed,
            NextStep::Reevaluate { after, intents } => {
                evaluated.read.intents = intents;
                self.wait_until_resolved(evaluated.id, evaluated.read, after);
                return None;
            }
        };

        // The other transactions had not committed when the read began, so a whole read must lack them.
        if !committed.is_empty() && evaluated.last_transaction.is_some() {
            evaluated.last_transaction = Some(LastTransaction::Unresolved);
        }
        if let Ok(answer) = &mut evaluated.answer {
            merge_intents(answer, &evaluated.read.kind, committed);
        }
        Some(evaluated)
    }

    /// Parks a read until these transactions are resolved here. The read is then evaluated again.
    fn wait_until_resolved(&mut self, id: RequestId, read: Read, mut awaited: BTreeSet<TransactionId>) {
        awaited.retain(|transaction| self.replica.transactions().find_prepared(*transaction).is_some());
        if awaited.is_empty() {
            self.reads.ask_permit(&mut self.replica.log, id, read);
        } else {
            self.transactions.pending_reads.await_resolution(id, read, awaited);
        }
    }
}

/// What a read does once its lookups have ended.
enum NextStep {
    /// These committed intents replace the old values in its answer.
    Merge(Vec<FoundIntent>),
    /// It is evaluated again after this group has resolved some transactions.
    Reevaluate { after: BTreeSet<TransactionId>, intents: IntentRule },
}

fn next_step(kind: &ReadKind, mut found: Vec<FoundIntent>, decisions: &BTreeMap<TransactionId, Decision>) -> NextStep {
    // An expired transaction without a record may have committed, and have been resolved and forgotten since the
    // evaluation. Only this group's log tells that from an abort.
    let expiry = Decision::Aborted(AbortCause::Expired);
    let after = BTreeSet::from_iter(decisions.keys().copied().filter(|id| decisions[id] == expiry));
    if !after.is_empty() {
        return NextStep::Reevaluate { after, intents: IntentRule::LookUp };
    }

    // If the read has seen all intents, a second evaluation may ignore those that remain or are new. Their
    // transactions had not committed when the read began.
    let intents = if found.len() < INTENTS_PER_SCAN { IntentRule::Ignore } else { IntentRule::LookUp };
    found.retain(|FoundIntent { intent, .. }| {
        let decision = decisions.get(&intent.id);
        matches!(decision, Some(Decision::Committed { fingerprint, .. }) if *fingerprint == intent.fingerprint)
    });
    if needs_one_index(kind) && !found.is_empty() {
        return NextStep::Reevaluate { after: found.iter().map(|found| found.intent.id).collect(), intents };
    }
    NextStep::Merge(found)
}

/// Whether a read must show the state at a single log index, so that intents must not replace its values.
fn needs_one_index(kind: &ReadKind) -> bool {
    match kind {
        ReadKind::Transactional(TransactionRead::Observe { ranges, .. }) => !ranges.is_empty(),
        ReadKind::Query(Query::Current(_)) => true,
        _ => false,
    }
}

/// Replaces the old values in an answer by committed intents.
fn merge_intents(answer: &mut Answer, kind: &ReadKind, committed: Vec<FoundIntent>) {
    if let ReadKind::Query(Query::Scan(scan)) = kind
        && let Answer::Rows { rows, next } = answer
    {
        return merge_rows(rows, next, scan, committed);
    }

    for FoundIntent { target, intent } in committed {
        let IntentTarget::Key(number) = target else { continue };
        match answer {
            Answer::Values(values) => values[number] = intent.becomes.value,
            Answer::Transaction(TransactionAnswer::Observations(found)) => found.observed[number] = intent.becomes,
            _ => {}
        }
    }
}

/// Merges committed intents into the rows of a scan.
fn merge_rows(
    rows: &mut Vec<(Bytes, VersionedValue)>,
    next: &mut Option<Bytes>,
    scan: &ScanQuery,
    committed: Vec<FoundIntent>,
) {
    let mut merged: BTreeMap<Bytes, VersionedValue> = std::mem::take(rows).into_iter().collect();
    for FoundIntent { target, intent } in committed {
        let IntentTarget::Row(key) = target else { continue };
        match intent.becomes.value {
            Some(value) if scan.keys_only => merged.insert(key, VersionedValue { value: Bytes::new(), ..value }),
            Some(value) => merged.insert(key, value),
            None => merged.remove(&key),
        };
    }

    // New keys can push rows beyond the limit. The next page then begins with those rows.
    let mut merged = scan.direction.order(merged.into_iter());
    *rows = merged.by_ref().take(scan.limit as usize).collect();
    if let Some((key, _)) = merged.next() {
        *next = Some(scan.direction.before(&key));
    }
}
