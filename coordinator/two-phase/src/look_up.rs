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
    AbortCause, Close, Decision, Mono, Participant, Receipt, RequestError, Slot, Tally, TransactionAnswer,
    TransactionId, TransactionOperation, TransactionState,
};

/// A lookup in flight.
#[derive(Clone, Debug)]
pub(crate) struct PendingLookUp {
    request: RequestId,
    deadline: Mono,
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
        request: RequestId,
        deadline: Mono,
        id: TransactionId,
        candidates: Vec<Participant>,
        home_slot: Option<Slot>,
        settle: Option<AbortCause>,
    ) -> Self {
        Self {
            request,
            deadline,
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

/// The response that ends a lookup, or `None` while it continues.
pub(crate) type Conclusion = Option<Result<Reply, RequestError>>;

impl PendingLookUp {
    /// Asks all candidates at once.
    pub(crate) fn begin(&mut self, context: &mut Context) -> Conclusion {
        // An abort goes to one group only, because an abort record outside the home group proves nothing.
        let is_valid = self.named == 1 || (self.named > 1 && self.settle.is_none());
        if !is_valid {
            let reason = "a lookup needs at least 1 group, and exactly 1 group if it aborts the transaction".into();
            return Some(Err(RequestError::Invalid { reason }));
        }
        self.call(context, 0..self.named)
    }

    pub(crate) fn call(&mut self, context: &mut Context, candidates: impl IntoIterator<Item = usize>) -> Conclusion {
        for index in candidates {
            let to = self.candidates[index].participant;
            let pending = PendingCall::LookUp(self.request, index);
            let call = context.outbox.call(to, self.operation(index), self.deadline, pending);
            self.candidates[index].wait = Wait::Answer(call);
        }
        None
    }

    pub(crate) fn on_response(&mut self, context: &mut Context, index: usize, result: GroupResponse) -> Conclusion {
        self.candidates[index].wait = Wait::Nothing;
        let response = match result {
            Ok((TransactionAnswer::State(state), receipt)) => self.check_keyspace(state).map(|state| (state, receipt)),
            Ok(_) => Err(unexpected_response()),
            Err(error) => Err(error),
        };

        match response {
            // A commit is definitive. End the lookup without waiting for other groups.
            Ok((TransactionState::Decided(Decision::Committed { .. }), _)) => Some(response.map(reply_of)),
            Err(error) if !is_final(&error) => {
                record_retry_reason(&mut self.last_error, error);
                self.candidates[index].wait = context.retry_later(Timer::LookUp(self.request, index));
                None
            }
            response => self.record_state(context, index, response),
        }
    }

    /// Records a group's final answer, and ends the lookup with the last one.
    fn record_state(&mut self, context: &mut Context, index: usize, response: StateResponse) -> Conclusion {
        let asked = self.candidates.len();
        if let Ok((state, receipt)) = &response {
            // The current owner of the slot has answered, which can be another group than the planned one.
            if self.slot_at(index).is_some() {
                self.candidates[index].participant.group = receipt.group;
            }
            self.count(index, state);
        }
        self.candidates[index].response = Some(response);

        match self.conclusion() {
            Some(conclusion) => Some(conclusion.map(reply_of)),
            None => self.call(context, asked..self.candidates.len()),
        }
    }

    /// The error of a lookup that has reached its deadline. It is `Unknown` if the lookup has requested an abort.
    pub(crate) fn error_at_deadline(&self) -> RequestError {
        match (self.settle, self.last_error.clone()) {
            (Some(_), _) => {
                RequestError::Unknown { reason: "the deadline passed before the groups confirmed the abort".into() }
            }
            (None, None | Some(RequestError::Unknown { .. })) => RequestError::DeadlineExceeded,
            (None, Some(last)) => last,
        }
    }

    /// Cancels the calls and timers.
    pub(crate) fn stop(mut self, context: &mut Context) {
        for (index, candidate) in self.candidates.iter_mut().enumerate() {
            context.cancel(&mut candidate.wait, Timer::LookUp(self.request, index));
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
