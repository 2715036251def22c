//! Notifies the participants of a decision, then lets them forget the transaction.
//!
//! Each `Resolve` call carries many decisions for one group. Several calls per group can be in flight, because waiting
//! for an earlier call would make the participant hold its locks longer. At the limit of concurrent calls, decisions
//! are queued for the next call.
//!
//! `Resolve` makes a participant apply or discard its prepared writes, and release its locks. A group keeps a
//! commit record as long as another one may still ask for it. `Forget` tells it that all have confirmed. Both calls
//! only speed this up: without a coordinator, the groups finish a transaction themselves.

use crate::context::Context;
use crate::contract::{CallId, TransactionKey};
use crate::outbox::PendingCall;
use crate::responses::GroupResponse;
use crate::timers::Timer;
use fulcrum_types::{Decision, Mono, Participant, TransactionAnswer, TransactionId, TransactionOperation};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of decisions in one call.
const BATCH_MAX: usize = 512;
/// Maximum number of `Resolve` calls in flight to one group.
const RESOLVES_AT_ONCE: usize = 8;

/// The `Resolve` and `Forget` operations of all groups.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResolveQueues(BTreeMap<Participant, ResolveQueue>);

/// Work queued or in flight for one group.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResolveQueue {
    /// Decisions to send.
    decisions: BTreeMap<TransactionKey, Decision>,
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
    pub(crate) fn is_resolving(&self) -> bool {
        !self.resolving.is_empty() || self.resolve_after.is_some()
    }

    pub(crate) fn awaits(&self, call: CallId) -> bool {
        self.resolving.contains(&call) || self.forgetting == Some(call)
    }

    pub(crate) fn paused_until(&self) -> Option<Mono> {
        self.resolve_after
    }

    /// Takes the decisions of the next call, if one may be sent now.
    fn next_batch(&mut self) -> Option<Vec<(TransactionKey, Decision)>> {
        let may_call = self.resolve_after.is_none() && self.resolving.len() < RESOLVES_AT_ONCE;
        if !may_call || self.decisions.is_empty() {
            return None;
        }

        // A call contains each id once. If two transactions share an id, the second one waits for the next call.
        let mut batch: Vec<(TransactionKey, Decision)> = Vec::new();
        while let Some(entry) = self.decisions.first_entry() {
            let repeats_id = batch.last().is_some_and(|(key, _)| key.id == entry.key().id);
            if batch.len() == BATCH_MAX || repeats_id {
                break;
            }
            batch.push(entry.remove_entry());
        }
        Some(batch)
    }

    /// Sends the queued decisions, as far as calls are allowed.
    fn flush_decisions(&mut self, context: &mut Context, to: Participant) {
        while let Some(batch) = self.next_batch() {
            let resolutions = batch.iter().map(|(key, decision)| key.resolution(decision.clone())).collect();
            let operation = TransactionOperation::Resolve(resolutions);
            let call = context.outbox.call(to, operation, context.call_deadline(), PendingCall::Resolve(to, batch));
            self.resolving.insert(call);
        }
    }

    /// Sends the next batch of `Forget`, unless one is in flight.
    fn send_forget(&mut self, context: &mut Context, to: Participant) {
        if self.forgetting.is_some() {
            return;
        }
        let batch = Vec::from_iter(std::iter::from_fn(|| self.forgets.pop_first()).take(BATCH_MAX));
        let operation = TransactionOperation::Forget(batch.iter().map(|(id, _)| *id).collect());
        let deadline = context.call_deadline();
        self.forgetting = Some(context.outbox.call(to, operation, deadline, PendingCall::Forget(to, batch)));
    }
}

impl ResolveQueues {
    pub(crate) fn get(&self, group: Participant) -> Option<&ResolveQueue> {
        self.0.get(&group)
    }

    /// Changes the queue of a group, which exists only while it has work.
    fn update(&mut self, group: Participant, change: impl FnOnce(&mut ResolveQueue)) {
        let queue = self.0.entry(group).or_default();
        change(queue);
        if queue.is_idle() {
            self.0.remove(&group);
        }
    }

    pub(crate) fn send_decision(
        &mut self,
        context: &mut Context,
        to: Participant,
        key: TransactionKey,
        decision: Decision,
    ) {
        self.update(to, |queue| {
            queue.decisions.insert(key, decision);
            queue.flush_decisions(context, to);
        });
    }

    /// Drops the queued decisions of an abandoned transaction. Its participants count the votes instead.
    pub(crate) fn withdraw(&mut self, key: TransactionKey, groups: &BTreeSet<Participant>) {
        for group in groups {
            self.update(*group, |queue| drop(queue.decisions.remove(&key)));
        }
    }

    /// Ends the pause after a failed `Resolve`, and sends the queued decisions.
    pub(crate) fn retry_resolve(&mut self, context: &mut Context, to: Participant) {
        self.update(to, |queue| {
            queue.resolve_after = None;
            queue.flush_decisions(context, to);
        });
    }

    pub(crate) fn on_resolve_confirmed(&mut self, context: &mut Context, to: Participant, call: CallId) {
        self.update(to, |queue| {
            queue.resolving.remove(&call);
            queue.flush_decisions(context, to);
        });
    }

    /// Queues the decisions of a failed call again, and pauses the calls to that group.
    pub(crate) fn on_resolve_failed(
        &mut self,
        context: &mut Context,
        to: Participant,
        call: CallId,
        decisions: Vec<(TransactionKey, Decision)>,
    ) {
        self.update(to, |queue| {
            queue.resolving.remove(&call);
            queue.decisions.extend(decisions);
            if queue.resolve_after.is_none() {
                let retry_at = context.now + context.options.pause;
                queue.resolve_after = Some(retry_at);
                context.timers.set(retry_at, Timer::Resolve(to));
            }
        });
    }

    /// Queues a commit that all participants have resolved, so that the group can forget it.
    pub(crate) fn queue_forget(&mut self, context: &mut Context, keeper: Participant, id: TransactionId) {
        self.update(keeper, |queue| {
            // If the queue is full, the group finds out by asking the participants.
            if queue.forgets.len() < context.options.open_max {
                queue.forgets.insert(id, context.now + context.options.linger);
            }
            if queue.forgets.len() >= context.options.forget_batch {
                queue.send_forget(context, keeper);
            }
        });
    }

    pub(crate) fn send_all_forgets(&mut self, context: &mut Context) {
        for (keeper, queue) in self.0.iter_mut().filter(|(_, queue)| !queue.forgets.is_empty()) {
            queue.send_forget(context, *keeper);
        }
    }

    /// Handles the answer to a `Forget`. The coordinator adds the transactions of a failed call to the next batch,
    /// until the retry deadline. After that, the group contacts the participants itself.
    pub(crate) fn on_forget_response(
        &mut self,
        now: Mono,
        keeper: Participant,
        batch: Vec<(TransactionId, Mono)>,
        result: &GroupResponse,
    ) {
        self.update(keeper, |queue| {
            queue.forgetting = None;
            if !matches!(result, Ok((TransactionAnswer::Done, _))) {
                queue.forgets.extend(batch.into_iter().filter(|(_, until)| *until > now));
            }
        });
    }
}
