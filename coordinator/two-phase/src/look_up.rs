//! Looks up the outcome of a transaction at the groups that may be its home group.
//! If the client wants a definite outcome, the home group is asked to abort the transaction unless it is decided.

use crate::contract::{Reply, RequestId};
use crate::core::{PendingCall, StepResult, TwoPhase, is_final, keep_reason, unexpected_response};
use crate::timers::{Timer, Wait};
use fulcrum_types::{
    AbortCause, Decide, Decision, Participant, Receipt, RequestError, Slot, TransactionAnswer, TransactionId,
    TransactionOperation, TransactionState,
};

/// A lookup in flight.
#[derive(Clone, Debug)]
pub(crate) struct LookingUp {
    id: TransactionId,
    pub(crate) places: Vec<Place>,
    /// If set, the first place stands for the current owner of this slot.
    home_slot: Option<Slot>,
    settle: Option<AbortCause>,
    last: Option<RequestError>,
}

/// A group that may be the home group.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    participant: Participant,
    pub(crate) wait: Wait,
    pub(crate) found: Option<Found>,
}

/// A group's answer: the state that it knows, or an error.
type Found = Result<(TransactionState, Receipt), RequestError>;

impl Place {
    fn new(participant: Participant) -> Self {
        Self { participant, wait: Wait::Nothing, found: None }
    }
}

impl LookingUp {
    pub(crate) fn new(
        id: TransactionId,
        places: Vec<Participant>,
        home_slot: Option<Slot>,
        settle: Option<AbortCause>,
    ) -> Self {
        Self { id, places: places.into_iter().map(Place::new).collect(), home_slot, settle, last: None }
    }

    /// Returns the slot to send to a place. Later places are home groups that a prepared participant has named, and
    /// they keep the decision even if the slot has moved.
    fn slot_at(&self, place: usize) -> Option<Slot> {
        self.home_slot.filter(|_| place == 0)
    }

    fn operation(&self, place: usize) -> TransactionOperation {
        let id = self.id;
        match (self.settle, self.slot_at(place)) {
            (None, None) => TransactionOperation::LookUp(id),
            (None, Some(home_slot)) => TransactionOperation::LookUpBySlot { id, home_slot },
            (Some(cause), home_slot) => {
                TransactionOperation::Decide(Decide { id, fingerprint: None, cause, home_slot })
            }
        }
    }

    /// Combines the answers of all queried groups. Returns `None` while an answer is missing.
    ///
    /// The answer with the highest weight wins, for these reasons:
    /// - A commit is definitive, because only the home group records one.
    /// - A participant that has prepared the transaction reports which group is the home group. That home group's
    ///   answer then takes precedence.
    /// - An error outweighs an abort, because the group that failed may be the home group and may have a commit record.
    ///   An abort record alone proves nothing, because a group records an abort on request even if it is not the home
    ///   group.
    /// - `Invalid` means that the queried group is a participant but not the home group. It has the lowest weight,
    ///   because the home group is queried too.
    fn conclusion(&self) -> Option<Found> {
        let weight = |found: &Found| match found {
            Ok((TransactionState::Decided(Decision::Committed { .. }), _)) => 7,
            Ok((TransactionState::Promised { .. }, _)) => 6,
            Err(RequestError::Invalid { .. }) => 0,
            Err(_) => 5,
            // An abort with a retryable cause outweighs an abort for a failed condition. A failed condition counts only
            // if all reads of the transaction were valid, and the group that evaluated it checked only its own reads.
            // The home group's record may show that a read in another group was stale.
            Ok((TransactionState::Decided(Decision::Aborted(cause)), _)) if cause.is_worth_a_retry() => 4,
            Ok((TransactionState::Decided(Decision::Aborted(_)), _)) => 3,
            Ok((TransactionState::NotSeen, _)) => 2,
            Ok((TransactionState::Expired, _)) => 1,
        };
        let all: Option<Vec<_>> = self.places.iter().map(|place| place.found.as_ref()).collect();
        let most = all?.into_iter().max_by_key(|found| weight(found)).cloned()?;
        match most {
            Ok((promised @ TransactionState::Promised { home }, receipt)) => match self.found_at(home) {
                Some(Ok((TransactionState::NotSeen, receipt))) => Some(Ok((promised, receipt.clone()))),
                Some(word) => Some(word.clone()),
                None => Some(Ok((promised, receipt))),
            },
            other => Some(other),
        }
    }

    fn found_at(&self, participant: Participant) -> Option<&Found> {
        let place = self.places.iter().find(|place| place.participant == participant);
        place.and_then(|place| place.found.as_ref())
    }

    /// If `found` is a participant's `Promised` answer, adds the reported home group to `places` and returns its index.
    /// Returns `None` for other answers, or if that group is already in `places`.
    fn follow(&mut self, found: &Found) -> Option<usize> {
        let Ok((TransactionState::Promised { home }, _)) = found else {
            return None;
        };
        if self.places.iter().any(|place| place.participant == *home) {
            return None;
        }
        self.places.push(Place::new(*home));
        Some(self.places.len() - 1)
    }
}

impl TwoPhase {
    pub(crate) fn begin_look_up(&mut self, request: RequestId, looking: LookingUp) {
        let places = looking.places.len();
        let fits = places == 1 || (places > 1 && looking.settle.is_none());
        self.look_ups.insert(request, looking);
        if !fits {
            let reason = "a lookup needs at least 1 group, and exactly 1 group if it aborts the transaction".into();
            self.end_look_up(request, Err(RequestError::Invalid { reason }));
            return;
        }
        for place in 0..places {
            self.call_place(request, place);
        }
    }

    pub(crate) fn call_place(&mut self, request: RequestId, place: usize) {
        let Some(deadline) = self.requests.get(&request).map(|known| known.deadline) else {
            return;
        };
        let Some(looking) = self.look_ups.get(&request) else {
            return;
        };
        let Some(to) = looking.places.get(place).map(|place| place.participant) else {
            return;
        };
        let operation = looking.operation(place);
        let call = self.call(to, operation, deadline, PendingCall::LookUp(request, place));
        self.wait_for_place(request, place, Wait::Answer(call));
    }

    fn wait_for_place(&mut self, request: RequestId, place: usize, wait: Wait) {
        let looking = self.look_ups.get_mut(&request);
        if let Some(place) = looking.and_then(|looking| looking.places.get_mut(place)) {
            place.wait = wait;
        }
    }

    pub(crate) fn place_answered(&mut self, request: RequestId, place: usize, result: StepResult) {
        self.wait_for_place(request, place, Wait::Nothing);
        let found = match result {
            Ok((TransactionAnswer::State(state), receipt)) => Ok((state, receipt)),
            Ok((TransactionAnswer::Decision(decision), receipt)) => Ok((state_of(decision), receipt)),
            Ok(_) => Err(unexpected_response()),
            Err(error) => Err(error),
        };
        match found {
            // A commit is definitive, because only the home group records one. End the lookup without waiting for other
            // groups.
            Ok((state @ TransactionState::Decided(Decision::Committed { .. }), receipt)) => {
                self.end_look_up(request, Ok(Reply::State { state, receipt }));
            }
            Err(error) if !is_final(&error) => self.call_place_again(request, place, error),
            found => self.place_is_done(request, place, found),
        }
    }

    fn call_place_again(&mut self, request: RequestId, place: usize, error: RequestError) {
        let at = self.now + self.options.pause;
        if let Some(looking) = self.look_ups.get_mut(&request) {
            keep_reason(&mut looking.last, error);
            self.timers.set(at, Timer::LookUp(request, place));
            self.wait_for_place(request, place, Wait::Until(at));
        }
    }

    fn place_is_done(&mut self, request: RequestId, place: usize, found: Found) {
        let Some(looking) = self.look_ups.get_mut(&request) else {
            return;
        };
        if let (Some(_), Ok((_, receipt))) = (looking.slot_at(place), &found) {
            looking.places[place].participant.group = receipt.group;
        }
        let home = looking.follow(&found);
        if let Some(place) = looking.places.get_mut(place) {
            place.found = Some(found);
        }
        if let Some(home) = home {
            self.call_place(request, home);
            return;
        }
        if let Some(conclusion) = looking.conclusion() {
            let result = conclusion.map(|(state, receipt)| Reply::State { state, receipt });
            self.end_look_up(request, result);
        }
    }

    /// Fails a lookup that has reached its deadline. If the lookup requested an abort, the error is `Unknown`.
    pub(crate) fn fail_look_up(&mut self, request: RequestId) {
        let Some(looking) = self.look_ups.get(&request) else {
            return;
        };
        let error = match (looking.settle, looking.last.clone()) {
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
        self.reply(request, result);
    }

    pub(crate) fn drop_look_up(&mut self, request: RequestId) {
        let Some(looking) = self.look_ups.remove(&request) else {
            return;
        };
        for (place, asked) in looking.places.iter().enumerate() {
            match asked.wait {
                Wait::Nothing => {}
                Wait::Answer(call) => {
                    self.pending_calls.remove(&call);
                }
                Wait::Until(at) => self.timers.clear(at, Timer::LookUp(request, place)),
            }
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
