//! Sends the requests of a job, and adds the responses to the history. A client repeats a request until it has a
//! definite outcome, because unknown outcomes hide violations from the checker.

use super::jobs::{COUNTER_MIN, Job, KEYS, Lease, NAMED_LOCK, Role, Shape, Span, Workload, keyspace_of};
use crate::checks::serial_order::{self, Fact, Key, Read, Write};
use crate::environment::network::Endpoint;
use crate::environment::time::{MS, SEC, Time, WALL_ORIGIN_MS};
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::workloads::transactions::workload::{Call, CoordinatorRequest};
use crate::world::World;
use crate::world::group_calls::Owner;
use bytes::Bytes;
use fulcrum_cluster::ClusterMap;
use fulcrum_two_phase::{PlannedRead, Reply, plan_range, range_rows};
use fulcrum_types::{
    AbortCause, Answer, Answered, CommitRequest, Condition, Direction, Fence, GroupId, IdempotencyKey, InKeyspace,
    KeyCondition, KeyWrite, Level, Mutation, Observations, Operation, Participant, Priority, Query, RangeRows,
    ReadRequest, RequestError, Sequence, TransactionId, VersionedValue, WriteOp, WriteOutcome, WriteRequest,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// Time limit for one attempt.
const ATTEMPT_TIMEOUT: Time = 600 * MS;
/// Time limit for a job that has sent no write.
const READ_TIMEOUT: Time = 2 * SEC;
/// Time limit for learning the outcome of a write.
const OUTCOME_TIMEOUT: Time = 10 * SEC;

/// A job in progress.
pub(super) struct ActiveJob {
    job: Job,
    /// The commit, with the checks of the reads so far.
    commit: CommitRequest,
    reads: Vec<Read>,
    /// For each part of the last read, its group and the numbers of its spans.
    parts: Vec<(GroupId, Vec<usize>)>,
    /// Whether several groups have answered for one range.
    has_merged_rows: bool,
    /// When the client sent the last read.
    read_sent: Time,
    /// When the client first sent the commit or the single write.
    sent: Option<Time>,
    /// When the client stops retrying.
    deadline: Time,
}

/// How a job has ended.
#[derive(Debug)]
enum JobOutcome {
    /// The job took effect. It has observed these facts in addition to its guard.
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
        Write::Add(by) => Mutation::Increment { by, ttl: None, at_least: (by < 0).then_some(COUNTER_MIN) },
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

fn parse_value(found: &VersionedValue) -> Result<i64, String> {
    String::from_utf8_lossy(&found.value).parse().map_err(|_| format!("no client has written {found:?}"))
}

/// Converts the rows of a range read to facts for the checker.
fn facts_of(workload: &Workload, span: &Span, rows: &[(Bytes, VersionedValue)]) -> Result<Vec<Fact>, String> {
    let mut values = Vec::new();
    for (name, found) in rows {
        let key = span.members().into_iter().find(|key| workload.name_of(*key) == *name);
        values.push((key.unwrap_or(KEYS), parse_value(found)?));
    }

    let mut keys = span.members();
    if span.reverse {
        keys.reverse();
    }
    let limit = if span.limit == 0 { KEYS } else { span.limit as usize };
    Fact::of_range(&keys, limit, &values).map_err(|violation| violation.explanation)
}

impl ActiveJob {
    /// Returns the next read, which has all spans of a snapshot or one span of a transaction.
    fn next_read(&mut self, map: &ClusterMap, workload: &Workload) -> CoordinatorRequest {
        let consistent = self.job.shape == Shape::Snapshot;
        let count = if consistent { self.job.spans.len() } else { 1 };
        let mut groups: BTreeMap<Participant, (PlannedRead, Vec<usize>)> = BTreeMap::new();
        for (number, span) in self.job.spans.iter().enumerate().skip(self.reads.len()).take(count) {
            let owners = if span.is_range {
                let keyspace = &map.keyspaces()[&keyspace_of(span.keys.start)];
                let planned = plan_range(keyspace, &workload.read_of(span), number).expect("the bounds are short");
                planned.into_iter().map(|(participant, range)| (participant, Some(range))).collect()
            } else {
                vec![(owner_of(map, workload, span.keys.start), None)]
            };

            for (participant, range) in owners {
                let empty = PlannedRead {
                    participant,
                    seen: None,
                    keys: Vec::new(),
                    ranges: Vec::new(),
                    reservation: None,
                    may_be_local: true,
                };
                let (part, numbers) = groups.entry(participant).or_insert((empty, Vec::new()));
                numbers.push(number);
                let Some(mut range) = range else {
                    part.keys.push(workload.name_of(span.keys.start));
                    continue;
                };
                // Half of the wide ranges need a page for each row.
                if span.is_wide() && self.commit.id.begun_at_ms.is_multiple_of(2) {
                    range.query.max_bytes = 1;
                }
                part.ranges.push(range);
            }
        }

        self.parts = groups.iter().map(|(participant, (_, numbers))| (participant.group, numbers.clone())).collect();
        let parts = groups.into_values().map(|(part, _)| part).collect();
        CoordinatorRequest::Read { id: self.commit.id, priority: self.commit.priority, parts, consistent }
    }

    /// Adds the checks of a read to the commit. Returns what the read has shown.
    fn add_checks(
        &mut self,
        map: &ClusterMap,
        workload: &Workload,
        parts: Vec<Observations>,
    ) -> Result<Vec<Fact>, String> {
        let mut facts = Vec::new();
        let mut pages: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for ((group, numbers), part) in self.parts.iter().zip(parts) {
            let mut keys = part.observed.into_iter();
            let mut ranges = part.ranges.into_iter();
            for number in numbers {
                let span = &self.job.spans[*number];
                let key = span.keys.start;
                if span.is_range {
                    pages
                        .entry(*number)
                        .or_default()
                        .push((*group, ranges.next().ok_or("the response lacks a range")?));
                } else {
                    let observed = keys.next().ok_or("the response lacks a key")?;
                    facts.push(Fact::is(key, observed.value.as_ref().map(parse_value).transpose()?));
                    self.commit.reads.push(in_keyspace(map, key, observed.check(workload.name_of(key))));
                }
            }
        }

        for (number, pages) in pages {
            let span = &self.job.spans[number];
            let keyspace = &map.keyspaces()[&keyspace_of(span.keys.start)];
            self.has_merged_rows |= pages.len() > 1;
            let RangeRows { rows, check } = range_rows(keyspace, Direction::reverse_if(span.reverse), pages);
            facts.extend(facts_of(workload, span, &rows)?);
            self.commit.ranges.push(in_keyspace(map, span.keys.start, check));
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
        if let (Some(Fact { key: NAMED_LOCK, .. }), &Condition::VersionIs(token)) = (job.guard, &job.condition) {
            let fence = Fence { name: workload.client_name_of(NAMED_LOCK), token };
            commit.fences.push(in_keyspace(map, NAMED_LOCK, fence));
        } else if let Some(guard) = job.guard
            && job.condition != Condition::None
        {
            let condition = KeyCondition { key: workload.name_of(guard.key), condition: job.condition.clone() };
            commit.conditions.push(in_keyspace(map, guard.key, condition));
        }

        client.active = Some(ActiveJob {
            job,
            commit,
            reads: Vec::new(),
            parts: Vec::new(),
            has_merged_rows: false,
            read_sent: 0,
            sent: None,
            deadline: self.now + READ_TIMEOUT,
        });
        self.send_attempt(number);
    }

    /// Continues after a pause or a timeout.
    pub(crate) fn resume_application(&mut self, number: usize, attempt: u64) {
        let client = &mut self.applications.clients[number];
        if client.attempt != attempt {
            return;
        }
        let Some(active) = &client.active else {
            if self.has_load {
                let workload = &mut self.applications.workload;
                let is_get = self.plan.has(Feature::LocalReads) && self.applications.rng.percent(40);
                let job = if is_get { workload.get_job() } else { workload.choose(client.role, &mut client.lease) };
                self.start_job(number, job);
            }
            return;
        };
        if self.now < active.deadline {
            return self.send_attempt(number);
        }

        let has_sent_writes = active.sent.is_some() && !active.job.writes.is_empty();
        self.end_job(number, if has_sent_writes { JobOutcome::Unknown } else { JobOutcome::Aborted });
    }

    /// Sends the job's next read. After the last read, sends its commit or its single write.
    fn send_attempt(&mut self, number: usize) {
        let map = self.map_at(Endpoint::Client(number as u64));
        let client = &mut self.applications.clients[number];
        let workload = &mut self.applications.workload;
        client.attempt += 1;
        let attempt = client.attempt;
        let Some(active) = &mut client.active else { return };

        if let Shape::Get(key) = active.job.shape {
            active.read_sent = self.now;
            let to = owner_of(&map, workload, key);
            let get = ReadRequest::new(Level::Linearizable, Query::get(vec![workload.name_of(key)]));
            return self.call_group(Owner::Client(number, attempt), to, Operation::Read(get), ATTEMPT_TIMEOUT);
        }
        if active.reads.len() < active.job.spans.len() {
            active.read_sent = self.now;
            let read = active.next_read(&map, workload);
            return self.send_to_random_coordinator(number, attempt, read);
        }

        let is_first = *active.sent.get_or_insert(self.now) == self.now;
        if is_first && let Some((key, _)) = active.job.writes.last() {
            active.deadline = self.now + OUTCOME_TIMEOUT;
            workload.last_written = *key;
        }
        if active.job.shape == Shape::Single {
            let to = owner_of(&map, workload, active.job.writes[0].0);
            let write = active.single_write(workload);
            return self.call_group(Owner::Client(number, attempt), to, write, ATTEMPT_TIMEOUT);
        }

        let commit = CoordinatorRequest::Commit(Box::new(active.commit.clone()));
        if is_first && !active.job.writes.is_empty() {
            self.wake_reader();
        }
        self.send_to_random_coordinator(number, attempt, commit);
    }

    /// Sends a request, and schedules its timeout.
    fn send_to_random_coordinator(&mut self, number: usize, attempt: u64, request: CoordinatorRequest) {
        let to = self.applications.rng.index(self.transactions.coordinators.len());
        self.send_to_coordinator(to, Call { client: number, attempt, timeout: ATTEMPT_TIMEOUT, request });
        self.resume_application_after(number, ATTEMPT_TIMEOUT + 50 * MS);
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
    fn take_awaited(&mut self, number: usize, attempt: u64) -> bool {
        let client = &mut self.applications.clients[number];
        if client.attempt != attempt {
            return false;
        }
        client.attempt += 1;
        true
    }

    /// Handles a coordinator's response.
    pub(crate) fn on_application_response(&mut self, number: usize, attempt: u64, reply: Result<Reply, RequestError>) {
        if !self.take_awaited(number, attempt) {
            return;
        }
        self.record.event(self.now, &[number as u64, attempt], || format!("client {number} receives {reply:?}"));

        let client = &self.applications.clients[number];
        let Some(active) = &client.active else { return };
        let is_transfer = client.role == Role::Teller && active.sent.is_some();
        if is_transfer && self.injects_faults && self.applications.rng.percent(20) {
            // The response is lost, so the client repeats the commit.
            return self.resume_application_after(number, 20 * MS);
        }

        let has_read_nothing = active.job.spans.is_empty();
        match reply {
            Ok(Reply::Values { parts, .. }) => self.on_application_read(number, parts),
            Ok(Reply::Committed { .. }) => self.end_job(number, JobOutcome::Done(Vec::new())),
            Ok(Reply::ConditionFailed { .. }) => self.end_job(number, JobOutcome::ConditionFailed),
            Err(RequestError::Aborted { id, cause: AbortCause::ReadInvalidated { .. } }) if has_read_nothing => {
                self.fail("aborts", format!("{id} has read nothing, but was aborted with ReadInvalidated"));
            }
            Err(RequestError::Aborted { .. }) => self.end_job(number, JobOutcome::Aborted),
            Err(error @ RequestError::NotIncremented { .. }) => self.fail("aborts", error.to_string()),
            _ => self.resume_application_after(number, 20 * MS),
        }
    }

    /// Records what a read has observed. A snapshot then ends, and a transaction continues after a pause.
    fn on_application_read(&mut self, number: usize, parts: Vec<Observations>) {
        let Some(active) = &mut self.applications.clients[number].active else { return };
        let facts = match active.add_checks(&self.plan.map, &self.applications.workload, parts) {
            Ok(facts) => facts,
            Err(reason) => return self.fail("rows of a range", reason),
        };
        if active.job.shape == Shape::Snapshot {
            return self.end_job(number, JobOutcome::Done(facts));
        }

        active.reads.push(Read { invoked: active.read_sent, returned: self.now, facts });
        let pause = self.applications.rng.range(1, active.job.pause);
        self.resume_application_after(number, pause);
    }

    /// Handles a group's response to a get or a single write.
    pub(crate) fn on_single_key_response(
        &mut self,
        number: usize,
        attempt: u64,
        result: &Result<Answered, RequestError>,
    ) {
        if !self.take_awaited(number, attempt) {
            return;
        }
        let client = &mut self.applications.clients[number];
        let Some(ActiveJob { job, .. }) = &mut client.active else { return };
        if let (Shape::Get(key), Ok(Answered { answer: Answer::Values(values), .. })) = (job.shape, result) {
            return match values[0].as_ref().map(parse_value).transpose() {
                Ok(value) => self.end_job(number, JobOutcome::Done(vec![Fact::is(key, value)])),
                Err(reason) => self.fail("gets", reason),
            };
        }

        match result.as_ref().ok().and_then(|answered| answered.answer.written()) {
            Some([WriteOutcome::Applied { version, .. }]) => {
                if client.role == Role::LockHolder
                    && let (key, Write::Put { value, token, .. }) = &mut job.writes[0]
                {
                    *token = Some(version.0);
                    client.lease = Some(Lease { key: *key, value: *value, token: *version, is_new: true });
                }
                self.end_job(number, JobOutcome::Done(Vec::new()));
            }
            Some([WriteOutcome::ConditionFailed { .. }]) => self.end_job(number, JobOutcome::ConditionFailed),
            Some(other) => self.fail("single writes", format!("unexpected outcome: {other:?}")),
            None => self.resume_application_after(number, 20 * MS),
        }
    }

    /// Adds a job to the history, and schedules the client's next job.
    fn end_job(&mut self, number: usize, outcome: JobOutcome) {
        let super::Applications { clients, history, tally, rng, .. } = &mut self.applications;
        let client = &mut clients[number];
        let Some(ActiveJob { job, reads, read_sent, sent, has_merged_rows, .. }) = client.active.take() else { return };
        client.attempt += 1;
        self.record.event(self.now, &[number as u64], || format!("client {number} ends {job:?}: {outcome:?}"));

        let invoked = sent.unwrap_or(read_sent);
        let returned = Some(self.now);
        let facts = Vec::from_iter(job.guard);
        let mut operation = serial_order::Operation { invoked, returned, reads, facts, writes: job.writes };
        match outcome {
            JobOutcome::Done(facts) => {
                tally.ok += 1;
                if let Some(situation) = job.situation {
                    self.record.count(situation);
                }
                if has_merged_rows && sent.is_some() {
                    self.record.count(Situation::CommitWithRangeOfSeveralGroups);
                }
                operation.facts.extend(facts);
                history.push(operation);
            }
            JobOutcome::ConditionFailed => {
                tally.failed += 1;
                let is_fenced = client.lease.take().is_some();
                self.record.count(if is_fenced { Situation::OldTokenRefused } else { Situation::LockOrBoundRefused });
                operation.facts.iter_mut().for_each(|fact| fact.holds = false);
                history.push(serial_order::Operation { writes: Vec::new(), ..operation });
            }
            JobOutcome::Aborted => tally.failed += 1,
            JobOutcome::Unknown => {
                tally.unknown += 1;
                history.push(serial_order::Operation { returned: None, ..operation });
            }
        }

        // A reader starts its next job only when `wake_reader` schedules it.
        if client.role != Role::Reader {
            let pause = rng.range(1, job.pause);
            self.resume_application_after(number, pause);
        }
    }
}
