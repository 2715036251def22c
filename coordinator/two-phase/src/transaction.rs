//! The state of a transaction that is being committed.
//!
//! A transaction has one *part* for each participating group. The last yes vote commits it. The usual changes of the
//! [`Stage`] are:
//!
//! | from | event | to |
//! | --- | --- | --- |
//! | `Preparing` | the home group votes last, and all other participants have voted yes | `Deciding` |
//! | `Preparing`, `Deciding` | a vote has timed out, or shows that a decision may already exist | `Closing` |
//! | any | all participants have voted yes, one has voted no, or the home group has reported the decision | `Resolving` |
//!
//! This file derives calls and responses from the state. `votes`, `home` and `resolve` change it.

use crate::contract::{Plan, PlannedPart, Reply, RequestId, Schedule, Shape};
use crate::timers::Wait;
use fulcrum_types::{
    AbortCause, CommittedPart, Fingerprint, GroupId, Mono, Part, Participant, PlanOutline, PrepareRequest, Receipt,
    RequestError, Slot, Tally, Transact, TransactionId, TransactionOperation, TransactionState, Verdict, Version,
};
use std::collections::{BTreeMap, BTreeSet};

/// A transaction in flight.
#[derive(Clone, Debug)]
pub(crate) struct Transaction {
    /// The transaction's plan. The coordinator frees the reads, conditions and writes in it when vote collection ends.
    pub(crate) plan: Plan,
    /// Whether the plan has a single part, so that the vote of its group is the decision.
    one_group: bool,
    pub(crate) began: Mono,
    pub(crate) stage: Stage,
    /// When the current stage began.
    pub(crate) stage_began: Mono,

    // The clients.
    /// Requests that wait for the outcome.
    pub(crate) callers: BTreeSet<RequestId>,
    /// Whether `Observation::Ended` was emitted for this transaction. Also set if the waiting requests were handed to a
    /// read validation, which emits the observation instead.
    pub(crate) is_end_reported: bool,

    // The votes.
    /// When the collection of votes ends.
    pub(crate) votes_until: Mono,
    /// The votes, one for each part of the plan.
    pub(crate) votes: Vec<VoteState>,

    // The decision.
    /// The votes that `Closing` has found.
    pub(crate) tally: Option<Box<Tally>>,
    /// The `Close` calls in flight, or the times of their next retries.
    pub(crate) closes: BTreeMap<Participant, Wait>,
    /// The last error of a `Close` that a retry will not end soon. It explains an unknown outcome.
    pub(crate) close_error: Option<RequestError>,
    /// Proof that this attempt can no longer commit, if there is any.
    pub(crate) evidence: Option<Evidence>,
    /// The response to the clients, once it is known.
    pub(crate) outcome: Option<Outcome>,
    /// The newest receipt of each group. Together, the receipts of all parts cover all writes.
    pub(crate) receipts: BTreeMap<Participant, Receipt>,
    /// Replication rounds that the response has waited for.
    pub(crate) rounds: u32,

    // The notification of the participants.
    /// The decision to send to the participants. `unresolved` lists the participants that have not confirmed it.
    pub(crate) verdict: Option<Verdict>,
    pub(crate) unresolved: BTreeSet<Participant>,
    /// The groups that get a `Forget` once all participants have applied the commit.
    pub(crate) keepers: Vec<Participant>,
    /// When the coordinator abandons the transaction and lets its groups finish it.
    pub(crate) abandon_at: Option<Mono>,
}

/// The state of one participant's vote.
#[derive(Clone, Debug, Default)]
pub(crate) struct VoteState {
    /// The version of the participant's writes, once it has voted yes.
    pub(crate) yes: Option<Version>,
    pub(crate) wait: Wait,
    /// Whether an earlier call for this vote had an unknown outcome. If so, the participant may have prepared.
    pub(crate) may_have_prepared: bool,
    /// The latest error.
    pub(crate) last_error: Option<RequestError>,
}

/// The stage of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Collects votes, or waits for the decision of a one-group transaction.
    Preparing,
    /// Waits for the home group's vote, which is the decision. All other participants have voted yes.
    Deciding,
    /// Closes the missing votes, which aborts the transaction unless it has committed.
    Closing {
        cause: AbortCause,
        /// The error to return to the client after the abort is recorded. If `None`, the client receives the recorded
        /// abort cause.
        error: Option<RequestError>,
    },
    /// Decided. The participants are being notified.
    Resolving,
}

/// Proof that an attempt cannot commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// A participant durably refused the attempt, so no coordinator can collect all votes.
    NoVote,
    /// The home group has no record and will never create one, because the transaction is too old (30 s). Participants
    /// can release their locks. The client is not told "aborted", because an earlier request may have committed the
    /// attempt and the home group may since have deleted that record.
    PastMaxAge,
    /// The home group has recorded the commit of another transaction with this id.
    OtherCommitted,
}

/// The response to the clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Committed. The coordinator responds only once it has a receipt from every participant.
    Committed(Vec<CommittedPart>),
    /// Aborted, with the receipt that proves it.
    Aborted { cause: AbortCause, receipt: Receipt },
    /// An error.
    Rejected(RequestError),
}

impl Transaction {
    pub(crate) fn new(mut plan: Plan, now: Mono, votes_until: Mono) -> Self {
        if plan.schedule == Schedule::Parallel && !plan.allows_parallel() {
            plan.schedule = Schedule::HomeLast;
        }
        let votes = plan.parts.iter().map(|_| VoteState::default()).collect();
        Self {
            one_group: plan.shape() == Shape::OneGroup,
            plan,
            began: now,
            callers: BTreeSet::new(),
            votes_until,
            votes,
            stage: Stage::Preparing,
            stage_began: now,
            tally: None,
            closes: BTreeMap::new(),
            close_error: None,
            evidence: None,
            outcome: None,
            receipts: BTreeMap::new(),
            rounds: 1,
            verdict: None,
            unresolved: BTreeSet::new(),
            keepers: Vec::new(),
            abandon_at: None,
            is_end_reported: false,
        }
    }

    pub(crate) fn is_of_one_group(&self) -> bool {
        self.one_group
    }

    /// Frees the contents of the plan's parts. They may be large, and the coordinator keeps the transaction until all
    /// participants have resolved it.
    pub(crate) fn drop_parts(&mut self) {
        for planned in &mut self.plan.parts {
            planned.part = Part::default();
        }
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        self.plan.fingerprint
    }

    pub(crate) fn participants(&self) -> impl Iterator<Item = Participant> + '_ {
        self.plan.parts.iter().map(|planned| planned.participant)
    }

    /// Returns whether a participant must still confirm this verdict.
    pub(crate) fn awaits_resolve(&self, participant: Participant, verdict: &Verdict) -> bool {
        self.verdict.as_ref() == Some(verdict) && self.unresolved.contains(&participant)
    }

    /// Returns whether the coordinator still waits for votes.
    pub(crate) fn collects_votes(&self) -> bool {
        matches!(self.stage, Stage::Preparing | Stage::Deciding)
    }

    pub(crate) fn is_undecided(&self) -> bool {
        self.outcome.is_none()
    }

    /// Returns the call that requests a participant's vote. Returns `None` if it votes last, and another vote is
    /// missing.
    pub(crate) fn vote_operation(&self, part: usize) -> Option<(Participant, TransactionOperation)> {
        let votes_last = self.last_part() == Some(part);
        let Plan { id, priority, fingerprint, home, .. } = self.plan;
        let PlannedPart { participant, seen, part, is_limited, .. } = self.plan.parts.get(part)?.clone();
        if self.is_of_one_group() {
            let request = Transact { id, priority, fingerprint, seen, part };
            return Some((participant, TransactionOperation::Transact(Box::new(request))));
        }

        // The last request carries the other votes, so that its own vote is the decision.
        let votes = if votes_last { self.yes_votes_except(Some(home))? } else { Vec::new() };
        let participants = self.participants().collect();
        let request = PrepareRequest { id, priority, fingerprint, home, participants, seen, votes, part, is_limited };
        Some((participant, TransactionOperation::Prepare(Box::new(request))))
    }

    /// Begins a tally with the yes votes that have arrived.
    pub(crate) fn tally_of_votes(&self) -> Tally {
        let Plan { fingerprint, home, .. } = self.plan;
        let plan = Box::new(PlanOutline { fingerprint, home, participants: self.participants().collect() });
        let mut tally = None;
        let votes =
            self.participants().zip(&self.votes).filter_map(|(group, vote_state)| Some((group, vote_state.yes?)));

        // With more participants, the home group is never prepared, so its answer is enough.
        for (group, version) in votes.take(PrepareRequest::PARALLEL_MAX) {
            let state = TransactionState::Prepared { plan: plan.clone(), version };
            tally.get_or_insert_with(|| Tally::new(group, Some(fingerprint))).count(group, state);
        }
        tally.unwrap_or_else(|| Tally::new(home, Some(fingerprint)))
    }

    /// Returns the slot whose owner must be closed first. Returns `None` once a participant has prepared this plan.
    /// That participant rejects every other plan, so only this plan's groups can decide, even after a split.
    pub(crate) fn home_slot(&self) -> Option<Slot> {
        if self.holds_locks() { None } else { self.plan.home_slot }
    }

    /// Returns whether a participant is known to have prepared this plan.
    pub(crate) fn holds_locks(&self) -> bool {
        self.votes.iter().any(|vote_state| vote_state.yes.is_some())
    }

    /// Returns the group that gave `receipt` for the decision. After a split, it can differ from the home group.
    pub(crate) fn decided_by(&self, receipt: &Receipt) -> Participant {
        let home = self.plan.home;
        if self.plan.home_slot.is_none() {
            return home;
        }
        let planned = self.participants().find(|participant| participant.group == receipt.group);
        planned.unwrap_or(Participant::new(home.keyspace, receipt.group))
    }

    /// Returns whether the coordinator notifies this participant of a commit. It skips groups that only the plan of
    /// another map names. The original home group notifies those.
    pub(crate) fn notifies(&self, participant: Participant) -> bool {
        self.plan.home_slot.is_none() || self.participants().any(|planned| planned == participant)
    }

    /// Returns the index of the home group's part, if it votes after the others.
    pub(crate) fn last_part(&self) -> Option<usize> {
        if self.is_of_one_group() || self.plan.schedule == Schedule::Parallel {
            return None;
        }
        self.participants().position(|participant| participant == self.plan.home)
    }

    /// Returns the yes votes of all participants except `omitted`, or `None` if one is missing.
    pub(crate) fn yes_votes_except(&self, omitted: Option<Participant>) -> Option<Vec<CommittedPart>> {
        let votes = self.participants().zip(&self.votes).filter(|(participant, _)| Some(*participant) != omitted);
        votes.map(|(participant, vote_state)| Some(CommittedPart::new(participant, vote_state.yes?))).collect()
    }

    /// Returns whether all participants have voted yes, except one that votes last.
    pub(crate) fn has_first_votes(&self) -> bool {
        let last = self.last_part();
        self.votes.iter().enumerate().all(|(part, vote_state)| last == Some(part) || vote_state.yes.is_some())
    }

    /// Returns the transaction's reads outside `group`. If that group has found a failed condition or an impossible
    /// increment, these reads still need validation, because the group checked only its own.
    pub(crate) fn reads_outside(&self, group: GroupId) -> Vec<PlannedPart> {
        let others = self.plan.parts.iter().filter(|planned| planned.participant.group != group);
        others.filter(|planned| !planned.part.reads.is_empty() || !planned.part.ranges.is_empty()).cloned().collect()
    }

    /// Returns the abort cause to use when the home group holds another transaction with the same id.
    pub(crate) fn id_conflict_cause(&self) -> AbortCause {
        AbortCause::NotPrepared { group: self.plan.home.group }
    }

    /// Returns the abort cause that names the group of a part.
    pub(crate) fn not_prepared(&self, part: usize) -> AbortCause {
        AbortCause::NotPrepared { group: self.plan.parts[part].participant.group }
    }

    /// Returns the abort cause when the time for votes runs out. The cause names the first participant without a yes
    /// vote. It names the home group only if all other participants voted yes, because it may vote last.
    pub(crate) fn vote_timeout_cause(&self) -> AbortCause {
        let is_home = |planned: &PlannedPart| planned.participant == self.plan.home;
        let missing = self.plan.parts.iter().zip(&self.votes).filter(|(_, vote_state)| vote_state.yes.is_none());
        match missing.min_by_key(|(planned, _)| is_home(planned)) {
            Some((_, VoteState { last_error: Some(RequestError::Locked { by }), .. })) => {
                AbortCause::LockTimeout { by: *by }
            }
            Some((planned, _)) => AbortCause::NotPrepared { group: planned.participant.group },
            None => AbortCause::OutOfTime,
        }
    }

    /// Returns the response for the client, or `None` while the outcome or a receipt is missing.
    pub(crate) fn response(&self) -> Option<Result<Reply, RequestError>> {
        match self.outcome.as_ref()? {
            Outcome::Committed(parts) => self.commit_reply(parts).map(Ok),
            Outcome::Aborted { cause, receipt } => Some(abort_response(self.plan.id, *cause, receipt)),
            Outcome::Rejected(error) => Some(Err(error.clone())),
        }
    }

    /// Builds the reply to a commit. Returns `None` while the receipt of a notified participant is missing.
    fn commit_reply(&self, parts: &[CommittedPart]) -> Option<Reply> {
        let mut receipts = Vec::new();
        for part in parts.iter().filter(|part| self.notifies(part.participant)) {
            receipts.push(self.receipts.get(&part.participant)?.clone());
        }

        // After splits, the plan may name none of the groups that have committed.
        if receipts.is_empty() {
            receipts.extend(self.receipts.values().cloned());
        }
        Some(Reply::Committed { parts: parts.to_vec(), receipts, rounds: self.rounds })
    }
}

/// Converts an abort to a response. A failed condition becomes a normal reply. Every other cause becomes an error.
pub(crate) fn abort_response(id: TransactionId, cause: AbortCause, receipt: &Receipt) -> Result<Reply, RequestError> {
    match cause {
        AbortCause::ConditionFailed { group, condition, current } => {
            Ok(Reply::ConditionFailed { group, condition, current, receipts: vec![receipt.clone()] })
        }
        cause => Err(RequestError::aborted(id, cause)),
    }
}
