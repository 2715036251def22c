//! The reads of a replica that wait for transactions.
//!
//! A read can find an *intent*: a write of a prepared transaction. Only the votes of its participants show whether
//! it has committed. The read then waits in up to two stages:
//!
//! 1. As a [`PendingRead`], until a *lookup* of the votes has answered for each transaction.
//! 2. As a [`BlockedRead`], if it must show the state at one log index, or if a transaction has expired. It waits
//!    until this group has *resolved* the transactions, which turns committed intents into values.
//!
//! Reads share a lookup only until it is sent. An earlier lookup could miss a commit that precedes the read.
//! `intent_reads` drives these stages.

use super::calls::{GroupCalls, Inquiry, InquiryNumber};
use super::in_doubt::InDoubt;
use crate::context::NodeContext;
use crate::event::RequestId;
use crate::kv::replica::LocalReplica;
use crate::kv::requests::{EvaluatedRead, FoundIntent, Read};
use fulcrum_types::{Decision, Participant, TransactionId};
use std::collections::{BTreeMap, BTreeSet};

/// A read that has found intents.
pub(super) struct PendingRead {
    pub(super) evaluated: EvaluatedRead,
    /// The decisions that are known so far.
    pub(super) decisions: BTreeMap<TransactionId, Decision>,
    /// The transactions whose lookups have not ended.
    awaited: BTreeSet<TransactionId>,
}

impl PendingRead {
    /// Takes the decisions that this primary already knows from `in_doubt`.
    pub(super) fn new(evaluated: EvaluatedRead, in_doubt: &InDoubt) -> Self {
        let mut decisions = BTreeMap::new();
        let mut awaited = BTreeSet::new();
        for FoundIntent { intent, .. } in &evaluated.intents {
            if let Some(decision) = in_doubt.decision(intent.id) {
                decisions.insert(intent.id, decision);
            } else {
                awaited.insert(intent.id);
            }
        }
        Self { evaluated, decisions, awaited }
    }

    pub(super) fn has_all_answers(&self) -> bool {
        self.awaited.is_empty()
    }

    fn home_of(&self, transaction: TransactionId) -> Option<Participant> {
        let found = self.evaluated.intents.iter().find(|found| found.intent.id == transaction)?;
        Some(found.intent.home)
    }
}

/// A read that waits until this group has resolved some committed transactions.
struct BlockedRead {
    read: Read,
    unresolved: BTreeSet<TransactionId>,
}

/// The reads of a replica that wait for decisions.
#[derive(Default)]
pub(crate) struct PendingReads {
    reads: BTreeMap<RequestId, PendingRead>,
    /// Decision lookups in flight, each with the reads that wait for its response.
    lookups: BTreeMap<InquiryNumber, BTreeSet<RequestId>>,
    /// Decision lookups that were not sent yet, by transaction. Further reads that need the same decision can share
    /// them.
    unsent: BTreeMap<TransactionId, InquiryNumber>,
    /// Decision lookups that got no answer. The next tick retries them.
    retries: BTreeSet<(RequestId, TransactionId)>,
    blocked_reads: BTreeMap<RequestId, BlockedRead>,
}

impl PendingReads {
    pub(super) fn is_empty(&self) -> bool {
        self.reads.is_empty() && self.blocked_reads.is_empty()
    }

    /// Parks a read, and asks for the decisions that it lacks.
    pub(super) fn await_decisions(
        &mut self,
        replica: &LocalReplica,
        calls: &mut GroupCalls,
        node: &mut NodeContext,
        read: PendingRead,
    ) {
        let id = read.evaluated.id;
        let awaited = read.awaited.clone();
        self.reads.insert(id, read);
        for transaction in awaited {
            self.look_up(replica, calls, node, id, transaction);
        }
    }

    /// Counts the votes of a transaction whose intent a read has found. If a call for this
    /// transaction is queued but not sent yet, the read shares that call.
    fn look_up(
        &mut self,
        replica: &LocalReplica,
        calls: &mut GroupCalls,
        node: &mut NodeContext,
        id: RequestId,
        transaction: TransactionId,
    ) {
        let Some(read) = self.reads.get(&id) else { return };
        let Some(home) = read.home_of(transaction) else { return };

        let call = match self.unsent.get(&transaction) {
            Some(call) => *call,
            None => calls.inquire(replica, node, Inquiry::LookUp(transaction), home),
        };
        self.unsent.insert(transaction, call);
        self.lookups.entry(call).or_default().insert(id);
    }

    /// Retries the decision lookups that a group did not answer.
    pub(super) fn retry_lookups(&mut self, replica: &LocalReplica, calls: &mut GroupCalls, node: &mut NodeContext) {
        for (id, transaction) in std::mem::take(&mut self.retries) {
            self.look_up(replica, calls, node, id, transaction);
        }
    }

    /// Removes a lookup that has ended. Returns the reads that waited for it.
    pub(super) fn finish_lookup(&mut self, call: InquiryNumber) -> BTreeSet<RequestId> {
        self.lookups.remove(&call).unwrap_or_default()
    }

    /// Schedules the retry of a lookup. If the home group was removed, no lookup can succeed, so this returns the read
    /// for a restart. This group's primary then aborts the transaction, or an operator resolves it after a forced drop.
    /// This replica must not assume an abort: it can lag behind the primary, which may have applied a commit.
    pub(super) fn on_failure(
        &mut self,
        replica: &LocalReplica,
        node: &NodeContext,
        id: RequestId,
        transaction: TransactionId,
    ) -> Option<Read> {
        let home = self.reads.get(&id)?.home_of(transaction);
        // A read whose intent is resolved by now needs no other group either.
        let is_resolved = replica.transactions().find_prepared(transaction).is_none();
        if is_resolved || home.is_some_and(|home| node.is_removed(home.group)) {
            return self.reads.remove(&id).map(|pending| pending.evaluated.read);
        }
        self.retries.insert((id, transaction));
        None
    }

    /// Passes the result of a lookup to a read. `decision` is `None` if the transaction was still undecided. Returns
    /// the read if that was its last answer.
    pub(super) fn on_answer(
        &mut self,
        id: RequestId,
        transaction: TransactionId,
        decision: Option<Decision>,
    ) -> Option<PendingRead> {
        let read = self.reads.get_mut(&id)?;
        read.awaited.remove(&transaction);
        if let Some(decision) = decision {
            read.decisions.insert(transaction, decision);
        }
        if read.has_all_answers() { self.reads.remove(&id) } else { None }
    }

    /// Parks a read until this group has resolved these transactions.
    pub(super) fn await_resolution(&mut self, id: RequestId, read: Read, unresolved: BTreeSet<TransactionId>) {
        self.blocked_reads.insert(id, BlockedRead { read, unresolved });
    }

    /// Removes a read. Returns one of the transactions that it waited for.
    pub(crate) fn forget(&mut self, id: RequestId) -> Option<TransactionId> {
        let awaited = match self.reads.remove(&id) {
            Some(pending) => pending.awaited,
            None => self.blocked_reads.remove(&id)?.unresolved,
        };
        awaited.first().copied()
    }

    pub(crate) fn take_all(&mut self) -> Vec<RequestId> {
        let all = std::mem::take(self);
        all.reads.into_keys().chain(all.blocked_reads.into_keys()).collect()
    }

    /// Removes and returns the reads that have nothing left to wait for now that `transaction` is resolved.
    pub(super) fn take_resolved(&mut self, transaction: TransactionId) -> Vec<(RequestId, Read)> {
        for blocked in self.blocked_reads.values_mut() {
            blocked.unresolved.remove(&transaction);
        }
        let ready = self.blocked_reads.extract_if(.., |_, blocked| blocked.unresolved.is_empty());
        ready.map(|(id, blocked)| (id, blocked.read)).collect()
    }

    /// Stops further reads from sharing the unsent decision lookups, which are about to be sent. Later reads need new
    /// lookups.
    pub(crate) fn close_lookups(&mut self) {
        // Each iteration calls this for each busy replica, and `clear` is costly even for an empty tree.
        if !self.unsent.is_empty() {
            self.unsent.clear();
        }
    }
}
