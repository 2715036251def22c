//! Removes the intents that block the validation of a read.
//!
//! An *intent* is a prepared write. Its transaction may already have committed, so a group cannot confirm that the key
//! is unchanged. The coordinator then takes three steps for that group, which is the part `index` of the read:
//!
//! 1. Look up the transaction of each intent at its home group. If that is prepared, ask the other participants too.
//! 2. Send each decision to the blocked group, which applies or discards the intent.
//! 3. Repeat the validation when all these calls have ended. Pause first if a decision is still unknown.

use super::Reader;
use crate::contract::{CallId, RequestId};
use crate::outbox::PendingCall;
use crate::responses::GroupResponse;
use crate::timers::Timer;
use fulcrum_types::{
    AbortCause, IntentSeen, Participant, RequestError, Resolution, Tally, TransactionAnswer, TransactionId,
    TransactionOperation,
};

impl Reader<'_> {
    /// Looks up each intent at its home group.
    pub(super) fn on_intents(&mut self, request: RequestId, index: usize, intents: Vec<IntentSeen>) {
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
        part.tallies = intents.iter().map(|intent| (intent.id, Tally::new(intent.home, None))).collect();
        for intent in intents {
            self.look_up_votes(request, index, intent.id);
        }
        self.validate_again(request, index);
    }

    /// Asks the groups whose votes on the transaction `id` are needed next.
    fn look_up_votes(&mut self, request: RequestId, index: usize, id: TransactionId) {
        let Some(deadline) = self.context.deadline_of(request) else { return };
        let Some(read) = self.reads.get_mut(&request) else { return };
        let part = &mut read.parts[index];
        for to in part.tallies.get_mut(&id).map(Tally::take_unasked).unwrap_or_default() {
            let pending = PendingCall::Intent(request, index, id, to);
            part.intent_calls.insert(self.context.outbox.call(to, TransactionOperation::LookUp(id), deadline, pending));
        }
    }

    /// Counts the vote of the group `from`, and resolves the intent of the transaction `id` if that decides it.
    pub(crate) fn on_intent_state(
        &mut self,
        request: RequestId,
        index: usize,
        call: CallId,
        (id, from): (TransactionId, Participant),
        result: GroupResponse,
    ) {
        let deadline = self.context.call_deadline();
        let Some(read) = self.reads.get_mut(&request) else { return };
        let part = &mut read.parts[index];
        part.intent_calls.remove(&call);
        let Some(tally) = part.tallies.get_mut(&id) else { return self.validate_again(request, index) };

        if let Ok((TransactionAnswer::State(state), _)) = result {
            tally.count(from, state);
            if tally.state().is_none() {
                self.look_up_votes(request, index, id);
                return self.validate_again(request, index);
            }
        }

        // A decision goes to the blocked group. Without one, the read waits, and fails as `Locked` at its deadline.
        let decision = part.tallies.remove(&id).and_then(|tally| tally.decision());
        if let Some(decision) = decision {
            part.obstacle.take_if(|error| *error == RequestError::Locked { by: id });
            let operation = TransactionOperation::Resolve(vec![Resolution::new(id, decision)]);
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
