//! Multi-group reads, read-only transactions, and validation of a transaction's reads after a failed condition.
//!
//! These operations take no locks. The first round reads the values. The second round begins after the last response of
//! the first. It asks every group whether the versions are unchanged and the keys carry no intents. If so, all values
//! were current at the moment when the second round began.
//!
//! If a value has changed, a read request starts over, and a commit request is aborted. If the validation finds an
//! intent, [`intents`] resolves it and repeats the validation. The first round of [`ranges`] can take several pages.
//!
//! An *intent* is a prepared write of a transaction. A read has one *part* for each group, and `index` selects a part.
//! A read *starves* if its validation fails too often. It is then aborted, so that its caller can take read locks.

mod intents;
mod ranges;

use crate::context::Context;
use crate::contract::{
    CallId, Ending, Observation, Phase, Plan, PlannedPart, PlannedRange, PlannedRead, Reply, RequestId,
};
use crate::outbox::PendingCall;
use crate::responses::{GroupResponse, is_final, record_retry_reason, unexpected_response};
use crate::timers::{Timer, Wait};
use bytes::Bytes;
use fulcrum_cluster::key::LimitError;
use fulcrum_types::{
    AbortCause, GroupId, LogPosition, Mono, Observations, Participant, RangeCheck, ReadCheck, Receipt, RequestError,
    Reservation, Tally, TransactionAnswer, TransactionId, TransactionOperation, Validation,
};
use ranges::RangeMerge;
use std::collections::{BTreeMap, BTreeSet};

/// A request ends as `Aborted` after this many failed validations, so that its caller can lock the keys.
const FAILED_VALIDATIONS_MAX: u32 = 4;

/// A read in flight.
#[derive(Clone, Debug)]
pub(crate) struct MultiGroupRead {
    id: TransactionId,
    purpose: ReadGoal,
    pub(crate) parts: Vec<ReadPart>,
    /// The ranges whose first round is incomplete, by their numbers.
    ranges: BTreeMap<usize, RangeMerge>,
    /// How many times the read has restarted.
    restarts: u32,
    began: Mono,
    /// When the second round began.
    validation_began: Mono,
    /// The group whose final error ends the read.
    refused_by: Option<GroupId>,
}

/// What the client wants to know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReadGoal {
    /// Values. With `consistent`, they must come from one consistent snapshot.
    Values { consistent: bool },
    /// Whether the client's earlier reads form one consistent snapshot.
    Validity,
    /// Whether the transaction's reads were still valid when one of its conditions failed. The client receives the
    /// failed condition as the outcome only if the reads were valid.
    FailedCondition(Box<FailedCondition>),
}

/// A failed condition or an impossible increment of a transaction that also read in other groups. Those reads are not
/// validated yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FailedCondition {
    /// The response for the client if validation finds that all reads are still valid.
    pub(crate) reply: Result<Reply, RequestError>,
    /// Number of groups in the transaction.
    pub(crate) participants: usize,
}

/// The two rounds of a consistent read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Round {
    #[default]
    Read,
    Validate,
}

/// The state of a read in one group.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadPart {
    participant: Participant,
    seen: Option<LogPosition>,
    keys: Vec<Bytes>,
    ranges: Vec<PlannedRange>,
    /// The pages of `ranges` that the current call asks for.
    pages: Vec<PlannedRange>,
    /// How many responses the group has given in the first round. Only the first one has the values of `keys`.
    responses: u32,
    reservation: Option<Box<Reservation>>,
    may_be_local: bool,
    /// The versions that the second round checks.
    checks: Vec<ReadCheck>,
    range_checks: Vec<RangeCheck>,
    values: Observations,
    receipt: Option<Receipt>,
    round: Round,
    /// Whether the group has completed that round.
    pub(crate) is_done: bool,
    pub(crate) wait: Wait,
    /// What keeps the group from completing the round. The client receives it if the deadline passes.
    obstacle: Option<RequestError>,
    /// Size of the values of `keys`.
    bytes: usize,

    // The intents that block the validation.
    /// Calls in flight to look up and resolve intents on these keys.
    pub(crate) intent_calls: BTreeSet<CallId>,
    /// The votes that those calls have found.
    tallies: BTreeMap<TransactionId, Tally>,
    /// Whether an intent on these keys belongs to a transaction whose decision is not known yet.
    has_undecided_intent: bool,
    /// The oldest transaction whose intent the last validation found.
    last_blocker: Option<TransactionId>,
    /// How often `last_blocker` has become another transaction. A hot key can have a new intent in each validation.
    blocker_count: u32,
}

impl MultiGroupRead {
    pub(crate) fn of_values(id: TransactionId, parts: Vec<PlannedRead>, consistent: bool, now: Mono) -> Self {
        let part = |read: PlannedRead| ReadPart {
            participant: read.participant,
            seen: read.seen,
            keys: read.keys,
            ranges: read.ranges,
            reservation: read.reservation,
            may_be_local: read.may_be_local,
            ..ReadPart::default()
        };
        let parts = parts.into_iter().map(part).collect();
        Self::new(id, ReadGoal::Values { consistent }, parts, now)
    }

    pub(crate) fn of_commit(plan: Plan, now: Mono) -> Self {
        let parts = plan.parts.into_iter().map(ReadPart::validating).collect();
        Self::new(plan.id, ReadGoal::Validity, parts, now)
    }

    /// Creates the validation of a transaction's reads after its condition failed in another group. Versions never
    /// recur, so a read that is valid now was also valid when the condition failed.
    pub(crate) fn of_failed_condition(
        id: TransactionId,
        failed: FailedCondition,
        reads: Vec<PlannedPart>,
        began: Mono,
        now: Mono,
    ) -> Self {
        let parts = reads.into_iter().map(ReadPart::validating).collect();
        let read = Self::new(id, ReadGoal::FailedCondition(Box::new(failed)), parts, now);
        Self { began, ..read }
    }

    fn new(id: TransactionId, purpose: ReadGoal, parts: Vec<ReadPart>, now: Mono) -> Self {
        Self {
            id,
            purpose,
            parts,
            ranges: BTreeMap::new(),
            restarts: 0,
            began: now,
            validation_began: now,
            refused_by: None,
        }
    }

    fn begin_round(&mut self, round: Round, bytes_max: usize) {
        for part in &mut self.parts {
            part.begin_round(round);
        }
        if round == Round::Read {
            self.begin_ranges();
            self.plan_pages(bytes_max);
        }
    }

    /// The size of the values of all keys that are known so far.
    fn key_bytes(&self) -> usize {
        self.parts.iter().map(|part| part.bytes).sum()
    }

    /// Returns whether one more failed validation of a part reaches the limit.
    fn is_starving(&self, part: usize) -> bool {
        let failures = self.restarts + self.parts[part].blocker_count + 1;
        failures >= FAILED_VALIDATIONS_MAX
    }

    /// Takes the response of a read that has completed its last round.
    fn take_response(&mut self) -> Result<Reply, RequestError> {
        let receipts = self.parts.iter_mut().filter_map(|part| part.receipt.take()).collect();
        match &self.purpose {
            ReadGoal::Values { .. } => {
                let parts = self.parts.iter_mut().map(|part| std::mem::take(&mut part.values)).collect();
                Ok(Reply::Values { parts, receipts })
            }
            ReadGoal::Validity => Ok(Reply::Committed { parts: Vec::new(), receipts, rounds: 0 }),
            ReadGoal::FailedCondition(failed) => failed.reply.clone(),
        }
    }

    /// Stops all calls and timers of the read.
    fn cancel_waits(&mut self, request: RequestId, context: &mut Context) {
        for (index, part) in self.parts.iter_mut().enumerate() {
            for call in std::mem::take(&mut part.intent_calls) {
                context.outbox.end_call(call);
            }
            context.cancel(&mut part.wait, Timer::Read(request, index));
        }
    }

    /// Returns whether the read needs no second round. This holds if consistency was not requested, or if a single
    /// group answered in one response, without finding intents.
    fn needs_one_round(&self) -> bool {
        match (&self.purpose, self.parts.as_slice()) {
            (ReadGoal::Values { consistent: false }, _) => true,
            (ReadGoal::Values { .. }, [only]) => !only.values.met_intents && only.responses == 1,
            _ => false,
        }
    }
}

impl ReadPart {
    /// Creates a part that begins with the second round.
    fn validating(planned: PlannedPart) -> Self {
        let PlannedPart { participant, seen, part, may_be_local, .. } = planned;
        Self {
            participant,
            seen,
            may_be_local,
            checks: part.reads,
            range_checks: part.ranges,
            round: Round::Validate,
            ..Self::default()
        }
    }

    fn operation(&self, begun_at_ms: u64) -> TransactionOperation {
        if self.round == Round::Validate {
            TransactionOperation::Validate {
                begun_at_ms,
                reads: self.checks.clone(),
                ranges: self.range_checks.clone(),
                is_local: self.may_be_local,
            }
        } else {
            TransactionOperation::Read {
                begun_at_ms,
                seen: self.seen,
                keys: self.unread_keys().to_vec(),
                ranges: self.pages.iter().map(|page| page.query.clone()).collect(),
                reservation: if self.responses == 0 { self.reservation.clone() } else { None },
                is_local: self.may_be_local,
            }
        }
    }

    fn unread_keys(&self) -> &[Bytes] {
        if self.responses == 0 { &self.keys } else { &[] }
    }

    /// Returns whether the part waits for values, and these have one result for each key and range.
    fn expects(&self, values: &Observations) -> bool {
        self.round == Round::Read
            && values.observed.len() == self.unread_keys().len()
            && values.ranges.len() == self.pages.len()
    }

    /// Records a response of the first round, without its pages.
    fn record_values(&mut self, values: Observations, receipt: Receipt) {
        if self.responses == 0 {
            self.bytes =
                values.observed.iter().flat_map(|observed| &observed.value).map(|found| found.value.len()).sum();
            self.values = values;
        }
        self.responses += 1;
        self.receipt = Some(receipt);
        self.is_done = true;
    }

    /// The first round forgets earlier values. The second derives its checks from them.
    fn begin_round(&mut self, round: Round) {
        self.round = round;
        self.is_done = false;
        self.obstacle = None;
        if round == Round::Read {
            self.responses = 0;
            self.bytes = 0;
            return;
        }

        let Observations { observed, ranges, .. } = &self.values;
        self.checks = self.keys.iter().zip(observed).map(|(key, seen)| seen.check(key.clone())).collect();
        self.range_checks = self.ranges.iter().zip(ranges).map(|(whole, seen)| seen.check(whole.query.slots)).collect();
    }
}

/// Runs the reads. It cannot reach the transactions.
pub(crate) struct Reader<'a> {
    pub(crate) reads: &'a mut BTreeMap<RequestId, MultiGroupRead>,
    pub(crate) context: &'a mut Context,
}

impl Reader<'_> {
    pub(crate) fn begin_read(&mut self, request: RequestId, mut read: MultiGroupRead) {
        if matches!(read.purpose, ReadGoal::Values { .. }) {
            read.begin_round(Round::Read, self.context.options.read_bytes_max);
        }
        self.reads.insert(request, read);
        self.call_all_parts(request);
        self.end_round_if_complete(request);
    }

    fn call_all_parts(&mut self, request: RequestId) {
        let parts = self.reads.get(&request).map_or(0, |read| read.parts.len());
        for part in 0..parts {
            self.call_read(request, part);
        }
    }

    /// Sends a group the call of the current round.
    pub(crate) fn call_read(&mut self, request: RequestId, index: usize) {
        let Some(deadline) = self.context.deadline_of(request) else { return };
        let Some(read) = self.reads.get_mut(&request) else { return };
        let part = &mut read.parts[index];
        let operation = part.operation(read.id.begun_at_ms);
        let call = self.context.outbox.call(part.participant, operation, deadline, PendingCall::Read(request, index));
        part.wait = Wait::Answer(call);
    }

    /// Handles a group's response to the call of the current round.
    pub(crate) fn on_read_response(&mut self, request: RequestId, index: usize, result: GroupResponse) {
        let Some(read) = self.reads.get_mut(&request) else { return };
        let part = &mut read.parts[index];
        part.wait = Wait::Nothing;

        // The answer must fit the round. Anything else is retried, unless its error is final.
        match result {
            Ok((TransactionAnswer::Observations(mut values), receipt)) if part.expects(&values) => {
                let pages = std::mem::take(&mut values.ranges);
                part.record_values(values, receipt);
                read.add_pages(index, pages, self.context.options.read_bytes_max);
                self.continue_first_round(request);
            }
            Ok((TransactionAnswer::Validation(validation), receipt)) if part.round == Round::Validate => {
                match validation {
                    Validation::Valid => {
                        part.receipt.get_or_insert(receipt);
                        part.is_done = true;
                        self.end_round_if_complete(request);
                    }
                    Validation::Invalidated { read } => {
                        let cause = AbortCause::ReadInvalidated { group: part.participant.group, read };
                        self.on_invalidated(request, index, cause);
                    }
                    Validation::Intents(intents) => self.on_intents(request, index, intents),
                }
            }
            Ok(_) => self.retry_read(request, index, unexpected_response()),
            Err(error) if is_final(&error) => {
                read.refused_by = Some(part.participant.group);
                self.end_read(request, Err(error));
            }
            Err(error) => self.retry_read(request, index, error),
        }
    }

    fn retry_read(&mut self, request: RequestId, index: usize, error: RequestError) {
        let Some(read) = self.reads.get_mut(&request) else { return };
        record_retry_reason(&mut read.parts[index].obstacle, error);
        read.parts[index].wait = self.context.retry_later(Timer::Read(request, index));
    }

    /// Answers the client or begins the second round, once all groups have completed the current one.
    fn end_round_if_complete(&mut self, request: RequestId) {
        let Some(read) = self.reads.get_mut(&request) else { return };
        if !read.parts.iter().all(|part| part.is_done) {
            return;
        }

        let is_validated = read.parts.iter().all(|part| part.round == Round::Validate);
        if is_validated {
            let took = self.context.now.since(read.validation_began);
            self.context.outbox.observe(Observation::Passed { phase: Phase::Validate, took });
        }

        // The last round answers the client. Otherwise the validation begins.
        if is_validated || read.needs_one_round() {
            let response = read.take_response();
            self.end_read(request, response);
        } else {
            read.validation_began = self.context.now;
            read.begin_round(Round::Validate, self.context.options.read_bytes_max);
            self.call_all_parts(request);
        }
    }

    /// Asks for the next pages once all groups have answered, or ends the first round. Ends a read that is too large.
    fn continue_first_round(&mut self, request: RequestId) {
        let Some(read) = self.reads.get_mut(&request) else { return };
        let limit = self.context.options.read_bytes_max;

        // Waiting for all groups could gather 1 GiB. Smaller rows of other groups can still replace the known ones.
        if read.key_bytes() > limit || read.range_bytes() / 2 > limit {
            return self.refuse_read(request, LimitError::ReadTooLarge);
        }
        if !read.parts.iter().all(|part| part.is_done) {
            return;
        }

        read.plan_pages(limit);
        let unfinished = Vec::from_iter((0..read.parts.len()).filter(|index| !read.parts[*index].is_done));
        if !unfinished.is_empty() {
            return unfinished.into_iter().for_each(|index| self.call_read(request, index));
        }
        if read.key_bytes() + read.range_bytes() > limit {
            return self.refuse_read(request, LimitError::ReadTooLarge);
        }
        match read.finish_ranges() {
            Ok(()) => self.end_round_if_complete(request),
            Err(error) => self.refuse_read(request, error),
        }
    }

    fn refuse_read(&mut self, request: RequestId, error: LimitError) {
        self.end_read(request, Err(error.into()));
    }

    /// Handles a failed validation: a value has changed, so the reads do not form a consistent snapshot.
    fn on_invalidated(&mut self, request: RequestId, index: usize, cause: AbortCause) {
        let Some(read) = self.reads.get_mut(&request) else { return };
        let can_restart = matches!(read.purpose, ReadGoal::Values { .. });
        if !can_restart || read.is_starving(index) {
            return self.abort_read(request, cause);
        }

        // Start over with the first round. The first restart follows at once.
        read.restarts += 1;
        self.context.outbox.observe(Observation::ReadRestarted { times: read.restarts });
        read.cancel_waits(request, self.context);
        read.begin_round(Round::Read, self.context.options.read_bytes_max);
        if read.restarts == 1 {
            return self.call_all_parts(request);
        }

        // The pause keeps reads of frequently written keys from retrying in a tight loop.
        for (index, part) in read.parts.iter_mut().enumerate() {
            part.wait = self.context.retry_later(Timer::Read(request, index));
        }
    }

    fn abort_read(&mut self, request: RequestId, cause: AbortCause) {
        let Some(read) = self.reads.get(&request) else { return };
        self.end_read(request, Err(RequestError::Aborted { id: read.id, cause }));
    }

    /// Answers the client. If the request was a commit, this also reports the end of its transaction.
    fn end_read(&mut self, request: RequestId, mut result: Result<Reply, RequestError>) {
        let Some(mut read) = self.reads.remove(&request) else { return };
        read.cancel_waits(request, self.context);

        let id = read.id;
        let took = self.context.now.since(read.began);
        match &read.purpose {
            ReadGoal::Values { .. } => {}
            // The caller plans the commit again, so it has not ended.
            ReadGoal::Validity if matches!(result, Err(RequestError::WrongGroup { .. })) => {}
            ReadGoal::Validity => {
                self.context.outbox.observe(Observation::Ended {
                    id,
                    how: Ending::of(&result),
                    participants: read.parts.len(),
                    rounds: 0,
                    took,
                });
            }
            ReadGoal::FailedCondition(failed) => {
                result = end_of_failed_condition(id, result, read.refused_by);
                self.context.outbox.observe(Observation::Ended {
                    id,
                    how: Ending::of(&result),
                    participants: failed.participants,
                    rounds: 1,
                    took,
                });
            }
        }
        self.context.reply(request, result);
    }

    /// Ends a read at its deadline. No locks need to be released.
    pub(crate) fn on_read_deadline(&mut self, request: RequestId) {
        let Some(read) = self.reads.get(&request) else { return };
        let mut obstacles = read.parts.iter().filter(|part| !part.is_done).filter_map(|part| part.obstacle.clone());
        let is_informative =
            |error: &RequestError| !matches!(error, RequestError::Unknown { .. } | RequestError::DeadlineExceeded);
        let error = obstacles.find(is_informative).unwrap_or(RequestError::DeadlineExceeded);
        self.end_read(request, Err(error));
    }

    /// Removes a cancelled read without a reply.
    pub(crate) fn drop_read(&mut self, request: RequestId) {
        if let Some(mut read) = self.reads.remove(&request) {
            read.cancel_waits(request, self.context);
        }
    }
}

/// Returns the client's result after a condition failed and the validation of the reads has ended. If the reads were
/// stale or could not be validated, the result is an abort error instead of the failed condition. The client can safely
/// retry, because the transaction is certainly aborted.
fn end_of_failed_condition(
    id: TransactionId,
    result: Result<Reply, RequestError>,
    refused_by: Option<GroupId>,
) -> Result<Reply, RequestError> {
    if let Ending::Aborted(_) = Ending::of(&result) {
        return result;
    }
    let cause = match result {
        Err(RequestError::OutcomeExpired) => AbortCause::Expired,
        _ => refused_by.map_or(AbortCause::OutOfTime, |group| AbortCause::NotPrepared { group }),
    };
    Err(RequestError::aborted(id, cause))
}
