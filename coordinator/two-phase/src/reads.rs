//! Multi-group reads, read-only transactions, and validation of a transaction's reads after a failed condition.
//!
//! These operations take no locks. The first round reads the values. The second round begins after the last response of
//! the first. It asks every group whether the versions are unchanged and the keys carry no intents. If so, all values
//! were current at the moment when the second round began.
//!
//! If the validation finds an intent, the coordinator looks up the intent's transaction at its home group and resolves
//! the intent. If that transaction is undecided, the coordinator pauses instead. In both cases, it then repeats the
//! validation. If a value has changed, a read request starts over, and a commit request is aborted.

use crate::contract::{CallId, Ended, Observation, Phase, Plan, PlannedPart, PlannedRead, Reply, RequestId};
use crate::core::{PendingCall, StepResult, TwoPhase, is_final, keep_reason, unexpected_response};
use crate::timers::{Timer, Wait};
use bytes::Bytes;
use fulcrum_types::{
    AbortCause, Decision, IntentSeen, LogPosition, Mono, Observations, Participant, RangeCheck, RangeQuery, ReadCheck,
    Receipt, RequestError, Resolution, TransactionAnswer, TransactionId, TransactionOperation, TransactionState,
    Validation, Verdict,
};
use std::collections::BTreeSet;

/// A read in flight.
#[derive(Clone, Debug)]
pub(crate) struct MultiGroupRead {
    pub(crate) id: TransactionId,
    pub(crate) wanted: Wanted,
    pub(crate) parts: Vec<ReadPart>,
    /// How many times the read has restarted.
    times: u32,
    began: Mono,
    /// When the second round began.
    validating: Mono,
    /// The latest reason for a retry. The client receives it if the deadline passes.
    last: Option<RequestError>,
}

/// What the client wants to know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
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

/// The state of a read in one group.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadPart {
    participant: Participant,
    seen: Option<LogPosition>,
    keys: Vec<Bytes>,
    ranges: Vec<RangeQuery>,
    /// The versions that the second round checks.
    checks: Vec<ReadCheck>,
    range_checks: Vec<RangeCheck>,
    values: Observations,
    receipt: Option<Receipt>,
    second: bool,
    pub(crate) done: bool,
    pub(crate) wait: Wait,
    /// Calls in flight to look up and resolve intents on these keys.
    pub(crate) clearing: BTreeSet<CallId>,
    /// Whether an intent on these keys belongs to a transaction whose decision is not known yet.
    undecided: bool,
    /// The oldest transaction whose intent the last validation found.
    last_intent: Option<TransactionId>,
    /// How many validations have found another such transaction. A hot key can have a new intent each time.
    new_intents: u32,
    /// Size of `values`.
    bytes: usize,
}

impl MultiGroupRead {
    pub(crate) fn of_values(id: TransactionId, parts: Vec<PlannedRead>, consistent: bool, now: Mono) -> Self {
        let part = |read: PlannedRead| ReadPart {
            participant: read.participant,
            seen: read.seen,
            keys: read.keys,
            ranges: read.ranges,
            ..ReadPart::default()
        };
        let parts = parts.into_iter().map(part).collect();
        Self::new(id, Wanted::Values { consistent }, parts, now)
    }

    pub(crate) fn of_commit(plan: Plan, now: Mono) -> Self {
        let parts = plan.parts.into_iter().map(ReadPart::validating).collect();
        Self::new(plan.id, Wanted::Validity, parts, now)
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
        let read = Self::new(id, Wanted::FailedCondition(Box::new(failed)), parts, now);
        Self { began, ..read }
    }

    fn new(id: TransactionId, wanted: Wanted, parts: Vec<ReadPart>, now: Mono) -> Self {
        Self { id, wanted, parts, times: 0, began: now, validating: now, last: None }
    }

    /// Returns whether the read needs no second round. This holds if consistency was not requested, or if a single
    /// group answered without finding intents.
    fn needs_one_round(&self) -> bool {
        match (&self.wanted, self.parts.as_slice()) {
            (Wanted::Values { consistent: false }, _) => true,
            (Wanted::Values { .. }, [only]) => !only.values.met_intents,
            _ => false,
        }
    }
}

impl ReadPart {
    /// Creates a part that begins with the second round.
    fn validating(planned: PlannedPart) -> Self {
        let PlannedPart { participant, seen, part } = planned;
        Self { participant, seen, checks: part.reads, range_checks: part.ranges, second: true, ..Self::default() }
    }

    fn operation(&self, begun_at_ms: u64) -> TransactionOperation {
        if self.second {
            TransactionOperation::Validate {
                begun_at_ms,
                reads: self.checks.clone(),
                ranges: self.range_checks.clone(),
            }
        } else {
            TransactionOperation::Read {
                begun_at_ms,
                seen: self.seen,
                keys: self.keys.clone(),
                ranges: self.ranges.clone(),
            }
        }
    }

    fn take_values(&mut self, values: Observations, receipt: Receipt) {
        let check = |(key, seen): (&Bytes, &fulcrum_types::Observed)| seen.check(key.clone());
        self.checks = self.keys.iter().zip(&values.observed).map(check).collect();
        self.range_checks = values.ranges.iter().map(|range| range.check.clone()).collect();
        let found = values.observed.iter().flat_map(|observed| &observed.value).map(|found| found.value.len());
        let rows = values.ranges.iter().flat_map(|range| &range.rows).map(|(key, row)| key.len() + row.value.len());
        self.bytes = found.chain(rows).sum();
        self.values = values;
        self.receipt = Some(receipt);
        self.done = true;
    }
}

impl TwoPhase {
    pub(crate) fn begin_read(&mut self, request: RequestId, read: MultiGroupRead) {
        self.reads.insert(request, read);
        self.call_all(request);
        self.end_of_round(request);
    }

    fn call_all(&mut self, request: RequestId) {
        let parts = self.reads.get(&request).map_or(0, |read| read.parts.len());
        for part in 0..parts {
            self.call_read(request, part);
        }
    }

    /// Restarts the read after a pause, so that reads of frequently written keys do not retry in a tight loop.
    fn call_all_later(&mut self, request: RequestId) {
        let at = self.now + self.options.pause;
        let parts = self.reads.get_mut(&request).map(|read| &mut read.parts);
        for (part, asked) in parts.into_iter().flatten().enumerate() {
            asked.wait = Wait::Until(at);
            self.timers.set(at, Timer::Read(request, part));
        }
    }

    fn read_part(&mut self, request: RequestId, part: usize) -> Option<&mut ReadPart> {
        self.reads.get_mut(&request)?.parts.get_mut(part)
    }

    pub(crate) fn call_read(&mut self, request: RequestId, part: usize) {
        let Some(deadline) = self.requests.get(&request).map(|known| known.deadline) else {
            return;
        };
        let Some(read) = self.reads.get(&request) else {
            return;
        };
        let Some(asked) = read.parts.get(part) else { return };
        let (to, operation) = (asked.participant, asked.operation(read.id.begun_at_ms));
        let call = self.call(to, operation, deadline, PendingCall::Read(request, part));
        if let Some(asked) = self.read_part(request, part) {
            asked.wait = Wait::Answer(call);
        }
    }

    pub(crate) fn read_answered(&mut self, request: RequestId, part: usize, result: StepResult) {
        let Some(asked) = self.read_part(request, part) else {
            return;
        };
        asked.wait = Wait::Nothing;
        match result {
            Ok((TransactionAnswer::Observations(values), receipt))
                if !asked.second
                    && (values.observed.len(), values.ranges.len()) == (asked.keys.len(), asked.ranges.len()) =>
            {
                asked.take_values(values, receipt);
                self.end_if_too_large(request);
            }
            Ok((TransactionAnswer::Validation(Validation::Valid), receipt)) if asked.second => {
                asked.receipt.get_or_insert(receipt);
                asked.done = true;
            }
            Ok((TransactionAnswer::Validation(Validation::Invalidated { read }), _)) if asked.second => {
                let group = asked.participant.group;
                let cause = AbortCause::ReadInvalidated { group, read };
                let earlier = asked.new_intents;
                if !self.end_if_starving(request, earlier, cause) {
                    self.invalidated(request, cause);
                }
                return;
            }
            Ok((TransactionAnswer::Validation(Validation::Intents(intents)), _)) if asked.second => {
                let oldest = intents.first().map(|intent| intent.id);
                let new = oldest.filter(|id| asked.last_intent != Some(*id));
                let earlier = asked.new_intents;
                asked.last_intent = oldest;
                asked.new_intents += u32::from(new.is_some());
                if !new.is_some_and(|by| self.end_if_starving(request, earlier, AbortCause::LockTimeout { by })) {
                    self.clear_intents(request, part, intents);
                }
                return;
            }
            Ok(_) => self.read_again(request, part, unexpected_response()),
            Err(error) if is_final(&error) => {
                self.end_read(request, Err(error), Ended::Refused);
                return;
            }
            Err(error) => self.read_again(request, part, error),
        }
        self.end_of_round(request);
    }

    fn read_again(&mut self, request: RequestId, part: usize, why: RequestError) {
        let at = self.now + self.options.pause;
        let Some(read) = self.reads.get_mut(&request) else {
            return;
        };
        keep_reason(&mut read.last, why);
        if let Some(asked) = read.parts.get_mut(part) {
            asked.wait = Wait::Until(at);
            self.timers.set(at, Timer::Read(request, part));
        }
    }

    fn end_of_round(&mut self, request: RequestId) {
        let now = self.now;
        let Some(read) = self.reads.get_mut(&request) else {
            return;
        };
        if !read.parts.iter().all(|part| part.done) {
            return;
        }
        let second = read.parts.iter().all(|part| part.second);
        if second || read.needs_one_round() {
            if second {
                let took = now.since(read.validating);
                let phase = Phase::Validate;
                self.observe(Observation::Passed { phase, took });
            }
            self.read_is_done(request);
            return;
        }
        read.validating = now;
        for part in &mut read.parts {
            (part.second, part.done) = (true, false);
        }
        self.call_all(request);
    }

    fn read_is_done(&mut self, request: RequestId) {
        let Some(read) = self.reads.get_mut(&request) else {
            return;
        };
        let parts = read.parts.iter_mut();
        let found = parts.map(|part| (std::mem::take(&mut part.values), part.receipt.take()));
        let (values, receipts): (Vec<_>, Vec<_>) = found.unzip();
        let receipts = receipts.into_iter().flatten().collect();
        let reply = match &read.wanted {
            Wanted::FailedCondition(failed) => failed.reply.clone(),
            Wanted::Values { .. } => Ok(Reply::Values { parts: values, receipts }),
            Wanted::Validity => Ok(Reply::Committed { parts: Vec::new(), receipts, rounds: 0, as_planned: true }),
        };
        self.end_read(request, reply, Ended::Committed);
    }

    /// Ends a read whose values exceed the limit. Waiting for all groups could gather 1 GiB.
    fn end_if_too_large(&mut self, request: RequestId) {
        let most = self.options.read_bytes_max;
        let parts = self.reads.get(&request).into_iter().flat_map(|read| &read.parts);
        if parts.filter(|part| part.done).map(|part| part.bytes).sum::<usize>() > most {
            let reason = format!("the values exceed the limit of {most} bytes; read fewer keys or rows per request");
            self.end_read(request, Err(RequestError::Invalid { reason }), Ended::Refused);
        }
    }

    /// Handles a failed validation of a part that has found `new_intents` before. Ends the request at the limit, and
    /// returns whether it did.
    fn end_if_starving(&mut self, request: RequestId, new_intents: u32, cause: AbortCause) -> bool {
        let Some(read) = self.reads.get(&request) else {
            return false;
        };
        let id = read.id;
        let failures = read.times + new_intents + 1;
        let is_starving = self.options.failed_validations_max.is_some_and(|most| failures >= most);
        if is_starving {
            self.end_read(request, Err(RequestError::Aborted { id, cause }), Ended::Aborted(cause));
        }
        is_starving
    }

    /// Handles a failed validation: a value has changed, so the reads do not form a consistent snapshot.
    fn invalidated(&mut self, request: RequestId, cause: AbortCause) {
        let Some(read) = self.reads.get_mut(&request) else {
            return;
        };
        if !matches!(read.wanted, Wanted::Values { .. }) {
            let id = read.id;
            self.end_read(request, Err(RequestError::Aborted { id, cause }), Ended::Aborted(cause));
            return;
        }
        read.times += 1;
        let times = read.times;
        self.observe(Observation::ReadRestarted { times });
        self.drop_waits(request);
        let parts = self.reads.get_mut(&request).map(|read| &mut read.parts);
        for part in parts.into_iter().flatten() {
            (part.second, part.done) = (false, false);
        }
        if times == 1 {
            self.call_all(request);
        } else {
            self.call_all_later(request);
        }
    }

    /// Looks up each intent at its home group.
    fn clear_intents(&mut self, request: RequestId, part: usize, intents: Vec<IntentSeen>) {
        let Some(deadline) = self.requests.get(&request).map(|known| known.deadline) else {
            return;
        };
        let own = self.reads.get(&request).map(|read| read.id);
        let has_ranges = self.read_part(request, part).is_some_and(|asked| !asked.range_checks.is_empty());
        if !has_ranges && intents.iter().any(|intent| Some(intent.id) == own) {
            // An intent belongs to the validating transaction itself. That transaction has locked every key that it
            // read in this group, so these reads are valid. A prepare proves less about a range: a key may have been
            // inserted and deleted before it.
            if let Some(asked) = self.read_part(request, part) {
                asked.done = true;
            }
            self.end_of_round(request);
            return;
        }
        for IntentSeen { id, home } in intents {
            let operation = TransactionOperation::LookUp(id);
            let call = self.call(home, operation, deadline, PendingCall::Intent(request, part, id));
            self.read_part(request, part).map(|asked| asked.clearing.insert(call));
        }
        self.check_again(request, part);
    }

    pub(crate) fn intent_answered(
        &mut self,
        request: RequestId,
        part: usize,
        call: CallId,
        id: TransactionId,
        result: StepResult,
    ) {
        let verdict = match result {
            Ok((TransactionAnswer::State(state), _)) => verdict_of(state),
            _ => None,
        };
        let deadline = self.call_deadline();
        let Some(read) = self.reads.get_mut(&request) else {
            return;
        };
        let Some(asked) = read.parts.get_mut(part) else {
            return;
        };
        asked.clearing.remove(&call);
        let to = asked.participant;
        if let Some(verdict) = verdict {
            let operation = TransactionOperation::Resolve(vec![Resolution { id, verdict }]);
            let call = self.call(to, operation, deadline, PendingCall::Cleared(request, part));
            self.read_part(request, part).map(|asked| asked.clearing.insert(call));
        } else {
            asked.undecided = true;
            read.last = Some(RequestError::Locked { by: id });
        }
        self.check_again(request, part);
    }

    pub(crate) fn intent_cleared(&mut self, request: RequestId, part: usize, call: CallId) {
        if let Some(asked) = self.read_part(request, part) {
            asked.clearing.remove(&call);
        }
        self.check_again(request, part);
    }

    /// Repeats the validation once all intents are looked up. Pauses first if an intent's transaction is still
    /// undecided.
    fn check_again(&mut self, request: RequestId, part: usize) {
        let at = self.now + self.options.pause;
        let Some(asked) = self.read_part(request, part).filter(|asked| asked.clearing.is_empty()) else {
            return;
        };
        if std::mem::take(&mut asked.undecided) {
            asked.wait = Wait::Until(at);
            self.timers.set(at, Timer::Read(request, part));
        } else {
            self.call_read(request, part);
        }
    }

    fn end_read(&mut self, request: RequestId, result: Result<Reply, RequestError>, how: Ended) {
        self.drop_waits(request);
        let Some(read) = self.reads.remove(&request) else {
            return;
        };
        let id = read.id;
        let (participants, rounds, how, result) = match &read.wanted {
            Wanted::Values { .. } => return self.reply(request, result),
            // The caller plans the commit again, so it has not ended.
            Wanted::Validity if matches!(result, Err(RequestError::WrongGroup { .. })) => {
                return self.reply(request, result);
            }
            Wanted::Validity => (read.parts.len(), 0, how, result),
            Wanted::FailedCondition(failed) => {
                let (how, result) = end_of_failed_condition(id, result);
                (failed.participants, 1, how, result)
            }
        };
        self.observe(Observation::Ended { id, how, participants, rounds, took: self.now.since(read.began) });
        self.reply(request, result);
    }

    /// Ends a read at its deadline. No locks need to be released.
    pub(crate) fn fail_read(&mut self, request: RequestId) {
        let last = self.reads.get(&request).and_then(|read| read.last.clone());
        let error = last.filter(|last| !matches!(last, RequestError::Unknown { .. }));
        let error = error.unwrap_or(RequestError::DeadlineExceeded);
        self.end_read(request, Err(error), Ended::Refused);
    }

    pub(crate) fn drop_read(&mut self, request: RequestId) {
        self.drop_waits(request);
        self.reads.remove(&request);
    }

    fn drop_waits(&mut self, request: RequestId) {
        let Some(read) = self.reads.get_mut(&request) else {
            return;
        };
        for (part, asked) in read.parts.iter_mut().enumerate() {
            for call in std::mem::take(&mut asked.clearing) {
                self.pending_calls.remove(&call);
            }
            match std::mem::take(&mut asked.wait) {
                Wait::Nothing => {}
                Wait::Answer(call) => {
                    self.pending_calls.remove(&call);
                }
                Wait::Until(at) => self.timers.clear(at, Timer::Read(request, part)),
            }
        }
    }
}

/// Returns the client's result after a condition failed and the validation of the reads has ended. If the reads were
/// stale or could not be validated, the result is an abort error instead of the failed condition. The client can safely
/// retry, because the transaction is certainly aborted.
fn end_of_failed_condition(
    id: TransactionId,
    result: Result<Reply, RequestError>,
) -> (Ended, Result<Reply, RequestError>) {
    let cause = match &result {
        Ok(Reply::ConditionFailed { group, condition, current, .. }) => {
            let (group, condition, current) = (*group, *condition, *current);
            let cause = AbortCause::ConditionFailed { group, condition, current };
            return (Ended::Aborted(cause), result);
        }
        Err(RequestError::Aborted { cause, .. }) => *cause,
        Err(RequestError::NotIncremented { overflow }) => AbortCause::NotIncremented { overflow: *overflow },
        Err(RequestError::OutcomeExpired) => AbortCause::Expired,
        _ => AbortCause::OutOfTime,
    };
    (Ended::Aborted(cause), Err(RequestError::aborted(id, cause)))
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
