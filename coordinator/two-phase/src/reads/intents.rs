//! Removes the intents that block the validation of a read.
//!
//! An *intent* is a prepared write. Its transaction may already have committed, so a group cannot confirm that the key
//! is unchanged. The coordinator then takes three steps for that group, which is the part `index` of the read:
//!
//! 1. Look up the transaction of each intent at its home group, which records the decision.
//! 2. Send each decision to the blocked group, which applies or discards the intent.
//! 3. Repeat the validation when all these calls have ended. Pause first if a decision is still unknown.

use super::Reader;
use crate::contract::{CallId, RequestId};
use crate::outbox::PendingCall;
use crate::responses::GroupResponse;
use crate::timers::Timer;
use fulcrum_types::{
    AbortCause, Decision, IntentSeen, RequestError, Resolution, TransactionAnswer, TransactionId, TransactionOperation,
    TransactionState, Verdict,
};

impl Reader<'_> {
    /// Looks up each intent at its home group.
    pub(super) fn on_intents(&mut self, request: RequestId, index: usize, intents: Vec<IntentSeen>) {
        let Some(deadline) = self.context.deadline_of(request) else { return };
        let Some(read) = self.reads.get_mut(&request) else { return };
        let is_starving = read.is_starving(index);
        let part = &mut read.parts[index];

        // Waiting for one transaction counts as one failure, however many validations find it.
        let oldest = intents.first().map(|intent| intent.id);
        if let Some(by) = oldest
            && oldest != part.last_blocker
        {
            if is_starving {
                return self.abort_read(request, AbortCause::LockTimeout { by });
            }
            part.blocker_count += 1;
        }
        part.last_blocker = oldest;
        part.obstacle.take_if(|error| intents.iter().all(|intent| *error != RequestError::Locked { by: intent.id }));

        // An intent can belong to the validating transaction itself. That transaction has locked every key that it
        // read in this group, so these reads are valid. A prepare proves less about a range: a key may have been
        // inserted and deleted before it.
        if part.range_checks.is_empty() && intents.iter().any(|intent| intent.id == read.id) {
            part.is_done = true;
            return self.end_round_if_complete(request);
        }

        // `validate_again` waits for these calls.
        for IntentSeen { id, home } in intents {
            let operation = TransactionOperation::LookUp(id);
            let call = self.context.outbox.call(home, operation, deadline, PendingCall::Intent(request, index, id));
            part.intent_calls.insert(call);
        }
        self.validate_again(request, index);
    }

    /// Resolves the intent of the transaction `id`, if its home group has returned a decision.
    pub(crate) fn on_intent_state(
        &mut self,
        request: RequestId,
        index: usize,
        call: CallId,
        id: TransactionId,
        result: GroupResponse,
    ) {
        let deadline = self.context.call_deadline();
        let Some(read) = self.reads.get_mut(&request) else { return };
        let part = &mut read.parts[index];
        part.intent_calls.remove(&call);

        // A decision goes to the blocked group. Without one, the read waits, and fails as `Locked` at its deadline.
        let verdict = match result {
            Ok((TransactionAnswer::State(state), _)) => verdict_of(state),
            _ => None,
        };
        if let Some(verdict) = verdict {
            part.obstacle.take_if(|error| *error == RequestError::Locked { by: id });
            let operation = TransactionOperation::Resolve(vec![Resolution { id, verdict }]);
            let call = self.context.outbox.call(
                part.participant,
                operation,
                deadline,
                PendingCall::ResolveIntent(request, index),
            );
            part.intent_calls.insert(call);
        } else {
            part.has_undecided_intent = true;
            part.obstacle = Some(RequestError::Locked { by: id });
        }
        self.validate_again(request, index);
    }

    pub(crate) fn on_intent_resolved(&mut self, request: RequestId, index: usize, call: CallId) {
        let Some(read) = self.reads.get_mut(&request) else { return };
        read.parts[index].intent_calls.remove(&call);
        self.validate_again(request, index);
    }

    /// Repeats the validation once all intents are looked up. Pauses first if an intent's transaction is still
    /// undecided.
    fn validate_again(&mut self, request: RequestId, index: usize) {
        let Some(read) = self.reads.get_mut(&request) else { return };
        let part = &mut read.parts[index];
        if !part.intent_calls.is_empty() {
            return;
        }

        if part.has_undecided_intent {
            part.has_undecided_intent = false;
            part.wait = self.context.retry_later(Timer::Read(request, index));
        } else {
            self.call_read(request, index);
        }
    }
}

/// Converts the home group's answer to the verdict that resolves an intent. Returns `None` if the transaction is
/// undecided.
fn verdict_of(state: TransactionState) -> Option<Verdict> {
    let abort = |cause| Verdict::Abort { of: None, cause };
    match state {
        TransactionState::Decided(Decision::Committed { fingerprint, .. }) => Some(Verdict::Commit(fingerprint)),
        TransactionState::Decided(Decision::Aborted(cause)) => Some(abort(cause)),
        TransactionState::Expired => Some(abort(AbortCause::Expired)),
        TransactionState::Promised { .. } | TransactionState::NotSeen => None,
    }
}
