//! Clients that write batches and scan, in runs with splits.
//!
//! A batch has one idempotency key. For each attempt, a router divides the batch by the groups of its own map. The
//! client repeats the whole batch until every write has an outcome, so that retries have different parts. A slow
//! router can also repeat a batch long after its end. Some values expire.
//!
//! A copy of the client process sends other batches under the keys of completed ones. No group may acknowledge them.

use super::SplitEvent;
use super::judge::{Served, ServedAs};
use crate::environment::network::Endpoint;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time, WALL_ORIGIN_MS};
use crate::plan::Plan;
use crate::workloads::single_keys::Process;
use crate::world::World;
use crate::world::group_calls::Owner;
use bytes::Bytes;
use fulcrum_types::{
    Answer, Answered, ClientId, Condition, Direction, Fsync, GroupId, IdempotencyKey, KeyRange, KeyspaceId, Level,
    MapVersion, Mutation, Operation, Participant, Query, ReadRequest, Receipt, RequestError, ScanQuery,
    WriteFingerprint, WriteOp, WriteOutcome, WriteRequest,
};
use std::collections::BTreeMap;
use std::time::Duration;

const KEYSPACE: KeyspaceId = KeyspaceId(1);
/// All keys of batches start with this prefix.
const PREFIX: &str = "batch ";
/// The first key after all keys of batches.
const END: &str = "batch!";
/// Number of keys in different slots. One more key shares the slot of the first.
const KEYS: usize = 6;
/// Client number of the first batch client in the simulated network.
const FIRST_CLIENT: u64 = 8_000;
/// Time limit for one attempt.
const ATTEMPT_WITHIN: Time = 400 * MS;

/// A batch, and all responses to it.
pub(super) struct Batch {
    key: IdempotencyKey,
    pub(super) ops: Vec<WriteOp>,
    /// For each write, the outcomes that groups have returned.
    pub(super) outcomes: Vec<Vec<(WriteOutcome, Receipt)>>,
}

/// The process that sends a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sender {
    Original,
    Copy,
}

/// A call in flight.
enum Call {
    /// Some writes of a batch, by their indices.
    Write { batch: usize, ops: Vec<usize> },
    /// Another batch under the key of a completed one.
    ReusedKey,
    /// A scan that covers these keys.
    Scan(Vec<Bytes>),
}

/// The batch clients. They share one client id, and therefore one low-water mark.
pub(super) struct Batches {
    rng: Rng,
    process: Process,
    keys: Vec<Bytes>,
    /// All batches of the run.
    pub(super) sent: Vec<Batch>,
    /// The unfinished batch of each client.
    open: BTreeMap<usize, usize>,
    /// The calls in flight by number, each with its client.
    calls: BTreeMap<u64, (usize, Call)>,
    last_call: u64,
}

impl Batches {
    pub(super) fn new(plan: &Plan, rng: Rng) -> Self {
        let mut keys = Vec::new();
        if let (Some(_), Some(keyspace)) = (&plan.splits, plan.map.keyspace(KEYSPACE)) {
            let mut names = (plan.seed % 1_000..).map(|number| Bytes::from(format!("{PREFIX}{number}")));
            keys.extend(names.by_ref().take(KEYS));
            let slots: Vec<_> = keys.iter().map(|key| keyspace.slot_of(key)).collect();
            keys.extend(names.find(|name| slots.contains(&keyspace.slot_of(name))));
        }
        Self {
            rng,
            process: Process::new(ClientId(500), WALL_ORIGIN_MS, true),
            keys,
            sent: Vec::new(),
            open: BTreeMap::new(),
            calls: BTreeMap::new(),
            last_call: 0,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.open.is_empty() && self.calls.is_empty()
    }

    /// Creates a random batch, and returns its index.
    fn create(&mut self) -> Option<usize> {
        let number = self.sent.len();
        let mut keys = self.keys.clone();
        self.rng.shuffle(&mut keys);
        keys.truncate(self.rng.range(1, 4) as usize);
        let ops: Vec<WriteOp> = keys.into_iter().map(|key| self.write_of(key, number)).collect();
        self.sent.push(Batch { key: self.process.open()?, outcomes: vec![Vec::new(); ops.len()], ops });
        Some(number)
    }

    fn write_of(&mut self, key: Bytes, batch: usize) -> WriteOp {
        let value = Bytes::from(batch.to_string());
        let ttl = Duration::from_millis(self.rng.range(10, 300));
        let mutation = match self.rng.below(10) {
            0 => Mutation::Delete,
            1..5 => Mutation::Put { value, ttl: Some(ttl) },
            _ => Mutation::Put { value, ttl: None },
        };
        let condition = match self.rng.below(10) {
            0 => Condition::Absent,
            1 => Condition::Exists,
            _ => Condition::None,
        };
        WriteOp { key, condition, mutation, context: Default::default() }
    }

    /// Ends the batch of a client, so that the low-water mark can pass it.
    fn close(&mut self, client: usize) {
        if let Some(batch) = self.open.remove(&client) {
            self.process.close(self.sent[batch].key);
        }
    }
}

impl World {
    /// Sends the next requests of a batch client: a retry, a scan, an old batch or a new one.
    pub(super) fn continue_batch(&mut self, client: usize) {
        let batches = &mut self.splits.batches;
        if let Some(batch) = batches.open.get(&client).copied() {
            return self.send_batch(client, batch, Sender::Original);
        }
        if !self.has_load {
            return;
        }
        let count = batches.sent.len() as u64;
        match batches.rng.below(10) {
            0..2 => self.send_scan(client),
            2..5 if count > 0 => {
                let old = count - 1 - batches.rng.skewed(0, count - 1);
                let is_complete = !batches.sent[old as usize].outcomes.iter().any(Vec::is_empty);
                let keeps_outcomes = !self.plan.mode.may_lose_writes() && self.plan.fsync == Fsync::Always;
                let is_copy = is_complete && keeps_outcomes && count.is_multiple_of(4);
                self.send_batch(client, old as usize, if is_copy { Sender::Copy } else { Sender::Original });
            }
            _ => {
                let Some(batch) = batches.create() else { return };
                batches.open.insert(client, batch);
                self.send_batch(client, batch, Sender::Original);
            }
        }
    }

    fn send_batch(&mut self, client: usize, batch: usize, sender: Sender) {
        let map = self.map_for_session(MapVersion::ZERO);
        let Batch { key, ops, .. } = &self.splits.batches.sent[batch];
        let key = *key;
        let mut all = ops.clone();
        if sender == Sender::Copy {
            all[0].mutation = Mutation::put("copy");
        }

        let mut parts: BTreeMap<GroupId, Vec<usize>> = BTreeMap::new();
        for (place, op) in all.iter().enumerate() {
            let group = map.keyspaces()[&KEYSPACE].group_of(&op.key);
            parts.entry(group).or_default().push(place);
        }
        for (group, ops) in parts {
            let request = WriteRequest {
                idempotency: Some(key),
                fingerprint: WriteFingerprint::of(&all),
                seen: None,
                ops: ops.iter().map(|place| all[*place].clone()).collect(),
                quorum: 0,
            };
            let call = if sender == Sender::Copy { Call::ReusedKey } else { Call::Write { batch, ops } };
            self.call_for_batch(client, call, group, Operation::Write(vec![request]));
        }
    }

    /// Scans the group of a random key, at any of its replicas.
    fn send_scan(&mut self, client: usize) {
        let map = self.map_for_session(MapVersion::ZERO);
        let (keyspace, batches) = (&map.keyspaces()[&KEYSPACE], &mut self.splits.batches);
        let group = keyspace.group_of(&batches.keys[batches.rng.below(KEYS as u64) as usize]);
        let covered = batches.keys.iter().filter(|key| keyspace.group_of(key) == group);
        let call = Call::Scan(covered.cloned().collect());
        let direction = Direction::reverse_if(batches.last_call % 2 == 1);
        let query = Query::Scan(ScanQuery { direction, ..ScanQuery::new(KeyRange::new(PREFIX, END), 100, 1 << 20) });
        let read = ReadRequest {
            slots: Some(Box::new(keyspace.slots.set_of(group))),
            ..ReadRequest::new(Level::Eventual, query)
        };
        self.call_for_batch(client, call, group, Operation::Read(read));
    }

    fn call_for_batch(&mut self, client: usize, call: Call, group: GroupId, operation: Operation) {
        let batches = &mut self.splits.batches;
        batches.last_call += 1;
        batches.calls.insert(batches.last_call, (client, call));
        let owner = Owner::Batch(batches.last_call, Endpoint::Client(FIRST_CLIENT + client as u64));
        self.call_group(owner, Participant::new(KEYSPACE, group), operation, ATTEMPT_WITHIN);
    }

    /// Handles the response to a call of a batch client.
    pub(crate) fn batch_is_answered(&mut self, number: u64, result: Result<Answered, RequestError>) {
        let batches = &mut self.splits.batches;
        let Some((client, call)) = batches.calls.remove(&number) else {
            return;
        };
        match (call, result) {
            (Call::Write { batch, ops }, Ok(answered)) => self.note_outcomes(batch, &ops, &answered),
            (Call::ReusedKey, Ok(answered)) => self.fail("batches", format!("a reused key got {answered:?}")),
            (Call::ReusedKey, Err(_)) => {}
            (Call::Scan(covered), Ok(answered)) => self.note_rows(covered, &answered),
            (Call::Write { batch, .. }, Err(RequestError::OutcomeExpired)) => {
                if batches.open.get(&client) == Some(&batch) {
                    batches.close(client);
                    batches.process.renew(self.now);
                }
            }
            (_, Err(error @ (RequestError::Invalid { .. } | RequestError::IdempotencyKeyReused))) => {
                self.fail("batches", error.to_string())
            }
            (_, Err(_)) => {}
        }
        let batches = &mut self.splits.batches;
        if batches.calls.values().any(|(other, _)| *other == client) {
            return;
        }
        let is_complete = |batch: &usize| !batches.sent[*batch].outcomes.iter().any(Vec::is_empty);
        // In one case of four, the router's response is lost, and the client repeats a complete batch.
        if batches.open.get(&client).is_some_and(is_complete) && !batches.rng.percent(25) {
            batches.close(client);
        }
        let at = self.now + batches.rng.skewed(MS, 150 * MS);
        self.schedule_split_event(self.plan.after_idle_period(at), SplitEvent::Batch(client));
    }

    fn note_outcomes(&mut self, batch: usize, ops: &[usize], answered: &Answered) {
        let Some(outcomes) = answered.answer.written().filter(|all| all.len() == ops.len()) else {
            return self.fail("batches", format!("unexpected response to a batch: {answered:?}"));
        };
        let batch = &mut self.splits.batches.sent[batch];
        for (place, outcome) in ops.iter().zip(outcomes) {
            batch.outcomes[*place].push((outcome.clone(), answered.receipt.clone()));
            let key = batch.ops[*place].key.clone();
            let served = Served::new(key, &answered.receipt, ServedAs::Write(outcome.clone()));
            self.splits.served.push(served);
        }
    }

    fn note_rows(&mut self, covered: Vec<Bytes>, answered: &Answered) {
        let Answer::Rows { rows, .. } = &answered.answer else {
            return self.fail("scans", format!("unexpected response to a scan: {answered:?}"));
        };
        if let Some((key, _)) = rows.iter().find(|(key, _)| !covered.contains(key)) {
            return self.fail("scans", format!("a scan returned {key:?}, which is not in its slots"));
        }
        for key in covered {
            let value = rows.iter().find(|(found, _)| *found == key);
            let read = ServedAs::Read(value.map(|(_, value)| value.clone()));
            self.splits.served.push(Served::new(key, &answered.receipt, read));
        }
    }
}
