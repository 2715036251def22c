//! Looks up the outcome of a transaction at the groups that may be its home group.
//! If the client wants a definite outcome, the lookup closes the missing votes, which aborts an undecided transaction.
//!
//! The lookup asks all *candidates* at once. A commit ends it immediately. A participant that has prepared the
//! transaction answers `Prepared`, which begins a [`Tally`]. The groups that the tally needs become candidates too.
//! Otherwise the answer with the highest [`Weight`] is the result.

use crate::context::Context;
use crate::contract::{Reply, RequestId};
use crate::outbox::PendingCall;
use crate::responses::{GroupResponse, is_final, record_retry_reason, unexpected_response};
use crate::timers::{Timer, Wait};
use fulcrum_types::{
    AbortCause, Close, Decision, Participant, Receipt, RequestError, Slot, Tally, TransactionAnswer, TransactionId,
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
    /// The number of candidates that the caller has named. The others answer for `tally`.
    named: usize,
    /// The votes, once a group has reported a yes.
    tally: Option<Tally>,
    /// The latest reason for a retry.
    last_error: Option<RequestError>,
}

/// A group that may be the home group, or whose vote is needed.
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
    Prepared,
    /// Another participant than the home group has applied the commit. It does not know the versions.
    Resolved,
    /// The commit with all its versions.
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
            Ok((TransactionState::Prepared { .. }, _)) => Self::Prepared,
            Ok((TransactionState::Resolved { .. }, _)) => Self::Resolved,
            Ok((TransactionState::NotSeen, _)) => Self::NotSeen,
            Ok((TransactionState::Expired, _)) => Self::Expired,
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
            named: candidates.len(),
            tally: None,
            candidates: candidates.into_iter().map(Candidate::new).collect(),
            home_slot,
            settle,
            last_error: None,
        }
    }

    /// Returns the slot to send to a candidate. Later candidates are groups that a prepared participant has named,
    /// and they keep their votes even after a split.
    fn slot_at(&self, index: usize) -> Option<Slot> {
        if index == 0 { self.home_slot } else { None }
    }

    fn operation(&self, index: usize) -> TransactionOperation {
        let id = self.id;
        match (self.settle, self.slot_at(index)) {
            (None, None) => TransactionOperation::LookUp(id),
            (None, Some(home_slot)) => TransactionOperation::LookUpBySlot { id, home_slot },
            (Some(cause), home_slot) => TransactionOperation::Close(Close { id, cause, home_slot }),
        }
    }

    /// Combines the answers of all queried groups. Returns `None` while an answer is missing.
    fn conclusion(&self) -> Option<StateResponse> {
        let counted = self.counted();
        if let Some(Ok((TransactionState::Decided(Decision::Committed { .. }), _))) = counted {
            return counted;
        }
        let named = self.candidates[..self.named].iter().map(|candidate| candidate.response.as_ref());
        let responses: Vec<&StateResponse> = named.collect::<Option<_>>()?;

        // Among equal answers, the newest map tells the caller of children that it has not asked.
        let map_version = |response: &StateResponse| response.as_ref().ok().map(|(_, receipt)| receipt.map_version);
        let strongest = responses.into_iter().max_by_key(|response| (Weight::of(response), map_version(response)))?;
        let Ok((prepared @ TransactionState::Prepared { .. }, _)) = strongest else { return Some(strongest.clone()) };
        match counted? {
            Ok((TransactionState::NotSeen, receipt)) => Some(Ok((prepared.clone(), receipt))),
            counted => Some(counted),
        }
    }

    /// Returns the result of the tally with the receipt of the home group, or the error that prevents it.
    fn counted(&self) -> Option<StateResponse> {
        let tally = self.tally.as_ref()?;
        let Some(state) = tally.state() else {
            let responses = self.candidates[self.named..].iter().map(|voter| voter.response.as_ref());
            return responses.collect::<Option<Vec<_>>>()?.into_iter().find(|response| response.is_err()).cloned();
        };
        let at_home = self.candidates.iter().rev().filter(|candidate| candidate.participant == tally.home());
        let (_, receipt) = at_home.filter_map(|home| home.response.as_ref()?.as_ref().ok()).next()?;
        Some(Ok((state, receipt.clone())))
    }

    /// Passes a candidate's state to the tally, and adds the groups that it needs next.
    fn count(&mut self, index: usize, state: &TransactionState) {
        let from = self.candidates[index].participant;
        match (&mut self.tally, state) {
            (None, TransactionState::Prepared { .. }) => {
                self.tally = Some(Tally::beginning_with(from, state.clone(), None));
            }
            (Some(tally), _) if index >= self.named => tally.count(from, state.clone()),
            _ => return,
        }
        self.candidates.extend(self.tally.iter_mut().flat_map(Tally::take_unasked).map(Candidate::new));
    }

    /// Rejects the answer of a candidate that would lead an abort to another keyspace. The caller's rights may not
    /// cover it.
    fn check_keyspace(&self, state: TransactionState) -> Result<TransactionState, RequestError> {
        match state {
            TransactionState::Prepared { plan, .. }
                if self.settle.is_some()
                    && self.tally.is_none()
                    && plan.home.keyspace != self.candidates[0].participant.keyspace =>
            {
                let reason = format!(
                    "the home group of transaction {} is {}; nothing was changed; ask that group",
                    self.id, plan.home.group
                );
                Err(RequestError::Invalid { reason })
            }
            state => Ok(state),
        }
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

        let response = match result {
            Ok((TransactionAnswer::State(state), receipt)) => {
                look_up.check_keyspace(state).map(|state| (state, receipt))
            }
            Ok(_) => Err(unexpected_response()),
            Err(error) => Err(error),
        };

        match response {
            // A commit is definitive. End the lookup without waiting for other groups.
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
        let asked = look_up.candidates.len();
        if let Ok((state, _)) = &response {
            look_up.count(index, state);
        }
        look_up.candidates[index].response = Some(response);

        match look_up.conclusion() {
            Some(conclusion) => self.end_look_up(request, conclusion.map(reply_of)),
            None => (asked..look_up.candidates.len()).for_each(|voter| self.call_candidate(request, voter)),
        }
    }

    /// Fails a lookup that has reached its deadline. If the lookup requested an abort, the error is `Unknown`.
    pub(crate) fn on_look_up_deadline(&mut self, request: RequestId) {
        let Some(look_up) = self.look_ups.get(&request) else { return };
        let error = match (look_up.settle, look_up.last_error.clone()) {
            (Some(_), _) => {
                RequestError::Unknown { reason: "the deadline passed before the groups confirmed the abort".into() }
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

/// `Aborted(Expired)` is not a recorded no. It only means that the home group had no record of an old transaction.
fn reply_of((state, receipt): (TransactionState, Receipt)) -> Reply {
    match state {
        TransactionState::Decided(Decision::Aborted(AbortCause::Expired)) => {
            Reply::State { state: TransactionState::Expired, receipt }
        }
        state => Reply::State { state, receipt },
    }
}
