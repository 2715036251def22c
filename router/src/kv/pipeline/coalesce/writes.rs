//! Coalesces writes to one group that have the same deadline and options, and different keys.

use super::{CoalescedRequest, OPERATIONS_MAX, PipelinedCall, Recipient};
use crate::dispatch::RoutedRequest;
use crate::dispatch::key_issuer::KeyIssuer;
use fulcrum_api::wire::kv::{SingleKeyWrite, request_of};
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::key::bytes_of;
use fulcrum_types::{GroupId, Operation, Slot, WriteRequest};
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum size of the keys and values in a coalesced request. Beyond it, coalescing saves little, and log entries
/// would become large. A larger write is sent alone.
const BYTES_MAX: usize = 64 * 1024;

impl CoalescedRequest {
    /// Creates a write request without any write.
    pub(super) fn for_writes(keyspace: &Arc<Keyspace>, group: GroupId, until: Instant) -> Self {
        Self::new(RoutedRequest::write(keyspace.clone(), group, Operation::Write(Vec::new()), until), Vec::new())
    }

    /// Whether a write to a key of `slot` can join this request. An empty request accepts every write.
    pub(super) fn accepts_write(&self, slot: Slot, write: &SingleKeyWrite, until: Instant) -> bool {
        let Operation::Write(writes) = &self.request.operation else { return false };
        let Some(first) = writes.first() else { return true };

        let has_room = writes.len() < OPERATIONS_MAX && self.written_bytes + bytes_of(&write.op) <= BYTES_MAX;
        let has_same_options = self.request.until == until && first.quorum == write.quorum;
        has_room && has_same_options && (write.op.mutation.is_append() || !self.writes_key(slot, &write.op.key))
    }

    fn writes_key(&self, slot: Slot, key: &[u8]) -> bool {
        self.written_slots.contains(slot) && self.request.operation.write_ops().any(|op| op.key == key)
    }

    /// Adds a write that the request [accepts](Self::accepts_write).
    pub(super) fn push_write(
        &mut self,
        call: PipelinedCall,
        slot: Slot,
        write: SingleKeyWrite,
        key_issuer: &Arc<KeyIssuer>,
    ) {
        let Operation::Write(writes) = &mut self.request.operation else {
            unreachable!("only a write request accepts writes");
        };
        let SingleKeyWrite { op, mut idempotency, session, quorum, .. } = write;

        // Every write needs an idempotency key, because the router repeats a request if its response is lost.
        if idempotency.is_none() {
            let guard = key_issuer.next();
            idempotency = Some(guard.key);
            self.key_guards.push(guard);
        }

        self.written_bytes += bytes_of(&op);
        self.written_slots.insert(slot);
        let seen = self.request.keyspace.session_position(self.request.group, session.as_ref());
        writes.push(WriteRequest { seen, quorum, ..request_of(idempotency, op) });
        self.recipients.push(Recipient { call, session });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::pipeline::coalesce::testing::{call, keyspace};
    use crate::kv::pipeline::coalesce::{Coalescer, Remainder, split};
    use bytes::Bytes;
    use fulcrum_os::SystemClock;
    use fulcrum_types::{ClientId, IdempotencyKey, LogPosition, Mutation, Sequence, SessionToken, WriteOp};
    use std::collections::{HashMap, HashSet};
    use std::time::Duration;

    fn put(key: String, value: usize) -> WriteOp {
        WriteOp::new(key, Mutation::put(vec![0; value]))
    }

    fn idempotency(id: u64) -> IdempotencyKey {
        IdempotencyKey { client: ClientId(1), sequence: Sequence(id), issued_at_ms: 7, low_water: Sequence(1) }
    }

    fn single(id: u64, op: WriteOp) -> SingleKeyWrite {
        let idempotency = id.is_multiple_of(2).then(|| idempotency(id));
        SingleKeyWrite { keyspace: "k".into(), op, idempotency, session: None, quorum: 0 }
    }

    /// Returns the requests for these writes, in the order in which they are sent.
    fn coalesce(
        keyspace: &Arc<Keyspace>,
        writes: impl IntoIterator<Item = (u64, WriteOp, Instant)>,
    ) -> Vec<CoalescedRequest> {
        let key_issuer = KeyIssuer::new(Arc::new(SystemClock));
        let mut coalescer = Coalescer::new(&key_issuer);
        let mut requests = Vec::new();
        for (id, op, until) in writes {
            requests.extend(coalescer.add_write(call(id), keyspace, single(id, op), until));
        }
        requests.extend(coalescer.flush().concurrent);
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
            let ids = coalesced.ids();
            let CoalescedRequest { request, recipients, .. } = coalesced;
            assert!(ids.len() <= OPERATIONS_MAX);
            assert!(keys(&request).iter().all(|key| keyspace.group_of(key) == request.group));
            for (PipelinedCall { id, .. }, part) in &split(request, recipients) {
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
            for (key, id) in keys.into_iter().zip(coalesced.ids()) {
                let before = last.insert(key, id);
                assert!(before.is_none_or(|before| before < id));
            }
        }
    }

    #[test]
    fn repeated_writes_of_a_key_are_sent_one_at_a_time_during_a_split() {
        let (keyspace, now) = (keyspace(), Instant::now());
        let key_issuer = KeyIssuer::new(Arc::new(SystemClock));
        let mut coalescer = Coalescer::new(&key_issuer);
        for (id, key) in (0..).zip(["{m}1", "stays", "{m}2", "{m}1", "stays", "{m}1"]) {
            coalescer.defer_write(call(id), &keyspace, single(id, put(key.into(), 1)), now);
        }
        let Remainder { concurrent: rest, sequences } = coalescer.flush();
        let mut at_once: Vec<u64> = rest.into_iter().flat_map(|one| one.ids()).collect();
        at_once.sort_unstable();
        assert_eq!(at_once, [2]);
        let ids = |of_key: Vec<CoalescedRequest>| of_key.into_iter().flat_map(|one| one.ids()).collect();
        let mut in_turn: Vec<Vec<u64>> = sequences.into_iter().map(ids).collect();
        in_turn.sort();
        assert_eq!(in_turn, [vec![0, 3, 5], vec![1, 4]]);
    }

    #[test]
    fn limits_the_bytes_of_a_coalesced_request_and_sends_large_writes_alone() {
        let (keyspace, now) = (keyspace(), Instant::now());
        let sizes = [1000, BYTES_MAX * 2, 1000, 1000, BYTES_MAX / 2, BYTES_MAX / 2, 10];
        let writes = (0..).zip(sizes).map(|(id, size)| (id, put(format!("{{k}}{id}"), size), now));
        let all = coalesce(&keyspace, writes);
        for coalesced in &all {
            let bytes: usize = coalesced.ids().iter().map(|id| sizes[*id as usize]).sum();
            assert!(coalesced.ids().len() == 1 || bytes <= BYTES_MAX);
        }
        assert!(all.iter().any(|coalesced| coalesced.ids() == [1]), "the large write must be sent alone");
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
        let mut coalescer = Coalescer::new(&key_issuer);
        let one = SingleKeyWrite { session: Some(session), ..single(1, op) };
        assert!(coalescer.add_write(call(1), &keyspace, one, now).is_none());
        let coalesced = coalescer.flush().concurrent.remove(0);
        assert!(matches!(coalesced.request.operation, Operation::Write(alone) if alone[0].seen == Some(position)));
        assert_eq!(coalesced.key_guards.len(), 1);
    }
}
