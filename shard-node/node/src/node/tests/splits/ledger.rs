//! Clients that check every response. Each one reads its own key, and then changes it with the context of that read.

use super::super::fake::{KEYSPACE, at};
use super::world::World;
use bytes::Bytes;
use fulcrum_types::*;
use std::collections::BTreeSet;

/// A request without a response after this time has an unknown outcome.
const GIVE_UP_MS: u64 = 400;

/// The values of a key, their expiry times, and the context of the read.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) values: Vec<(String, u64)>,
    pub(super) context: Bytes,
}

impl Found {
    pub(super) fn of(answer: Answer) -> Self {
        let text = |value: &Bytes| String::from_utf8(value.to_vec()).unwrap();
        match answer {
            Answer::Objects(objects) => Self {
                values: (objects[0].values.iter()).map(|one| (text(&one.value), one.expires_at_ms)).collect(),
                context: objects[0].context.clone(),
            },
            Answer::Values(values) => Self {
                values: values.iter().flatten().map(|one| (text(&one.value), 0)).collect(),
                context: Bytes::new(),
            },
            other => panic!("{other:?}"),
        }
    }
}

/// A read that sees every acknowledged write.
pub(super) fn get(key: &str) -> Operation {
    Operation::Read(ReadRequest::new(Level::Session, Query::get(vec![key.to_owned().into()])))
}

pub(super) fn idempotency(sequence: u64) -> IdempotencyKey {
    IdempotencyKey { client: ClientId(1), sequence: Sequence(sequence), issued_at_ms: 0, low_water: Sequence(0) }
}

/// Every second value has an expiry time, which is after the end of the test.
fn expiry_of(value: u64) -> u64 {
    if value.is_multiple_of(20) { at(value + 3_600_000).wall_ms } else { 0 }
}

enum Stage {
    Idle,
    Reading,
    /// The client has read this context, and writes at a later time.
    Holding(Bytes),
    /// The client writes this value. `None` is a delete.
    Writing(Option<u64>, WriteRequest),
}

pub(super) struct Client {
    key: String,
    /// Whether the client repeats each write until it is acknowledged.
    retries: bool,
    stage: Stage,
    /// The pending request, and when it was sent.
    pending: Option<(u64, u64)>,
    /// The last acknowledged value.
    acknowledged: Option<u64>,
    /// The values of all writes with an unknown outcome. They may appear at any later time.
    unknown: BTreeSet<u64>,
    /// Whether a write with an unknown outcome may have replaced the acknowledged value.
    is_in_doubt: bool,
    /// Time of the last checked read.
    pub(super) checked_ms: u64,
    pub(super) writes: u64,
}

impl Client {
    pub(super) fn new(number: usize) -> Self {
        Self {
            key: format!("key/{number}"),
            retries: number.is_multiple_of(2),
            stage: Stage::Idle,
            pending: None,
            acknowledged: None,
            unknown: BTreeSet::new(),
            is_in_doubt: false,
            checked_ms: 0,
            writes: 0,
        }
    }

    pub(super) fn step(&mut self, world: &mut World) {
        let Some((id, sent_ms)) = self.pending else {
            if world.below(6) == 0 {
                self.send(world);
            }
            return;
        };
        let result = world.replies.remove(&id);
        if result.is_none() && world.ms < sent_ms + GIVE_UP_MS {
            return;
        }
        self.pending = None;
        match (std::mem::replace(&mut self.stage, Stage::Idle), result) {
            (Stage::Reading, Some(Ok(answered))) => {
                let found = Found::of(answered.answer);
                self.check(&found);
                (self.stage, self.checked_ms) = (Stage::Holding(found.context), world.ms);
            }
            (Stage::Writing(value, _), Some(Ok(_))) => {
                self.acknowledged = value;
                (self.is_in_doubt, self.writes) = (false, self.writes + 1);
            }
            (stage @ Stage::Writing(..), _) if self.retries => self.stage = stage,
            (Stage::Writing(value, _), None | Some(Err(RequestError::Unknown { .. }))) => {
                self.unknown.extend(value);
                self.is_in_doubt = true;
            }
            _ => {}
        }
    }

    /// Sends the next request to any replica. The client's router may have an outdated map.
    fn send(&mut self, world: &mut World) {
        let behind = if world.below(3) == 0 { world.below(6) } else { 0 };
        let map = world.old_map(behind);
        let group = map.group_of(KEYSPACE, self.key.as_bytes()).unwrap();
        let replicas = map.replicas(group);
        let node = replicas[world.below(replicas.len() as u64) as usize];
        self.stage = match std::mem::replace(&mut self.stage, Stage::Idle) {
            Stage::Holding(context) => self.begin_write(world, context),
            retry @ Stage::Writing(..) => retry,
            Stage::Idle | Stage::Reading => Stage::Reading,
        };
        let operation = match &self.stage {
            Stage::Writing(_, request) => Operation::Write(vec![request.clone()]),
            _ => get(&self.key),
        };
        self.pending = Some((world.request(&map, group, node, operation), world.ms));
    }

    fn begin_write(&self, world: &mut World, context: Bytes) -> Stage {
        let value = (world.below(4) > 0).then_some(world.ms);
        let mutation = match value {
            Some(value) if expiry_of(value) == 0 => Mutation::put(value.to_string()),
            Some(value) => Mutation::PutUntil { value: value.to_string().into(), expires_at_ms: expiry_of(value) },
            None => Mutation::Delete,
        };
        let op = WriteOp::new(self.key.clone(), mutation).with_context(context);
        Stage::Writing(value, WriteRequest::new(self.retries.then(|| idempotency(world.ms)), vec![op]))
    }

    /// Checks that the acknowledged write is present, and that no replaced value has returned.
    fn check(&self, found: &Found) {
        let values: BTreeSet<u64> = found.values.iter().map(|(value, _)| value.parse().unwrap()).collect();
        let Self { key, acknowledged, unknown, .. } = self;
        for (value, expires_at_ms) in &found.values {
            assert_eq!(*expires_at_ms, expiry_of(value.parse().unwrap()));
        }
        let is_known = |value: &u64| Some(*value) == *acknowledged || unknown.contains(value);
        let has_last = self.is_in_doubt || acknowledged.is_none_or(|last| values.contains(&last));
        let is_right = values.iter().all(is_known) && has_last;
        assert!(is_right, "{key} has {values:?}; acknowledged {acknowledged:?}, unknown {unknown:?}");
    }
}
