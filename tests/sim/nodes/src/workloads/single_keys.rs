//! Simulated clients of single keys.
//!
//! A client process has an id for idempotency keys and a few sessions. A session runs one operation at a time. It
//! retries the operation with the same idempotency key and logs the responses. A session is a pure state machine. The
//! simulated world delivers its requests, responses and timeouts.

use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC, Time, WALL_ORIGIN_MS};
use crate::plan::{GroupPlan, Load};
use crate::run::summary::Tally;
use bytes::Bytes;
use fulcrum_checker::history::Ticket;
use fulcrum_checker::{Call, ClientLog, Condition as ExpectedCondition, Facts, ObservedValue, Outcome, ValueId};
use fulcrum_cluster::{Keyspace, Partitioning, slot_of};
use fulcrum_types::{
    Answer, Answered, ClientId, Condition, ErrorAction, GroupId, GroupRequest, IdempotencyKey, Index, KeyspaceId,
    Level, LogPosition, MapVersion, Mode, Mutation, NodeId, Operation, Query, ReadRequest, RecordedOutcome,
    RequestError, Sequence, SessionToken, Version, VersionedValue, WriteOp, WriteOutcome, WriteRequest,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The state that the sessions of one process share.
#[derive(Clone, Debug)]
pub struct Process {
    /// The client id in idempotency keys.
    pub id: ClientId,
    /// The time at which a server issued the client id, in wall-clock milliseconds.
    pub issued_at_ms: u64,
    /// How far the issue time of new client ids is ahead of true time, in milliseconds.
    pub ids_ahead_ms: u64,
    /// Whether the process sends idempotency keys.
    pub sends_keys: bool,
    next_sequence: Sequence,
    /// The sequence numbers of the operations in flight.
    pending: BTreeSet<Sequence>,
}

impl Process {
    /// Creates a process that has sent no requests yet.
    #[must_use]
    pub fn new(id: ClientId, issued_at_ms: u64, sends_keys: bool) -> Self {
        Self { id, issued_at_ms, ids_ahead_ms: 0, sends_keys, next_sequence: Sequence(1), pending: BTreeSet::new() }
    }

    /// Returns the idempotency key of a new operation.
    pub(crate) fn open(&mut self) -> Option<IdempotencyKey> {
        let sequence = self.next_sequence;
        self.next_sequence = sequence.next();
        if !self.sends_keys {
            return None;
        }

        self.pending.insert(sequence);
        // Half of the processes send no low-water mark, like programs without a client library.
        let low_water = self.pending.first().filter(|_| self.id.0.is_multiple_of(2));
        let low_water = low_water.copied().unwrap_or(Sequence::ZERO);
        Some(IdempotencyKey { client: self.id, sequence, issued_at_ms: self.issued_at_ms, low_water })
    }

    /// Ends an operation, so that the low-water mark can pass it.
    pub(crate) fn close(&mut self, key: IdempotencyKey) {
        if key.client == self.id {
            self.pending.remove(&key.sequence);
        }
    }

    /// Replaces an expired client id with a new one.
    pub(crate) fn renew(&mut self, now: Time) {
        self.id = ClientId(self.id.0 + 1_000);
        self.issued_at_ms = WALL_ORIGIN_MS + now / MS + self.ids_ahead_ms;
        self.pending.clear();
    }
}

/// An operation in flight.
struct InFlightOperation {
    ticket: Ticket,
    group: GroupId,
    operation: Operation,
    idempotency_key: Option<IdempotencyKey>,
    /// The deadline of the operation, including its retries.
    until: Time,
    /// Whether an earlier attempt may have taken effect.
    may_be_applied: bool,
    /// Whether the next attempt looks up the outcome instead of repeating the operation.
    looks_up_outcome: bool,
    attempts: u32,
}

impl InFlightOperation {
    fn new(
        ticket: Ticket,
        group: GroupId,
        operation: Operation,
        idempotency_key: Option<IdempotencyKey>,
        until: Time,
    ) -> Self {
        Self {
            ticket,
            group,
            operation,
            idempotency_key,
            until,
            may_be_applied: false,
            looks_up_outcome: false,
            attempts: 0,
        }
    }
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
    /// When the session stops waiting for the response.
    pub times_out_at: Time,
}

/// What a response reveals about the operation's log position.
enum ResponsePosition {
    /// The operation has ended without a receipt.
    Unknown,
    /// The response contains the receipt of the operation itself.
    Receipt(Facts),
    /// The response to an outcome lookup gives the group and log position of the write.
    LookedUp(GroupId, LogPosition),
}

/// The next action of a session.
#[derive(Debug)]
pub enum SessionAction {
    /// Sends another attempt at this time.
    Retry(Time),
    /// The operation has ended.
    Done,
}

/// A simulated client session that runs one operation at a time.
pub struct Session {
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
    finished_logs: Vec<ClientLog>,
    /// The session token: the newest position that the session has seen in each group.
    seen: BTreeMap<GroupId, LogPosition>,
    /// The last version and value that the session has read of each key.
    last_values: BTreeMap<Bytes, (Version, Bytes)>,
    /// The presumed primary of each group.
    primaries: BTreeMap<GroupId, NodeId>,
    attempts: u64,
    awaited: Option<u64>,
    in_flight: Option<InFlightOperation>,
    last_outcome: Option<Outcome>,
    names: NameGenerator,
}

/// Generates unique names for the logs and values of a session.
#[derive(Clone, Copy, Debug)]
struct NameGenerator {
    session: u64,
    logs: u64,
    values: u64,
}

impl NameGenerator {
    fn next_log_id(&mut self) -> ClientId {
        self.logs += 1;
        ClientId(self.session * 1_000_000 + self.logs)
    }

    fn next_value(&mut self, padding: u64) -> Bytes {
        self.values += 1;
        let mut value = format!("{}.{}", self.session, self.values).into_bytes();
        value.resize(value.len() + padding as usize, b'.');
        Bytes::from(value)
    }
}

impl Session {
    /// Creates the session with the given number.
    #[must_use]
    pub fn new(number: u64, process: usize, rng: Rng) -> Self {
        let mut names = NameGenerator { session: number, logs: 0, values: 0 };
        Self {
            process,
            tally: Tally::default(),
            map_version: MapVersion(1),
            routed_by: MapVersion(1),
            rng,
            log: ClientLog::new(names.next_log_id()),
            finished_logs: Vec::new(),
            seen: BTreeMap::new(),
            last_values: BTreeMap::new(),
            primaries: BTreeMap::new(),
            attempts: 0,
            awaited: None,
            in_flight: None,
            last_outcome: None,
            names,
        }
    }

    /// Returns the logs, one for each restart of the session. An operation in flight counts as unknown.
    pub fn take_logs(&mut self) -> Vec<ClientLog> {
        self.restart();
        std::mem::take(&mut self.finished_logs)
    }

    /// Returns the outcome of the last operation.
    #[must_use]
    pub fn last_outcome(&self) -> Option<Outcome> {
        self.last_outcome
    }

    /// Returns whether an operation is in flight.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Returns whether the operation in flight has made exactly one attempt.
    pub(crate) fn is_first_attempt(&self) -> bool {
        self.in_flight.as_ref().is_some_and(|in_flight| in_flight.attempts == 1)
    }

    pub(crate) fn token(&self) -> SessionToken {
        SessionToken { map_version: self.map_version, groups: self.seen.clone(), ..SessionToken::default() }
    }

    /// Returns the group of the operation in flight.
    #[must_use]
    pub fn group(&self) -> Option<GroupId> {
        self.in_flight.as_ref().map(|in_flight| in_flight.group)
    }

    /// Returns the key of the operation in flight.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match &self.in_flight.as_ref()?.operation {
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
    pub fn route(&mut self, keyspace: &Keyspace, group: GroupId, map_version: MapVersion) {
        let Some(in_flight) = &mut self.in_flight else { return };
        in_flight.group = group;
        self.routed_by = map_version;

        let seen = keyspace.scaling.session_position(group, &self.seen);
        match &mut in_flight.operation {
            Operation::Read(read) => read.seen = seen,
            Operation::Write(requests) => requests[0].seen = seen,
            _ => {}
        }
    }

    /// Returns the pause before the next operation.
    pub fn think_time(&mut self, load: &Load) -> Time {
        self.rng.skewed(0, load.think_max)
    }

    /// Starts a random operation of the planned mix.
    pub fn begin(&mut self, now: Time, load: &Load, mode: Mode, groups: &[GroupPlan], process: &mut Process) {
        let group = &groups[self.rng.index(groups.len())];
        // Half of the operations use the first key.
        let index = if self.rng.percent(50) { 0 } else { self.rng.index(group.keys.len()) };
        let key = group.keys[index].clone();
        if self.rng.percent(load.reads) {
            let level = self.draw_level(mode, load);
            return self.begin_read(now, now + load.timeout, group.group, key, level);
        }

        let (op, call) = self.draw_write(key, load, process.sends_keys);
        self.begin_write(now, now + load.timeout, group.group, op, call, process);
    }

    /// Draws a write of a key. Returns the operation for the server and the call for the checker.
    fn draw_write(&mut self, key: Bytes, load: &Load, sends_keys: bool) -> (WriteOp, Call) {
        let value = self.names.next_value(self.rng.skewed(0, load.value_max));
        let value_id = ValueId::of(&value);

        // Clients without idempotency keys make only unconditional puts. Such a client cannot retry after a timeout,
        // so the outcome of a write may stay unknown. The checker cannot decide histories that have many conditional
        // writes with unknown outcomes.
        if !sends_keys {
            let mutation = Mutation::Put { value, ttl: None };
            let op = WriteOp { key, condition: Condition::None, mutation, context: Bytes::new() };
            return (op, Call::Put(value_id));
        }

        let is_delete = self.rng.percent(15);
        let mutation = if is_delete { Mutation::Delete } else { Mutation::Put { value, ttl: None } };
        let (condition, call) = self.draw_condition(&key, (!is_delete).then_some(value_id));
        (WriteOp { key, condition, mutation, context: Bytes::new() }, call)
    }

    /// Draws a read level. Modes that may lose writes reject linearizable reads, so only 2 % of their reads ask for it.
    fn draw_level(&mut self, mode: Mode, load: &Load) -> Level {
        let bound = Duration::from_nanos(self.rng.range(load.timeout / 16, load.timeout));
        match (mode.may_lose_writes(), self.rng.below(100)) {
            (false, 0..50) | (true, 0..2) => Level::Linearizable,
            (_, 0..70) => Level::Bounded(bound),
            (_, 70..85) => Level::Session,
            _ => Level::Eventual,
        }
    }

    /// Draws the condition of a write, and the matching call for the checker. `new` is `None` for a delete.
    fn draw_condition(&mut self, key: &Bytes, new: Option<ValueId>) -> (Condition, Call) {
        let cas = |condition| Call::CompareAndSet { condition, value: new };
        let last_value = self.last_values.get(key).cloned();
        match (self.rng.below(10), last_value) {
            (0..2, Some((version, _))) => {
                (Condition::VersionIs(version), cas(ExpectedCondition::VersionIs(Index(version.0))))
            }
            (2, Some((_, value))) => {
                let required = ExpectedCondition::ValueIs(ValueId::of(&value));
                (Condition::ValueIs(value), cas(required))
            }
            (3, _) => (Condition::Absent, cas(ExpectedCondition::Absent)),
            (4, _) => (Condition::Exists, cas(ExpectedCondition::Exists)),
            _ => (Condition::None, new.map_or(Call::Delete, Call::Put)),
        }
    }

    /// Starts a read.
    pub fn begin_read(&mut self, now: Time, until: Time, group: GroupId, key: Bytes, level: Level) {
        let ticket = self.log.begin(now, key.clone(), Call::Get(level));
        let seen = self.seen.get(&group).copied();
        let query = Query::get(vec![key]);
        let operation = Operation::Read(ReadRequest { seen, ..ReadRequest::new(level, query) });
        self.in_flight = Some(InFlightOperation::new(ticket, group, operation, None, until));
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
        let value = self.names.next_value(0);
        let call = Call::Put(ValueId::of(&value));
        let op = WriteOp::new(key, Mutation::Put { value, ttl });
        self.begin_write(now, until, group, op, call, process);
    }

    fn begin_write(&mut self, now: Time, until: Time, group: GroupId, op: WriteOp, call: Call, process: &mut Process) {
        let ticket = self.log.begin(now, op.key.clone(), call);
        let idempotency = process.open();
        let seen = self.seen.get(&group).copied();
        let operation = Operation::Write(vec![WriteRequest { seen, ..WriteRequest::new(idempotency, vec![op]) }]);
        self.in_flight = Some(InFlightOperation::new(ticket, group, operation, idempotency, until));
    }

    /// Returns the next attempt of the operation in flight.
    pub fn attempt(&mut self, now: Time, timeout: Time, replicas: &[NodeId]) -> Option<Attempt> {
        let slot = slot_of(self.key()?, Partitioning::default());
        let in_flight = self.in_flight.as_mut()?;
        in_flight.attempts += 1;
        self.attempts += 1;
        self.awaited = Some(self.attempts);

        let operation = match in_flight.idempotency_key.filter(|_| in_flight.looks_up_outcome) {
            Some(key) => Operation::Outcome { key, slot },
            None => in_flight.operation.clone(),
        };

        let random_replica = self.rng.one_of(replicas);
        let wants_primary = !matches!(&operation, Operation::Read(read) if read.level != Level::Linearizable);
        let primary = self.primaries.get(&in_flight.group).copied().filter(|_| wants_primary && !self.rng.percent(5));

        let wait = self.rng.range(timeout / 8, timeout / 2);
        Some(Attempt {
            number: self.attempts,
            to: primary.unwrap_or(random_replica),
            request: GroupRequest {
                keyspace: KeyspaceId(1),
                group: in_flight.group,
                map_version: self.routed_by,
                deadline: Duration::from_nanos(wait),
                operation,
            },
            times_out_at: now + wait,
        })
    }

    /// Returns whether the session waits for the response to this attempt.
    #[must_use]
    pub fn awaits(&self, attempt: u64) -> bool {
        self.awaited == Some(attempt)
    }

    /// Handles the timeout of an attempt.
    pub fn on_timeout(&mut self, now: Time, process: &mut Process) -> SessionAction {
        self.awaited = None;
        let Some(in_flight) = &mut self.in_flight else {
            return SessionAction::Done;
        };
        self.primaries.remove(&in_flight.group);
        in_flight.may_be_applied = true;
        self.retry_or_end(now, now, process)
    }

    /// Handles the response to an attempt.
    pub fn on_response(
        &mut self,
        now: Time,
        from: NodeId,
        answer: &Result<Answered, RequestError>,
        process: &mut Process,
    ) -> SessionAction {
        self.awaited = None;
        match answer {
            Ok(answered) => self.on_success(now, from, answered, process),
            Err(error) => self.on_error(now, error, process),
        }
    }

    fn on_success(&mut self, now: Time, from: NodeId, answered: &Answered, process: &mut Process) -> SessionAction {
        let Answered { answer, receipt } = answered;
        let outcome = match answer {
            Answer::Values(values) => self.note_read(values.first().and_then(Option::as_ref)),
            Answer::Written(_) => write_outcome(answer.written().unwrap_or_default()),
            Answer::Outcome(RecordedOutcome::Known(outcomes)) => write_outcome(outcomes),
            Answer::Outcome(RecordedOutcome::NotSeen) => {
                if let Some(in_flight) = &mut self.in_flight {
                    in_flight.looks_up_outcome = false;
                }
                return self.retry_or_end(now, now, process);
            }
            _ => return self.end(now, Outcome::Unknown, ResponsePosition::Unknown, process),
        };

        let position = receipt.position();
        let seen = self.seen.entry(receipt.group).or_default();
        if (position.epoch, position.index) > (seen.epoch, seen.index) {
            *seen = position;
        }
        self.map_version = self.map_version.max(receipt.map_version);
        if !matches!(outcome, Outcome::Read(_)) {
            self.primaries.insert(receipt.group, from);
        }

        let response_position = match answer {
            Answer::Outcome(_) => ResponsePosition::LookedUp(receipt.group, position),
            _ => ResponsePosition::Receipt(Facts::from(receipt)),
        };
        self.end(now, outcome, response_position, process)
    }

    /// Remembers a value for later conditions, and returns the outcome of its read.
    fn note_read(&mut self, found: Option<&VersionedValue>) -> Outcome {
        let Some(found) = found else { return Outcome::Read(ObservedValue::Absent) };
        if let Some(key) = self.key().cloned() {
            self.last_values.insert(key, (found.version, found.value.clone()));
        }
        Outcome::Read(ObservedValue::Present {
            value: ValueId::of(&found.value),
            version: Some(Index(found.version.0)),
        })
    }

    fn on_error(&mut self, now: Time, error: &RequestError, process: &mut Process) -> SessionAction {
        let Some(in_flight) = &mut self.in_flight else {
            return SessionAction::Done;
        };
        match error.action() {
            ErrorAction::Redirect => {
                let hint = match error {
                    RequestError::NotPrimary { hint } | RequestError::CannotServe { hint, .. } => *hint,
                    _ => None,
                };
                match hint {
                    Some(node) => self.primaries.insert(in_flight.group, node),
                    None => self.primaries.remove(&in_flight.group),
                };
            }
            ErrorAction::Retry | ErrorAction::RestartTransaction | ErrorAction::Operator => {
                if self.rng.percent(30) {
                    self.primaries.remove(&in_flight.group);
                }
            }
            ErrorAction::CheckOutcome => {
                in_flight.may_be_applied = true;
                in_flight.looks_up_outcome = self.rng.percent(30);
            }
            ErrorAction::FixRequest => return self.on_permanent_error(now, error, process),
        }

        let backoff = self.rng.skewed(MS / 10, 20 * MS);
        self.retry_or_end(now, now + backoff, process)
    }

    /// Ends an operation that no retry can complete, and repairs the client state that caused the error.
    fn on_permanent_error(&mut self, now: Time, error: &RequestError, process: &mut Process) -> SessionAction {
        if matches!(error, RequestError::OutcomeExpired) {
            process.renew(now);
        }

        let outcome = self.outcome_without_response();
        let action = self.end(now, outcome, ResponsePosition::Unknown, process);
        if matches!(error, RequestError::HistoryLost { .. }) {
            self.restart();
        }
        action
    }

    /// Schedules another attempt. Ends the operation instead if its deadline is reached, or if a retry could apply a
    /// write twice.
    fn retry_or_end(&mut self, now: Time, at: Time, process: &mut Process) -> SessionAction {
        let Some(in_flight) = &self.in_flight else {
            return SessionAction::Done;
        };
        let is_write = matches!(in_flight.operation, Operation::Write(_));
        let may_apply_twice = is_write && in_flight.may_be_applied && in_flight.idempotency_key.is_none();

        // Retry a write with an unknown outcome for up to 30 s past its deadline. Fewer unknown outcomes let the
        // checker reach a verdict on more histories.
        let until = if is_write && in_flight.may_be_applied { in_flight.until + 30 * SEC } else { in_flight.until };
        if at < until && !may_apply_twice {
            return SessionAction::Retry(at);
        }
        let outcome = self.outcome_without_response();
        self.end(now, outcome, ResponsePosition::Unknown, process)
    }

    /// Returns the outcome of an operation that ends without a response.
    fn outcome_without_response(&self) -> Outcome {
        match &self.in_flight {
            Some(InFlightOperation { may_be_applied: true, operation: Operation::Write(_), .. }) => Outcome::Unknown,
            _ => Outcome::Failed,
        }
    }

    /// Ends the operation in flight, and logs its outcome.
    fn end(
        &mut self,
        now: Time,
        outcome: Outcome,
        response_position: ResponsePosition,
        process: &mut Process,
    ) -> SessionAction {
        let Some(in_flight) = self.in_flight.take() else {
            return SessionAction::Done;
        };
        if let Some(key) = in_flight.idempotency_key {
            process.close(key);
        }

        match outcome {
            Outcome::Failed => self.tally.failed += 1,
            Outcome::Unknown => self.tally.unknown += 1,
            _ => self.tally.ok += 1,
        }
        match response_position {
            ResponsePosition::Unknown => self.log.end(in_flight.ticket, now, outcome, None),
            ResponsePosition::Receipt(receipt) => self.log.end(in_flight.ticket, now, outcome, Some(receipt)),
            ResponsePosition::LookedUp(group, at) => self.log.find(in_flight.ticket, now, outcome, (group, at)),
        }
        self.last_outcome = Some(outcome);
        SessionAction::Done
    }

    /// Starts over with an empty session token, as after a failover has lost history that the session had seen.
    pub(crate) fn restart(&mut self) {
        let log = ClientLog::new(self.names.next_log_id());
        self.finished_logs.push(std::mem::replace(&mut self.log, log));
        self.seen.clear();
        self.last_values.clear();
    }
}

fn write_outcome(outcomes: &[WriteOutcome]) -> Outcome {
    match outcomes.first() {
        Some(WriteOutcome::Applied { version, .. }) => Outcome::Written { version: Some(Index(version.0)) },
        Some(WriteOutcome::ConditionFailed { .. }) => Outcome::Mismatch { seen: None },
        _ => Outcome::Unknown,
    }
}
