//! Notifies the participants of a decision, then lets them forget the transaction.
//!
//! Each `Resolve` call carries many decisions for one group. Several calls per group can be in flight, because waiting
//! for an earlier call would make the participant hold its locks longer. At the limit of concurrent calls, decisions
//! are queued for the next call.
//!
//! `Resolve` makes a participant apply or discard its prepared writes, and release its locks. A group keeps a
//! commit record as long as another one may still ask for it. `Forget` tells it that all have confirmed. Both calls
//! only speed this up: without a coordinator, the groups finish a transaction themselves.

use super::TwoPhase;
use crate::contract::{CallId, Observation, Phase, TransactionKey};
use crate::outbox::PendingCall;
use crate::responses::GroupResponse;
use crate::timers::Timer;
use crate::transaction::Stage;
use fulcrum_types::{
    Mono, Participant, Receipt, RequestError, Resolution, TransactionAnswer, TransactionId, TransactionOperation,
    Verdict,
};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of decisions in one call.
const BATCH_MAX: usize = 512;
/// Maximum number of `Resolve` calls in flight to one group.
const RESOLVES_AT_ONCE: usize = 8;

/// Work queued or in flight for one group.
#[derive(Clone, Debug, Default)]
pub(super) struct ResolveQueue {
    /// Decisions to send.
    decisions: BTreeMap<TransactionKey, Verdict>,
    /// `Resolve` calls in flight.
    resolving: BTreeSet<CallId>,
    /// Set after a failed call: no decision is sent before this time.
    resolve_after: Option<Mono>,
    /// Transactions queued for a `Forget` call to this group. Each maps to the time after which the coordinator
    /// stops retrying its `Forget`.
    forgets: BTreeMap<TransactionId, Mono>,
    /// The `Forget` call in flight.
    forgetting: Option<CallId>,
}

impl ResolveQueue {
    fn is_idle(&self) -> bool {
        !self.is_resolving() && self.forgetting.is_none() && self.decisions.is_empty() && self.forgets.is_empty()
    }

    /// Returns whether a `Resolve` is in flight or waits for its retry.
    pub(super) fn is_resolving(&self) -> bool {
        !self.resolving.is_empty() || self.resolve_after.is_some()
    }

    pub(super) fn awaits(&self, call: CallId) -> bool {
        self.resolving.contains(&call) || self.forgetting == Some(call)
    }

    pub(super) fn paused_until(&self) -> Option<Mono> {
        self.resolve_after
    }

    /// Takes the decisions of the next call, if one may be sent now.
    fn next_batch(&mut self) -> Option<Vec<(TransactionKey, Verdict)>> {
        let may_call = self.resolve_after.is_none() && self.resolving.len() < RESOLVES_AT_ONCE;
        if !may_call || self.decisions.is_empty() {
            return None;
        }

        // A call contains each id once. If two transactions share an id, the second one waits for the next call.
        let mut batch: Vec<(TransactionKey, Verdict)> = Vec::new();
        while let Some(entry) = self.decisions.first_entry() {
            let repeats_id = batch.last().is_some_and(|(key, _)| key.id == entry.key().id);
            if batch.len() == BATCH_MAX || repeats_id {
                break;
            }
            batch.push(entry.remove_entry());
        }
        Some(batch)
    }
}

impl TwoPhase {
    /// Sends a decision to participants.
    pub(super) fn send_resolve(&mut self, key: TransactionKey, verdict: Verdict, others: BTreeSet<Participant>) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        transaction.verdict = Some(verdict.clone());
        transaction.unresolved.clone_from(&others);
        for other in others {
            self.resolve_queues.entry(other).or_default().decisions.insert(key, verdict.clone());
            self.flush_decisions(other);
        }
    }

    /// Sends the queued decisions of a group, as far as its queue allows calls.
    fn flush_decisions(&mut self, to: Participant) {
        let deadline = self.context.call_deadline();
        let Some(queue) = self.resolve_queues.get_mut(&to) else { return };
        while let Some(batch) = queue.next_batch() {
            let resolutions =
                batch.iter().map(|(key, verdict)| Resolution { id: key.id, verdict: verdict.clone() }).collect();
            let operation = TransactionOperation::Resolve(resolutions);
            let call = self.context.outbox.call(to, operation, deadline, PendingCall::Resolve(to, batch));
            queue.resolving.insert(call);
        }
    }

    /// Ends the pause after a failed `Resolve`, and sends the queued decisions.
    pub(super) fn retry_resolve(&mut self, to: Participant) {
        if let Some(queue) = self.resolve_queues.get_mut(&to) {
            queue.resolve_after = None;
        }
        self.flush_decisions(to);
        self.remove_queue_if_idle(to);
    }

    /// Handles the response to a `Resolve`. It confirms all decisions of its batch, or none.
    pub(super) fn on_resolve_response(
        &mut self,
        to: Participant,
        call: CallId,
        batch: &[(TransactionKey, Verdict)],
        result: GroupResponse,
    ) {
        if let Some(queue) = self.resolve_queues.get_mut(&to) {
            queue.resolving.remove(&call);
        }

        // The answer must have one result for each decision.
        match result {
            Ok((TransactionAnswer::Resolved(found), receipt)) if found.len() == batch.len() => {
                for (key, verdict) in batch {
                    self.on_resolve_confirmed(to, *key, verdict, &receipt);
                }
                self.flush_decisions(to);
            }
            _ => self.on_resolve_failed(to, batch),
        }
        self.remove_queue_if_idle(to);
    }

    /// Queues the decisions of a failed call again, and pauses the calls to that group.
    fn on_resolve_failed(&mut self, to: Participant, batch: &[(TransactionKey, Verdict)]) {
        let Some(queue) = self.resolve_queues.get_mut(&to) else { return };

        // The coordinator may have abandoned some of the transactions meanwhile.
        for (key, verdict) in batch {
            if self.transactions.get(key).is_some_and(|transaction| transaction.awaits_resolve(to, verdict)) {
                queue.decisions.insert(*key, verdict.clone());
            }
        }

        if queue.resolve_after.is_none() {
            let retry_at = self.context.now + self.context.options.pause;
            queue.resolve_after = Some(retry_at);
            self.context.timers.set(retry_at, Timer::Resolve(to));
        }
    }

    /// Records that a participant has applied a decision.
    fn on_resolve_confirmed(&mut self, by: Participant, key: TransactionKey, verdict: &Verdict, receipt: &Receipt) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        if !transaction.awaits_resolve(by, verdict) {
            return;
        }
        transaction.unresolved.remove(&by);

        // If the coordinator has no receipt of this participant's prepare, use the receipt of the `Resolve`. It is
        // newer than the prepare, so it also proves the participant's writes to the client.
        transaction.receipts.entry(by).or_insert_with(|| receipt.clone());
        self.answer_callers(key);
        self.remove_if_resolved(key);
    }

    /// Ends a transaction once it is decided, and all participants have confirmed that they applied the decision.
    pub(super) fn remove_if_resolved(&mut self, key: TransactionKey) {
        let Some(transaction) = self.transactions.get_mut(&key) else { return };
        if transaction.stage != Stage::Resolving || !transaction.unresolved.is_empty() {
            return;
        }

        // A transaction in one group has no second phase to measure.
        if transaction.plan.parts.len() > 1 {
            let took = self.context.now.since(transaction.stage_began);
            self.context.outbox.observe(Observation::Passed { phase: Phase::Resolve, took });
        }

        let keepers = std::mem::take(&mut transaction.keepers);
        self.remove_transaction(key);
        for keeper in keepers {
            self.queue_forget(keeper, key.id);
        }
    }

    /// Removes a transaction with its calls and timers. Its remaining callers receive `Unknown`.
    pub(super) fn remove_transaction(&mut self, key: TransactionKey) {
        self.stop_voting(key);
        self.stop_closing(key);
        let Some(transaction) = self.transactions.remove(&key) else { return };
        if let Some(at) = transaction.abandon_at {
            self.context.timers.clear(at, Timer::Abandon(key));
        }

        // Its queued decisions are no longer sent. The participants count the votes instead.
        for other in &transaction.unresolved {
            if let Some(queue) = self.resolve_queues.get_mut(other) {
                queue.decisions.remove(&key);
            }
        }

        for request in transaction.callers {
            let reason = "the coordinator stopped tracking the transaction".into();
            self.context.reply(request, Err(RequestError::Unknown { reason }));
        }
    }

    /// Stops tracking a transaction after [`Options::linger`](crate::Options::linger). The groups finish the
    /// transaction themselves.
    pub(super) fn abandon(&mut self, key: TransactionKey) {
        let Some(transaction) = self.transactions.get(&key) else { return };
        let unresolved = match transaction.stage {
            Stage::Resolving => transaction.unresolved.len(),
            _ => transaction.plan.parts.len(),
        };
        self.context.outbox.observe(Observation::TransactionAbandoned { id: key.id, unresolved });
        self.remove_transaction(key);
    }

    /// Queues a commit that all participants have resolved, so that the group can forget it.
    pub(super) fn queue_forget(&mut self, keeper: Participant, id: TransactionId) {
        let until = self.context.now + self.context.options.linger;
        let queue = self.resolve_queues.entry(keeper).or_default();

        // If the queue is full, the group finds out by asking the participants.
        if queue.forgets.len() < self.context.options.open_max {
            queue.forgets.insert(id, until);
        }
        if queue.forgets.len() >= self.context.options.forget_batch {
            self.send_forget(keeper);
        }
    }

    pub(super) fn send_all_forgets(&mut self) {
        let waiting = self.resolve_queues.iter().filter(|(_, queue)| !queue.forgets.is_empty());
        let keepers: Vec<_> = waiting.map(|(keeper, _)| *keeper).collect();
        for keeper in keepers {
            self.send_forget(keeper);
        }
    }

    /// Sends the next batch of `Forget` to a group, unless one is in flight.
    fn send_forget(&mut self, keeper: Participant) {
        let deadline = self.context.call_deadline();
        let Some(queue) = self.resolve_queues.get_mut(&keeper) else { return };
        if queue.forgetting.is_some() {
            return;
        }

        let mut batch = Vec::new();
        while batch.len() < BATCH_MAX
            && let Some(entry) = queue.forgets.pop_first()
        {
            batch.push(entry);
        }
        let operation = TransactionOperation::Forget(batch.iter().map(|(id, _)| *id).collect());
        queue.forgetting =
            Some(self.context.outbox.call(keeper, operation, deadline, PendingCall::Forget(keeper, batch)));
    }

    /// Handles the answer to a `Forget`. The coordinator adds the transactions of a failed call to the next batch,
    /// until the retry deadline. After that, the group contacts the participants itself.
    pub(super) fn on_forget_response(
        &mut self,
        keeper: Participant,
        batch: Vec<(TransactionId, Mono)>,
        result: &GroupResponse,
    ) {
        let now = self.context.now;
        let Some(queue) = self.resolve_queues.get_mut(&keeper) else { return };
        queue.forgetting = None;
        if !matches!(result, Ok((TransactionAnswer::Done, _))) {
            queue.forgets.extend(batch.into_iter().filter(|(_, until)| *until > now));
        }
        self.remove_queue_if_idle(keeper);
    }

    fn remove_queue_if_idle(&mut self, group: Participant) {
        if self.resolve_queues.get(&group).is_some_and(ResolveQueue::is_idle) {
            self.resolve_queues.remove(&group);
        }
    }
}
