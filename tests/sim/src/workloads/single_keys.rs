//! Simulated clients.
//!
//! A client process has an id for idempotency keys and a few lanes. A lane is a session that runs one operation at a
//! time. The lane retries the operation with the same idempotency key and logs the responses. A lane is a pure state
//! machine. The simulated world delivers its requests, responses and timeouts.

use super::plan::{GroupPlan, Load};
use super::rng::Rng;
use super::time::{MS, SEC, Time, WALL_ORIGIN_MS};
use bytes::Bytes;
use fulcrum_checker::history::Ticket;
use fulcrum_checker::{Call, ClientLog, Condition as Required, Facts, ObservedValue, Outcome, ValueId};
use fulcrum_cluster::{Partitioning, slot_of};
use fulcrum_types::{
    Answer, Answered, ClientId, Condition, ErrorAction, GroupId, GroupRequest, IdempotencyKey, Index, KeyspaceId,
    Level, LogPosition, MapVersion, Mode, Mutation, NodeId, Operation, Query, ReadRequest, RecordedOutcome,
    RequestError, Sequence, Version, WriteOp, WriteOutcome, WriteRequest,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The state that the lanes of one process share.
#[derive(Clone, Debug)]
pub struct Process {
    /// The client id in idempotency keys.
    pub id: ClientId,
    /// The time at which a server issued the client id, in wall-clock milliseconds.
    pub issued_at_ms: u64,
    /// How far the issue time of new client ids is ahead of true time, in milliseconds.
    pub ids_ahead_ms: u64,
    /// Whether the process sends idempotency keys.
    pub careful: bool,
    next: Sequence,
    open: BTreeSet<Sequence>,
}

impl Process {
    /// Creates a process that has sent no requests yet.
    #[must_use]
    pub fn new(id: ClientId, issued_at_ms: u64, careful: bool) -> Self {
        Self { id, issued_at_ms, ids_ahead_ms: 0, careful, next: Sequence(1), open: BTreeSet::new() }
    }

    /// Returns the idempotency key of a new operation.
    pub(super) fn open(&mut self) -> Option<IdempotencyKey> {
        let sequence = self.next;
        self.next = sequence.next();
        if !self.careful {
            return None;
        }
        self.open.insert(sequence);
        // Half of the processes send no low-water mark, like programs without a client library.
        let low_water = self.open.first().filter(|_| self.id.0.is_multiple_of(2));
        let low_water = low_water.copied().unwrap_or(Sequence::ZERO);
        Some(IdempotencyKey { client: self.id, sequence, issued_at_ms: self.issued_at_ms, low_water })
    }

    /// Ends an operation, so that the low-water mark can pass it.
    pub(super) fn close(&mut self, key: IdempotencyKey) {
        if key.client == self.id {
            self.open.remove(&key.sequence);
        }
    }

    /// Replaces an expired client id with a new one.
    pub(super) fn renew(&mut self, now: Time) {
        self.id = ClientId(self.id.0 + 1_000);
        self.issued_at_ms = WALL_ORIGIN_MS + now / MS + self.ids_ahead_ms;
        self.open.clear();
    }
}

/// An operation in flight.
struct InFlightOperation {
    ticket: Ticket,
    group: GroupId,
    operation: Operation,
    key: Option<IdempotencyKey>,
    until: Time,
    /// Whether an earlier attempt may have taken effect.
    ambiguous: bool,
    /// Whether the next attempt looks up the outcome instead of repeating the operation.
    look_up: bool,
}

/// One attempt of an operation.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// Number of the attempt. Responses to earlier attempts are ignored.
    pub number: u64,
    /// The node that receives the request.
    pub to: NodeId,
    /// The request.
    pub request: GroupRequest,
    /// When the lane stops waiting for the response.
    pub gives_up: Time,
}

/// What a response reveals about the operation's log position.
enum ResponsePosition {
    Nothing,
    /// The response contains the receipt of the operation itself.
    Receipt(Facts),
    /// The response to an outcome lookup gives the group and log position of the write.
    Where(GroupId, LogPosition),
}

/// The next action of a lane.
#[derive(Debug)]
pub enum LaneAction {
    /// Sends another attempt at this time.
    Retry(Time),
    /// The operation has ended with this outcome.
    Done(Outcome),
}

/// Numbers of operations by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Operations that succeeded.
    pub ok: u64,
    /// Operations that failed and certainly had no effect.
    pub failed: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
}

impl Tally {
    /// Sums the tallies of several clients.
    #[must_use]
    pub fn sum(all: impl Iterator<Item = Tally>) -> Tally {
        all.fold(Tally::default(), |sum, one| Tally {
            ok: sum.ok + one.ok,
            failed: sum.failed + one.failed,
            unknown: sum.unknown + one.unknown,
        })
    }
}

/// A simulated client session that runs one operation at a time.
pub struct Lane {
    /// Index of the client process that owns this session.
    pub process: usize,
    /// The outcomes of its operations.
    pub tally: Tally,
    /// The newest map version in the receipts of this session.
    pub map_version: MapVersion,
    /// The version of the map by which the next attempt is routed.
    routed_by: MapVersion,
    rng: Rng,
    log: ClientLog,
    finished: Vec<ClientLog>,
    seen: BTreeMap<GroupId, LogPosition>,
    known: BTreeMap<Bytes, (Version, Bytes)>,
    believed: BTreeMap<GroupId, NodeId>,
    attempts: u64,
    awaited: Option<u64>,
    open: Option<InFlightOperation>,
    last: Option<Outcome>,
    names: NameGenerator,
}

/// Generates unique names for the sessions and values of a lane.
#[derive(Clone, Copy, Debug)]
struct NameGenerator {
    lane: u64,
    sessions: u64,
    values: u64,
}

impl NameGenerator {
    fn session(&mut self) -> ClientId {
        self.sessions += 1;
        ClientId(self.lane * 1_000 + self.sessions)
    }

    fn value(&mut self, padding: u64) -> Bytes {
        self.values += 1;
        let mut value = format!("{}.{}", self.lane, self.values).into_bytes();
        value.resize(value.len() + padding as usize, b'.');
        Bytes::from(value)
    }
}

impl Lane {
    /// Creates a simulated client session (a lane) with the given number.
    #[must_use]
    pub fn new(number: u64, process: usize, rng: Rng) -> Self {
        let mut names = NameGenerator { lane: number, sessions: 0, values: 0 };
        Self {
            process,
            tally: Tally::default(),
            map_version: MapVersion(1),
            routed_by: MapVersion(1),
            rng,
            log: ClientLog::new(names.session()),
            finished: Vec::new(),
            seen: BTreeMap::new(),
            known: BTreeMap::new(),
            believed: BTreeMap::new(),
            attempts: 0,
            awaited: None,
            open: None,
            last: None,
            names,
        }
    }

    /// Returns the logs of all sessions. An operation in flight counts as unknown.
    pub fn take_logs(&mut self) -> Vec<ClientLog> {
        self.new_session();
        std::mem::take(&mut self.finished)
    }

    /// Returns the outcome of the last operation.
    #[must_use]
    pub fn last_outcome(&self) -> Option<Outcome> {
        self.last
    }

    /// Returns whether an operation is in flight.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the group of the operation in flight.
    #[must_use]
    pub fn group(&self) -> Option<GroupId> {
        self.open.as_ref().map(|open| open.group)
    }

    /// Returns the key of the operation in flight.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match &self.open.as_ref()?.operation {
            Operation::Read(ReadRequest { query: Query::Get { keys, .. }, .. }) => keys.first(),
            Operation::Write(requests) => Some(&requests.first()?.ops.first()?.key),
            _ => None,
        }
    }

    /// Sets the version of the map with which the router sends the next attempt.
    pub fn set_map_version(&mut self, map_version: MapVersion) {
        self.routed_by = map_version;
    }

    /// Directs the next attempt to a group of the map with this version.
    pub fn route(&mut self, group: GroupId, map_version: MapVersion) {
        let Some(open) = &mut self.open else { return };
        (open.group, self.routed_by) = (group, map_version);
        let seen = self.seen.get(&group).copied();
        match &mut open.operation {
            Operation::Read(read) => read.seen = seen,
            Operation::Write(requests) => requests[0].seen = seen,
            _ => {}
        }
    }

    /// Returns the pause before the next operation.
    pub fn think(&mut self, load: &Load) -> Time {
        self.rng.skewed(0, load.think_max)
    }

    /// Starts a random operation of the planned mix.
    pub fn begin(&mut self, now: Time, load: &Load, mode: Mode, groups: &[GroupPlan], process: &mut Process) {
        let group = &groups[self.rng.below(groups.len() as u64) as usize];
        let hot = self.rng.percent(50);
        let key = if hot {
            group.keys[0].clone()
        } else {
            group.keys[self.rng.below(group.keys.len() as u64) as usize].clone()
        };
        if self.rng.percent(load.reads) {
            let level = self.level(mode, load);
            return self.begin_read(now, now + load.timeout, group.group, key, level);
        }
        let value = self.names.value(self.rng.skewed(0, load.value_max));
        let careful = process.careful;
        let (mutation, new) = if careful && self.rng.percent(15) {
            (Mutation::Delete, None)
        } else {
            let new = ValueId::of(&value);
            (Mutation::Put { value, ttl: None }, Some(new))
        };
        // Clients without idempotency keys make only unconditional writes. Such a client cannot retry after a timeout,
        // so the outcome of a write may stay unknown. The checker cannot decide histories that have many conditional
        // writes with unknown outcomes.
        let (condition, call) = match new {
            Some(new) if !careful => (Condition::None, Call::Put(new)),
            new => self.conditional(&key, new),
        };
        let op = WriteOp { key, condition, mutation, context: Default::default() };
        self.begin_write(now, now + load.timeout, group.group, op, call, process);
    }

    fn level(&mut self, mode: Mode, load: &Load) -> Level {
        let bound = Duration::from_nanos(self.rng.range(load.timeout / 16, load.timeout));
        match (mode.may_lose_writes(), self.rng.below(100)) {
            (false, 0..50) | (true, 0..2) => Level::Linearizable,
            (_, 0..70) => Level::Bounded(bound),
            (_, 70..85) => Level::Session,
            _ => Level::Eventual,
        }
    }

    fn conditional(&mut self, key: &Bytes, new: Option<ValueId>) -> (Condition, Call) {
        let cas = |condition| Call::CompareAndSet { condition, value: new };
        let known = self.known.get(key).cloned();
        match (self.rng.below(10), known) {
            (0..2, Some((version, _))) => (Condition::VersionIs(version), cas(Required::VersionIs(Index(version.0)))),
            (2, Some((_, value))) => {
                let required = Required::ValueIs(ValueId::of(&value));
                (Condition::ValueIs(value), cas(required))
            }
            (3, _) => (Condition::Absent, cas(Required::Absent)),
            (4, _) => (Condition::Exists, cas(Required::Exists)),
            _ => (Condition::None, new.map_or(Call::Delete, Call::Put)),
        }
    }

    /// Starts a read.
    pub fn begin_read(&mut self, now: Time, until: Time, group: GroupId, key: Bytes, level: Level) {
        let ticket = self.log.begin(now, key.clone(), Call::Get(level));
        let seen = self.seen.get(&group).copied();
        let query = Query::get(vec![key]);
        let operation = Operation::Read(ReadRequest { seen, ..ReadRequest::new(level, query) });
        self.open =
            Some(InFlightOperation { ticket, group, operation, key: None, until, ambiguous: false, look_up: false });
    }

    /// Starts a write of a new value, with an optional time to live.
    pub fn begin_put(
        &mut self,
        now: Time,
        until: Time,
        (group, key): (GroupId, Bytes),
        ttl: Option<Duration>,
        process: &mut Process,
    ) {
        let value = self.names.value(0);
        let call = Call::Put(ValueId::of(&value));
        let op = WriteOp::new(key, Mutation::Put { value, ttl });
        self.begin_write(now, until, group, op, call, process);
    }

    fn begin_write(&mut self, now: Time, until: Time, group: GroupId, op: WriteOp, call: Call, process: &mut Process) {
        let ticket = self.log.begin(now, op.key.clone(), call);
        let idempotency = process.open();
        let seen = self.seen.get(&group).copied();
        let operation = Operation::Write(vec![WriteRequest { idempotency, seen, ops: vec![op], quorum: 0 }]);
        self.open = Some(InFlightOperation {
            ticket,
            group,
            operation,
            key: idempotency,
            until,
            ambiguous: false,
            look_up: false,
        });
    }

    /// Returns the next attempt of the operation in flight.
    pub fn attempt(&mut self, now: Time, timeout: Time, replicas: &[NodeId]) -> Option<Attempt> {
        let open = self.open.as_ref()?;
        let slot = slot_of(self.key()?, Partitioning::default());
        self.attempts += 1;
        self.awaited = Some(self.attempts);
        let operation = match open.key.filter(|_| open.look_up) {
            Some(key) => Operation::Outcome { key, slot },
            None => open.operation.clone(),
        };
        let any = self.rng.one_of(replicas);
        let wants_primary = !matches!(&operation, Operation::Read(r) if r.level != Level::Linearizable);
        let believed = self.believed.get(&open.group).copied().filter(|_| wants_primary && !self.rng.percent(5));
        let wait = self.rng.range(timeout / 8, timeout / 2);
        Some(Attempt {
            number: self.attempts,
            to: believed.unwrap_or(any),
            request: GroupRequest {
                keyspace: KeyspaceId(1),
                group: open.group,
                map_version: self.routed_by,
                deadline: Duration::from_nanos(wait),
                operation,
            },
            gives_up: now + wait,
        })
    }

    /// Returns whether the lane waits for the response to this attempt.
    #[must_use]
    pub fn awaits(&self, attempt: u64) -> bool {
        self.awaited == Some(attempt)
    }

    /// Handles the timeout of an attempt.
    pub fn silence(&mut self, now: Time, process: &mut Process) -> LaneAction {
        self.awaited = None;
        let Some(open) = &mut self.open else {
            return LaneAction::Done(Outcome::Unknown);
        };
        self.believed.remove(&open.group);
        open.ambiguous = true;
        self.again(now, now, process)
    }

    /// Handles the response to an attempt.
    pub fn answer(
        &mut self,
        now: Time,
        from: NodeId,
        answer: &Result<Answered, RequestError>,
        process: &mut Process,
    ) -> LaneAction {
        self.awaited = None;
        match answer {
            Ok(answered) => self.accept(now, from, answered, process),
            Err(error) => self.refused(now, error, process),
        }
    }

    fn accept(&mut self, now: Time, from: NodeId, answered: &Answered, process: &mut Process) -> LaneAction {
        let Some(open) = &mut self.open else {
            return LaneAction::Done(Outcome::Unknown);
        };
        let position = answered.receipt.position();
        let response_position = match &answered.answer {
            Answer::Outcome(_) => ResponsePosition::Where(answered.receipt.group, position),
            _ => ResponsePosition::Receipt(Facts::from(&answered.receipt)),
        };
        let outcome = match &answered.answer {
            Answer::Values(values) => {
                let value = values.first().cloned().flatten();
                if let (Some(v), Operation::Read(ReadRequest { query: Query::Get { keys, .. }, .. })) =
                    (&value, &open.operation)
                {
                    self.known.insert(keys[0].clone(), (v.version, v.value.clone()));
                }
                Outcome::Read(value.map_or(ObservedValue::Absent, |v| ObservedValue::Present {
                    value: ValueId::of(&v.value),
                    version: Some(Index(v.version.0)),
                }))
            }
            Answer::Written(_) => written(answered.answer.written().unwrap_or_default()),
            Answer::Outcome(RecordedOutcome::Known(outcomes)) => written(outcomes),
            Answer::Outcome(RecordedOutcome::NotSeen) => {
                open.look_up = false;
                return self.again(now, now, process);
            }
            Answer::Outcome(RecordedOutcome::Expired)
            | Answer::Rows { .. }
            | Answer::Objects(_)
            | Answer::ObjectRows { .. }
            | Answer::Changes { .. }
            | Answer::Transaction(_)
            | Answer::Cut(_)
            | Answer::Move(_) => {
                return self.end(now, Outcome::Unknown, ResponsePosition::Nothing, process);
            }
        };
        self.map_version = self.map_version.max(answered.receipt.map_version);
        let seen = self.seen.entry(answered.receipt.group).or_default();
        if (position.epoch, position.index) > (seen.epoch, seen.index) {
            *seen = position;
        }
        if !matches!(outcome, Outcome::Read(_)) {
            self.believed.insert(answered.receipt.group, from);
        }
        self.end(now, outcome, response_position, process)
    }

    fn refused(&mut self, now: Time, error: &RequestError, process: &mut Process) -> LaneAction {
        let Some(open) = &mut self.open else {
            return LaneAction::Done(Outcome::Unknown);
        };
        match error.action() {
            ErrorAction::Redirect => {
                let hint = match error {
                    RequestError::NotPrimary { hint } | RequestError::CannotServe { hint, .. } => *hint,
                    _ => None,
                };
                match hint {
                    Some(node) => self.believed.insert(open.group, node),
                    None => self.believed.remove(&open.group),
                };
            }
            ErrorAction::Retry | ErrorAction::RestartTransaction | ErrorAction::Operator => {
                if self.rng.percent(30) {
                    self.believed.remove(&open.group);
                }
            }
            ErrorAction::CheckOutcome => {
                open.ambiguous = true;
                open.look_up = self.rng.percent(30);
            }
            ErrorAction::FixRequest => {
                let lost = matches!(error, RequestError::HistoryLost { .. });
                if matches!(error, RequestError::OutcomeExpired) {
                    process.renew(now);
                }
                let outcome = self.verdict();
                let next = self.end(now, outcome, ResponsePosition::Nothing, process);
                if lost {
                    self.new_session();
                }
                return next;
            }
        }
        let backoff = self.rng.skewed(100_000, 20_000_000);
        self.again(now, now + backoff, process)
    }

    /// Schedules another attempt. Ends the operation instead if its deadline is reached, or if a retry could apply a
    /// write twice.
    fn again(&mut self, now: Time, at: Time, process: &mut Process) -> LaneAction {
        let Some(open) = &self.open else {
            return LaneAction::Done(Outcome::Unknown);
        };
        let write = matches!(open.operation, Operation::Write(_));
        let unsafe_to_repeat = write && open.ambiguous && open.key.is_none();
        // Retry a write with an unknown outcome for up to 30 s past its deadline. Fewer unknown outcomes let the
        // checker reach a verdict on more histories.
        let until = if write && open.ambiguous { open.until + 30 * SEC } else { open.until };
        if at < until && !unsafe_to_repeat {
            return LaneAction::Retry(at);
        }
        let outcome = self.verdict();
        self.end(now, outcome, ResponsePosition::Nothing, process)
    }

    /// Returns the outcome of an operation that ends without a response.
    fn verdict(&self) -> Outcome {
        match &self.open {
            Some(InFlightOperation { ambiguous: true, operation: Operation::Write(_), .. }) => Outcome::Unknown,
            _ => Outcome::Failed,
        }
    }

    fn end(
        &mut self,
        now: Time,
        outcome: Outcome,
        response_position: ResponsePosition,
        process: &mut Process,
    ) -> LaneAction {
        let Some(open) = self.open.take() else {
            return LaneAction::Done(outcome);
        };
        if let Some(key) = open.key {
            process.close(key);
        }
        match outcome {
            Outcome::Failed => self.tally.failed += 1,
            Outcome::Unknown => self.tally.unknown += 1,
            _ => self.tally.ok += 1,
        }
        match response_position {
            ResponsePosition::Nothing => self.log.end(open.ticket, now, outcome, None),
            ResponsePosition::Receipt(receipt) => self.log.end(open.ticket, now, outcome, Some(receipt)),
            ResponsePosition::Where(group, at) => self.log.find(open.ticket, now, outcome, (group, at)),
        }
        self.last = Some(outcome);
        LaneAction::Done(outcome)
    }

    /// Starts a new session after a failover has lost history that the old session had seen.
    fn new_session(&mut self) {
        let log = ClientLog::new(self.names.session());
        self.finished.push(std::mem::replace(&mut self.log, log));
        self.seen.clear();
        self.known.clear();
    }
}

fn written(outcomes: &[WriteOutcome]) -> Outcome {
    match outcomes.first() {
        Some(WriteOutcome::Applied { version, .. }) => Outcome::Written { version: Some(Index(version.0)) },
        Some(WriteOutcome::ConditionFailed { .. }) => Outcome::Mismatch { seen: None },
        _ => Outcome::Unknown,
    }
}
