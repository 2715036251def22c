//! Looks up the outcome of a transaction at the groups that may be its home group.
//! If the client wants a definite outcome, the home group is asked to abort the transaction unless it is decided.
//!
//! The lookup asks all *candidates* at once. A commit ends it immediately. A participant that has prepared the
//! transaction answers `Promised` and names the home group, which becomes a candidate too and whose answer decides.
//! Otherwise the answer with the highest [`Weight`] is the result.

use crate::context::Context;
use crate::contract::{Reply, RequestId};
use crate::outbox::PendingCall;
use crate::responses::{GroupResponse, is_final, record_retry_reason, unexpected_response};
use crate::timers::{Timer, Wait};
use fulcrum_types::{
    AbortCause, Decide, Decision, Participant, Receipt, RequestError, Slot, TransactionAnswer, TransactionId,
    TransactionOperation, TransactionState,
};
use std::collections::BTreeMap;

/// A lookup in flight.
#[derive(Clone, Debug)]
pub(crate) struct PendingLookUp {
    id: TransactionId,
    pub(crate) candidates: Vec<Candidate>,
    /// If set, the first candidate stands for the current owner of this slot.
    home_slot: Option<Slot>,
    /// Aborts the transaction with this cause unless it is decided.
    settle: Option<AbortCause>,
    /// The latest reason for a retry.
    last_error: Option<RequestError>,
}

/// A group that may be the home group.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    participant: Participant,
    pub(crate) wait: Wait,
    pub(crate) response: Option<StateResponse>,
}

/// A group's answer: the state that it knows, or an error.
type StateResponse = Result<(TransactionState, Receipt), RequestError>;

/// How much an answer proves, in ascending order. The answer with the highest weight is the result of the lookup.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Weight {
    /// The group is a participant but not the home group, which is queried too.
    NotHome,
    /// The transaction is so old that the group may have deleted its record.
    Expired,
    /// The group has no record of the transaction.
    NotSeen,
    /// An abort that a retry would repeat, such as a failed condition. It counts only if all reads were valid, and the
    /// group that found it has checked only its own reads.
    FinalAbort,
    /// An abort after which the client may retry. It can show that a read in another group was stale.
    RetryableAbort,
    /// The group that failed may be the home group and have a commit record. An abort record alone proves nothing,
    /// because a group records an abort on request even if it is not the home group.
    Error,
    /// A participant has prepared the transaction, and knows the home group.
    Promised,
    /// Only the home group records a commit, so it is definitive.
    Committed,
}

impl Weight {
    fn of(response: &StateResponse) -> Self {
        match response {
            Ok((TransactionState::Decided(Decision::Committed { .. }), _)) => Self::Committed,
            Ok((TransactionState::Decided(Decision::Aborted(cause)), _)) if cause.is_worth_a_retry() => {
                Self::RetryableAbort
            }
            Ok((TransactionState::Decided(Decision::Aborted(_)), _)) => Self::FinalAbort,
            Ok((TransactionState::Promised { .. }, _)) => Self::Promised,
            Ok((TransactionState::NotSeen, _)) => Self::NotSeen,
            Ok((TransactionState::Expired, _)) => Self::Expired,
            Err(RequestError::Invalid { .. }) => Self::NotHome,
            Err(_) => Self::Error,
        }
    }
}

impl Candidate {
    fn new(participant: Participant) -> Self {
        Self { participant, wait: Wait::Nothing, response: None }
    }
}

impl PendingLookUp {
    pub(crate) fn new(
        id: TransactionId,
        candidates: Vec<Participant>,
        home_slot: Option<Slot>,
        settle: Option<AbortCause>,
    ) -> Self {
        Self {
            id,
            candidates: candidates.into_iter().map(Candidate::new).collect(),
            home_slot,
            settle,
            last_error: None,
        }
    }

    /// Returns the slot to send to a candidate. Later candidates are home groups that a prepared participant has named,
    /// and they keep the decision even after a split.
    fn slot_at(&self, index: usize) -> Option<Slot> {
        if index == 0 { self.home_slot } else { None }
    }

    fn operation(&self, index: usize) -> TransactionOperation {
        let id = self.id;
        match (self.settle, self.slot_at(index)) {
            (None, None) => TransactionOperation::LookUp(id),
            (None, Some(home_slot)) => TransactionOperation::LookUpBySlot { id, home_slot },
            (Some(cause), home_slot) => {
                TransactionOperation::Decide(Decide { id, fingerprint: None, cause, home_slot })
            }
        }
    }

    /// Combines the answers of all queried groups. Returns `None` while an answer is missing.
    fn conclusion(&self) -> Option<StateResponse> {
        let responses: Vec<&StateResponse> =
            self.candidates.iter().map(|candidate| candidate.response.as_ref()).collect::<Option<_>>()?;

        // Among equal answers, the newest map tells the caller of children that it has not asked.
        let map_version = |response: &StateResponse| response.as_ref().ok().map(|(_, receipt)| receipt.map_version);
        let strongest = responses.into_iter().max_by_key(|response| (Weight::of(response), map_version(response)))?;

        // A prepared participant names the home group, whose answer then takes precedence.
        if let Ok((promised @ TransactionState::Promised { home }, _)) = strongest
            && let Some(at_home) = self.response_of(*home)
        {
            return match at_home {
                Ok((TransactionState::NotSeen, receipt)) => Some(Ok((promised.clone(), receipt.clone()))),
                _ => Some(at_home.clone()),
            };
        }
        Some(strongest.clone())
    }

    fn response_of(&self, participant: Participant) -> Option<&StateResponse> {
        self.candidates.iter().find(|candidate| candidate.participant == participant)?.response.as_ref()
    }

    /// If `response` is `Promised`, adds the reported home group to `candidates` and returns its index.
    /// Returns `None` for other answers, or if that group is already in `candidates`.
    fn add_reported_home(&mut self, response: &StateResponse) -> Option<usize> {
        let Ok((TransactionState::Promised { home }, _)) = response else {
            return None;
        };
        if self.candidates.iter().any(|candidate| candidate.participant == *home) {
            return None;
        }
        self.candidates.push(Candidate::new(*home));
        Some(self.candidates.len() - 1)
    }
}

/// Runs the lookups. It cannot reach the transactions.
pub(crate) struct OutcomeFinder<'a> {
    pub(crate) look_ups: &'a mut BTreeMap<RequestId, PendingLookUp>,
    pub(crate) context: &'a mut Context,
}

impl OutcomeFinder<'_> {
    /// Asks all candidates at once.
    pub(crate) fn begin_look_up(&mut self, request: RequestId, look_up: PendingLookUp) {
        let count = look_up.candidates.len();

        // An abort goes to one group only, because an abort record outside the home group proves nothing.
        let is_valid = count == 1 || (count > 1 && look_up.settle.is_none());
        self.look_ups.insert(request, look_up);
        if !is_valid {
            let reason = "a lookup needs at least 1 group, and exactly 1 group if it aborts the transaction".into();
            self.end_look_up(request, Err(RequestError::Invalid { reason }));
            return;
        }

        for index in 0..count {
            self.call_candidate(request, index);
        }
    }

    pub(crate) fn call_candidate(&mut self, request: RequestId, index: usize) {
        let Some(deadline) = self.context.deadline_of(request) else { return };
        let Some(look_up) = self.look_ups.get_mut(&request) else { return };
        let to = look_up.candidates[index].participant;
        let call =
            self.context.outbox.call(to, look_up.operation(index), deadline, PendingCall::LookUp(request, index));
        look_up.candidates[index].wait = Wait::Answer(call);
    }

    pub(crate) fn on_look_up_response(&mut self, request: RequestId, index: usize, result: GroupResponse) {
        let Some(look_up) = self.look_ups.get_mut(&request) else { return };
        look_up.candidates[index].wait = Wait::Nothing;

        // A lookup is answered with a state, and an abort with a decision.
        let response = match result {
            Ok((TransactionAnswer::State(state), receipt)) => Ok((state, receipt)),
            Ok((TransactionAnswer::Decision(decision), receipt)) => Ok((state_of(decision), receipt)),
            Ok(_) => Err(unexpected_response()),
            Err(error) => Err(error),
        };

        match response {
            // A commit is definitive, because only the home group records one. End the lookup without waiting for other
            // groups.
            Ok((state @ TransactionState::Decided(Decision::Committed { .. }), receipt)) => {
                self.end_look_up(request, Ok(Reply::State { state, receipt }));
            }
            Err(error) if !is_final(&error) => {
                record_retry_reason(&mut look_up.last_error, error);
                look_up.candidates[index].wait = self.context.retry_later(Timer::LookUp(request, index));
            }
            response => self.record_state(request, index, response),
        }
    }

    /// Records a group's final answer, and ends the lookup with the last one.
    fn record_state(&mut self, request: RequestId, index: usize, response: StateResponse) {
        let Some(look_up) = self.look_ups.get_mut(&request) else { return };

        // The current owner of the slot has answered, which can be another group than the planned one.
        if look_up.slot_at(index).is_some()
            && let Ok((_, receipt)) = &response
        {
            look_up.candidates[index].participant.group = receipt.group;
        }
        let home = look_up.add_reported_home(&response);
        look_up.candidates[index].response = Some(response);

        // A newly named home group must answer before the lookup can end.
        if let Some(home) = home {
            self.call_candidate(request, home);
        } else if let Some(conclusion) = look_up.conclusion() {
            let result = conclusion.map(|(state, receipt)| Reply::State { state, receipt });
            self.end_look_up(request, result);
        }
    }

    /// Fails a lookup that has reached its deadline. If the lookup requested an abort, the error is `Unknown`.
    pub(crate) fn on_look_up_deadline(&mut self, request: RequestId) {
        let Some(look_up) = self.look_ups.get(&request) else { return };
        let error = match (look_up.settle, look_up.last_error.clone()) {
            (Some(_), _) => {
                RequestError::Unknown { reason: "the deadline passed before the home group confirmed the abort".into() }
            }
            (None, None | Some(RequestError::Unknown { .. })) => RequestError::DeadlineExceeded,
            (None, Some(last)) => last,
        };
        self.end_look_up(request, Err(error));
    }

    fn end_look_up(&mut self, request: RequestId, result: Result<Reply, RequestError>) {
        self.drop_look_up(request);
        self.context.reply(request, result);
    }

    pub(crate) fn drop_look_up(&mut self, request: RequestId) {
        let Some(mut look_up) = self.look_ups.remove(&request) else { return };
        for (index, candidate) in look_up.candidates.iter_mut().enumerate() {
            self.context.cancel(&mut candidate.wait, Timer::LookUp(request, index));
        }
    }
}

/// Converts a decision to a state. `Aborted(Expired)` is not a recorded abort. It only means that the transaction is
/// too old for the home group to record a decision.
fn state_of(decision: Decision) -> TransactionState {
    match decision {
        Decision::Aborted(AbortCause::Expired) => TransactionState::Expired,
        decision => TransactionState::Decided(decision),
    }
}
