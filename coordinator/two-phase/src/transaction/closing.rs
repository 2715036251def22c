//! Reaches the decision by closing the missing votes.
//!
//! The coordinator never aborts by itself, because another coordinator may run the same commit. It *closes* the
//! participants, beginning with the home group. Each returns its vote, or records a no.

use super::resolving::Findings;
use super::{Next, Resolving, Stage, Step};
use crate::outbox::PendingCall;
use crate::responses::{GroupResponse, is_final};
use crate::timers::{Timer, Wait};
use fulcrum_types::{
    AbortCause, Close, Decision, Mono, Participant, RequestError, Tally, TransactionAnswer, TransactionOperation,
};
use std::collections::BTreeMap;

/// The stage that closes the missing votes, which aborts the transaction unless it has committed.
#[derive(Clone, Debug)]
pub(crate) struct Closing {
    began: Mono,
    /// The cause that a group without a vote records.
    cause: AbortCause,
    findings: Findings,
    /// The `Close` calls in flight, or the times of their next retries.
    pub(crate) closes: BTreeMap<Participant, Wait>,
}

impl Closing {
    /// Asks the first groups. `tally` has the yes votes that have arrived.
    pub(super) fn begin(step: &mut Step<'_>, cause: AbortCause, mut tally: Tally, mut findings: Findings) -> Next {
        let unasked = tally.take_unasked();

        // The owner of the home slot begins a tally of its own.
        findings.tally = findings.home_slot.is_none().then(|| Box::new(tally));
        Self { began: step.context.now, cause, findings, closes: BTreeMap::new() }.close(step, unasked)
    }

    pub(super) fn close(mut self, step: &mut Step<'_>, groups: impl IntoIterator<Item = Participant>) -> Next {
        let key = step.attempt.key;
        let deadline = step.context.call_deadline();
        let home_slot = if self.findings.tally.is_none() { self.findings.home_slot } else { None };
        for group in groups {
            // The response to an earlier call must not count. The tally can need an answer that follows another one.
            let wait = self.closes.entry(group).or_default();
            step.context.cancel(wait, Timer::Close(key, group));

            let operation = TransactionOperation::Close(Close { id: key.id, cause: self.cause, home_slot });
            *wait = Wait::Answer(step.context.outbox.call(group, operation, deadline, PendingCall::Close(key, group)));
        }
        Some(Stage::Closing(self))
    }

    /// Counts a group's answer.
    pub(super) fn on_response(mut self, step: &mut Step<'_>, group: Participant, response: GroupResponse) -> Next {
        let Ok((TransactionAnswer::State(state), receipt)) = response else {
            return self.on_failure(step, group, response.err());
        };
        self.closes.remove(&group);

        // After a split, another group can answer for the home slot.
        let from = if self.findings.tally.is_none() { step.attempt.decided_by(&receipt) } else { group };
        step.attempt.receipts.insert(from, receipt.clone());
        let fingerprint = step.attempt.key.fingerprint;
        let tally = self.findings.tally.get_or_insert_with(|| Box::new(Tally::new(from, Some(fingerprint))));
        tally.count(from, state);

        let Some(state) = tally.state() else {
            let unasked = tally.take_unasked();
            return self.close(step, unasked);
        };
        let decision = tally.decision();
        self.stop(step);
        step.count_deciding_round(self.began);
        match decision {
            Some(Decision::Committed { parts, .. }) if !parts.is_empty() => Resolving::commit(step, parts, None),
            _ => Resolving::of_state(step, state, receipt, self.findings),
        }
    }

    /// Repeats a failed call, until the coordinator abandons the transaction.
    fn on_failure(mut self, step: &mut Step<'_>, group: Participant, error: Option<RequestError>) -> Next {
        let key = step.attempt.key;
        self.closes.insert(group, step.context.retry_later(Timer::Close(key, group)));

        // A removed group never answers. The home group decides without it if it was drained.
        if let (Some(RequestError::UnknownKeyspace { .. }), Some(tally)) = (&error, &self.findings.tally) {
            let home = tally.home();
            self.closes.entry(home).or_insert_with(|| step.context.retry_later(Timer::Close(key, home)));
        }
        if error.as_ref().is_some_and(is_final) {
            step.attempt.lasting_error = error;
        }
        Some(Stage::Closing(self))
    }

    /// Cancels the calls and timers that close votes.
    pub(super) fn stop(&mut self, step: &mut Step<'_>) {
        for (group, mut wait) in std::mem::take(&mut self.closes) {
            step.context.cancel(&mut wait, Timer::Close(step.attempt.key, group));
        }
    }
}
