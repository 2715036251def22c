//! Coalesces writes to one group that have the same deadline and options, and different keys.

use super::{CoalescedRequest, MOST};
use crate::key_issuer::{IdempotencyKeyGuard, KeyIssuer};
use crate::requests::{self, RoutedRequest};
use bytes::Bytes;
use foldhash::fast::RandomState;
use fulcrum_api::wire::batch::PassthroughKind;
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::key::bytes_of;
use fulcrum_types::{GroupId, IdempotencyKey, LogPosition, Operation, SessionToken, WriteOp, WriteRequest};
use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum size of the keys and values in a coalesced request. Beyond it, coalescing saves little, and log entries
/// would become large. A larger write is sent alone.
const MOST_BYTES: usize = 64 * 1024;

/// A write that can be coalesced with others.
pub(crate) struct SingleWrite<'a> {
    pub(crate) id: u64,
    pub(crate) keyspace: &'a Arc<Keyspace>,
    pub(crate) op: WriteOp,
    pub(crate) idempotency: Option<IdempotencyKey>,
    pub(crate) session: Option<SessionToken>,
    pub(crate) quorum: u32,
    pub(crate) until: Instant,
}

impl SingleWrite<'_> {
    fn seen(&self, group: GroupId) -> Option<LogPosition> {
        let session = self.session.as_ref()?;
        session.groups.get(&group).copied()
    }

    /// Returns whether slots of the keyspace are moving. A group may then reject any write for a moment, because each
    /// batch changes the cluster map, and the router can have the new map before the node.
    pub(super) fn keyspace_has_move(&self) -> bool {
        self.keyspace.scaling.current.is_some()
    }

    /// Returns a request with only this write.
    pub(super) fn alone(self, key_issuer: &Arc<KeyIssuer>) -> CoalescedRequest {
        let group = self.keyspace.group_of(&self.op.key);
        let mut writes = Writes::like(&self);
        writes.push(group, self, key_issuer);
        writes.coalesced(group)
    }
}

/// Writes to one group that are being coalesced.
struct Writes {
    keyspace: Arc<Keyspace>,
    until: Instant,
    quorum: u32,
    requests: Vec<WriteRequest>,
    keys: HashSet<Bytes, RandomState>,
    ids: Vec<u64>,
    sessions: Vec<Option<SessionToken>>,
    bytes: usize,
    key_guards: Vec<IdempotencyKeyGuard>,
}

impl Writes {
    /// Creates an empty buffer for writes with the deadline and options of `first`.
    fn like(first: &SingleWrite<'_>) -> Self {
        Self {
            keyspace: first.keyspace.clone(),
            until: first.until,
            quorum: first.quorum,
            requests: Vec::new(),
            keys: HashSet::default(),
            ids: Vec::new(),
            sessions: Vec::new(),
            bytes: 0,
            key_guards: Vec::new(),
        }
    }

    fn has_room_for(&self, single: &SingleWrite<'_>) -> bool {
        self.requests.len() < MOST
            && self.bytes + bytes_of(&single.op) <= MOST_BYTES
            && (self.until, self.quorum) == (single.until, single.quorum)
            && !self.keys.contains(&single.op.key)
    }

    fn push(&mut self, group: GroupId, single: SingleWrite<'_>, key_issuer: &Arc<KeyIssuer>) {
        let seen = single.seen(group);
        let SingleWrite { id, op, idempotency, session, .. } = single;
        // Every write needs an idempotency key, because the router repeats a request if its response is lost.
        let idempotency = idempotency.unwrap_or_else(|| {
            let guard = key_issuer.next();
            let key = guard.key;
            self.key_guards.push(guard);
            key
        });
        self.keys.insert(op.key.clone());
        self.bytes += bytes_of(&op);
        self.ids.push(id);
        self.sessions.push(session);
        self.requests.push(WriteRequest { idempotency: Some(idempotency), seen, ops: vec![op], quorum: self.quorum });
    }

    fn coalesced(self, group: GroupId) -> CoalescedRequest {
        let operation = Operation::Write(self.requests);
        let request =
            RoutedRequest { passthrough: true, ..requests::write(self.keyspace, group, operation, self.until) };
        CoalescedRequest {
            request,
            kind: PassthroughKind::Write,
            ids: self.ids,
            sessions: self.sessions,
            key_guards: self.key_guards,
        }
    }
}

/// Splits coalesced writes into one request per write.
pub(super) fn split(request: RoutedRequest) -> Vec<RoutedRequest> {
    let Operation::Write(writes) = request.operation else {
        return Vec::new();
    };
    let alone = |write: WriteRequest| RoutedRequest {
        keyspace: request.keyspace.clone(),
        operation: Operation::Write(vec![write]),
        session: None,
        fallback: None,
        ..request
    };
    writes.into_iter().map(alone).collect()
}

/// The writes of one message that have not been sent yet. Each group has one request under construction, so that the
/// writes to a group are sent in message order.
#[derive(Default)]
pub(super) struct WriteCoalescer {
    open: HashMap<GroupId, Writes, RandomState>,
}

impl WriteCoalescer {
    pub(super) fn take(&mut self, single: SingleWrite<'_>, key_issuer: &Arc<KeyIssuer>) -> Option<CoalescedRequest> {
        let group = single.keyspace.group_of(&single.op.key);
        match self.open.entry(group) {
            Entry::Vacant(vacant) => {
                let writes = vacant.insert(Writes::like(&single));
                writes.push(group, single, key_issuer);
                None
            }
            Entry::Occupied(mut open) => {
                let writes = open.get_mut();
                let before = (!writes.has_room_for(&single)).then(|| {
                    let next = Writes::like(&single);
                    std::mem::replace(writes, next).coalesced(group)
                });
                writes.push(group, single, key_issuer);
                before
            }
        }
    }

    pub(super) fn rest(self) -> impl Iterator<Item = CoalescedRequest> {
        self.open.into_iter().map(|(group, writes)| writes.coalesced(group))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coalesce::testing::keyspace;
    use fulcrum_api::SystemClock;
    use fulcrum_types::{ClientId, Mutation, Sequence};
    use std::time::Duration;

    fn put(key: String, value: usize) -> WriteOp {
        WriteOp::new(key, Mutation::put(vec![0; value]))
    }

    fn idempotency(id: u64) -> IdempotencyKey {
        IdempotencyKey { client: ClientId(1), sequence: Sequence(id), issued_at_ms: 7, low_water: Sequence(1) }
    }

    fn single(keyspace: &Arc<Keyspace>, id: u64, op: WriteOp, until: Instant) -> SingleWrite<'_> {
        SingleWrite {
            id,
            keyspace,
            op,
            idempotency: id.is_multiple_of(2).then(|| idempotency(id)),
            session: None,
            quorum: 0,
            until,
        }
    }

    /// Returns the requests for these writes, in the order in which they are sent.
    fn coalesce(
        keyspace: &Arc<Keyspace>,
        writes: impl IntoIterator<Item = (u64, WriteOp, Instant)>,
    ) -> Vec<CoalescedRequest> {
        let key_issuer = KeyIssuer::new(Arc::new(SystemClock));
        let mut coalescer = WriteCoalescer::default();
        let mut requests = Vec::new();
        for (id, op, until) in writes {
            requests.extend(coalescer.take(single(keyspace, id, op, until), &key_issuer));
        }
        requests.extend(coalescer.rest());
        requests
    }

    fn keys(request: &RoutedRequest) -> Vec<Bytes> {
        match &request.operation {
            Operation::Write(requests) => requests.iter().map(|request| request.ops[0].key.clone()).collect(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn every_write_is_sent_once_and_has_an_idempotency_key() {
        let (keyspace, now) = (keyspace(), Instant::now());
        const WRITES: u64 = 600;
        let all = coalesce(&keyspace, (0..WRITES).map(|id| (id, put(format!("key {id}"), 10), now)));
        assert!(all.len() < 20, "{} requests", all.len());
        let mut seen = Vec::new();
        for coalesced in all {
            let CoalescedRequest { request, ids, .. } = coalesced;
            assert!(ids.len() <= MOST);
            assert!(keys(&request).iter().all(|key| keyspace.group_of(key) == request.group));
            let parts = split(request);
            for (part, id) in parts.into_iter().zip(&ids) {
                let Operation::Write(alone) = &part.operation else { panic!("{:?}", part.operation) };
                let [WriteRequest { idempotency: key, ops, .. }] = &alone[..] else { panic!("{alone:?}") };
                assert_eq!(ops[0].key, format!("key {id}"));
                let own = id.is_multiple_of(2).then(|| idempotency(*id));
                assert!(own.is_none_or(|own| *key == Some(own)) && key.is_some());
            }
            seen.extend(ids);
        }
        seen.sort_unstable();
        assert!(seen.into_iter().eq(0..WRITES));
    }

    #[test]
    fn writes_of_one_key_are_sent_in_their_order() {
        let (keyspace, now) = (keyspace(), Instant::now());
        let key = |id: u64| format!("key {}", id % 7);
        let until = |id: u64| now + Duration::from_secs(id % 3);
        let all = coalesce(&keyspace, (0..100).map(|id| (id, put(key(id), 1), until(id))));
        let mut last: HashMap<Bytes, u64> = HashMap::new();
        for coalesced in all {
            let keys = keys(&coalesced.request);
            assert_eq!(keys.iter().collect::<HashSet<_>>().len(), keys.len(), "a request must not contain a key twice");
            for (key, id) in keys.into_iter().zip(coalesced.ids) {
                let before = last.insert(key, id);
                assert!(before.is_none_or(|before| before < id));
            }
        }
    }

    #[test]
    fn repeated_writes_of_a_key_are_sent_one_at_a_time_during_a_move() {
        let mut keyspace = (*keyspace()).clone();
        keyspace.scaling.current = Some(fulcrum_types::SlotMove {
            remaining: [keyspace.slot_of(b"m")].into_iter().collect(),
            ..Default::default()
        });
        let (keyspace, now) = (Arc::new(keyspace), Instant::now());
        let key_issuer = KeyIssuer::new(Arc::new(SystemClock));
        let mut coalescer = crate::coalesce::Coalescer::default();
        let mut requests = Vec::new();
        for (id, key) in (0..).zip(["{m}1", "stays", "{m}2", "{m}1", "stays", "{m}1"]) {
            requests.extend(coalescer.take_write(single(&keyspace, id, put(key.into(), 1), now), &key_issuer));
        }
        let (rest, sequences) = coalescer.rest(&key_issuer);
        let mut at_once: Vec<u64> = requests.into_iter().chain(rest).flat_map(|one| one.ids).collect();
        at_once.sort_unstable();
        assert_eq!(at_once, [2]);
        let ids = |of_key: Vec<CoalescedRequest>| of_key.into_iter().flat_map(|one| one.ids).collect();
        let mut in_turn: Vec<Vec<u64>> = sequences.into_iter().map(ids).collect();
        in_turn.sort();
        assert_eq!(in_turn, [vec![0, 3, 5], vec![1, 4]]);
    }

    #[test]
    fn limits_the_bytes_of_a_coalesced_request_and_sends_large_writes_alone() {
        let (keyspace, now) = (keyspace(), Instant::now());
        let sizes = [1000, MOST_BYTES * 2, 1000, 1000, MOST_BYTES / 2, MOST_BYTES / 2, 10];
        let writes = (0..).zip(sizes).map(|(id, size)| (id, put(format!("{{k}}{id}"), size), now));
        let all = coalesce(&keyspace, writes);
        for coalesced in &all {
            let bytes: usize = coalesced.ids.iter().map(|id| sizes[*id as usize]).sum();
            assert!(coalesced.ids.len() == 1 || bytes <= MOST_BYTES);
        }
        assert!(all.iter().any(|coalesced| coalesced.ids == [1]), "the large write must be sent alone");
    }

    #[test]
    fn a_coalesced_write_contains_the_position_of_its_session() {
        let (keyspace, now) = (keyspace(), Instant::now());
        let key_issuer = KeyIssuer::new(Arc::new(SystemClock));
        let op = put("k".into(), 1);
        let group = keyspace.group_of(&op.key);
        let position = LogPosition::new(3, 9);
        let mut session = SessionToken::default();
        session.groups.insert(group, position);
        let mut coalescer = WriteCoalescer::default();
        let one = SingleWrite { session: Some(session), ..single(&keyspace, 1, op, now) };
        assert!(coalescer.take(one, &key_issuer).is_none());
        let coalesced = coalescer.rest().next().unwrap();
        assert!(matches!(coalesced.request.operation, Operation::Write(alone) if alone[0].seen == Some(position)));
        assert_eq!(coalesced.key_guards.len(), 1);
    }
}
