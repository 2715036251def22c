//! Sends the requests of a job, and adds the responses to the history. A client repeats a request until it has a
//! definite outcome, because unknown outcomes hide violations from the checker.

use super::jobs::{FLOOR, Job, KEYS, Lease, Role, Shape, Span, Workload, keyspace_of};
use crate::environment::network::Endpoint;
use crate::environment::time::{MS, SEC, Time, WALL_ORIGIN_MS};
use crate::run::situations::Situation;
use crate::workloads::transactions::workload::{Call, CoordinatorRequest};
use crate::world::World;
use crate::world::group_calls::Owner;
use bytes::Bytes;
use fulcrum_checker::serial_order::{self, Fact, Key, Read, Write};
use fulcrum_cluster::ClusterMap;
use fulcrum_two_phase::{PlannedRead, Reply};
use fulcrum_types::{
    AbortCause, Answered, CommitRequest, Condition, Direction, IdempotencyKey, InKeyspace, KeyCondition, KeyRange,
    KeyWrite, Mutation, Observations, Operation, Participant, Priority, RangeRead, RangeRows, RequestError, Sequence,
    TransactionId, VersionedValue, WriteOp, WriteOutcome, WriteRequest,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// Time limit for one attempt.
const ATTEMPT_WITHIN: Time = 600 * MS;
/// Time limit for a job that has sent no write.
const READS_WITHIN: Time = 2 * SEC;
/// Time limit for learning the outcome of a write.
const OUTCOME_WITHIN: Time = 10 * SEC;

/// A job in progress.
pub(super) struct ActiveJob {
    job: Job,
    /// The commit, with the checks of the reads so far.
    commit: CommitRequest,
    reads: Vec<Read>,
    /// For each part of the last read, the numbers of its spans.
    parts: Vec<Vec<usize>>,
    /// When the client sent the last read.
    read_sent: Time,
    /// When the client first sent the commit or the single write.
    sent: Option<Time>,
    until: Time,
}

/// How a job has ended.
#[derive(Debug)]
enum End {
    /// It took effect, and has shown these facts beside its guard.
    Done(Vec<Fact>),
    ConditionFailed,
    Aborted,
    Unknown,
}

fn mutation_of(write: Write) -> Mutation {
    match write {
        Write::Put { value, ttl, .. } => {
            Mutation::Put { value: value.to_string().into(), ttl: ttl.map(Duration::from_nanos) }
        }
        Write::Delete => Mutation::Delete,
        Write::Add(by) => Mutation::Increment { by, ttl: None, at_least: (by < 0).then_some(FLOOR) },
        Write::Renew(ttl) => Mutation::Renew { ttl: Duration::from_nanos(ttl) },
    }
}

fn in_keyspace<T>(map: &ClusterMap, key: Key, what: T) -> InKeyspace<T> {
    InKeyspace { keyspace: map.keyspaces()[&keyspace_of(key)].name.clone(), what }
}

fn owner_of(map: &ClusterMap, workload: &Workload, key: Key) -> Participant {
    let keyspace = &map.keyspaces()[&keyspace_of(key)];
    Participant::new(keyspace.id, keyspace.group_of(&workload.name_of(key)))
}

fn number_in(found: &VersionedValue) -> Result<i64, String> {
    String::from_utf8_lossy(&found.value).parse().map_err(|_| format!("no client has written {found:?}"))
}

fn facts_of(workload: &Workload, span: &Span, rows: &[(Bytes, VersionedValue)]) -> Result<Vec<Fact>, String> {
    let mut numbered = Vec::new();
    for (name, found) in rows {
        let key = span.keys.clone().find(|key| workload.name_of(*key) == *name);
        numbered.push((key.unwrap_or(KEYS), number_in(found)?));
    }
    let mut keys: Vec<Key> = span.keys.clone().collect();
    if span.reverse {
        keys.reverse();
    }
    Fact::of_range(&keys, if span.limit == 0 { KEYS } else { span.limit as usize }, &numbered)
}

impl ActiveJob {
    /// Returns the next read, which has all spans of a snapshot or one span of a transaction.
    fn read(&mut self, map: &ClusterMap, workload: &Workload) -> CoordinatorRequest {
        let consistent = self.job.shape == Shape::Snapshot;
        let count = if consistent { self.job.spans.len() } else { 1 };
        let mut groups: BTreeMap<Participant, (PlannedRead, Vec<usize>)> = BTreeMap::new();
        for (number, span) in self.job.spans.iter().enumerate().skip(self.reads.len()).take(count) {
            let participant = owner_of(map, workload, span.keys.start);
            let start = workload.name_of(span.keys.start);
            let empty = PlannedRead { participant, seen: None, keys: Vec::new(), ranges: Vec::new() };
            let (part, numbers) = groups.entry(participant).or_insert((empty, Vec::new()));
            numbers.push(number);
            if span.is_range {
                let (prefix, within) =
                    (workload.prefix_of(span.keys.start), KeyRange::new(start, workload.end_of(span)));
                let direction = Direction::reverse_if(span.reverse);
                part.ranges.push(RangeRead { prefix, within, direction, limit: span.limit }.query());
            } else {
                part.keys.push(start);
            }
        }
        let (parts, numbers) = groups.into_values().unzip();
        self.parts = numbers;
        CoordinatorRequest::Read { id: self.commit.id, parts, consistent }
    }

    /// Adds the checks of a read to the commit. Returns what the read has shown.
    fn add_checks(
        &mut self,
        map: &ClusterMap,
        workload: &Workload,
        parts: Vec<Observations>,
    ) -> Result<Vec<Fact>, String> {
        let mut facts = Vec::new();
        for (numbers, part) in self.parts.iter().zip(parts) {
            let mut keys = part.observed.into_iter();
            let mut ranges = part.ranges.into_iter();
            for span in numbers.iter().map(|number| &self.job.spans[*number]) {
                let key = span.keys.start;
                if span.is_range {
                    let RangeRows { rows, check } = ranges.next().ok_or("the response lacks a range")?.into();
                    facts.extend(facts_of(workload, span, &rows)?);
                    self.commit.ranges.push(in_keyspace(map, key, check));
                } else {
                    let observed = keys.next().ok_or("the response lacks a key")?;
                    facts.push(Fact::is(key, observed.value.as_ref().map(number_in).transpose()?));
                    self.commit.reads.push(in_keyspace(map, key, observed.check(workload.name_of(key))));
                }
            }
        }
        Ok(facts)
    }

    fn single_write(&self, workload: &Workload) -> Operation {
        let (key, write) = self.job.writes[0];
        let id = self.commit.id;
        let op = WriteOp::new(workload.name_of(key), mutation_of(write));
        let op = WriteOp { condition: self.job.condition.clone(), ..op };
        let sequence = Sequence(1);
        let low_water = Sequence(1);
        let idempotency = IdempotencyKey { client: id.client, sequence, issued_at_ms: id.begun_at_ms, low_water };
        Operation::Write(vec![WriteRequest::new(Some(idempotency), vec![op])])
    }
}

impl World {
    pub(super) fn start_job(&mut self, number: usize, job: Job) {
        let map = &self.plan.map;
        let workload = &self.applications.workload;
        let client = &mut self.applications.clients[number];
        // Each job has its own client id, so that its idempotency key never expires.
        let id = TransactionId::new(WALL_ORIGIN_MS + self.now / MS, (number as u64 + 1) << 32 | client.attempt, 1);
        let mut commit = CommitRequest { id, priority: Priority(id), ..CommitRequest::default() };
        for (key, write) in &job.writes {
            commit.writes.push(in_keyspace(map, *key, KeyWrite::new(workload.name_of(*key), mutation_of(*write))));
        }
        if let Some(guard) = job.guard.filter(|_| job.condition != Condition::None) {
            let condition = KeyCondition { key: workload.name_of(guard.key), condition: job.condition.clone() };
            commit.conditions.push(in_keyspace(map, guard.key, condition));
        }
        let reads = Vec::new();
        let parts = Vec::new();
        let until = self.now + READS_WITHIN;
        client.active = Some(ActiveJob { job, commit, reads, parts, read_sent: 0, sent: None, until });
        self.send_attempt(number);
    }

    /// Continues after a pause or a timeout.
    pub(crate) fn resume_application(&mut self, number: usize, attempt: u64) {
        let client = &mut self.applications.clients[number];
        match &client.active {
            _ if client.attempt != attempt => {}
            Some(active) if self.now < active.until => self.send_attempt(number),
            Some(active) if active.sent.is_none() || active.job.writes.is_empty() => self.end_job(number, End::Aborted),
            Some(_) => self.end_job(number, End::Unknown),
            None if self.has_load => {
                let job = self.applications.workload.choose(client.role, &mut client.lease);
                self.start_job(number, job);
            }
            None => {}
        }
    }

    fn send_attempt(&mut self, number: usize) {
        let map = self.map_at(Endpoint::Client(number as u64));
        let client = &mut self.applications.clients[number];
        let workload = &mut self.applications.workload;
        client.attempt += 1;
        let attempt = client.attempt;
        let Some(active) = &mut client.active else { return };
        let request = if active.reads.len() < active.job.spans.len() {
            active.read_sent = self.now;
            active.read(&map, workload)
        } else {
            let is_first = *active.sent.get_or_insert(self.now) == self.now;
            if let Some((key, _)) = active.job.writes.last().filter(|_| is_first) {
                (active.until, workload.last_written) = (self.now + OUTCOME_WITHIN, *key);
            }
            if active.job.shape == Shape::Single {
                let to = owner_of(&map, workload, active.job.writes[0].0);
                let write = active.single_write(workload);
                return self.call_group(Owner::Client(number, attempt), to, write, ATTEMPT_WITHIN);
            }
            let commit = Box::new(active.commit.clone());
            let writes = !active.job.writes.is_empty();
            if is_first && writes {
                self.wake_reader();
            }
            CoordinatorRequest::Commit(commit)
        };
        let to = self.applications.rng.index(self.transactions.coordinators.len());
        self.send_to_coordinator(to, Call { client: number, attempt, timeout: ATTEMPT_WITHIN, request });
        self.resume_application_after(number, ATTEMPT_WITHIN + 50 * MS);
    }

    /// Starts an idle reader at about the time at which the last commit is prepared.
    fn wake_reader(&mut self) {
        let mut clients = self.applications.clients.iter();
        if let Some(number) = clients.position(|client| client.role == Role::Reader && client.active.is_none()) {
            let pause = self.applications.rng.skewed(MS, 40 * MS);
            self.resume_application_after(number, pause);
        }
    }

    /// Ends the wait for `attempt`. Returns false if the client does not wait for it.
    fn accept_response(&mut self, number: usize, attempt: u64) -> bool {
        let client = &mut self.applications.clients[number];
        let is_awaited = client.attempt == attempt;
        client.attempt += u64::from(is_awaited);
        is_awaited
    }

    /// Handles a coordinator's response.
    pub(crate) fn on_application_response(&mut self, number: usize, attempt: u64, reply: Result<Reply, RequestError>) {
        if !self.accept_response(number, attempt) {
            return;
        }
        self.record.event(self.now, &[number as u64, attempt], || format!("client {number} receives {reply:?}"));
        let client = &mut self.applications.clients[number];
        let Some(active) = &mut client.active else { return };
        let is_transfer = client.role == Role::Teller && active.sent.is_some();
        if is_transfer && self.injects_faults && self.applications.rng.percent(20) {
            // The response is lost, so the client repeats the commit.
            return self.resume_application_after(number, 20 * MS);
        }

        let has_read_nothing = active.job.spans.is_empty();
        match reply {
            Ok(Reply::Values { parts, .. }) => {
                match active.add_checks(&self.plan.map, &self.applications.workload, parts) {
                    Err(reason) => self.fail("rows of a range", reason),
                    Ok(facts) if active.job.shape == Shape::Snapshot => self.end_job(number, End::Done(facts)),
                    Ok(facts) => {
                        active.reads.push(Read { invoked: active.read_sent, returned: self.now, facts });
                        let pause = self.applications.rng.range(1, active.job.pause);
                        self.resume_application_after(number, pause);
                    }
                }
            }
            Ok(Reply::Committed { .. }) => self.end_job(number, End::Done(Vec::new())),
            Ok(Reply::ConditionFailed { .. }) => self.end_job(number, End::ConditionFailed),
            Err(RequestError::Aborted { id, cause: AbortCause::ReadInvalidated { .. } }) if has_read_nothing => {
                self.fail("aborts", format!("{id} has read nothing, but was aborted with ReadInvalidated"));
            }
            Err(RequestError::Aborted { .. }) => self.end_job(number, End::Aborted),
            Err(error @ RequestError::NotIncremented { .. }) => self.fail("aborts", error.to_string()),
            _ => self.resume_application_after(number, 20 * MS),
        }
    }

    /// Handles a group's response to a single write.
    pub(crate) fn on_single_write_response(
        &mut self,
        number: usize,
        attempt: u64,
        result: &Result<Answered, RequestError>,
    ) {
        if !self.accept_response(number, attempt) {
            return;
        }
        let client = &mut self.applications.clients[number];
        let Some(ActiveJob { job, .. }) = &mut client.active else { return };
        match result.as_ref().ok().and_then(|answered| answered.answer.written()) {
            Some([WriteOutcome::Applied { version, .. }]) => {
                if let (Role::Holder, (key, Write::Put { value, token, .. })) = (client.role, &mut job.writes[0]) {
                    *token = Some(version.0);
                    client.lease = Some(Lease { key: *key, value: *value, token: *version, is_new: true });
                }
                self.end_job(number, End::Done(Vec::new()));
            }
            Some([WriteOutcome::ConditionFailed { .. }]) => self.end_job(number, End::ConditionFailed),
            Some(other) => self.fail("single writes", format!("unexpected outcome: {other:?}")),
            None => self.resume_application_after(number, 20 * MS),
        }
    }

    fn end_job(&mut self, number: usize, end: End) {
        let super::Applications { clients, history, tally, rng, .. } = &mut self.applications;
        let client = &mut clients[number];
        let Some(ActiveJob { job, reads, read_sent, sent, .. }) = client.active.take() else { return };
        client.attempt += 1;
        self.record.event(self.now, &[number as u64], || format!("client {number} ends {job:?}: {end:?}"));
        let invoked = sent.unwrap_or(read_sent);
        let returned = Some(self.now);
        let facts = Vec::from_iter(job.guard);
        let mut operation = serial_order::Operation { invoked, returned, reads, facts, writes: job.writes };
        match end {
            End::Done(facts) => {
                tally.ok += 1;
                if let Some(situation) = job.situation {
                    self.record.count(situation);
                }
                operation.facts.extend(facts);
                history.push(operation);
            }
            End::ConditionFailed => {
                tally.failed += 1;
                let is_fenced = client.lease.take().is_some();
                self.record.count(if is_fenced { Situation::OldTokenRefused } else { Situation::LockOrBoundRefused });
                operation.facts.iter_mut().for_each(|fact| fact.holds = false);
                history.push(serial_order::Operation { writes: Vec::new(), ..operation });
            }
            End::Aborted => tally.failed += 1,
            End::Unknown => {
                tally.unknown += 1;
                history.push(serial_order::Operation { returned: None, ..operation });
            }
        }
        if client.role != Role::Reader {
            let pause = rng.range(1, job.pause);
            self.resume_application_after(number, pause);
        }
    }
}
