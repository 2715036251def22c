//! Notifies the participants of a decision, then lets the home group forget the transaction.
//!
//! Each `Resolve` call carries many decisions for one group. Several calls per group can be in flight, because waiting
//! for an earlier call would make the participant hold its locks longer. At the limit of concurrent calls, decisions
//! are queued for the next call.

use crate::contract::{CallId, Observation, Phase};
use crate::core::{PendingCall, StepResult, TwoPhase};
use crate::timers::{Key, Timer, Wait};
use crate::transaction::Stage;
use fulcrum_types::{
    Mono, Participant, Receipt, RequestError, Resolution, TransactionAnswer, TransactionId, TransactionOperation,
    Verdict,
};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of decisions in one call.
const BATCH: usize = 512;
/// Maximum number of `Resolve` calls in flight to one group.
const RESOLVES_AT_ONCE: usize = 8;

/// Work queued or in flight for one group.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResolveQueue {
    /// Decisions to send.
    pub(crate) decisions: BTreeMap<Key, Verdict>,
    /// `Resolve` calls in flight.
    pub(crate) resolving: BTreeSet<CallId>,
    /// Set after a failed call: no decision is sent before this time.
    pub(crate) resolve_after: Option<Mono>,
    /// Transactions queued for a `Forget` call to this home group. Each maps to the time after which the coordinator
    /// stops retrying its `Forget`.
    pub(crate) forgets: BTreeMap<TransactionId, Mono>,
    pub(crate) forgetting: Option<CallId>,
}

impl ResolveQueue {
    fn is_idle(&self) -> bool {
        let silent = self.resolving.is_empty() && self.resolve_after.is_none() && self.forgetting.is_none();
        silent && self.decisions.is_empty() && self.forgets.is_empty()
    }
}

impl TwoPhase {
    /// Sends a decision to participants.
    pub(crate) fn send_resolve(&mut self, key: Key, verdict: Verdict, others: BTreeSet<Participant>) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        transaction.verdict = Some(verdict);
        transaction.unresolved.clone_from(&others);
        for other in others {
            self.resolve_queues.entry(other).or_default().decisions.insert(key, verdict);
            self.send_resolves(other);
        }
    }

    fn send_resolves(&mut self, to: Participant) {
        while let Some(batch) = self.next_resolves(to) {
            let resolution = |((id, _), verdict): &(Key, Verdict)| Resolution { id: *id, verdict: *verdict };
            let operation = TransactionOperation::Resolve(batch.iter().map(resolution).collect());
            let call = self.call(to, operation, self.call_deadline(), PendingCall::Resolve(to, batch));
            if let Some(queue) = self.resolve_queues.get_mut(&to) {
                queue.resolving.insert(call);
            }
        }
    }

    fn next_resolves(&mut self, to: Participant) -> Option<Vec<(Key, Verdict)>> {
        let queue = self.resolve_queues.get_mut(&to)?;
        let may = queue.resolve_after.is_none() && queue.resolving.len() < RESOLVES_AT_ONCE;
        if !may || queue.decisions.is_empty() {
            return None;
        }
        // A call contains each id once. If two transactions share an id, the second one waits for the next call.
        let mut batch: Vec<(Key, Verdict)> = Vec::new();
        while let Some(entry) = queue.decisions.first_entry() {
            let same_id = batch.last().is_some_and(|((id, _), _)| *id == entry.key().0);
            if batch.len() == BATCH || same_id {
                break;
            }
            batch.push(entry.remove_entry());
        }
        Some(batch)
    }

    pub(crate) fn retry_resolve(&mut self, to: Participant) {
        if let Some(queue) = self.resolve_queues.get_mut(&to) {
            queue.resolve_after = None;
        }
        self.send_resolves(to);
        self.drop_idle(to);
    }

    pub(crate) fn on_resolved(&mut self, to: Participant, call: CallId, batch: &[(Key, Verdict)], result: StepResult) {
        if let Some(queue) = self.resolve_queues.get_mut(&to) {
            queue.resolving.remove(&call);
        }
        match result {
            Ok((TransactionAnswer::Resolved(found), receipt)) if found.len() == batch.len() => {
                for (key, verdict) in batch {
                    self.confirmed(to, *key, *verdict, &receipt);
                }
                self.send_resolves(to);
            }
            _ => self.on_resolve_failed(to, batch),
        }
        self.drop_idle(to);
    }

    fn on_resolve_failed(&mut self, to: Participant, batch: &[(Key, Verdict)]) {
        let again = self.now + self.options.pause;
        let wanted = |(key, verdict): &&(Key, Verdict)| {
            let transaction = self.transactions.get(key);
            transaction.is_some_and(|known| known.verdict == Some(*verdict) && known.unresolved.contains(&to))
        };
        let wanted: Vec<_> = batch.iter().filter(wanted).copied().collect();
        let Some(queue) = self.resolve_queues.get_mut(&to) else {
            return;
        };
        queue.decisions.extend(wanted);
        if queue.resolve_after.is_none() {
            queue.resolve_after = Some(again);
            self.timers.set(again, Timer::Resolve(to));
        }
    }

    fn confirmed(&mut self, by: Participant, key: Key, verdict: Verdict, receipt: &Receipt) {
        let Some(transaction) = self.transactions.get_mut(&key) else {
            return;
        };
        if transaction.verdict != Some(verdict) || !transaction.unresolved.remove(&by) {
            return;
        }
        // If the coordinator has no receipt of this participant's prepare, use the receipt of the `Resolve`. It is
        // newer than the prepare, so it also proves the participant's writes to the client.
        transaction.receipts.entry(by).or_insert_with(|| receipt.clone());
        self.answer(key);
        self.end_if_done(key);
    }

    /// Ends a transaction once the home group has decided and all other participants have confirmed that they applied
    /// the decision.
    pub(crate) fn end_if_done(&mut self, key: Key) {
        let Some(transaction) = self.transactions.get(&key) else {
            return;
        };
        if transaction.stage != Stage::Resolving || !transaction.unresolved.is_empty() {
            return;
        }
        let (home, forget) = (transaction.plan.home, transaction.forget);
        if transaction.plan.parts.len() > 1 {
            let took = self.now.since(transaction.since);
            let phase = Phase::Resolve;
            self.observe(Observation::Passed { phase, took });
        }
        self.remove(key);
        if forget {
            self.may_forget(home, key.0);
        }
    }

    /// Removes a transaction with its calls and timers.
    pub(crate) fn remove(&mut self, key: Key) {
        self.drop_votes(key);
        let Some(transaction) = self.transactions.remove(&key) else {
            return;
        };
        match transaction.home {
            Wait::Nothing => {}
            Wait::Answer(call) => {
                self.pending_calls.remove(&call);
            }
            Wait::Until(at) => self.timers.clear(at, Timer::Home(key)),
        }
        if let Some(at) = transaction.leave {
            self.timers.clear(at, Timer::Leave(key));
        }
        for other in &transaction.unresolved {
            if let Some(queue) = self.resolve_queues.get_mut(other) {
                queue.decisions.remove(&key);
            }
        }
        for request in transaction.callers {
            let reason = "the coordinator stopped tracking the transaction".into();
            self.reply(request, Err(RequestError::Unknown { reason }));
        }
    }

    /// Stops tracking a transaction after [`Options::linger`](crate::Options::linger). The groups finish the
    /// transaction themselves.
    pub(crate) fn leave(&mut self, key: Key) {
        let Some(transaction) = self.transactions.get(&key) else {
            return;
        };
        let unresolved = match transaction.stage {
            Stage::Resolving => transaction.unresolved.len(),
            _ => transaction.plan.parts.len(),
        };
        self.observe(Observation::TransactionAbandoned { id: key.0, unresolved });
        self.remove(key);
    }

    /// Queues a commit that all participants have resolved, so that the home group can forget it.
    pub(crate) fn may_forget(&mut self, home: Participant, id: TransactionId) {
        let until = self.now + self.options.linger;
        let (batch, most) = (self.options.forget_batch, self.options.open_max);
        let queue = self.resolve_queues.entry(home).or_default();
        if queue.forgets.len() < most {
            queue.forgets.insert(id, until);
        }
        if queue.forgets.len() >= batch {
            self.forget(home);
        }
    }

    pub(crate) fn forget_all(&mut self) {
        let waiting = self.resolve_queues.iter().filter(|(_, queue)| !queue.forgets.is_empty());
        let homes: Vec<_> = waiting.map(|(home, _)| *home).collect();
        for home in homes {
            self.forget(home);
        }
    }

    fn forget(&mut self, home: Participant) {
        let Some(queue) = self.resolve_queues.get_mut(&home) else {
            return;
        };
        if queue.forgetting.is_some() {
            return;
        }
        let mut batch = Vec::new();
        while let Some(one) = queue.forgets.pop_first() {
            batch.push(one);
            if batch.len() == BATCH {
                break;
            }
        }
        let operation = TransactionOperation::Forget(batch.iter().map(|(id, _)| *id).collect());
        let call = self.call(home, operation, self.call_deadline(), PendingCall::Forget(home, batch));
        if let Some(queue) = self.resolve_queues.get_mut(&home) {
            queue.forgetting = Some(call);
        }
    }

    /// Handles the answer to a `Forget`. The coordinator adds the transactions of a failed call to the next batch,
    /// until the retry deadline. After that, the home group contacts the participants itself.
    pub(crate) fn forgotten(&mut self, home: Participant, batch: Vec<(TransactionId, Mono)>, result: &StepResult) {
        let now = self.now;
        let Some(queue) = self.resolve_queues.get_mut(&home) else {
            return;
        };
        queue.forgetting = None;
        if !matches!(result, Ok((TransactionAnswer::Done, _))) {
            queue.forgets.extend(batch.into_iter().filter(|(_, until)| *until > now));
        }
        self.drop_idle(home);
    }

    fn drop_idle(&mut self, group: Participant) {
        if self.resolve_queues.get(&group).is_some_and(ResolveQueue::is_idle) {
            self.resolve_queues.remove(&group);
        }
    }
}
